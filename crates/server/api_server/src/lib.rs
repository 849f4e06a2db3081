//! What clients see of a member: the client port, with its gRPC services, JSON gateway, HTTP endpoints and console.
//!
//! | module | responsibility |
//! |---|---|
//! | [`client_thread`] | starts a thread that serves clients |
//! | [`client_port`] | accepts client connections; decodes calls and encodes responses |
//! | `console` | the web console: its files, and the read-only requests of its pages |
//! | [`gateway`] | the JSON gateway: transcodes HTTP and WebSocket requests to gRPC calls |
//! | [`http`](mod@self::http) | plain HTTP: health, version and metrics |
//! | [`grpc`] | one file for each gRPC service but those of `job_service`: converts wire types and delegates |
//! | `pieces` | cuts a large response, so that its memory is freed while it is sent |
//! | `recorder` | an hour of this member's counters, busiest clients and prefixes, and its last slow calls |
//!
//! A module uses only those below it in this table (`cargo xtask tidy` checks that there is no cycle).

pub mod client_port;
pub mod client_thread;
pub(crate) mod console;
#[cfg(test)]
mod fuzz_tests;
pub mod gateway;
pub mod grpc;
pub mod http;
pub(crate) mod pieces;
pub(crate) mod recorder;
