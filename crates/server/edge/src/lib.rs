//! `sinew edge`: a copy of one key prefix near its readers, without consensus. See `docs/edge.md` and decision 0027.
//!
//! ```text
//! start ── the threads: clients, follower, maintenance
//!   service ── dispatches a client's call; `endpoints` has health and metrics
//!     reads, watch_stream ── served from the copy, as `standing` and `watch_table` decide
//!       admission, watch_admission ── whether the client may read the keys, by its `permissions`
//!     chained_lookups ── the permissions that a following edge requests
//!     forwarder ── everything else, on connections without the edge's identity
//!   follower ── lists the prefix and follows one watch (`tail`), over a `link` with the edge's identity
//!     lookups ── requests the permissions of the clients in `lookup_queue`; `saved_permissions` outlive a restart
//!   maintenance ── flushes the copy and bounds its history
//!     state ── what the threads share
//!       copy ── the store and its watch hubs, with `journal`; `directory` names the current one
//! ```
//!
//! Invariant: whatever is served from the copy is a state that the cluster had, of keys that are all within the prefix,
//! and that a member would have shown to the same client (decision 0069).

mod admission;
mod chained_lookups;
mod config;
mod copy;
mod directory;
mod endpoints;
mod follower;
mod forwarder;
mod interruption;
mod journal;
mod link;
mod lookup_queue;
mod lookups;
mod maintenance;
mod metadata;
mod permissions;
mod prefix;
mod reads;
mod saved_permissions;
mod service;
mod standing;
mod start;
mod state;
mod tail;
mod watch_admission;
mod watch_stream;
mod watch_table;

pub use config::EdgeConfig;
pub use start::Edge;
