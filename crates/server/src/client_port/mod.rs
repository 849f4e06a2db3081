//! The ports for clients: from bytes to calls of the gRPC services, and back.
//!
//! ```text
//! listener ── accepts connections
//!   admission ── the guard against browsers, and what each address serves
//!   connection_limit, open_calls ── limits on connections per node and on calls per thread
//!   connection ── HTTP settings of one connection, over `authority` (reads) and `tls::Coalesced` (writes)
//!     presence ── notices that an HTTP/1 client has left
//!     dispatch ── finds the service of a call; `json_calls` passes JSON through `crate::gateway` first
//!     call_options ── conditions that metadata sets for any call: a deadline, a leader
//!       unary, streaming ── gRPC messages in and out, with `gzip`; `counted` for the metrics, `slow_calls` for the log
//! probes ── ports that serve only health and metrics (`crate::http`)
//! ```

pub(crate) mod admission;
mod authority;
mod body;
mod call_options;
mod connection;
pub(crate) mod connection_limit;
mod counted;
pub(crate) mod dispatch;
pub(crate) mod gzip;
mod json_calls;
pub(crate) mod listener;
mod messages;
mod open_calls;
mod presence;
pub(crate) mod probes;
mod slow_calls;
mod streaming;
pub(crate) mod unary;
