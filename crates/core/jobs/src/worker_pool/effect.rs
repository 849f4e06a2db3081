//! The messages between a worker pool and its host: effects and store responses.

use base::Revision;
use mvcc::{Txn, TxnResult};

use crate::attempts::End;
use crate::task::{Outcome, Run};

/// An action for the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Run this read, and pass the response to [`WorkerPool::on_scan`](super::WorkerPool::on_scan).
    Scan(Txn),
    /// Run this write, and pass the number and response to [`WorkerPool::on_response`](super::WorkerPool::on_response).
    Write(u64, Txn),
    /// Create a lease with a session key, and call `session_opened` or `session_lost` on the pool.
    OpenSession,
    /// Revoke the lease of this session.
    CloseSession(String),
    /// Assign this run to a worker, and call `finished` on the pool when it ends.
    Start(Box<Run>),
    /// Stop the worker, and call `finished` with [`StopReason::end`].
    Stop(u32, Revision, StopReason),
    /// The final outcome of a report.
    Reported(u32, Revision, Outcome),
    /// A run in a queue has ended in the store, with this [outcome](End::outcome), after this many milliseconds.
    Counted(&'static str, u64),
    /// The report of this run waits for space in the store, for this reason.
    Stalled(u32, Revision, String),
    /// A warning for the operator.
    Warn(String),
    /// No work remains, for this reason.
    Ended(String),
    /// The job has not ended, but this pool cannot work on it, for this reason.
    Abort(String),
    /// The queue has other lanes now, so its workers need new pools.
    Outdated,
}

/// Why a worker must stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    /// Another worker holds the task, or may hold it.
    Lost,
    /// Another pool has adopted the run. A worker that is still connected keeps it by naming it on a new stream.
    Moved,
    /// The run exceeded the job's timeout.
    Late,
    /// The job was cancelled.
    Cancelled,
    /// The pool is closing.
    Closing,
}

impl StopReason {
    /// How the stopped run ends.
    #[must_use]
    pub fn end(self) -> End {
        if self == Self::Closing { End::Interrupted } else { End::Released }
    }
}

/// The store's response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreResponse {
    /// Applied at this revision.
    Done(Revision, TxnResult),
    /// The outcome is unknown, or the failure is transient.
    Unknown,
    /// Not applied, because the store or a quota is full. A smaller request may succeed.
    Full(String),
    /// Rejected permanently.
    Refused(String),
}
