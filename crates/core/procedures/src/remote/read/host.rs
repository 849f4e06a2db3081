//! The errors of a remote read, and what it needs of the serving member and of a holder beyond [`Member`].

use std::sync::Arc;

use base::{ClusterVersion, DecodeError, Fault, GroupId, Revision};
use mvcc::partial::{Found, Query};
use mvcc::{Joined, ListCounts, ReadError, Reject};

use super::message::AuthVersion;
use crate::consistency::Refresh;
use crate::host::Member;
use crate::remote::{CallError, Caller, HolderError};
use node::protocol::{CallGrants, KnownGrants};

/// Why a read failed. `E` is the error of the [`RemoteReadHost`].
#[derive(Debug, PartialEq, Eq)]
pub enum Error<E> {
    /// The store rejects the request.
    Rejected(Reject),
    /// The response exceeds its limit.
    TooLarge,
    /// Compactions, new partition rules or changes of users overtook every attempt.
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
pub trait RemoteReadHost: Member {
    /// [`Member::barrier`] for no partition. It also returns the grants that the oracle has reported.
    fn read_grants(&self) -> impl Future<Output = Result<(Revision, KnownGrants), Self::Error>>;

    /// [`Member::barrier`] at the revision of these grants, without a request to the oracle; see
    /// [`node::Request::ReadAt`].
    fn barrier_at(
        &self,
        partitions: Vec<GroupId>,
        keys: Vec<txn::Span>,
        grants: Arc<CallGrants>,
    ) -> impl Future<Output = Result<Revision, Self::Error>>;

    /// The number of the newest partition rule that any local replica has applied.
    fn newest_rule(&self) -> u32;

    /// The version of the users and roles in the local replica of group 0.
    fn auth_version(&self) -> AuthVersion;

    /// Whether a holder's read barrier can replace that of this member. On a standby the member must apply the import
    /// cursor, and a learner must refuse the read.
    fn may_read_directly(&self) -> bool;

    /// The cluster version in the local replica of group 0, which all holders support.
    fn cluster_version(&self) -> ClusterVersion;

    /// The size of the pages to request.
    fn page_bytes(&self) -> usize;

    /// The counts of the lists that this member has served; empty while an import may still change the past.
    fn list_counts(&self) -> Arc<ListCounts>;

    /// Runs [`crate::read::refresh`] without waiting for it. If that fails, a later read finds the state too old and
    /// reports why.
    fn refresh_in_background(&self, refresh: Refresh);

    /// Runs a query that may be slow.
    fn run_query(
        &self,
        view: Joined,
        query: Query,
    ) -> impl Future<Output = Result<Result<Found, ReadError>, Self::Error>> {
        self.run(move || query.run(&view))
    }

    /// Whether a read may hold this many bytes. If not, it fails with [`Error::TooLarge`]. It must not wait for memory
    /// while it holds some.
    fn may_hold(&self, _bytes: usize) -> bool {
        true
    }
}
