//! The gRPC services. They convert wire types and delegate to the request path; they implement no rule of the store.

pub(crate) mod advice;
mod auth;
mod cluster;
mod election;
mod growth;
mod import;
pub mod input_readiness;
mod insight;
mod kv;
mod lease;
mod lock;
mod lock_queue;
mod maintenance;
pub(crate) mod member_calls;
pub(crate) mod node_list;
mod nodes;
mod partitions;
mod range_stream;
mod recipe;
mod snapshot;
pub(crate) mod transactions;
pub mod watch_fragments;
mod watch_stream;

use std::sync::Arc;

use api::etcdserverpb as pb;
use base::Revision;
use member::errors::Error;
use member::shared::member_list::MemberList;
use member::shared::node_status::NodeStatus;
use member::state::MemberState;
use member::store::Stores;

pub(crate) use auth::AuthService;
pub(crate) use cluster::ClusterService;
pub(crate) use election::ElectionService;
pub(crate) use import::ImportService;
pub(crate) use insight::InsightService;
pub(crate) use kv::KvService;
pub(crate) use lease::LeaseService;
pub(crate) use lock::LockService;
pub(crate) use maintenance::MaintenanceService;
pub(crate) use nodes::NodesService;
pub(crate) use partitions::PartitionsService;
pub(crate) use watch_stream::{WatchService, WatchStream};

/// Makes the header of every response.
#[derive(Clone)]
pub(crate) struct Headers {
    member_list: Arc<MemberList>,
    node_status: Arc<NodeStatus>,
    stores: Arc<Stores>,
}

impl Headers {
    pub(crate) fn new(state: &MemberState) -> Self {
        Self {
            member_list: Arc::clone(&state.member_list),
            node_status: Arc::clone(&state.node_status),
            stores: Arc::clone(&state.stores),
        }
    }

    /// The header of a response at this revision.
    fn at(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader {
            cluster_id: self.member_list.cluster().0,
            member_id: self.member_list.me().id.0,
            revision: revision.0,
            raft_term: self.node_status.look(|status| status.ballot.round),
        })
    }

    /// The header at the newest revision that this member knows of.
    fn current(&self) -> Result<Option<pb::ResponseHeader>, Error> {
        Ok(self.at(self.stores.revision()?))
    }
}
