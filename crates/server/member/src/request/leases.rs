//! Grants, renews, revokes and inspects leases.

use std::sync::Arc;

use base::{Consistency, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Command, Lease, LeaseGrant, LeaseRevoke, Need, OutcomeResult, Reject, Right, Span, View};
use node::{LeaseRequestKind, LeaseTimes};
use procedures::consistency::Recency;
use procedures::host::retry_moved;
use procedures::procedure::AttachedKeys;
use procedures::read::ReadView;

use super::lease_ids::LeaseIds;
use super::{Authorizer, BlockingReads, Context, NodeClient, OnLearner, Partitioned, Writer};
use crate::errors::{self, Error};
use crate::memory::response_bytes_max;
use crate::shared::node_status::votes;
use crate::state::MemberState;

/// The maximum number of generated ids to try for a grant that specifies none.
const ID_ATTEMPTS_MAX: usize = 8;

/// Serves lease requests.
pub struct Leases {
    pub(super) state: Arc<MemberState>,
    pub(super) ids: Arc<LeaseIds>,

    pub(super) node: Arc<NodeClient>,
    pub(super) partitioned: Arc<Partitioned>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) writer: Arc<Writer>,
    pub(super) blocking: Arc<BlockingReads>,
}

impl Leases {
    /// Generates a lease id.
    pub fn next_id(&self) -> LeaseId {
        self.ids.next()
    }

    /// The time to live that is granted for a requested one.
    pub fn granted_ttl_s(&self, requested_s: i64) -> i64 {
        requested_s.max(node::lease_ttl_min_s(self.state.config.election_timeout))
    }

    /// Grants a lease. With id 0, the server chooses the id.
    pub async fn grant(&self, context: &Context, id: LeaseId, ttl_s: i64) -> Result<(Revision, LeaseGrant), Error> {
        let ttl_s = self.granted_ttl_s(ttl_s);
        for _ in 0..ID_ATTEMPTS_MAX {
            let grant = LeaseGrant { id: if id.0 == 0 { self.next_id() } else { id }, ttl_s };
            match self.writer.write(context, &Command::LeaseGrant(grant)).await {
                Ok((revision, OutcomeResult::LeaseGrant(granted))) => {
                    self.state.metrics.leases_granted.add(1);
                    return Ok((revision, LeaseGrant { id: granted.id, ttl_s: granted.ttl_s }));
                }
                Ok(_) => return Err(errors::mismatched_response()),
                Err(Error::Rejected(Reject::LeaseExists)) if id.0 == 0 => {}
                Err(error) => return Err(error),
            }
        }
        Err(Error::internal("no free lease id was found"))
    }

    /// Revokes a lease, and deletes its keys.
    pub async fn revoke(&self, context: &Context, id: LeaseId) -> Result<Revision, Error> {
        let (revision, _) = self.writer.write(context, &Command::LeaseRevoke(LeaseRevoke { id })).await?;
        self.state.metrics.leases_revoked.add(1);
        Ok(revision)
    }

    /// Renews a lease at the leader; `None` if there is no such lease.
    pub async fn renew(&self, context: &Context, id: LeaseId) -> Result<Option<LeaseTimes>, Error> {
        if self.state.access.state.is_fenced() {
            return Err(self.state.access.state.fence_error());
        }
        // A renewal keeps the lease's keys alive, so it counts as a write to them.
        let verdict = self.authorizer.allow(context, || vec![Need::User, Need::Attached(Right::Write, id)]).await?;
        let times = self.node.lease_times(id, LeaseRequestKind::KeepAlive).await?;
        self.authorizer.confirm_leases(context, &verdict).await?;
        Ok(times)
    }

    /// Reads the remaining time of a lease at the leader. As in etcd, this needs no permission.
    pub async fn time_to_live(&self, context: &Context, id: LeaseId) -> Result<Option<LeaseTimes>, Error> {
        let times = self.node.lease_times(id, LeaseRequestKind::TimeToLive).await;
        self.authorizer.unless_superseded(context, Recency::at(Consistency::Strong), times).await
    }

    /// The keys attached to a lease, if it exists, and the revision at which they were read.
    pub async fn attached(&self, context: &Context, id: LeaseId) -> Result<(Revision, Option<Vec<Bytes>>), Error> {
        let verdict = self.authorizer.allow(context, || vec![Need::User, Need::Attached(Right::Read, id)]).await?;
        let read = || async move {
            match self.state.stores.routing.has_several() {
                false => self.attached_in_group_zero(id).await,
                true => self.partitioned.attached_keys(id).await,
            }
        };
        let (revision, keys) = retry_moved(&self.partitioned.host(), read).await?;
        self.authorizer.confirm_leases(context, &verdict).await?;
        let keys = match keys {
            AttachedKeys::Found(keys) => keys,
            AttachedKeys::TooLarge => return Err(errors::response_too_large()),
            AttachedKeys::NoLease => return Ok((revision, None)),
        };
        // The verdict was based on another view, in which the lease may have had other keys.
        let need = |key: &Bytes| Need::Keys(Right::Read, Span::Key(key.clone()));
        self.authorizer.check(context, &keys.iter().map(need).collect::<Vec<_>>())?;
        Ok((revision, Some(keys)))
    }

    async fn attached_in_group_zero(&self, id: LeaseId) -> Result<(Revision, AttachedKeys), Error> {
        self.node.read_point(OnLearner::Reject).await?;
        let read = move |view: &dyn View| -> Result<_, Error> {
            let keys = match mvcc::lease(view, id)? {
                Some(_) => {
                    mvcc::attached(view, id, response_bytes_max())?.map_or(AttachedKeys::TooLarge, AttachedKeys::Found)
                }
                None => AttachedKeys::NoLease,
            };
            Ok((mvcc::state(view)?.revision, keys))
        };
        self.blocking.read_mostly_small(ReadView::Meta, read).await?
    }

    /// Lists all leases. As in etcd, this reads the local state, and works without a leader.
    pub async fn list(&self, context: &Context) -> Result<(Revision, Vec<Lease>), Error> {
        if self.state.node_status.look(|status| status.leader.is_some() && !votes(status, self.state.me)) {
            // The newest grants would otherwise arrive only with the next heartbeat.
            self.node.read_point(OnLearner::Serve).await?;
        }
        let verdict = self.authorizer.allow(context, || vec![Need::User, Need::AllAttached(Right::Read)]).await?;
        let leases = self.blocking.read_mostly_small(ReadView::Meta, mvcc::leases).await??;
        let revision = self.state.stores.revision()?;
        self.authorizer.confirm_leases(context, &verdict).await?;
        Ok((revision, leases))
    }
}
