//! The interface between a procedure and the member that runs it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{Fault, GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Auth, Command, Outcome, ReadError, Reject, View};

use crate::remote::{CallError, Caller};
use crate::routing::Routing;
use crate::{LeaseRequestKind, TxnPart};

/// An error that a procedure raises itself.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure {
    /// The request was applied at least in part, and a later step failed.
    Incomplete,
    /// The request was not applied: concurrent requests made every attempt fail.
    Contention,
    /// The request was not applied: one of its partitions stayed sealed for too long.
    Sealed,
    /// The state machine rejected a step that the procedure issued on its own.
    Rejected(Reject),
    /// A local store cannot be read, or a partition returned a result that cannot be decoded.
    Fault(Fault),
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reject(reject) => Self::Rejected(reject),
            ReadError::Fault(fault) => Self::Fault(fault),
        }
    }
}

/// The error type of a [`Host`].
pub trait HostError: From<Failure> + From<CallError> {
    /// Whether the request that failed may have been applied.
    fn is_unknown(&self) -> bool;

    /// Whether it is [`Reject::Moved`], after which the request can be routed again.
    fn is_moved(&self) -> bool;
}

/// How a cross-partition transaction ended.
#[derive(Debug)]
pub struct Decision {
    /// The revision of its writes, or `None` if it was aborted.
    pub committed_at: Option<Revision>,
    /// What each partition read and compared, encoded.
    pub evaluations: Vec<Bytes>,
}

/// Whether a step on these local replicas is to be repeated at their current holders: it was not applied, and one of
/// them has left this member.
pub(super) fn has_moved<H: Host>(host: &H, groups: &[GroupId], error: &H::Error) -> bool {
    !error.is_unknown() && host.caller().is_some_and(|caller| caller.locator(|locator| locator.has_lost_any(groups)))
}

/// The member that runs a procedure. Each asynchronous method sends at most one request to the local node, and never
/// retries it.
pub trait Host {
    /// Why a request failed. A rejection by the state machine is not an error but an [`Outcome`].
    type Error: HostError;
    /// What makes this member's remote calls.
    type Caller: Caller;

    /// The partitions and their rules as the local replica of group 0 has them.
    fn routing(&self) -> Arc<Routing>;

    /// The users and roles as the local replica of group 0 has them.
    fn auth(&self) -> Arc<Auth>;

    /// Whether the local replica of group 0 imports another store. It is called for every write, so it must be cheap.
    fn is_importing(&self) -> bool;

    /// The current state of the local replica of a group. It must fail if this member has none.
    fn view(&self, group: GroupId) -> Result<Box<dyn View>, Fault>;

    /// A lower bound of the current revision, from the local state alone.
    fn known_revision(&self) -> Revision;

    /// Whether the host uses the revision of a write to wait for other members, so that a lower bound will not do.
    fn needs_exact_revision(&self) -> bool;

    /// Checks the size limit and the quota before each attempt at a client's write to a group.
    fn admit(&self, group: GroupId, command: &Command, payload: &Bytes) -> Result<(), Self::Error>;

    /// Checks the quota for a transaction with these [`Command::space_bytes`], as a holder of these partitions.
    fn admit_bytes(&self, partitions: &[GroupId], space_bytes: u64) -> Result<(), Self::Error>;

    /// The means to call holders, or `None` if no partition can be remote on this member.
    fn caller(&self) -> Option<&Self::Caller>;

    /// Checks that this member may send a client's write to holders, each of which checks its own quota.
    fn admit_remote(&self, payload: &Bytes) -> Result<(), Self::Error>;

    /// Records that a holder has applied a write of this member's client, so that later reads here include it.
    fn acknowledge(&self, partition: GroupId, revision: Revision);

    /// Proposes an encoded command in one group, and waits until it is applied here.
    fn propose(&self, group: GroupId, payload: Bytes) -> impl Future<Output = Result<Outcome, Self::Error>>;

    /// Runs `command` as a transaction with these parts.
    fn transact(
        &self,
        command: &Command,
        parts: BTreeMap<GroupId, TxnPart>,
    ) -> impl Future<Output = Result<Decision, Self::Error>>;

    /// Waits until the local replica of group 0 has every write that was acknowledged before the call.
    fn catch_up(&self) -> impl Future<Output = Result<(), Self::Error>>;

    /// Returns a revision that covers every write acknowledged before the call, once the local replicas of these
    /// partitions, if any, are complete up to it.
    fn read_barrier(&self, partitions: Vec<GroupId>) -> impl Future<Output = Result<Revision, Self::Error>>;

    /// Sends a lease request to the leader of group 0. Returns whether the response was [`crate::Response::Done`].
    fn lease(&self, lease: LeaseId, request: LeaseRequestKind) -> impl Future<Output = Result<bool, Self::Error>>;

    /// Runs a read that may be slow.
    fn run_read<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Self::Error>>;

    /// Waits for the given time.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;

    /// Waits for `timeout`. A host should return earlier if [`Routing::epoch`] leaves `_epoch`.
    fn wait_for_routing(&self, _epoch: u32, timeout: Duration) -> impl Future<Output = ()> {
        self.sleep(timeout)
    }
}
