//! `sinew edge`: a copy of one key prefix near its readers, without consensus. See `docs/edge.md` and decision 0027.
//!
//! ```text
//! start ── the threads: clients, follower, maintenance
//!   service ── dispatches a client's call; `endpoints` has health and metrics
//!     reads, watch_stream ── served from the copy, as `standing` and `watch_table` decide
//!     forwarder ── everything else, on connections without the edge's identity
//!   follower ── lists the prefix and follows one watch (`tail`), over a `link` with the edge's identity
//!   maintenance ── flushes the copy and bounds its history
//!     state ── what the threads share
//!       copy ── the store and its watch hubs, with `journal`; `directory` names the current one
//! ```
//!
//! Invariant: whatever is served from the copy is a state that the cluster had, of keys that are all within the prefix.

mod config;
mod copy;
mod directory;
mod endpoints;
mod follower;
mod forwarder;
mod journal;
mod link;
mod maintenance;
mod metadata;
mod prefix;
mod reads;
mod service;
mod standing;
mod start;
mod state;
mod tail;
mod watch_stream;
mod watch_table;

pub use config::EdgeConfig;
pub use start::Edge;
