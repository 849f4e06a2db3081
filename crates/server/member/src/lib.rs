//! A member without its client port: runs a `node::Node` on real threads, sockets and disks, and executes requests.
//!
//! | module | responsibility |
//! |---|---|
//! | [`host_threads`] | starts the threads of [`host`] and the peer transport |
//! | [`background`] | background tasks: compaction, alarms, comparison of members |
//! | [`request`] | the request path, from a decoded request to its result: limits, permissions, reads, writes |
//! | [`events`] | what has happened to the cluster, derived from observations of it |
//! | [`state`] | the state that the services of all client threads share |
//! | [`host`] | the threads that run the node, its log and its state machine |
//! | [`peer`] | connections with the other members |
//! | [`watch`] | delivers changes from the state machine to watch streams |
//! | [`limits`] | the rate limits and quotas for clients |
//! | [`startup`] | listening sockets, runtimes and the errors of a start |
//! | [`shared`] | state that several threads read, and helpers that several modules use |
//! | [`metrics`] | counters and histograms, in the Prometheus text format |
//! | [`convert`] | conversions between wire types and those of the state machine |
//! | [`config`] | the validated configuration of a member |
//! | [`access`] | authentication and authorization: tokens, passwords, the audit log |
//! | [`errors`] | request errors, and their gRPC statuses with etcd's codes and messages |
//! | [`store`] | the stores of the replicas, how recent they are, and the routing of keys |
//! | [`duties`] | which background tasks keep failing |
//! | [`timers`] | the ages of revisions and of periodic work, which outlive the process |
//! | [`clock`] | clocks and random seeds |
//!
//! A module uses only those below it in this table (`cargo xtask tidy` checks that there is no cycle). The threads are
//! described in [`host`] and ARCHITECTURE.md.

pub mod access;
pub mod background;
pub mod clock;
pub mod config;
pub mod convert;
pub mod duties;
pub mod errors;
pub mod events;
pub mod host;
pub mod host_threads;
pub mod limits;
pub mod memory;
pub mod metrics;
pub mod peer;
pub mod request;
pub mod shared;
pub mod startup;
pub mod state;
pub mod store;
pub mod timers;
pub mod watch;
