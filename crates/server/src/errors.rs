//! The gRPC status of everything that can go wrong with a request.
//!
//! Texts are etcd's, to the letter: clients match on them. Codes are etcd's too, with one exception: a write whose
//! outcome is unknown never gets a code that invites a retry (docs/decisions/0005-unknown-outcomes.md).

use base::Revision;
use base::limits::{
    ANSWER_BYTES_MAX, OVERLOAD_PAUSE, SNAPSHOT_STALL_MAX, WATCH_STREAMS_MAX, WATCHES_MAX, WATCHES_PER_STREAM_MAX,
};
use kernel::Refusal;
use mvcc::{Class, Reject};
use node::{Response, Uncertainty};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use watch_hub::Refused;

pub(crate) const TOO_LARGE: &str = "etcdserver: request is too large";
const TIMED_OUT: &str = "etcdserver: request timed out";
const TIMED_OUT_LEADER: &str = "etcdserver: request timed out, possibly due to previous leader failure";
const TIMED_OUT_CONNECTION: &str = "etcdserver: request timed out, possibly due to connection lost";

pub(crate) fn rejected(reject: Reject) -> Status {
    let code = match reject.class() {
        Class::InvalidArgument => Code::InvalidArgument,
        Class::OutOfRange => Code::OutOfRange,
        Class::NotFound => Code::NotFound,
        Class::FailedPrecondition => Code::FailedPrecondition,
        Class::ResourceExhausted => Code::ResourceExhausted,
        Class::PermissionDenied => Code::PermissionDenied,
    };
    Status::new(code, reject.to_string())
}

/// A transaction that cannot be translated.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BadTxn {
    /// It nests deeper than [`base::limits::TXN_DEPTH_MAX`].
    TooDeep,
    /// A compare names a target or a relation that the protocol does not define. etcd takes an unknown relation for
    /// fulfilled; a client that relies on a newer relation must not have its writes let through.
    UnknownCompare,
}

/// The transaction cannot be translated.
pub(crate) fn bad_txn(bad: &BadTxn) -> Status {
    match bad {
        BadTxn::TooDeep => rejected(Reject::TooManyOperations),
        BadTxn::UnknownCompare => {
            Status::invalid_argument("etcdserver: a compare names a target or a relation this version does not know")
        }
    }
}

/// The request is larger than `--max-request-bytes`. Far larger ones are refused earlier, by `client_port::unary`.
pub(crate) fn too_large() -> Status {
    Status::invalid_argument(TOO_LARGE)
}

/// A read found more data than one answer may hold.
pub(crate) fn answer_too_large() -> Status {
    Status::resource_exhausted(format!(
        "the answer exceeds {} MiB: set a limit and page, or use RangeStream",
        ANSWER_BYTES_MAX / 1024 / 1024
    ))
}

/// A write was done, but its answer is too large to be sent. The code must not invite a retry, which would write again.
pub(crate) fn answer_dropped(revision: Revision) -> Status {
    Status::out_of_range(format!(
        "the request was executed at revision {revision}, but its answer is too large to be sent; do not repeat it, and \
         ask for fewer pairs"
    ))
}

/// A write may have been executed, or may still be. Clients retry the more obvious codes by themselves, and `Internal`
/// is in none of the lists of those that write at most once on etcd: see decision 0005.
pub(crate) fn unknown_outcome(message: impl Into<String>) -> Status {
    Status::internal(message)
}

/// Converts the error of a call to another member. Release `b16d0fc` reports an unknown outcome as `DeadlineExceeded`,
/// and the transport reports a timeout as `Cancelled`; etcd's Go client would retry both.
pub(crate) fn from_other_member(status: Status) -> Status {
    match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => unknown_outcome(status.message()),
        _ => status,
    }
}

/// A write was done, but not every member has confirmed it. The code is that of an unknown outcome, so that a client
/// which does not read the text takes the write neither for undone nor for confirmed.
pub(crate) fn unconfirmed(revision: Revision, missing: &str) -> Status {
    unknown_outcome(format!(
        "sinew: the request was executed at revision {revision}, but not confirmed by {missing}; do not repeat it"
    ))
}

/// A write that is to wait for all members was not begun.
pub(crate) fn members_missing(missing: &str) -> Status {
    Status::unavailable(format!(
        "sinew: nothing was done, because {missing} cannot confirm writes; bring it back, remove it, or wait for a \
         majority only"
    ))
}

pub(crate) fn acks_not_understood() -> Status {
    Status::failed_precondition("sinew: nothing was done: a write can wait for all members once all are upgraded")
}

pub(crate) fn snapshot_without_revision() -> Status {
    Status::invalid_argument("sinew: a read at the level snapshot needs a revision: take that of an earlier answer")
}

/// The node has too many requests under way. This one was surely not executed and can be sent again later. etcd sends
/// this text with code Unknown by accident; the Go client recovers the code from the text, other clients are better off
/// with the right one.
pub(crate) fn overloaded() -> Status {
    let mut status = Status::resource_exhausted("etcdserver: too many requests");
    // This header is gRPC's way to tell a client when to try again.
    let pause = MetadataValue::from(u64::try_from(OVERLOAD_PAUSE.as_millis()).unwrap_or(u64::MAX));
    status.metadata_mut().insert("grpc-retry-pushback-ms", pause);
    status
}

/// The node has reached its limit of watch streams.
pub(crate) fn too_many_watch_streams() -> Status {
    Status::resource_exhausted(format!(
        "etcdserver: too many requests: this member serves {WATCH_STREAMS_MAX} watch streams already; put more watches \
         on each stream, or ask another member"
    ))
}

/// Why a watch was not created, as its `cancel_reason` says it.
pub(crate) fn watch_refused(refused: Refused) -> String {
    let exhausted = |what: String| {
        // etcd writes a status into the reason in this form.
        format!("rpc error: code = ResourceExhausted desc = etcdserver: too many requests: {what}")
    };
    match refused {
        Refused::NegativeStart => Reject::Compacted.to_string(),
        Refused::KeyTooLong => Reject::KeyTooLong.to_string(),
        Refused::DuplicateId => String::from("mvcc: duplicate watch ID provided on the WatchStream"),
        Refused::EmptyRange => String::from("mvcc: watcher range is empty"),
        Refused::TooManyOnStream => {
            exhausted(format!("a stream has at most {WATCHES_PER_STREAM_MAX} watches; open another one"))
        }
        Refused::TooManyOnNode => {
            exhausted(format!("this member has {WATCHES_MAX} watches already; ask another member"))
        }
    }
}

/// A refusal as the reason for which a watch ends: the text that etcd's client makes of a status.
pub(crate) fn watch_forbidden(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

/// A client that downloads a snapshot has read nothing of it for a long time.
pub(crate) fn snapshot_stalled() -> Status {
    Status::aborted(format!(
        "etcdserver: the snapshot was not read for {} s; start it again, and read faster than that",
        SNAPSHOT_STALL_MAX.as_secs()
    ))
}

/// Members do not agree about the data.
pub(crate) fn corrupt() -> Status {
    Status::data_loss("etcdserver: corrupt cluster")
}

/// The token was not signed here, is too old, or its user is gone.
pub(crate) fn invalid_token() -> Status {
    Status::unauthenticated("etcdserver: invalid auth token")
}

/// Does not reveal whether the user name or the password was wrong.
pub(crate) fn sign_in_failed() -> Status {
    Status::invalid_argument("etcdserver: authentication failed, invalid user ID or password")
}

pub(crate) fn auth_not_enabled() -> Status {
    Status::failed_precondition("etcdserver: authentication is not enabled")
}

/// This member has only the public key, so it cannot sign tokens.
pub(crate) fn verifies_only() -> Status {
    Status::failed_precondition(
        "etcdserver: token signing attempted with verify-only key: get a token where the private key is",
    )
}

pub(crate) fn long_password(bytes_max: usize) -> Status {
    Status::invalid_argument(format!("etcdserver: a password has at most {bytes_max} bytes"))
}

/// The `hashedPassword` of a request could never match a password.
pub(crate) fn bad_password_hash() -> Status {
    Status::invalid_argument("etcdserver: hashedPassword must be a bcrypt hash, encoded in base64")
}

/// Some member does not know commands about users yet.
pub(crate) fn users_not_understood() -> Status {
    Status::failed_precondition(
        "etcdserver: not capable: users and roles can be made once every member runs a version that knows them",
    )
}

/// A call without a rule in `access::rules`: there is none of that name, or nobody has said who may use it.
pub(crate) fn no_rule(path: &str) -> Status {
    Status::unimplemented(format!("unknown method {path}"))
}

/// There is no version to go back to.
pub(crate) fn no_such_target() -> Status {
    Status::invalid_argument("etcdserver: invalid downgrade target version")
}

pub(crate) fn not_a_version() -> Status {
    Status::invalid_argument("etcdserver: wrong downgrade target version format")
}

pub(crate) fn no_downgrade() -> Status {
    Status::failed_precondition("etcdserver: no inflight downgrade job")
}

pub(crate) fn stopped() -> Status {
    Status::unavailable("etcdserver: server stopped")
}

/// The node stopped, and what it was asked for may have been decided.
pub(crate) fn stopped_while_deciding() -> Status {
    refused(&Response::Unknown(Uncertainty::LeaderFailed))
}

/// The source of the status that [`learner`] returns, by which [`is_learner`] recognizes it.
#[derive(Debug)]
struct NotSupportedForLearner;

impl std::fmt::Display for NotSupportedForLearner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("etcdserver: rpc not supported for learner")
    }
}

impl std::error::Error for NotSupportedForLearner {}

/// A learner serves only what needs no vote.
pub(crate) fn learner() -> Status {
    let mut status = Status::failed_precondition(NotSupportedForLearner.to_string());
    status.set_source(std::sync::Arc::new(NotSupportedForLearner));
    status
}

/// [`learner`] with the code that it had before etcd 3.6.
pub(crate) fn learner_before_3_6() -> Status {
    Status::unavailable(NotSupportedForLearner.to_string())
}

/// Whether [`learner`] made this status.
pub(crate) fn is_learner(status: &Status) -> bool {
    std::error::Error::source(status).is_some_and(|source| source.is::<NotSupportedForLearner>())
}

pub(crate) fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

/// The client's deadline has passed. The text is that of grpc-go.
pub(crate) fn too_late() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// This node's engine failed under the request; the node is stopping.
pub(crate) fn fault(fault: &base::Fault) -> Status {
    Status::data_loss(format!("etcdserver: corrupt cluster: {fault}"))
}

/// The status of an answer that is not a success.
pub(crate) fn refused(response: &Response) -> Status {
    match response {
        Response::Refused(Refusal::Overloaded) => overloaded(),
        Response::UsersChanged => rejected(Reject::OldAuthRevision),
        Response::Refused(Refusal::TooLarge) => too_large(),
        Response::Refused(Refusal::NotLeader(None)) => no_leader(),
        Response::Refused(Refusal::NotLeader(Some(_)) | Refusal::NotReady) | Response::Superseded => {
            Status::unavailable("etcdserver: leader changed")
        }
        Response::Refused(Refusal::MembershipBusy) => {
            Status::failed_precondition("etcdserver: re-configuration failed due to not enough started members")
        }
        Response::Refused(Refusal::BadMembership) => Status::failed_precondition("etcdserver: bad leader transferee"),
        // No member that could serve the request was found in time: nothing happened, a retry is safe.
        Response::TimedOut => Status::unavailable(TIMED_OUT),
        Response::Unknown(why) => unknown_outcome(match why {
            Uncertainty::Timeout => TIMED_OUT,
            Uncertainty::LeaderFailed => TIMED_OUT_LEADER,
            Uncertainty::ConnectionLost => TIMED_OUT_CONNECTION,
        }),
        Response::ReadReady
        | Response::ReadReadyAt(_)
        | Response::Committed { .. }
        | Response::Aborted { .. }
        | Response::Transactions(_)
        | Response::Done
        | Response::Lease(_) => Status::internal("a success was taken for a failure"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_never_invites_a_retry() {
        let causes = [Uncertainty::Timeout, Uncertainty::LeaderFailed, Uncertainty::ConnectionLost];
        let forwarded = [Status::deadline_exceeded(TIMED_OUT), Status::cancelled("Timeout expired")];
        let statuses = causes.map(|why| refused(&Response::Unknown(why))).into_iter();
        for status in statuses.chain(forwarded.map(from_other_member)).chain([unconfirmed(Revision(2), "member 1")]) {
            assert_eq!(status.code(), Code::Internal, "{status}");
        }
        assert_eq!(from_other_member(no_leader()).code(), Code::Unavailable);
        assert_eq!(refused(&Response::TimedOut).code(), Code::Unavailable);
        let overloaded = overloaded();
        assert_eq!(overloaded.code(), Code::ResourceExhausted);
        let pause = overloaded.metadata().get("grpc-retry-pushback-ms").and_then(|pause| pause.to_str().ok());
        assert_eq!(pause, Some("100"));
    }
}
