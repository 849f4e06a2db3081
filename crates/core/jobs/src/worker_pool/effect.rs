//! The messages between a worker pool and its host: effects, store responses, and how runs end.

use std::time::Duration;

use base::Revision;
use bytes::Bytes;
use mvcc::{Txn, TxnResult};

use crate::task::{Changes, Outcome, Run};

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
    /// Stop the worker, and call `finished` with [`End::Released`], or with [`End::interrupted`] for
    /// [`StopReason::Closing`].
    Stop(u32, Revision, StopReason),
    /// The final outcome of a report.
    Reported(u32, Revision, Outcome),
    /// A warning for the operator.
    Warn(String),
    /// No work remains, for this reason.
    Ended(String),
    /// The job has not ended, but this pool cannot work on it, for this reason.
    Abort(String),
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

/// How a run ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// With a result.
    Done(Bytes, Changes),
    /// With an error, and `true` if a retry would not help.
    Failed(String, bool),
    /// Without running: the task is released for another worker.
    Released,
    /// With an unknown outcome: the worker was lost.
    Lost,
}

impl End {
    /// The target could not be read. Another worker may succeed, unless the target cannot be a key: earlier releases
    /// accepted such tasks.
    #[must_use]
    pub fn unread(task: &crate::Task) -> Self {
        crate::input::check_target(task).map_or_else(|reason| Self::Failed(reason, true), |()| Self::Released)
    }

    /// The end of a run whose worker is shutting down. It counts as an attempt, since the task may have had its effect.
    #[must_use]
    pub fn interrupted() -> Self {
        Self::Failed("its worker was stopped; it may have run".to_owned(), false)
    }

    /// The end of a run that exceeded `timeout`.
    #[must_use]
    pub fn late(timeout: Duration) -> Self {
        Self::Failed(format!("no result within {timeout:?}"), false)
    }
}

/// The store's response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreResponse {
    /// Applied at this revision.
    Done(Revision, TxnResult),
    /// The outcome is unknown, or the failure is transient.
    Unknown,
    /// Rejected permanently.
    Refused(String),
}
