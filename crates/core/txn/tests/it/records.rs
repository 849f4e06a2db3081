//! Tests of how log entries change the state.

use std::assert_matches;

use base::{NodeId, Revision};
use bytes::Bytes;
use txn::{Attempt, CommitProtocol, Entry, Outcome, Response, Store, Txn, TxnId, apply};

use crate::store::{Memory, vote};
use crate::{part, txn};

fn at(store: &mut Memory, entry: &Entry, revision: i64) -> Option<Response> {
    apply(store, entry, Revision(revision)).expect("an entry that can be applied")
}

fn commit(txn: &Txn, revision: i64) -> Entry {
    Entry::Finish(txn.clone(), Outcome::Committed { revision: Revision(revision), branch: Bytes::new() })
}

#[test]
fn a_vote_never_changes() {
    let mut store = Memory::default();
    let txn = txn(5, CommitProtocol::Parallel);
    let prepare = Entry::Prepare(part(&txn, "a"));
    assert_eq!(at(&mut store, &prepare, 7), None, "the queue lets it vote");
    assert_eq!(at(&mut store, &prepare, 8), None);
    let first = vote(&mut store, txn.id).vote.clone().map(Response::Prepared);
    assert_matches!(&first, Some(Response::Prepared(vote)) if vote.revision == Revision(7));
    assert_eq!(at(&mut store, &prepare, 9), first);
    assert_eq!(at(&mut store, &Entry::Veto(txn.clone()), 0), first);
    at(&mut store, &commit(&txn, 7), 0);
    at(&mut store, &Entry::Finish(txn.clone(), Outcome::Aborted), 0);
    assert_matches!(store.records[&txn.id].decided(), Some(Outcome::Committed { revision: Revision(7), .. }));
    assert_eq!(at(&mut store, &prepare, 11), first, "it is decided");
}

#[test]
fn a_prepare_after_a_veto_or_an_abort_is_refused() {
    for end in [Entry::Veto, |txn| Entry::Finish(txn, Outcome::Aborted)] {
        let (mut store, txn) = (Memory::default(), txn(5, CommitProtocol::Parallel));
        at(&mut store, &end(txn.clone()), 0);
        let late = at(&mut store, &Entry::Prepare(part(&txn, "a")), 7);
        assert_eq!(late, Some(Response::Refused { is_late: false }));
    }
}

#[test]
fn a_commit_without_a_vote_is_damage() {
    let txn = txn(5, CommitProtocol::Parallel);
    let fault = apply(&mut Memory::default(), &commit(&txn, 7), Revision(0)).unwrap_err().to_string();
    assert!(fault.contains("n1/5") && fault.contains("has not prepared"), "{fault}");
}

#[test]
fn a_forgotten_transaction_is_refused_as_late() {
    let (mut store, old, open) =
        (Memory::default(), txn(5, CommitProtocol::TwoPhase), txn(6, CommitProtocol::TwoPhase));
    at(&mut store, &Entry::Prepare(part(&old, "a")), 7);
    at(&mut store, &Entry::Accept(old.clone(), Attempt::FIRST, Outcome::Aborted, false), 0);
    at(&mut store, &Entry::Finish(old.clone(), Outcome::Aborted), 0);
    at(&mut store, &Entry::Prepare(part(&open, "b")), 8);
    at(&mut store, &Entry::Forget(vec![old.id, open.id]), 0);
    assert_eq!(store.record(old.id).unwrap(), None);
    assert_eq!(store.decision(old.id).unwrap(), None);
    assert!(store.record(open.id).unwrap().is_some(), "an open transaction is not forgotten");
    assert_eq!(store.floor(), Revision(5));

    let late = Some(Response::Refused { is_late: true });
    assert_eq!(at(&mut store, &Entry::Prepare(part(&old, "a")), 9), late);
    assert_eq!(at(&mut store, &Entry::Veto(old.clone()), 0), late);
    assert_eq!(at(&mut store, &commit(&old, 7), 0), Some(Response::Closed(None)));
    assert!(store.data.written.is_empty());
    // Its coordinator cannot decide any more. Others can, and are told that it proves nothing.
    let first = at(&mut store, &Entry::Accept(old.clone(), Attempt::FIRST, Outcome::Aborted, false), 0);
    assert_matches!(first, Some(Response::Outbid { .. }));
    let attempt = Attempt { round: 2, by: TxnId { node: NodeId(2), number: 1 } };
    let promised = at(&mut store, &Entry::Promise(old, attempt), 0);
    assert_eq!(promised, Some(Response::Promised { attempt, accepted: None, is_late: true }));
}

#[test]
fn a_decision_record_refuses_lower_attempts_and_returns_the_last_value() {
    let (mut store, txn) = (Memory::default(), txn(5, CommitProtocol::TwoPhase));
    let by = |round| Attempt { round, by: TxnId { node: NodeId(2), number: round } };
    let commit = Outcome::Committed { revision: Revision(7), branch: Bytes::new() };
    let accept = |attempt, outcome| Entry::Accept(txn.clone(), attempt, outcome, false);
    assert_eq!(at(&mut store, &accept(Attempt::FIRST, commit.clone()), 0), Some(Response::Accepted(Attempt::FIRST)));
    let accepted = Some((Attempt::FIRST, commit.clone()));
    let promised = Response::Promised { attempt: by(3), accepted, is_late: false };
    assert_eq!(at(&mut store, &Entry::Promise(txn.clone(), by(3)), 0), Some(promised));
    let outbid = Some(Response::Outbid { attempt: by(2), promised: by(3) });
    assert_eq!(at(&mut store, &Entry::Promise(txn.clone(), by(2)), 0), outbid);
    assert_eq!(at(&mut store, &accept(by(2), Outcome::Aborted), 0), outbid);
    assert_eq!(at(&mut store, &accept(by(3), commit), 0), Some(Response::Accepted(by(3))));
}

#[test]
fn an_outcome_that_was_found_too_late_proves_nothing_to_others_either() {
    let (mut store, txn) = (Memory::default(), txn(5, CommitProtocol::ThreePhase));
    let by = |round| Attempt { round, by: TxnId { node: NodeId(2), number: round } };
    at(&mut store, &Entry::Accept(txn.clone(), by(2), Outcome::Aborted, true), 0);
    let accepted = Some((by(2), Outcome::Aborted));
    let promised = Response::Promised { attempt: by(3), accepted, is_late: true };
    assert_eq!(at(&mut store, &Entry::Promise(txn, by(3)), 0), Some(promised));
}
