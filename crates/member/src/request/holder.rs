//! Serves the remote calls of other members from this member's replicas, whether or not it leads them.
//!
//! The calling member has authenticated and authorized the client. Invariant: a holder never calls another member on
//! behalf of a call.

use std::sync::Arc;

use base::{GroupId, NodeId};
use bytes::Bytes;
use node::remote::{Call, HolderError, Reply, Service};

use super::{Backups, Feeds, Inspection, Partitioned, RemoteReads, SplitHost};
use crate::peer::remote::Handler;
use crate::state::MemberState;

/// Serves remote calls.
pub struct Holder {
    pub(super) state: Arc<MemberState>,
    pub(super) partitioned: Arc<Partitioned>,
    pub(super) reads: Arc<RemoteReads>,
    pub(super) feeds: Arc<Feeds>,
    pub(super) inspection: Arc<Inspection>,
    pub(super) backups: Arc<Backups>,
    pub(super) split: Arc<SplitHost>,
}

impl Holder {
    async fn serve(&self, from: NodeId, call: &Call) -> Result<Bytes, HolderError> {
        // A connection may outlast the membership of the member that opened it.
        if self.state.member_list.was_removed(from) {
            return Err(HolderError::Unavailable(
                "etcdserver: the member has been removed from the cluster".to_owned(),
            ));
        }
        // A barrier over a list with duplicates could pass for one over all partitions.
        if call.partitions.is_empty() || !call.partitions.is_sorted_by(|earlier, later| earlier < later) {
            return Err(HolderError::Invalid(
                "sinew: a remote call must name its partitions in ascending order".into(),
            ));
        }
        if !self.accepts(call) {
            return Err(HolderError::NotHere);
        }
        let (partitions, body) = (&call.partitions[..], call.body.clone());
        let result = match call.service {
            Service::Write => self.partitioned.serve_write(partitions, body).await,
            Service::Read => self.reads.serve(partitions, body).await,
            // Boxed, so that the other calls do not enlarge the task of every write and read.
            Service::Feed => return Box::pin(self.feeds.serve(from, partitions, body)).await,
            Service::Inspect => Box::pin(self.inspection.serve(partitions, body)).await,
            Service::Snapshot => Box::pin(self.backups.serve(partitions, body)).await,
            Service::Procedure => Box::pin(self.partitioned.serve_query(partitions, body)).await,
            Service::Split => return Box::pin(node::split::serve(&*self.split, partitions, body)).await,
        };
        result.map_err(HolderError::from)
    }

    /// Whether this member serves the partitions of a call. The view that a snapshot has pinned outlives its replica,
    /// and the target of a split is not readable yet.
    fn accepts(&self, call: &Call) -> bool {
        let is_held = || {
            call.partitions.iter().all(|partition| self.state.stores.is_complete(*partition))
                && !self.state.locator.with(|locator| locator.has_lost_any(&call.partitions))
        };
        !call.partitions.contains(&GroupId::META)
            && (matches!(call.service, Service::Snapshot | Service::Split) || is_held())
    }
}

impl Handler for Holder {
    async fn handle(&self, from: NodeId, call: Call) -> Reply {
        self.state.metrics.remote_calls.count_served(call.service);
        let result = self.serve(from, &call).await;
        self.state.locator.with(|locator| Reply {
            leaders: locator.leaders(&call.partitions),
            result: result.map_err(|error| match call.service {
                Service::Split => error,
                Service::Write
                | Service::Read
                | Service::Feed
                | Service::Inspect
                | Service::Snapshot
                | Service::Procedure => locator.reply_error(&call.partitions, error),
            }),
        })
    }
}
