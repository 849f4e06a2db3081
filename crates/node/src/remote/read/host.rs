//! The interface between a remote read and the member that runs it, as the serving member or as a holder.

use std::sync::Arc;

use base::{DecodeError, Fault, GroupId, Revision};
use mvcc::partial::{Found, Query};
use mvcc::{Joined, ListCounts, ReadError, Reject, View};
use txn::Span;

use crate::consistency::Confirmations;
use crate::remote::{CallError, Caller, HolderError};
use crate::routing::Routing;

/// Why a read failed. `E` is the error of the [`Host`].
#[derive(Debug, PartialEq, Eq)]
pub enum Error<E> {
    /// The store rejects the request.
    Rejected(Reject),
    /// The response exceeds its limit.
    TooLarge,
    /// Compactions or new partition rules overtook every attempt.
    Overtaken,
    /// This holder would need a read barrier, and knows no leader.
    NoLeader,
    /// No holder of some partition served the read.
    Call(CallError),
    /// Another member sent a message that cannot be decoded.
    Malformed(DecodeError),
    /// A holder sent a response that does not match the request, in the named respect.
    Mismatched(&'static str),
    /// A local store cannot be read.
    Fault(Fault),
    /// A request to the local node failed.
    Host(E),
}

impl<E> Error<E> {
    /// Converts the error of an attempt at these local replicas. If one of them has left this member, another holder
    /// is to be tried.
    pub(crate) fn of_local(self, caller: &impl Caller, partitions: &[GroupId]) -> Self {
        if caller.locator(|locator| locator.has_lost_any(partitions)) { Self::Call(CallError::NOT_HERE) } else { self }
    }
}

impl<E> From<ReadError> for Error<E> {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reject(reject) => Self::Rejected(reject),
            ReadError::Fault(fault) => Self::Fault(fault),
        }
    }
}

impl<E> From<CallError> for Error<E> {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Holder(HolderError::Rejected(reject)) => Self::Rejected(reject),
            error => Self::Call(error),
        }
    }
}

/// The member that runs one read, or serves one call.
pub trait Host {
    /// Why a request to the local node failed.
    type Error;
    /// Calls other members.
    type Caller: Caller;

    /// The connections to other members.
    fn caller(&self) -> &Self::Caller;

    /// The partitions and their rules as the local replica of group 0 has them.
    fn routing(&self) -> Arc<Routing>;

    /// The number of the newest partition rule that any local replica has applied.
    fn newest_rule(&self) -> u32;

    /// Whether this member knows a leader of group 0.
    fn has_leader(&self) -> bool;

    /// The size of the pages to request.
    fn page_bytes(&self) -> usize;

    /// See [`Freshness::complete_to`](crate::consistency::Freshness::complete_to).
    fn complete_to(&self, partitions: &[GroupId]) -> Revision;

    /// See [`Freshness::readable_to`](crate::consistency::Freshness::readable_to).
    fn readable_to(&self, partitions: &[GroupId], keys: &[Span]) -> Revision;

    /// The revision up to which all partitions are known to be complete here together; 0 at first after a start.
    fn frontier(&self) -> Revision;

    /// See [`Freshness::acknowledged`](crate::consistency::Freshness::acknowledged).
    fn acknowledged(&self, partitions: &[GroupId]) -> Revision;

    /// Records that a client receives this revision of these partitions, so that no later read returns an older one.
    fn acknowledge(&self, partitions: &[GroupId], revision: Revision);

    /// The state that all reads of this member share.
    fn confirmations<T>(&self, with: impl FnOnce(&mut Confirmations) -> T) -> T;

    /// The counts of the lists that this member has served; empty while an import may still change the past.
    fn list_counts(&self) -> Arc<ListCounts>;

    /// Runs [`confirm`](super::confirm) without waiting for it.
    fn confirm_in_background(&self, partitions: Vec<GroupId>);

    /// A view of each of these local replicas. It must fail if this member lacks one.
    fn views(&self, partitions: &[GroupId]) -> Result<Vec<Box<dyn View>>, Self::Error>;

    /// Waits until the local replica of group 0 has every write that was acknowledged before the call.
    fn catch_up(&self) -> impl Future<Output = Result<(), Self::Error>>;

    /// Returns the revision oracle's current revision, once the local replicas of these partitions, if any, are
    /// complete up to it, and group 0 has the users and roles of that moment.
    fn read_barrier(&self, partitions: Vec<GroupId>) -> impl Future<Output = Result<Revision, Self::Error>>;

    /// [`Self::read_barrier`] for some keys; see [`crate::Request::ReadKeys`].
    fn key_barrier(
        &self,
        partitions: Vec<GroupId>,
        keys: Vec<Span>,
    ) -> impl Future<Output = Result<Revision, Self::Error>>;

    /// Runs a query that may be slow.
    fn run(&self, view: Joined, query: Query) -> impl Future<Output = Result<Result<Found, ReadError>, Self::Error>>;

    /// Waits until this read may build a large response. It is called at most once per attempt.
    fn admit_large_response(&self) -> impl Future<Output = Result<(), Self::Error>>;
}
