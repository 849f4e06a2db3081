//! The gRPC services. They translate and delegate; no rule of the store lives here.

mod auth;
mod cluster;
pub(crate) mod convert;
mod election;
mod input_readiness;
mod insight;
mod kv;
mod lease;
mod lock;
mod lock_queue;
mod maintenance;
pub(crate) mod member_calls;
mod partitions;
mod range_stream;
mod recipe;
mod transactions;
mod watch_stream;

use api::etcdserverpb as pb;
use base::Revision;

pub(crate) use auth::AuthService;
pub(crate) use cluster::ClusterService;
pub(crate) use election::ElectionService;
pub(crate) use insight::InsightService;
pub(crate) use kv::KvService;
pub(crate) use lease::LeaseService;
pub(crate) use lock::LockService;
pub(crate) use maintenance::MaintenanceService;
pub(crate) use partitions::PartitionsService;
pub(crate) use watch_stream::WatchStream;

use crate::request::Context;

/// The header of every answer.
pub(crate) fn header(context: &Context, revision: Revision) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        cluster_id: context.member_list.cluster().0,
        member_id: context.member_list.me().id.0,
        revision: revision.0,
        raft_term: context.node_status.look(|status| status.ballot.round),
    })
}
