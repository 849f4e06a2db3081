//! Serves the remote calls of other members from this member's replicas, whether or not it leads them.
//!
//! The calling member has authenticated and authorized the client. Invariant: a holder never calls another member on
//! behalf of a call.

use std::sync::Arc;

use base::{GroupId, NodeId};
use bytes::Bytes;
use node::revision_oracle::split_authorized;
use procedures::remote::{Call, HolderError, Reply, Service, inspect, read, snapshot};
use procedures::{procedure, split};

use super::{LocalMember, OnLearner};
use crate::errors::Error;
use crate::peer::remote::Handler;
use crate::shared::requester::Requester;
use crate::state::MemberState;

/// Serves remote calls.
pub struct Holder {
    pub(super) state: Arc<MemberState>,
    pub(super) member: Arc<LocalMember>,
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
        let lacks_state = |group: &GroupId| self.state.damage.lacks(*group);
        if !self.accepts(call) || lacks_state(&GroupId::META) || call.partitions.iter().any(lacks_state) {
            return Err(HolderError::NotHere);
        }
        if !is_step_of_restore(call) && self.state.is_restoring() {
            Box::pin(self.state.admit_after_restore()).await?;
        }
        let (partitions, body) = (&call.partitions[..], call.body.clone());
        // A learner is a holder like any other, except for writes and their steps.
        let is_for_write = matches!(call.service, Service::Write | Service::Procedure);
        let host = &self.member.host(if is_for_write { OnLearner::Reject } else { OnLearner::Serve });
        let result = match call.service {
            Service::Write => procedure::serve_write(host, partitions, body).await,
            Service::Read => read::serve(host, partitions, body).await.map_err(Error::from),
            // Boxed, so that the other calls do not enlarge the task of every write and read.
            Service::Feed => return Box::pin(self.member.serve_feed(from, partitions, body)).await,
            Service::Inspect => Box::pin(inspect::serve(host, partitions, body)).await.map_err(Error::from),
            Service::Snapshot => Box::pin(snapshot::serve(host, partitions, body)).await.map_err(Error::from),
            Service::Procedure => Box::pin(procedure::serve_query(host, partitions, body)).await,
            Service::Split => return Box::pin(split::serve(host, partitions, body)).await,
        };
        result.map_err(|error| HolderError::from(if is_for_write { error } else { self.state.read_error(error) }))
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

/// Whether the first start of a restored cluster may need a call: it is a step of a procedure, and no client's write.
fn is_step_of_restore(call: &Call) -> bool {
    call.service == Service::Procedure || call.service == Service::Write && split_authorized(&call.body).0.is_none()
}

impl Handler for Holder {
    async fn handle(&self, from: NodeId, call: Call) -> Reply {
        self.state.metrics.remote_calls.count_served(call.service);
        let result = Requester::Member(from).scope(self.serve(from, &call)).await;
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
