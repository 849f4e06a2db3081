//! The ports for clients: from bytes to calls of the gRPC services, and back.
//!
//! ```text
//! listener ── accepts connections
//!   admission ── the guard against browsers, and what each address serves
//!   connection_limit, open_calls ── limits on connections per node and on calls per thread
//!   connection ── HTTP settings of one connection, over `authority` (reads) and `tls::Coalesced` (writes)
//!     presence ── notices that an HTTP/1 client has left
//!     large_response ── holds the memory budget of a response until it is sent, or resets it
//!     service ── what serves the calls, a member or an edge; `json_calls` passes JSON through `crate::gateway` first
//!     console_calls ── passes `/console` to `crate::console`
//!     dispatch ── a member's: finds the gRPC service of a call
//!     grpc_health ── the gRPC health service
//!     call_options ── conditions that metadata sets for any call: a deadline, a leader
//!       budgeted ── large messages wait for memory, as in `unary`
//!       watch_call ── when a watch stream sends its headers
//!       unary, streaming ── gRPC messages in and out, with `gzip`; `counted` for the metrics, `slow_calls` for the log
//! probes ── ports that serve only health and metrics (`crate::http`)
//! ```

pub mod admission;
mod authority;
pub mod body;
pub mod budgeted;
pub mod call_options;
mod connection;
pub mod connection_limit;
mod console_calls;
pub mod counted;
pub mod dispatch;
mod grpc_health;
pub mod gzip;
mod json_calls;
mod large_response;
pub mod listener;
mod messages;
pub mod open_calls;
mod ping_timer;
mod planted;
mod presence;
pub mod probes;
pub mod service;
mod slow_calls;
pub mod standard_services;
mod status_limit;
pub mod streaming;
pub mod unary;
pub mod watch_call;
