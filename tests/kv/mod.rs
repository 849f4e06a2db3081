//! Reads, writes and leases, and the handling of requests and connections.

mod bad_input;
mod connections;
mod consistency;
mod error_codes;
mod large;
mod leases;
mod metadata;
mod routing;
