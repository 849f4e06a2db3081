//! The errors of the requests that run on a [`Member`](super::Member). Each host converts them to its own error type.

use base::Fault;
use mvcc::{ReadError, Reject};

use crate::call::CallError;

/// An error that a procedure or a read raises itself.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure {
    /// The request was applied at least in part, and a later step failed.
    Incomplete,
    /// The request was not applied: concurrent requests made every attempt fail.
    Contention,
    /// The request was not applied: one of its partitions stayed sealed for too long.
    Sealed,
    /// The request was not applied: its compares chose a branch without writes, and the reads of that branch failed.
    Unread,
    /// The read needs a read barrier, and the member knows no leader.
    NoLeader,
    /// A read at the level `snapshot` names no revision.
    NoRevision,
    /// The state machine rejected a read, or a step that the procedure issued on its own.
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

/// The error type of a [`Member`](super::Member).
pub trait HostError: From<Failure> + From<CallError> {
    /// Whether the request that failed may have been applied.
    fn is_unknown(&self) -> bool;

    /// The rejection that it reports, if it is one.
    fn rejection(&self) -> Option<Reject>;

    /// Whether it is [`Reject::Moved`], after which the request can be routed again.
    fn is_moved(&self) -> bool {
        self.rejection() == Some(Reject::Moved)
    }
}
