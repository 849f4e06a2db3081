//! The interface between an inspection and the member that runs it, as the serving member or as a holder.

use base::{GroupId, Revision};
use mvcc::State;

use super::message::{Finding, Query};
use crate::remote::Caller;
use crate::remote::read::Error;

/// The member that inspects the store, or serves one call.
pub trait Host {
    /// Why a request to the local node or to a local store failed.
    type Error;
    /// Calls other members.
    type Caller: Caller;

    /// The connections to other members.
    fn caller(&self) -> &Self::Caller;

    /// All partitions of the cluster, in ascending order.
    fn partitions(&self) -> Vec<GroupId>;

    /// Whether this member knows a leader of group 0.
    fn has_leader(&self) -> bool;

    /// See [`Freshness::complete_to`](crate::consistency::Freshness::complete_to).
    fn complete_to(&self, partitions: &[GroupId]) -> Revision;

    /// Returns the revision oracle's current revision, once the local replicas of these partitions, if any, are
    /// complete up to it.
    fn read_barrier(&self, partitions: Vec<GroupId>) -> impl Future<Output = Result<Revision, Self::Error>>;

    /// Calls [`Query::run`], which may be slow, on each of these local replicas. It must fail if this member lacks one.
    fn run(&self, partitions: &[GroupId], query: &Query) -> impl Future<Output = Result<Vec<Finding>, Self::Error>>;
}

/// [`Host::read_barrier`], with the revision of a fresh store before the first write.
pub(super) async fn current<H: Host>(host: &H, partitions: &[GroupId]) -> Result<Revision, Error<H::Error>> {
    Ok(host.read_barrier(partitions.to_vec()).await.map_err(Error::Host)?.max(State::FRESH.revision))
}
