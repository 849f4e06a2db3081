//! The error of every operation: its kind, and the outcome of the write.
//!
//! Invariant: the outcome is [`Outcome::NotApplied`] only if the write can never take effect.

use std::fmt;
use std::time::Duration;

use api::ErrorCode;
use api::sinew::v1::ProgressResponse;
use tonic::{Code, Status};

use crate::raw::server_error::{ServerError, is_transient};
use crate::raw::{AttemptError, CallError, additions};

/// Any error of an application.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why an operation has failed.
#[derive(Debug, Clone)]
pub struct Error {
    kind: ErrorKind,
    outcome: Outcome,
    code: Option<ErrorCode>,
    /// The gRPC code and the known error of the last attempt, if the call has one.
    status: Option<(Code, Option<ServerError>)>,
    message: String,
}

/// Whether a failed operation has changed the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It has, despite the error. Do not repeat it.
    Applied,
    /// It has not, and never will. This is the outcome of every read.
    NotApplied,
    /// It may have, or may still. Repeat it only if a duplicate is harmless.
    Unknown,
}

/// The class of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A setting, an argument or a stored value is invalid.
    Invalid,
    /// No member has served the request within the timeout, or the connection broke during a write.
    Unavailable,
    /// One side does not accept the other's certificate, or only one uses TLS.
    Tls,
    /// The credentials are wrong or missing.
    Authentication,
    /// The user lacks a permission.
    PermissionDenied,
    /// The server lacks the feature.
    Unsupported,
    /// The lock is not held.
    FenceLost,
    /// The revision is compacted, or belongs to the history before a restore.
    Compacted,
    /// The transaction has conflicted with other writes until the timeout.
    Conflict,
    /// An earlier transaction with the same ID was committed.
    AlreadyCommitted {
        /// The revision of that transaction.
        revision: i64,
    },
    /// The request or its response exceeds a limit.
    TooLarge,
    /// The lease, job, queue or task does not exist.
    NotFound,
    /// The job has ended with failed or cancelled tasks.
    JobFailed,
    /// The cluster has refused the request for another reason; see [`Error::code`].
    Rejected,
    /// The transaction adds a task to a queue that is at its capacity.
    QueueFull,
    /// The ID of a new task belongs to a task with another payload, so the whole transaction has failed.
    TaskExists,
    /// The task of a queue has failed permanently.
    TaskFailed,
    /// The task of a queue was cancelled.
    TaskCancelled,
    /// A write through the client was attempted inside the body of one of its transactions.
    Nested,
    /// A wait has reached its own time limit.
    Timeout,
}

impl Error {
    /// The class of the error.
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether the operation has changed the store.
    pub const fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// The stable code of a rejection that etcd does not have, such as [`ErrorCode::Standby`].
    pub const fn code(&self) -> Option<ErrorCode> {
        self.code
    }

    /// The text without the outcome.
    #[doc(hidden)]
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The gRPC code of the call, if it has one.
    #[doc(hidden)]
    pub fn grpc_code(&self) -> Option<Code> {
        self.status.map(|(code, _)| code)
    }

    /// Whether the call has named a lease that has ended.
    #[doc(hidden)]
    pub const fn is_lease_lost(&self) -> bool {
        matches!(self.status, Some((_, Some(ServerError::LeaseNotFound))))
    }

    /// An error whose write was not applied.
    #[doc(hidden)]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, outcome: Outcome::NotApplied, code: None, status: None, message: message.into() }
    }

    /// It counts as applied, so that a caller does not retry it.
    pub(crate) fn already_committed(id: &str, revision: i64) -> Self {
        let message = format!("the ID {id} was already committed at revision {revision}");
        Self { outcome: Outcome::Applied, ..Self::new(ErrorKind::AlreadyCommitted { revision }, message) }
    }

    pub(crate) fn unconfirmed(revision: i64) -> Self {
        let message = format!("not all members have confirmed the commit at revision {revision}");
        Self {
            outcome: Outcome::Applied,
            code: Some(ErrorCode::Unconfirmed),
            ..Self::new(ErrorKind::Unavailable, message)
        }
    }

    pub(crate) fn job_failed(end: &ProgressResponse, cause: &str) -> Self {
        let message =
            format!("the job {} has {} failed and {} cancelled tasks: {cause}", end.job, end.failed, end.cancelled);
        let outcome = if end.committed > 0 { Outcome::Applied } else { Outcome::NotApplied };
        Self { outcome, ..Self::new(ErrorKind::JobFailed, message) }
    }

    pub(crate) fn with_advice(self, advice: &str) -> Self {
        Self { message: format!("{}; {advice}", self.message), ..self }
    }

    /// The error of a transaction whose last attempt has failed with this one.
    pub(crate) fn after_attempts(self, attempts: u32, timeout: Duration) -> Self {
        // It is another write that keeps the snapshot from moving.
        let kind = if self.kind == ErrorKind::Compacted { ErrorKind::Conflict } else { self.kind };
        let message =
            format!("the transaction did not commit in {attempts} attempts within {timeout:?}: {}", self.message);
        Self { kind, message, ..self }
    }

    /// Explains the error of a server that knows nothing of queues.
    pub(crate) fn about_queues(self) -> Self {
        let is_unexplained = self.kind == ErrorKind::Unsupported && self.code.is_none();
        if is_unexplained { self.with_advice(additions::UNSUPPORTED) } else { self }
    }

    pub(crate) fn of_read(error: CallError) -> Self {
        error.cause.into()
    }

    pub(crate) fn of_write(error: CallError) -> Self {
        let refusal = Self::from(error.cause);
        match refusal.code {
            Some(ErrorCode::ResponseDropped | ErrorCode::Unconfirmed) => Self { outcome: Outcome::Applied, ..refusal },
            _ if error.may_be_applied => Self { outcome: Outcome::Unknown, ..refusal },
            _ => refusal,
        }
    }
}

#[doc(hidden)]
impl From<AttemptError> for Error {
    fn from(error: AttemptError) -> Self {
        // Additions are the only puts of this library that have `ignore_value`.
        if error.server_error() == Some(ServerError::ValueProvided) {
            return Self::new(ErrorKind::Unsupported, additions::UNSUPPORTED);
        }
        let kind = match &error {
            AttemptError::Unreachable(_) => ErrorKind::Unavailable,
            AttemptError::Tls(_) => ErrorKind::Tls,
            AttemptError::Refused(status) => kind_of(status),
        };
        let mut message = error.to_string();
        if error.is_ping_timeout() {
            message.push_str(" (the member did not acknowledge a ping; on a slow link, raise the setting `failover`)");
        }
        let status = (error.status().map_or(Code::Unavailable, Status::code), error.server_error());
        Self { code: error.status().and_then(ErrorCode::of), status: Some(status), ..Self::new(kind, message) }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.message)?;
        out.write_str(match self.outcome {
            Outcome::Applied if self.kind == ErrorKind::JobFailed => "; its other tasks are committed",
            Outcome::Applied => "; the write was applied",
            Outcome::NotApplied => "",
            Outcome::Unknown => "; it is unknown whether the write was applied",
        })
    }
}

impl std::error::Error for Error {}

fn kind_of(status: &Status) -> ErrorKind {
    use ErrorCode::{DeleteTooLarge, KeyTooLong, ReadTooLarge, ResponseDropped, ResponseTooLarge};
    use ServerError::{AuthFailed, Own, RequestTooLarge, StaleToken, TooManyOperations, UserNameEmpty};
    match (ServerError::of(status), status.code()) {
        (Some(AuthFailed | StaleToken | UserNameEmpty), _) | (_, Code::Unauthenticated) => ErrorKind::Authentication,
        (Some(ServerError::PermissionDenied), _) | (_, Code::PermissionDenied) => ErrorKind::PermissionDenied,
        (Some(ServerError::Compacted), _) => ErrorKind::Compacted,
        (Some(Own(ErrorCode::FenceLost)), _) => ErrorKind::FenceLost,
        (Some(Own(DeleteTooLarge | KeyTooLong | ReadTooLarge | ResponseDropped | ResponseTooLarge)), _)
        | (Some(RequestTooLarge | TooManyOperations), _) => ErrorKind::TooLarge,
        (Some(Own(ErrorCode::QueueFull)), _) => ErrorKind::QueueFull,
        (Some(Own(ErrorCode::TaskExists)), _) => ErrorKind::TaskExists,
        (Some(Own(ErrorCode::QueuesUnsupported)), _) | (_, Code::Unimplemented) => ErrorKind::Unsupported,
        (_, Code::InvalidArgument) => ErrorKind::Invalid,
        (_, Code::NotFound) => ErrorKind::NotFound,
        _ if is_transient(status) => ErrorKind::Unavailable,
        _ => ErrorKind::Rejected,
    }
}
