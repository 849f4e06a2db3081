//! The open locking records of earlier releases: what waits for them, and how they end.

use std::assert_matches;

use base::planted::Defect;
use base::{Ballot, GroupId, NodeId, Revision};
use bytes::Bytes;
use txn::participant::Effect;
use txn::{
    CommitProtocol, Coordinator, Entry, Footprint, Isolation, Message, Outcome, Participant, Prepare, Response, Role,
    Span, Txn, TxnId, Verdict, Vote, VoteKind, coordinator,
};

use crate::participant::{LEADER, Leader, commit, must_show, two_tries};
use crate::{part, txn};

fn locking(txn: &Txn, key: &'static str) -> Prepare {
    Prepare { isolation: Isolation::Locking, ..part(txn, key) }
}

fn old() -> Txn {
    txn(5, CommitProtocol::Parallel)
}

/// A leader that was elected with the open record of this prepare, at revision 7.
fn with_record(prepare: Prepare) -> Leader {
    let mut leader = Leader::new();
    leader.apply(&Entry::Prepare(prepare), 7);
    leader.participant = Participant::new(GroupId(1), leader.store.records.values().cloned());
    leader.participant.lead(LEADER);
    leader
}

#[test]
fn only_conflicting_writes_wait_and_until_the_end_is_applied() {
    let mut leader = with_record(locking(&old(), "a"));
    leader.write(9, "a");
    leader.write(10, "b");
    assert_eq!(leader.admitted(), ["b"]);
    assert_eq!(Vec::from_iter(leader.participant.waiting_for(old().id)), [None]);
    leader.propose(commit(&old(), 8));
    assert_eq!(leader.advance(None), [Effect::Append(commit(&old(), 8))], "an end that is only appended frees nothing");
    let reported = leader.apply(&commit(&old(), 8), 0);
    assert_matches!(&reported[..], [Effect::Send(_, Message::Response(_, _, Response::Closed(Some(_))))]);
    assert_eq!(leader.admitted(), ["a"]);
    assert_eq!(leader.store.data.written, [("a".into(), Revision(8))]);
}

#[test]
fn a_write_waits_for_every_key_that_the_record_has_read() {
    for defect in [Defect::LocksNotRebuilt, Defect::ReadLocksUntilVote, Defect::RangeLocksFirstKey] {
        must_show(defect, || {
            let footprint = Footprint::reading([Span::Range("a".into(), None)]);
            let mut leader = with_record(Prepare { footprint, ..locking(&old(), "a") });
            leader.write(9, "b");
            leader.admitted().is_empty()
        });
    }
}

#[test]
fn a_new_leader_admits_no_write_before_it_knows_all_records() {
    let mut leader = Leader::new();
    leader.write(9, "a");
    let next = Ballot::new(2, NodeId(1));
    assert_eq!(leader.participant.lead(Role::Elected(next)), ["a"], "certainly not in the log");
    leader.write(11, "a");
    leader.write(12, "b");
    assert_eq!(leader.admitted(), [""; 0]);
    leader.apply(&Entry::Prepare(locking(&old(), "a")), 7);
    assert!(leader.participant.lead(Role::Leader(next)).is_empty());
    assert_eq!(leader.admitted(), ["b"]);
}

#[test]
fn an_ordered_prepare_is_ignored_until_the_record_is_closed() {
    must_show(Defect::OrderedBesideLocks, || {
        let mut leader = with_record(locking(&old(), "a"));
        let prepare = Entry::Prepare(part(&txn(8, CommitProtocol::Parallel), "b"));
        assert_eq!(leader.propose(prepare.clone()), []);
        let early = leader.admitted();
        leader.apply(&commit(&old(), 7), 0);
        leader.propose(prepare);
        early.is_empty() && leader.admitted() == ["8"]
    });
}

#[test]
fn a_new_locking_prepare_is_vetoed_whatever_is_open() {
    let new = txn(8, CommitProtocol::Parallel);
    for mut leader in [Leader::new(), with_record(locking(&old(), "a")), with_record(part(&old(), "a"))] {
        let veto = Entry::Veto(new.clone());
        assert_eq!(leader.propose(Entry::Prepare(locking(&new, "b"))), [Effect::Append(veto.clone())]);
        assert_eq!(leader.admitted(), [""; 0]);
        let reported = leader.apply(&veto, 0);
        assert_matches!(
            &reported[..],
            [Effect::Send(_, Message::Response(_, _, Response::Refused { is_late: false }))]
        );
    }
}

#[test]
fn an_end_waits_only_for_the_revision_requests_that_were_in_flight() {
    for defect in [Defect::EndOvertakesRevisions, Defect::EndAfterOldestRequest] {
        must_show(defect, || {
            let mut leader = with_record(locking(&old(), "a"));
            assert_eq!(leader.propose(commit(&old(), 9)), []);
            [1..=2, 2..=3, 3..=4].map(|requests| leader.advance(Some(requests)).len()) == [0, 0, 1]
        });
    }
}

#[test]
fn a_vote_never_changes() {
    let mut leader = with_record(locking(&old(), "a"));
    let mut apply = |entry: &Entry, revision| txn::apply(&mut leader.store, entry, Revision(revision)).unwrap();
    let prepare = Entry::Prepare(locking(&old(), "a"));
    let first = apply(&prepare, 9);
    assert_matches!(&first, Some(Response::Prepared(vote)) if vote.revision == Revision(7));
    assert_eq!(apply(&Entry::Veto(old()), 0), first);
    apply(&commit(&old(), 10), 0);
    assert_eq!(apply(&prepare, 11), first, "it is over");
    apply(&commit(&old(), 10), 0);
    assert_eq!(leader.store.data.written, [("a".into(), Revision(10))], "the end came twice");
}

#[test]
fn a_second_attempt_sees_the_writes_that_aborted_the_first() {
    must_show(Defect::RetryKeepsReads, || {
        let (first, second) = two_tries();
        let older = txn(4, CommitProtocol::Parallel);
        let mut leader = with_record(locking(&first, "a"));
        leader.apply(&Entry::Finish(first.clone(), Outcome::Aborted), 0);
        leader.apply(&Entry::Prepare(locking(&older, "a")), 8);
        leader.apply(&commit(&older, 8), 0);
        leader.apply(&Entry::Prepare(locking(&second, "a")), 9);
        let found = |txn: &Txn| leader.store.records[&txn.id].vote.clone().expect("it has prepared").evaluation;
        found(&second) != found(&first)
    });
}

#[test]
fn recovery_commits_at_the_highest_revision_of_the_votes() {
    let mut effects = Vec::new();
    let mut recovery = Coordinator::recover(old(), TxnId { node: NodeId(2), number: 1 }, &mut effects);
    for (group, revision) in [(2, 9), (1, 7)] {
        let vote = Vote { revision: Revision(revision), evaluation: Bytes::new(), kind: VoteKind::Locking };
        recovery.receive(GroupId(group), Response::Prepared(vote), |_| Some(Bytes::new()), &mut effects);
    }
    let committed = Outcome::Committed { revision: Revision(9), branch: Bytes::new() };
    assert!(effects.contains(&coordinator::Effect::Decided(Verdict::Decided(committed))), "{effects:?}");
}
