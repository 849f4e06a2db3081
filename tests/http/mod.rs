//! HTTP on the client port: probes, the JSON gateway and the console.

mod console;
mod endpoints;
mod json;
mod json_streams;
mod origins;
