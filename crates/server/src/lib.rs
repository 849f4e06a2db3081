//! The Sinew server: runs a `node::Node` on real threads, sockets and disks, and serves clients.
//!
//! | module | responsibility |
//! |---|---|
//! | [`edge`] | an edge: a copy of a prefix without a node, behind the same client port |
//! | [`start`] | starts and stops all threads; determines this member's identity; restores snapshots |
//! | [`client_port`] | accepts client connections; decodes calls and encodes responses |
//! | [`console`] | the web console: its files, and the read-only requests of its pages |
//! | [`gateway`] | the JSON gateway: transcodes HTTP and WebSocket requests to gRPC calls |
//! | [`http`](mod@self::http) | plain HTTP: health, version and metrics |
//! | [`jobs`] | the `Jobs` service: assigns tasks to workers, and does the housekeeping of jobs |
//! | [`grpc`] | one file for each other gRPC service: converts wire types and delegates |
//! | [`background`] | background tasks: compaction, alarms, comparison of members |
//! | [`request`] | the request path, from a decoded request to its result: limits, permissions, reads, writes |
//! | [`state`] | handles to the state that all threads share, for wiring |
//! | [`host`] | the threads that run the node, its log and its state machine |
//! | [`peer`] | connections with the other members |
//! | [`watch`] | delivers changes from the state machine to watch streams |
//! | [`store`] | the stores of the groups, and whether there is one partition or several |
//! | [`shared`] | state that several threads read, and helpers that several modules use |
//! | [`metrics`] | counters and histograms, in the Prometheus text format |
//! | [`config`] | the validated configuration of a member |
//! | [`access`] | authentication and authorization: tokens, passwords, a rule for each call, the audit log |
//! | [`errors`] | request errors, and their gRPC statuses with etcd's codes and messages |
//! | [`clock`] | clocks and random seeds |
//!
//! A module uses only those below it in this table (`cargo xtask tidy` checks that there is no cycle). The threads are
//! described in [`host`] and ARCHITECTURE.md.

mod access;
mod background;
mod client_port;
mod clock;
pub mod config;
mod console;
mod edge;
mod errors;
#[cfg(test)]
mod fuzz_tests;
mod gateway;
mod grpc;
mod host;
mod http;
mod jobs;
mod metrics;
mod peer;
mod request;
mod shared;
mod start;
mod state;
mod store;
mod watch;

pub use access::{AccessConfig, AuditLog, CertificateName, TokenKind};
pub use config::{
    API_VERSION, Address, AllowList, AutoCompaction, ClientPing, ClusterState, Config, GatewayUrls, HostName,
    HttpConfig, InitialMember, Listen, PRIVATE_SOCKET_MODE, SLOW_REQUEST, TlsMode, WebOrigin,
};
pub use edge::{Edge, EdgeConfig};
pub use metrics::samples::MetricSamples;
pub use shared::peer_url::same_peer_urls;
pub use shared::readiness::Readiness;
pub use start::export::{Exported, export_to_etcd};
pub use start::identity::{first_peer_url, knows_its_cluster};
pub use start::input::{Input, InputOptions, Summary, summary};
pub use start::progress::Progress;
pub use start::recover::{RecoverOptions, Recovered, RecoverySource, recover};
pub use start::restore::{RestoreOptions, Restored, restore};
pub use start::saved_keys::SavedKeys;
pub use start::saved_users::saved_users;
pub use start::{Server, StartError};
