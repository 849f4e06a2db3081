//! The ports for clients: from bytes to calls of the gRPC services, and back.
//!
//! ```text
//! listener ── accepts connections
//!   connection_limit, open_calls ── limits on connections per node and on calls per thread
//!   connection ── HTTP settings of one connection, over `authority` (reads) and `tls::Coalesced` (writes)
//!     dispatch ── finds the service of a call
//!     call_options ── conditions that metadata sets for any call: a deadline, a leader
//!       unary, streaming ── gRPC messages in and out, with `gzip`; `counted` for the metrics, `slow_calls` for the log
//! probes ── ports that serve only health and metrics (`crate::http`)
//! ```

mod authority;
mod body;
mod call_options;
mod connection;
pub(crate) mod connection_limit;
mod counted;
pub(crate) mod dispatch;
pub(crate) mod gzip;
pub(crate) mod listener;
mod messages;
mod open_calls;
pub(crate) mod probes;
mod slow_calls;
mod streaming;
pub(crate) mod unary;
