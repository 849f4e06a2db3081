//! Request errors, and their conversion to gRPC statuses.
//!
//! The request path returns [`Error`], and callers branch on its variants. It is converted to a [`Status`] only at the
//! edge of the server. Statuses that the server receives are decoded here too.
//!
//! Messages are etcd's, verbatim, because clients match on them. Codes are etcd's too, with one exception: a write with
//! an unknown outcome never gets a code that invites a retry (docs/decisions/0005-unknown-outcomes.md).
//! Errors that etcd does not have may also carry an [`ErrorCode`] in the metadata.

use std::borrow::Cow;

use api::ErrorCode;
use base::limits::{OVERLOAD_PAUSE, SNAPSHOT_STALL_MAX, WATCH_STREAMS_MAX};
use base::{Fault, Revision};
use kernel::Refusal;
use mvcc::{Class, ReadError, Reject};
use node::{Response, Uncertainty};
use placement::admin::{self, RefusalKind};
use procedures::host::{Failure, HostError};
use procedures::remote::{CallError, CallFailure, HolderError};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::store::StoreError;

const TIMED_OUT: &str = "etcdserver: request timed out";
const TIMED_OUT_LEADER: &str = "etcdserver: request timed out, possibly due to previous leader failure";
const TIMED_OUT_CONNECTION: &str = "etcdserver: request timed out, possibly due to connection lost";

/// The rejects that etcd does not have.
const REJECT_CODES: [(Reject, ErrorCode); 13] = [
    (Reject::KeyTooLong, ErrorCode::KeyTooLong),
    (Reject::TooMuchToDelete, ErrorCode::DeleteTooLarge),
    (Reject::TooMuchToRead, ErrorCode::ReadTooLarge),
    (Reject::NotInFirstGroup, ErrorCode::WrongGroup),
    (Reject::Moved, ErrorCode::KeysMoved),
    (Reject::Importing, ErrorCode::Standby),
    (Reject::Fenced, ErrorCode::Fenced),
    (Reject::NotImporting, ErrorCode::NotStandby),
    (Reject::ImportDiverged, ErrorCode::ImportDiverged),
    (Reject::ImportCursorMoved, ErrorCode::ImportCursorMoved),
    (Reject::ImportFrozen, ErrorCode::ImportFrozen),
    (Reject::ImportMalformed, ErrorCode::ImportMalformed),
    (Reject::ImportRevisionTooLarge, ErrorCode::ImportRevisionTooLarge),
];

type Text = Cow<'static, str>;

/// The reason why a request failed. `Display` produces the message that the client receives.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// Rejected by a rule of the state machine. Nothing was applied.
    #[error(transparent)]
    Rejected(#[from] Reject),
    /// Rejected by a rule of this server. Nothing was applied.
    #[error(transparent)]
    Denied(#[from] Denial),
    /// Not applied for a transient reason, so a retry is safe.
    #[error(transparent)]
    NotDone(#[from] NotDone),
    /// The write may have been applied, or may still be.
    #[error("{0}")]
    Unknown(Text),
    /// The write was applied at this revision, but its response is too large to be sent, or cannot be read.
    #[error(
        "the request was executed at revision {0}, but its response is too large to be sent, or could not be read; do \
         not repeat it, and request fewer keys"
    )]
    ResponseDropped(Revision),
    /// The write was applied at this revision, but these members have not confirmed it. It is reported as an unknown
    /// outcome, so that a client that ignores the message treats the write neither as not applied nor as confirmed.
    #[error("sinew: the request was executed at revision {0}, but not confirmed by {1}; do not repeat it")]
    Unconfirmed(Revision, Box<str>),
    /// Stored data is damaged or cannot be read.
    #[error("{0}")]
    Fault(Text),
    /// A bug, or a failure of a system facility.
    #[error("{0}")]
    Internal(Text),
    /// A status from another member or from the transport, which is passed on unchanged.
    #[error("{}", .0.message())]
    Foreign(Status),
}

/// Why this server rejects a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The request is invalid in any state of the cluster.
    #[error("{0}")]
    Invalid(Text),
    /// The request is not allowed in the current state of the cluster.
    #[error("{0}")]
    Precondition(Text),
    /// What the request names does not exist.
    #[error("{0}")]
    NotFound(Text),
    /// What the request creates exists already.
    #[error("{0}")]
    Exists(Text),
    /// The request exceeds a limit or a quota.
    #[error("{0}")]
    Exhausted(Text),
    /// The request exceeds the rate limit with this name.
    #[error("{}", NotDone::Overloaded)]
    RateLimited(Box<str>),
    /// The write exceeds the quota with this name.
    #[error("{}", Reject::NoSpace)]
    QuotaExceeded(Box<str>),
    /// A transaction adds a task to a queue that is at its capacity.
    #[error("{0}")]
    QueueFull(String),
    /// The ID of a new task belongs to one with another payload.
    #[error("{0}")]
    TaskExists(String),
    /// A read found more data than one response may hold.
    #[error("the response exceeds {} MiB: set a limit and paginate, or use RangeStream", crate::memory::response_bytes_max() >> 20)]
    ResponseTooLarge,
    /// A delete needs more than the bytes that the memory limit allows. Its message starts like that of
    /// [`Reject::TooMuchToDelete`].
    #[error("etcdserver: too much to delete at once: the member's memory limit allows {} MiB, write fewer keys at \
        once or delete smaller ranges, as `sinew del --in-parts` does",
        .0 >> 20)]
    DeleteTooLarge(usize),
    /// Likewise, for the bytes that can be deleted with the free disk space.
    #[error("etcdserver: too much to delete at once: the member's disk space allows {} MiB, delete smaller ranges, as \
        `sinew del --in-parts` does",
        .0 >> 20)]
    NoSpaceToDelete(usize),
    /// Not all of these fences hold.
    #[error("sinew: fence does not hold, nothing was done: {0}")]
    FenceLost(String),
    /// The cluster is fenced, and the switch is committed.
    #[error(
        "sinew: this cluster is fenced, and its standby has taken over: use the endpoints of that cluster, or read the \
         old data with a serializable read (--consistency s)"
    )]
    Superseded,
    /// The request is not supported.
    #[error("{0}")]
    Unsupported(Text),
    /// The token was not signed by this cluster, has expired, or names a deleted user.
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    /// This member is a learner, and the request needs a voter.
    #[error("etcdserver: rpc not supported for learner")]
    Learner,
}

/// Why a valid request was not applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotDone {
    /// Too many requests are in flight.
    #[error("etcdserver: too many requests")]
    Overloaded,
    /// A member that the request needs is missing or stopping.
    #[error("{0}")]
    Unavailable(Text, Option<ErrorCode>),
    /// A concurrent request took precedence.
    #[error("{0}")]
    Conflict(Text),
}

impl Error {
    /// The request is invalid in any state.
    pub fn invalid(message: impl Into<Text>) -> Self {
        Self::Denied(Denial::Invalid(message.into()))
    }

    /// The current state does not allow the request.
    pub fn precondition(message: impl Into<Text>) -> Self {
        Self::Denied(Denial::Precondition(message.into()))
    }

    /// What the request names does not exist.
    pub fn not_found(message: impl Into<Text>) -> Self {
        Self::Denied(Denial::NotFound(message.into()))
    }

    /// What the request creates exists already.
    pub fn exists(message: impl Into<Text>) -> Self {
        Self::Denied(Denial::Exists(message.into()))
    }

    /// The request exceeds a limit.
    pub fn exhausted(message: impl Into<Text>) -> Self {
        Self::Denied(Denial::Exhausted(message.into()))
    }

    pub(crate) fn unsupported(message: impl Into<Text>) -> Self {
        Self::Denied(Denial::Unsupported(message.into()))
    }

    /// The request cannot be served now, and was not applied.
    pub fn unavailable(message: impl Into<Text>) -> Self {
        Self::NotDone(NotDone::Unavailable(message.into(), None))
    }

    /// Like [`Error::unavailable`], for a cause that has a code.
    pub fn unavailable_with(code: ErrorCode, message: impl Into<Text>) -> Self {
        Self::NotDone(NotDone::Unavailable(message.into(), Some(code)))
    }

    /// The request conflicts with a concurrent one.
    pub fn conflict(message: impl Into<Text>) -> Self {
        Self::NotDone(NotDone::Conflict(message.into()))
    }

    pub(crate) fn unknown(message: impl Into<Text>) -> Self {
        Self::Unknown(message.into())
    }

    /// Stored data is corrupt.
    pub fn damaged(message: impl Into<Text>) -> Self {
        Self::Fault(message.into())
    }

    /// An internal error.
    pub fn internal(message: impl Into<Text>) -> Self {
        Self::Internal(message.into())
    }

    /// Decodes the status of a call to another member. `DeadlineExceeded` and `Cancelled` leave the outcome
    /// unknown, and etcd's Go client would retry both.
    pub(crate) fn from_other_member(status: Status) -> Self {
        if matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled) {
            return Self::unknown(status.message().to_owned());
        }
        Self::Foreign(status).decoded()
    }

    /// Restores the variant, and so the [`ErrorCode`], of an error from another member. On the wire between members, an
    /// error is encoded as its gRPC code and its message. Other errors with a code arise only on the client's member.
    fn decoded(self) -> Self {
        let (code, message) = (self.code(), self.to_string());
        let mut known = Reject::ALL.into_iter().map(Self::Rejected).chain([response_too_large(), split_timed_out()]);
        known.find(|known| known.code() == code && known.to_string() == message).unwrap_or(self)
    }

    /// Decodes the status with which a client's request stream failed.
    pub fn from_request_stream(status: Status) -> Self {
        match status.code() {
            Code::InvalidArgument => Self::invalid(status.message().to_owned()),
            Code::ResourceExhausted => Self::exhausted(status.message().to_owned()),
            _ => Self::Foreign(status),
        }
    }

    /// Converts the error to the status that the lock and election services send. In etcd these services are clients of
    /// their own server, so a rejection loses its code. Other errors keep their code, because clients use it to decide
    /// whether to retry.
    pub fn into_lock_status(self) -> Status {
        let loses_code = match &self {
            Self::Rejected(Reject::NoSpace)
            | Self::Denied(Denial::Invalid(_) | Denial::NotFound(_) | Denial::QuotaExceeded(_)) => true,
            Self::Rejected(reject) => matches!(reject.class(), Class::InvalidArgument | Class::NotFound),
            _ => false,
        };
        if loses_code { self.to_status(Code::Unknown) } else { self.into() }
    }

    fn to_status(&self, code: Code) -> Status {
        let mut status = Status::new(code, self.to_string());
        if let Some(error_code) = self.error_code() {
            error_code.attach(&mut status);
        }
        if let Self::Denied(Denial::RateLimited(name) | Denial::QuotaExceeded(name)) = self
            && let Ok(name) = name.parse()
        {
            status.metadata_mut().insert(ErrorCode::LIMIT_METADATA, name);
        }
        if matches!(self, Self::Denied(Denial::Superseded)) {
            status.metadata_mut().insert(ErrorCode::SUPERSEDED_METADATA, MetadataValue::from_static("true"));
        }
        status
    }

    fn error_code(&self) -> Option<ErrorCode> {
        match self {
            Self::Rejected(reject) => REJECT_CODES.iter().find(|(own, _)| own == reject).map(|&(_, code)| code),
            Self::Denied(Denial::ResponseTooLarge) => Some(ErrorCode::ResponseTooLarge),
            Self::Denied(Denial::DeleteTooLarge(_) | Denial::NoSpaceToDelete(_)) => Some(ErrorCode::DeleteTooLarge),
            Self::Denied(Denial::FenceLost(_)) => Some(ErrorCode::FenceLost),
            Self::Denied(Denial::Superseded) => Some(ErrorCode::Fenced),
            Self::Denied(Denial::RateLimited(_)) => Some(ErrorCode::RateLimited),
            Self::Denied(Denial::QuotaExceeded(_)) => Some(ErrorCode::QuotaExceeded),
            Self::Denied(Denial::QueueFull(_)) => Some(ErrorCode::QueueFull),
            Self::Denied(Denial::TaskExists(_)) => Some(ErrorCode::TaskExists),
            Self::NotDone(NotDone::Unavailable(_, code)) => *code,
            Self::ResponseDropped(_) => Some(ErrorCode::ResponseDropped),
            Self::Unconfirmed(..) => Some(ErrorCode::Unconfirmed),
            Self::Foreign(status) => ErrorCode::of(status),
            Self::Denied(_) | Self::NotDone(_) | Self::Unknown(_) | Self::Fault(_) | Self::Internal(_) => None,
        }
    }

    fn code(&self) -> Code {
        match self {
            Self::Rejected(reject) => code_of(*reject),
            Self::Denied(Denial::Invalid(_) | Denial::DeleteTooLarge(_) | Denial::NoSpaceToDelete(_)) => {
                Code::InvalidArgument
            }
            Self::Denied(Denial::Precondition(_) | Denial::FenceLost(_) | Denial::Learner) => Code::FailedPrecondition,
            Self::Denied(Denial::Superseded) => Code::FailedPrecondition,
            Self::Denied(Denial::QueueFull(_)) => Code::ResourceExhausted,
            Self::Denied(Denial::TaskExists(_)) => Code::AlreadyExists,
            Self::Denied(Denial::NotFound(_)) => Code::NotFound,
            Self::Denied(Denial::Exists(_)) => Code::AlreadyExists,
            Self::Denied(Denial::Unsupported(_)) => Code::Unimplemented,
            Self::Denied(Denial::InvalidToken) => Code::Unauthenticated,
            // etcd reports overload as Unknown by accident. The Go client recovers the code from the message; other
            // clients are better served by the right one.
            Self::Denied(Denial::Exhausted(_) | Denial::ResponseTooLarge) | Self::NotDone(NotDone::Overloaded) => {
                Code::ResourceExhausted
            }
            Self::Denied(Denial::RateLimited(_) | Denial::QuotaExceeded(_)) => Code::ResourceExhausted,
            Self::NotDone(NotDone::Unavailable(..)) => Code::Unavailable,
            Self::NotDone(NotDone::Conflict(_)) => Code::Aborted,
            // Clients retry the more obvious codes automatically. No client that writes at most once on etcd retries
            // this one.
            Self::Unknown(_) | Self::Unconfirmed(..) | Self::Internal(_) => Code::Internal,
            Self::ResponseDropped(_) => Code::OutOfRange,
            Self::Fault(_) => Code::DataLoss,
            Self::Foreign(status) => status.code(),
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let mut status = error.to_status(error.code());
        match error {
            Error::Foreign(original) => return original,
            Error::NotDone(NotDone::Overloaded) | Error::Denied(Denial::RateLimited(_)) => {
                // gRPC's header for the delay before a retry.
                let pause = MetadataValue::from(u64::try_from(OVERLOAD_PAUSE.as_millis()).unwrap_or(u64::MAX));
                status.metadata_mut().insert("grpc-retry-pushback-ms", pause);
            }
            // For `is_learner`.
            Error::Denied(Denial::Learner) => _ = status.set_source(std::sync::Arc::new(Denial::Learner)),
            _ => {}
        }
        status
    }
}

/// This node's engine failed during the request, and the node is stopping.
impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        Self::damaged(format!("etcdserver: corrupt cluster: {fault}"))
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reject(reject) => reject.into(),
            ReadError::Fault(fault) => fault.into(),
        }
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::NotHere(_) => Self::unavailable(format!("sinew: {error}")),
            StoreError::Compacted => Reject::Compacted.into(),
            StoreError::Moved => Reject::Moved.into(),
            StoreError::Fault(fault) => fault.into(),
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Incomplete => Uncertainty::Timeout.into(),
            Failure::Contention => overloaded(),
            Failure::Sealed => split_timed_out(),
            Failure::Unread => {
                Self::unavailable("sinew: the transaction has written nothing, and its reads have failed: retry")
            }
            Failure::NoLeader => no_leader(),
            Failure::NoRevision => snapshot_without_revision(),
            Failure::Rejected(reject) => reject.into(),
            Failure::Fault(fault) => fault.into(),
        }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Failed(CallFailure::NotSent) | CallError::Holder(HolderError::NotHere) => {
                Self::unavailable("sinew: no member that holds the partition is available")
            }
            CallError::Failed(CallFailure::Lost) => Uncertainty::ConnectionLost.into(),
            CallError::Holder(HolderError::Unavailable(message)) => Self::unavailable(message).decoded(),
            CallError::Holder(HolderError::Overloaded) => overloaded(),
            CallError::Holder(HolderError::Rejected(reject)) => reject.into(),
            CallError::Holder(HolderError::Invalid(message)) => Self::invalid(message),
            CallError::Holder(HolderError::Exhausted(message)) => Self::exhausted(message).decoded(),
            CallError::Holder(HolderError::Fault(message)) => Self::damaged(message),
            CallError::Holder(HolderError::Internal(message)) => Self::internal(message),
            CallError::Holder(HolderError::Unknown(message)) => Self::unknown(message),
        }
    }
}

/// The error with which a holder replies to a remote call.
impl From<Error> for HolderError {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::Rejected(reject) => Self::Rejected(reject),
            Error::Denied(Denial::Learner) => Self::NotHere,
            Error::Denied(Denial::Invalid(_)) => Self::Invalid(message),
            Error::Denied(Denial::Exhausted(_) | Denial::ResponseTooLarge) => Self::Exhausted(message),
            Error::NotDone(NotDone::Overloaded) => Self::Overloaded,
            Error::NotDone(NotDone::Unavailable(..) | NotDone::Conflict(_)) => Self::Unavailable(message),
            Error::Unknown(_) | Error::ResponseDropped(_) | Error::Unconfirmed(..) | Error::Foreign(_) => {
                Self::Unknown(message)
            }
            Error::Fault(_) => Self::Fault(message),
            // The other denials come from checks that the calling member makes, not the holder.
            Error::Denied(_) | Error::Internal(_) => Self::Internal(message),
        }
    }
}

impl HostError for Error {
    fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_) | Self::Unconfirmed(..))
    }

    fn rejection(&self) -> Option<Reject> {
        if let Self::Rejected(reject) = self { Some(*reject) } else { None }
    }
}

impl From<Uncertainty> for Error {
    fn from(uncertainty: Uncertainty) -> Self {
        Self::unknown(match uncertainty {
            Uncertainty::Timeout => TIMED_OUT,
            Uncertainty::LeaderFailed => TIMED_OUT_LEADER,
            Uncertainty::ConnectionLost => TIMED_OUT_CONNECTION,
        })
    }
}

const fn code_of(reject: Reject) -> Code {
    match reject.class() {
        Class::InvalidArgument => Code::InvalidArgument,
        Class::OutOfRange => Code::OutOfRange,
        Class::NotFound => Code::NotFound,
        Class::FailedPrecondition => Code::FailedPrecondition,
        Class::ResourceExhausted => Code::ResourceExhausted,
        Class::PermissionDenied => Code::PermissionDenied,
    }
}

/// The error for a response of the node other than the success that its request expects.
pub(crate) fn refused(response: &Response) -> Error {
    match response {
        Response::Refused(Refusal::Overloaded) => overloaded(),
        Response::UsersChanged => Reject::OldAuthRevision.into(),
        Response::Refused(Refusal::TooLarge) => too_large(),
        Response::Refused(Refusal::NotLeader(None)) => no_leader(),
        Response::Refused(Refusal::NotLeader(Some(_)) | Refusal::NotReady) | Response::Superseded => leader_changed(),
        Response::Refused(Refusal::MembershipBusy) => not_enough_started(),
        Response::Refused(Refusal::BadMembership) => Error::precondition("etcdserver: bad leader transferee"),
        // No member that could serve the request was found in time, so nothing was applied.
        Response::TimedOut => Error::unavailable(TIMED_OUT),
        Response::Unknown(uncertainty) => (*uncertainty).into(),
        Response::ReadReady
        | Response::ReadReadyAt(_)
        | Response::KeysReadyAt(..)
        | Response::Granted(..)
        | Response::Committed { .. }
        | Response::Aborted { .. }
        | Response::Transactions(_)
        | Response::Done
        | Response::Lease(_) => mismatched_response(),
    }
}

/// A bug: the node or the state machine returned the result of another kind of request.
pub fn mismatched_response() -> Error {
    Error::internal("the response does not match the kind of the request")
}

/// A transaction that cannot be converted from its wire type.
#[derive(Debug, PartialEq, Eq)]
pub enum BadTxn {
    /// It nests deeper than [`base::limits::TXN_DEPTH_MAX`].
    TooDeep,
    /// A compare has a target or a relation that the protocol does not define. etcd treats an unknown relation as
    /// satisfied, but a client that relies on a newer relation must not have its writes applied unconditionally.
    UnknownCompare,
}

impl From<BadTxn> for Error {
    fn from(bad: BadTxn) -> Self {
        match bad {
            BadTxn::TooDeep => Reject::TooManyOperations.into(),
            BadTxn::UnknownCompare => {
                Self::invalid("etcdserver: a compare has a target or a relation that this version does not support")
            }
        }
    }
}

/// The request is larger than `--max-request-bytes`. Far larger ones are rejected earlier, by `client_port::unary`.
pub fn too_large() -> Error {
    Error::invalid("etcdserver: request is too large")
}

/// A read found more data than one response may hold.
pub fn response_too_large() -> Error {
    Denial::ResponseTooLarge.into()
}

/// A write was applied, but not every member has confirmed it.
pub(crate) fn unconfirmed(revision: Revision, missing: &str) -> Error {
    Error::Unconfirmed(revision, missing.into())
}

/// A write that must wait for all members was not proposed.
pub(crate) fn members_missing(missing: &str) -> Error {
    let message = format!(
        "sinew: the write was not applied, because {missing} cannot confirm writes; restart or remove it, or wait \
         for a majority only"
    );
    Error::unavailable_with(ErrorCode::MembersMissing, message)
}

/// A read at the level `snapshot` names no revision.
pub fn snapshot_without_revision() -> Error {
    Error::invalid("sinew: a snapshot read needs a revision: use the revision of an earlier response")
}

/// A request has waited too long for a sealed partition to be switched or reopened.
pub(crate) fn split_timed_out() -> Error {
    Error::unavailable_with(
        ErrorCode::Splitting,
        "sinew: the request was not applied, because a partition that it needs is being split: retry, and see `sinew \
         status` if this persists",
    )
}

/// The member has too many requests in progress.
pub fn overloaded() -> Error {
    NotDone::Overloaded.into()
}

/// The request exceeds the rate limit with this name. The message is etcd's, so the name is in the metadata.
pub(crate) fn rate_limited(limit: &str) -> Error {
    Denial::RateLimited(limit.into()).into()
}

/// The write exceeds the quota with this name.
pub(crate) fn quota_exceeded(limit: &str) -> Error {
    Denial::QuotaExceeded(limit.into()).into()
}

/// The member knows no leader.
pub fn no_leader() -> Error {
    Error::unavailable("etcdserver: no leader")
}

/// The leader changed during the request.
pub fn leader_changed() -> Error {
    Error::unavailable("etcdserver: leader changed")
}

/// A membership change would leave too few started members.
pub fn not_enough_started() -> Error {
    Error::precondition("etcdserver: re-configuration failed due to not enough started members")
}

pub(crate) fn member_not_found() -> Error {
    Reject::MemberNotFound.into()
}

pub(crate) fn too_many_learners() -> Error {
    Error::precondition("etcdserver: too many learner members in cluster")
}

pub(crate) fn not_a_learner() -> Error {
    Error::precondition("etcdserver: can only promote a learner member")
}

pub(crate) fn learner_not_ready() -> Error {
    Error::precondition("etcdserver: can only promote a learner member which is in sync with leader")
}

/// An administrative change of the topology was refused. `action` is in the imperative.
pub fn placement_refused(action: &str, refusal: &admin::Refusal) -> Error {
    let message = format!("sinew: cannot {action}: {refusal}");
    match refusal.kind() {
        RefusalKind::Invalid => Error::invalid(message),
        RefusalKind::NotFound => Error::not_found(message),
        RefusalKind::Denied | RefusalKind::Precondition => Error::precondition(message),
    }
}

/// The member is stopping.
pub fn stopped() -> Error {
    Error::unavailable("etcdserver: server stopped")
}

/// The node stopped, possibly after it had proposed the write.
pub fn stopped_while_deciding() -> Error {
    Uncertainty::LeaderFailed.into()
}

/// Members hold different data.
pub fn corrupt() -> Error {
    Error::damaged("etcdserver: corrupt cluster")
}

/// Does not reveal whether the user name or the password was wrong.
pub(crate) fn authentication_failed() -> Error {
    Error::invalid("etcdserver: authentication failed, invalid user ID or password")
}

pub(crate) fn auth_not_enabled() -> Error {
    Error::precondition("etcdserver: authentication is not enabled")
}

/// This member has only the public key, so it cannot sign tokens.
pub(crate) fn verifies_only() -> Error {
    Error::precondition(
        "etcdserver: token signing attempted with verify-only key: authenticate at a member with the private key",
    )
}

pub(crate) fn long_password(bytes_max: usize) -> Error {
    Error::invalid(format!("etcdserver: a password must not be longer than {bytes_max} bytes"))
}

/// The `hashedPassword` of a request could never match a password.
pub(crate) fn bad_password_hash() -> Error {
    Error::invalid("etcdserver: hashedPassword must be a bcrypt hash, encoded in base64")
}

/// The method does not exist.
pub fn unknown_method(path: &str) -> Error {
    Error::unsupported(format!("unknown method {path}"))
}

/// The node has reached its limit of watch streams.
pub fn too_many_watch_streams() -> Error {
    Error::exhausted(format!(
        "etcdserver: too many requests: this member already serves {WATCH_STREAMS_MAX} watch streams; put more watches \
         on each stream, or use another member"
    ))
}

/// The `cancel_reason` of a watch that fails, in the form in which etcd's client formats a status.
pub(crate) fn watch_forbidden(error: &Error) -> String {
    format!("rpc error: code = {:?} desc = {error}", error.code())
}

/// A client has stopped reading the snapshot that it downloads.
pub fn snapshot_stalled() -> Status {
    Status::aborted(format!(
        "etcdserver: the snapshot was not read for {} s; restart the download, and read it without pausing that long",
        SNAPSHOT_STALL_MAX.as_secs()
    ))
}

/// The client's deadline has passed. The message is that of grpc-go.
pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// [`Denial::Learner`] with the code that it had before etcd 3.6.
pub fn learner_before_3_6() -> Status {
    Status::unavailable(Denial::Learner.to_string())
}

/// Whether this status was made from [`Denial::Learner`].
pub fn is_learner(status: &Status) -> bool {
    std::error::Error::source(status).and_then(|source| source.downcast_ref()) == Some(&Denial::Learner)
}

#[cfg(test)]
mod tests;
