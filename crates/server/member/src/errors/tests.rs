//! Tests of the statuses and codes of errors, also after they have passed between members.

use std::assert_matches;

use super::*;

#[test]
fn an_unknown_outcome_never_invites_a_retry() {
    let causes = [Uncertainty::Timeout, Uncertainty::LeaderFailed, Uncertainty::ConnectionLost];
    let forwarded = [Status::deadline_exceeded(TIMED_OUT), Status::cancelled("Timeout expired")];
    let errors = causes.map(|cause| refused(&Response::Unknown(cause))).into_iter();
    let errors = errors.chain(forwarded.map(Error::from_other_member));
    for status in errors.chain([unconfirmed(Revision(2), "member 1")]).map(Status::from) {
        assert_eq!(status.code(), Code::Internal, "{status}");
    }
    assert_eq!(Error::from_other_member(no_leader().into()).code(), Code::Unavailable);
    assert_eq!(refused(&Response::TimedOut).code(), Code::Unavailable);
    let overloaded = Status::from(overloaded());
    assert_eq!(overloaded.code(), Code::ResourceExhausted);
    let pause = overloaded.metadata().get("grpc-retry-pushback-ms").and_then(|pause| pause.to_str().ok());
    assert_eq!(pause, Some("100"));
}

#[test]
fn a_reject_from_another_member_keeps_its_variant() {
    for reject in Reject::ALL {
        let received = Error::from_other_member(Error::Rejected(reject).into());
        assert_matches!(received, Error::Rejected(decoded) if decoded == reject);
    }
}

#[test]
fn a_client_gets_the_same_status_from_a_holder_as_from_its_own_member() {
    let unknown = stopped_while_deciding();
    for error in [Reject::NoSpace.into(), too_large(), response_too_large(), overloaded(), no_leader(), unknown] {
        let remote = Error::from(CallError::Holder(error.clone().into()));
        assert_eq!((remote.code(), remote.to_string()), (error.code(), error.to_string()));
        assert_eq!(remote.is_unknown(), error.is_unknown());
    }
    assert!(Error::from(CallError::Failed(CallFailure::Lost)).is_unknown());
    assert_eq!(Error::from(CallError::Failed(CallFailure::NotSent)).code(), Code::Unavailable);
}

/// The code in the metadata of the error's status.
fn sent_code(status: impl Into<Status>) -> Option<String> {
    Some(status.into().metadata().get(ErrorCode::METADATA)?.to_str().expect("text").to_owned())
}

#[test]
fn an_error_keeps_its_code_between_members() {
    let others = [(response_too_large(), ErrorCode::ResponseTooLarge), (split_timed_out(), ErrorCode::Splitting)];
    for (error, code) in REJECT_CODES.map(|(reject, code)| (reject.into(), code)).into_iter().chain(others) {
        let from_holder = Error::from(CallError::Holder(error.clone().into()));
        let from_peer_port = Error::from_other_member(Status::new(error.code(), error.to_string()));
        for status in [from_holder.into(), from_peer_port.into(), error.clone().into_lock_status(), error.into()] {
            assert_eq!(sent_code(status.clone()).as_deref(), Some(code.name()), "{status}");
        }
    }
}

#[test]
fn only_errors_that_etcd_lacks_have_a_code() {
    for reject in Reject::ALL.into_iter().filter(|reject| reject.to_string().starts_with("sinew: ")) {
        assert!(sent_code(Error::from(reject)).is_some(), "{reject:?}");
    }
    assert_eq!(sent_code(unconfirmed(Revision(2), "member 1")).as_deref(), Some("unconfirmed"));
    assert_eq!(sent_code(members_missing("member 1")).as_deref(), Some("members-missing"));
    for error in [Reject::Compacted.into(), no_leader(), overloaded(), stopped_while_deciding()] {
        assert_eq!(sent_code(error), None);
    }
}

#[test]
fn a_dropped_response_is_recognized_without_its_code() {
    let status = Status::out_of_range(Error::ResponseDropped(Revision(2)).to_string());
    assert_eq!(ErrorCode::of(&status), Some(ErrorCode::ResponseDropped));
}

#[test]
fn the_status_of_a_learner_is_recognized() {
    assert!(is_learner(&Error::Denied(Denial::Learner).into()));
    assert!(!is_learner(&not_enough_started().into()));
}
