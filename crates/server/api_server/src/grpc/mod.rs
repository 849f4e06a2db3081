//! The gRPC services. They convert wire types and delegate to the request path; they implement no rule of the store.
//!
//! Each service has a file, and so do large methods such as `watch_stream` and `node_list`. `member_calls` serves the
//! methods that other members call, and `member::errors` chooses the status of an error. A new service also needs an
//! entry in `client_port::dispatch`.

pub(crate) mod advice;
mod auth;
mod cluster;
mod commits;
mod election;
mod events;
mod growth;
mod import;
pub mod input_readiness;
mod insight;
pub mod key_ranges;
mod kv;
mod lease;
mod limits;
mod lock;
mod lock_queue;
mod maintenance;
pub(crate) mod member_calls;
pub(crate) mod node_list;
mod nodes;
mod partitions;
mod range_stream;
pub mod readers;
mod recipe;
mod replication;
mod snapshot;
pub(crate) mod transactions;
pub mod watch_fragments;
mod watch_stream;

pub(crate) use auth::AuthService;
pub(crate) use cluster::ClusterService;
pub(crate) use commits::CommitsService;
pub(crate) use election::ElectionService;
pub(crate) use events::EventsService;
pub(crate) use import::ImportService;
pub(crate) use insight::InsightService;
pub(crate) use kv::KvService;
pub(crate) use lease::LeaseService;
pub(crate) use limits::LimitsService;
pub(crate) use lock::LockService;
pub(crate) use maintenance::MaintenanceService;
pub(crate) use nodes::NodesService;
pub(crate) use partitions::PartitionsService;
pub(crate) use replication::ReplicationService;
pub use watch_stream::WatchRequests;
pub(crate) use watch_stream::{WatchService, WatchStream};
