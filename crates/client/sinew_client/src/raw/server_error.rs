//! Recognizes server errors: Sinew's own by their [`ErrorCode`], and etcd's by their text.
//!
//! The etcd API uses one gRPC code for many errors, so the text is the only way to distinguish them. Invariant: only
//! texts that are fixed by etcd or sent by a release of Sinew are listed here, and callers match on [`ServerError`].

use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::WatchResponse;
use tonic::{Code, Status};

/// The error of `Authenticate` if authentication is disabled.
pub const AUTH_NOT_ENABLED: &str = "etcdserver: authentication is not enabled";

/// The error for a revision that is no longer stored.
pub(super) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// The text for any timeout, as in etcdctl.
pub(crate) const DEADLINE_EXCEEDED: &str = "context deadline exceeded";

/// The start of the text with which a member refuses calls during a repair. It has no [`ErrorCode`].
const REPAIRING: &str = "sinew: this member is repairing its data";

/// A server error that the client handles specially.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerError {
    /// Authentication is disabled.
    AuthNotEnabled,
    /// The user name or the password is wrong.
    AuthFailed,
    /// The token has expired, or users or roles have changed since it was issued.
    StaleToken,
    /// Authentication is enabled, and the request has no user.
    UserNameEmpty,
    /// The user lacks a required permission.
    PermissionDenied,
    /// Authentication cannot be enabled without a root user.
    RootUserMissing,
    /// Authentication cannot be enabled unless the root user has the root role.
    RootRoleMissing,
    /// A role with this name exists.
    RoleExists,
    /// The member is not a voter.
    NotSupportedForLearner,
    /// The membership change would leave the cluster without a quorum.
    NotEnoughStartedMembers,
    /// The learner has not caught up with the leader.
    LearnerNotReady,
    /// The cluster has the maximum number of learners.
    TooManyLearners,
    /// Another member has this peer URL.
    PeerUrlExists,
    /// The member has no leader.
    NoLeader,
    /// Some partitions have no leader. Reported in the `errors` of a status response.
    PartitionsWithoutLeader,
    /// Replicas of some partitions are down or far behind. Reported in the `errors` of a status response.
    ReplicasMissing,
    /// In a status: the stored data of the member is damaged.
    DataDamaged,
    /// In a status: a replica of the member stays behind its leader, or applies nothing.
    NoProgress,
    /// The member refuses clients while it repairs its data.
    Repairing,
    /// The request timed out, and may have been applied.
    TimedOut,
    /// The client or the server has stopped waiting for the request.
    DeadlineExceeded,
    /// The requested revision is compacted.
    Compacted,
    /// The requested revision does not exist yet.
    FutureRevision,
    /// The lease has ended, or has never existed.
    LeaseNotFound,
    /// The transaction has too many conditions or operations.
    TooManyOperations,
    /// The request has too many bytes.
    RequestTooLarge,
    /// The quota or the disk of a member is full.
    NoSpace,
    /// A put has both a value and `ignore_value`. For the addition of a task, it means that the server has no queues.
    ValueProvided,
    /// The server does not implement the method.
    Unimplemented,
    /// An error that etcd does not have.
    Own(ErrorCode),
}

/// The start of each error's text. Servers may append details.
const PREFIXES: [(&str, ServerError); 30] = [
    ("etcdserver: authentication failed", ServerError::AuthFailed),
    (AUTH_NOT_ENABLED, ServerError::AuthNotEnabled),
    ("etcdserver: invalid auth token", ServerError::StaleToken),
    ("etcdserver: revision of auth store is old", ServerError::StaleToken),
    ("etcdserver: user name is empty", ServerError::UserNameEmpty),
    ("etcdserver: permission denied", ServerError::PermissionDenied),
    ("etcdserver: root user does not exist", ServerError::RootUserMissing),
    ("etcdserver: root user does not have root role", ServerError::RootRoleMissing),
    ("etcdserver: role name already exists", ServerError::RoleExists),
    ("etcdserver: rpc not supported for learner", ServerError::NotSupportedForLearner),
    ("etcdserver: re-configuration failed due to not enough started members", ServerError::NotEnoughStartedMembers),
    ("etcdserver: can only promote a learner member which is in sync with leader", ServerError::LearnerNotReady),
    ("etcdserver: too many learner members in cluster", ServerError::TooManyLearners),
    ("etcdserver: Peer URLs already exists", ServerError::PeerUrlExists),
    ("etcdserver: no leader", ServerError::NoLeader),
    ("etcdserver: request timed out", ServerError::TimedOut),
    (COMPACTED, ServerError::Compacted),
    ("etcdserver: mvcc: required revision is a future revision", ServerError::FutureRevision),
    ("etcdserver: requested lease not found", ServerError::LeaseNotFound),
    ("etcdserver: too many operations", ServerError::TooManyOperations),
    ("etcdserver: request is too large", ServerError::RequestTooLarge),
    ("etcdserver: mvcc: database space exceeded", ServerError::NoSpace),
    ("etcdserver: value is provided", ServerError::ValueProvided),
    ("grpc: received message larger than max", ServerError::RequestTooLarge),
    // Parts of a successful response of Sinew, so they have no code.
    ("no leader in ", ServerError::PartitionsWithoutLeader),
    ("a replica is missing in ", ServerError::ReplicasMissing),
    ("stored data is damaged: ", ServerError::DataDamaged),
    ("its replica stays behind the leader in ", ServerError::NoProgress),
    ("it makes no progress in ", ServerError::NoProgress),
    (DEADLINE_EXCEEDED, ServerError::DeadlineExceeded),
];

impl ServerError {
    /// Recognizes a status.
    pub fn of(status: &Status) -> Option<Self> {
        ErrorCode::of(status).map(Self::Own).or_else(|| Self::parse(status.message()))
    }

    /// Recognizes the status with which a call has ended, for a tool that explains it. Unlike [`Self::of`], it treats
    /// all timeouts alike, as [`describe`](crate::raw::describe) does, so it says nothing about a write's outcome.
    pub fn of_final(status: &Status) -> Option<Self> {
        let message = status.message();
        match status.code() {
            _ if is_timeout(status) => Some(Self::DeadlineExceeded),
            _ if has_etcd_prefix(message) => Self::parse(message),
            Code::Unimplemented => Some(Self::Unimplemented),
            Code::Unavailable if message.starts_with(REPAIRING) => Some(Self::Repairing),
            _ => None,
        }
    }

    /// Recognizes a message from a server. Only a status has the code for [`ServerError::Own`].
    pub fn parse(message: &str) -> Option<Self> {
        PREFIXES.iter().find(|(prefix, _)| message.starts_with(prefix)).map(|&(_, error)| error)
    }
}

/// The error with which a watch was canceled or rejected. Servers send it as text, formatted by `grpc-go`.
pub fn watch_cancellation(reason: &str) -> Status {
    Status::unknown(reason.split_once(" desc = ").map_or(reason, |(_, message)| message))
}

/// The error with which the creation of a watch was rejected.
pub fn watch_rejection(response: &WatchResponse) -> Option<Status> {
    (response.created && response.canceled).then(|| watch_cancellation(&response.cancel_reason))
}

/// Whether the status of a write proves that it was not applied. See "Write outcomes" in `docs/guarantees.md`.
pub fn is_not_applied(status: &Status) -> bool {
    // A status from the server has no source.
    std::error::Error::source(status).is_none()
        && match status.code() {
            Code::ResourceExhausted
            | Code::Aborted
            | Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::NotFound
            | Code::AlreadyExists
            | Code::Unauthenticated
            | Code::PermissionDenied
            | Code::Unimplemented => true,
            // etcd and proxies also use `Unavailable` for timeouts, and `OutOfRange` may concern the response.
            _ => ServerError::of(status) == Some(ServerError::NoLeader),
        }
}

/// Whether a write whose response is small may have been applied, although it failed with this status.
pub(crate) fn may_be_applied(status: &Status) -> bool {
    match (ServerError::of(status), status.code()) {
        (Some(ServerError::Own(ErrorCode::ResponseDropped | ErrorCode::Unconfirmed)), _) => true,
        (Some(ServerError::NotSupportedForLearner), _) | (_, Code::OutOfRange) => false,
        // Unlike etcd and proxies, Sinew uses this code only for a write that it has not applied.
        (Some(ServerError::Own(_)), Code::Unavailable) => false,
        (None, Code::Unavailable) => !has_own_prefix(status.message()),
        _ => !is_not_applied(status),
    }
}

/// Whether the same request may succeed later, or at another member.
pub fn is_transient(status: &Status) -> bool {
    use ServerError::{NotSupportedForLearner, PermissionDenied, StaleToken, UserNameEmpty};
    match (ServerError::of(status), status.code()) {
        (Some(NotSupportedForLearner), _) => true,
        // The rejection of a watch has no code.
        (Some(PermissionDenied | StaleToken | UserNameEmpty), _) => false,
        (_, Code::ResourceExhausted) => pushback(status).is_some() || std::error::Error::source(status).is_some(),
        (_, code) => matches!(
            code,
            Code::Unavailable
                | Code::DeadlineExceeded
                | Code::Cancelled
                | Code::Unknown
                | Code::Internal
                | Code::Aborted
        ),
    }
}

/// Whether the cluster has handed over to its standby, so that only an endpoint of that one can serve the request.
///
/// A fence alone is no reason to leave: the standby may still lag, and the switch may be given up.
pub fn is_superseded(status: &Status) -> bool {
    status.metadata().contains_key(ErrorCode::SUPERSEDED_METADATA)
}

/// Whether a status is a timeout that Sinew has not explained in its own words.
pub(super) fn is_timeout(status: &Status) -> bool {
    let message = status.message();
    if has_own_prefix(message) {
        return false;
    }
    match status.code() {
        Code::DeadlineExceeded => true,
        // Scripts recognize an unknown outcome by the text of a timeout.
        Code::Internal if ServerError::of(status) == Some(ServerError::TimedOut) => true,
        // tonic reports its own timeout with this message.
        _ => message == tonic::TimeoutExpired(()).to_string(),
    }
}

/// How long an overloaded server wants the client to wait.
pub(crate) fn pushback(status: &Status) -> Option<Duration> {
    status.metadata().get("grpc-retry-pushback-ms")?.to_str().ok()?.parse().ok().map(Duration::from_millis)
}

/// Whether a message has the prefix of Sinew's own errors.
pub(crate) fn has_own_prefix(message: &str) -> bool {
    message.starts_with("sinew: ")
}

/// Whether a message has the prefix of etcd's errors.
pub(crate) fn has_etcd_prefix(message: &str) -> bool {
    message.starts_with("etcdserver: ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_prefix_hides_another() {
        for (text, error) in PREFIXES {
            assert_eq!(ServerError::parse(text), Some(error), "{text}");
        }
    }

    #[test]
    fn only_a_refusal_proves_that_a_write_was_not_applied() {
        assert!(is_not_applied(&Status::resource_exhausted("etcdserver: mvcc: database space exceeded")));
        assert!(is_not_applied(&Status::unavailable("etcdserver: no leader")));
        assert!(!is_not_applied(&Status::unavailable("etcdserver: request timed out")));
        assert!(!is_not_applied(&Status::out_of_range("the request was executed at revision 5")));
    }

    #[test]
    fn the_final_status_of_a_call_is_recognized() {
        let parse = |status| ServerError::of_final(&status);
        assert_eq!(parse(Status::internal("etcdserver: request timed out")), Some(ServerError::DeadlineExceeded));
        assert_eq!(parse(Status::unavailable("etcdserver: request timed out")), Some(ServerError::TimedOut));
        assert_eq!(parse(Status::deadline_exceeded("sinew: a partition has no leader")), None);
        assert_eq!(parse(Status::unavailable(REPAIRING)), Some(ServerError::Repairing));
        assert_eq!(parse(Status::unimplemented("")), Some(ServerError::Unimplemented));
        let compacted = Status::out_of_range("etcdserver: mvcc: required revision has been compacted");
        assert_eq!(parse(compacted), Some(ServerError::Compacted));
        assert_eq!(parse(Status::unknown("the key is named etcdserver: no leader")), None);
    }

    #[test]
    fn own_errors_are_recognized_by_their_code() {
        let mut status = Status::invalid_argument("etcdserver: too much to delete at once: at most 128 MiB");
        assert_eq!(ServerError::of(&status), None);
        for &code in ErrorCode::ALL {
            code.attach(&mut status);
            assert_eq!(ServerError::of(&status), Some(ServerError::Own(code)));
        }
        status.metadata_mut().insert(ErrorCode::METADATA, "of-a-later-release".parse().expect("text"));
        assert_eq!(ServerError::of(&status), None);
    }
}
