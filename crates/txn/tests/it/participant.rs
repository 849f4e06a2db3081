//! Locks, waiting and the order of the log in one partition.

use std::assert_matches;
use std::collections::BTreeSet;

use base::planted::{Defect, plant};
use base::{Ballot, GroupId, NodeId, Revision};
use bytes::Bytes;
use txn::participant::Effect;
use txn::{
    Age, CommitProtocol, Entry, Footprint, Message, OPEN_MAX, Outcome, Participant, Prepare, Response, Role, Span, Txn,
    TxnId, Work, apply, complete_to, is_readable,
};

use crate::store::Memory;
use crate::{part, txn, writes};

const LEADER: Role = Role::Leader(Ballot::new(1, NodeId(1)));

/// The leader of group 1 with its state.
struct Leader {
    participant: Participant<&'static str>,
    store: Memory,
}

impl Leader {
    fn new() -> Self {
        let mut participant = Participant::new(GroupId(1), []);
        participant.lead(LEADER);
        Self { participant, store: Memory::default() }
    }

    fn advance(&mut self, requests: Option<std::ops::RangeInclusive<u64>>) -> Vec<Effect<&'static str>> {
        let mut effects = Vec::new();
        self.participant.append_ends(requests, &mut effects);
        self.participant.advance(&mut effects);
        effects
    }

    fn propose(&mut self, entry: Entry) -> Vec<Effect<&'static str>> {
        let mut effects = Vec::new();
        let message = Message::Propose(GroupId(1), entry);
        self.participant.receive(NodeId(3), message, &self.store, &mut effects);
        effects
    }

    fn write(&mut self, age: i64, key: &'static str) {
        let id = TxnId { node: NodeId(9), number: age as u64 };
        self.participant.write(Age { begin: Revision(age), id }, writes(key), key);
    }

    /// What was admitted: the keys of writes, the numbers of transactions.
    fn admitted(&mut self) -> Vec<String> {
        let names = self.advance(None).into_iter().map(|effect| match effect {
            Effect::Stamp(Work::Write(_, key)) => key.to_owned(),
            Effect::Stamp(Work::Prepare(Prepare { txn, .. })) => txn.id.number.to_string(),
            other => panic!("{other:?}"),
        });
        names.collect()
    }

    fn apply(&mut self, entry: &Entry, revision: i64) -> Vec<Effect<&'static str>> {
        let response = apply(&mut self.store, entry, Revision(revision)).expect("an entry that can be applied");
        let mut effects = Vec::new();
        self.participant.applied(entry, response.as_ref(), &self.store, &mut effects);
        effects
    }

    /// A transaction has prepared.
    fn with_prepared(txn: &Txn, key: &'static str, revision: i64) -> Self {
        let mut leader = Self::new();
        leader.propose(Entry::Prepare(part(txn, key)));
        leader.admitted();
        leader.apply(&Entry::Prepare(part(txn, key)), revision);
        leader
    }
}

fn commit(txn: &Txn, revision: i64) -> Entry {
    Entry::Finish(txn.clone(), Outcome::Committed { revision: Revision(revision), branch: Bytes::new() })
}

#[test]
fn requests_wait_for_locks_and_the_oldest_is_next() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&holder, "a", 7);
    leader.write(9, "a");
    leader.propose(Entry::Prepare(part(&txn(8, CommitProtocol::Parallel), "a")));
    leader.write(10, "b");
    assert_eq!(leader.admitted(), ["b"]);
    assert_eq!(leader.participant.waiting(), 2);
    leader.propose(commit(&holder, 7));
    let appended = leader.advance(None);
    assert_eq!(appended, [Effect::Append(commit(&holder, 7))], "an end that is only appended frees nothing");
    let reported = leader.apply(&commit(&holder, 7), 0);
    assert_matches!(
        &reported[..],
        [Effect::Send(_, Message::Response(_, _, Response::Closed(Some(_))))],
        "{reported:?}"
    );
    assert_eq!(leader.admitted(), ["8"], "the write is younger, and would be in its way");
    assert_eq!(leader.store.data.written, [("a".into(), Revision(7))]);
}

#[test]
fn a_withdrawn_prepare_releases_its_locks() {
    let mut leader = Leader::new();
    let refused = txn(5, CommitProtocol::Parallel);
    leader.propose(Entry::Prepare(part(&refused, "a")));
    assert_eq!(leader.admitted(), ["5"]);
    leader.write(9, "a");
    assert_eq!(leader.admitted(), [""; 0]);
    leader.participant.withdraw(&part(&refused, "a"));
    assert_eq!(leader.admitted(), ["a"]);
    leader.propose(Entry::Prepare(part(&refused, "a")));
    assert_eq!(leader.admitted(), ["5"], "it was asked again");
}

#[test]
fn a_full_queue_still_takes_the_ends_of_transactions() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&holder, "a", 7);
    let many = base::limits::REQUESTS_IN_FLIGHT_MAX;
    (0..many).for_each(|nth| leader.write(10 + nth as i64, "a"));
    leader.propose(Entry::Prepare(part(&txn(8, CommitProtocol::Parallel), "b")));
    assert_eq!(leader.admitted(), [""; 0]);
    assert_eq!(leader.participant.waiting(), many, "the transaction has to ask again");
    leader.propose(commit(&holder, 7));
    assert_eq!(leader.advance(None), [Effect::Append(commit(&holder, 7))]);
    leader.apply(&commit(&holder, 7), 0);
    assert_eq!(leader.admitted().len(), many);
}

#[test]
fn an_end_waits_only_for_the_revision_requests_that_were_in_flight() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&holder, "a", 7);
    assert_eq!(leader.propose(commit(&holder, 9)), []);
    assert_eq!(leader.advance(Some(1..=2)), []);
    assert_eq!(leader.advance(Some(2..=3)), []);
    assert_eq!(leader.advance(Some(3..=4)), [Effect::Append(commit(&holder, 9))]);
}

#[test]
fn an_older_transaction_wounds_a_younger_one() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&holder, "a", 7);
    leader.write(6, "a");
    assert_eq!(leader.admitted(), [""; 0]);
    assert_eq!(leader.participant.wounded(), [], "the younger one waits");
    leader.write(4, "a");
    assert_eq!(leader.admitted(), [""; 0]);
    assert_eq!(leader.participant.wounded(), [holder]);
}

#[test]
fn waiters_and_their_blockers_are_reported() {
    let (holder, other) = (txn(5, CommitProtocol::Parallel), txn(8, CommitProtocol::Parallel));
    let mut leader = Leader::with_prepared(&holder, "a", 7);
    leader.propose(Entry::Prepare(part(&other, "a")));
    leader.write(9, "a");
    leader.write(10, "b");
    let mut effects = Vec::new();
    assert_eq!(leader.participant.advance(&mut effects), 2, "have begun to wait");
    assert_eq!(leader.participant.advance(&mut effects), 0, "still wait");
    assert_eq!(leader.participant.in_the_way_of(other.id), BTreeSet::from([holder.id]));
    let waiting = leader.participant.waiting_for(holder.id).map(|txn| txn.map(|txn| txn.id));
    assert_eq!(waiting.collect::<Vec<_>>(), [Some(other.id), None]);
}

#[test]
fn the_next_leader_recovers_the_locks_of_prepared_transactions() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&holder, "a", 7);
    leader.propose(Entry::Prepare(part(&txn(8, CommitProtocol::Parallel), "b")));
    assert_eq!(leader.admitted(), ["8"]);
    leader.write(9, "a");
    leader.write(10, "b");
    let next = Ballot::new(2, NodeId(1));
    assert_eq!(leader.participant.lead(Role::Elected(next)), ["a", "b"], "certainly not in the log");
    leader.write(11, "a");
    leader.write(12, "b");
    assert_eq!(leader.admitted(), [""; 0], "it does not know all locks yet");
    assert!(leader.participant.lead(Role::Leader(next)).is_empty());
    assert_eq!(leader.admitted(), ["b"]);
}

#[test]
fn a_known_transaction_gets_its_response_at_once() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&holder, "a", 7);
    let known = leader.propose(Entry::Prepare(part(&holder, "a")));
    assert_matches!(&known[..], [Effect::Send(_, Message::Response(_, _, Response::Prepared(_)))], "{known:?}");
    // One that is ended while it waits is told, and does not go into the log.
    let late = txn(8, CommitProtocol::Parallel);
    leader.propose(Entry::Prepare(part(&late, "a")));
    assert_eq!(leader.admitted(), [""; 0]);
    let reported = leader.apply(&Entry::Veto(late), 0);
    assert_matches!(
        &reported[..],
        [Effect::Send(_, Message::Response(_, _, Response::Refused { .. }))],
        "{reported:?}"
    );
    assert_eq!(leader.participant.waiting(), 0);
}

#[test]
fn the_vote_of_a_finished_transaction_comes_from_the_state_machine() {
    let finished = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&finished, "a", 7);
    let (prepare, veto) = (Entry::Prepare(part(&finished, "a")), Entry::Veto(finished.clone()));
    let vote = leader.propose(prepare.clone());
    leader.apply(&commit(&finished, 7), 0);
    assert_eq!(leader.propose(prepare), [Effect::Append(veto.clone())]);
    assert_eq!(leader.apply(&veto, 0), vote);
    assert!(leader.participant.is_at_rest());
}

#[test]
fn an_appended_end_releases_locks_for_one_leadership_and_not_for_reads() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&holder, "a", 7);
    leader.write(9, "a");
    assert_eq!(leader.admitted(), [""; 0]);
    leader.participant.end_appended(holder.id);
    assert_eq!(leader.admitted(), ["a"]);
    assert_eq!(leader.participant.first_prepared(), Some(Revision(7)));
    leader.participant.lead(Role::Leader(Ballot::new(2, NodeId(1))));
    leader.write(10, "a");
    assert_eq!(leader.admitted(), [""; 0], "the end may be lost");
}

#[test]
fn readers_and_watches_wait_for_prepared_writes_at_or_below_their_revision() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&holder, "b", 7);
    let first = leader.participant.first_prepared();
    assert!(!is_readable(first, Revision(7)));
    assert!(is_readable(first, Revision(6)), "it cannot commit below its own revision");
    assert_eq!(complete_to(first, Revision(9)), Revision(6));
    leader.apply(&commit(&holder, 8), 0);
    let first = leader.participant.first_prepared();
    assert!(is_readable(first, Revision(9)));
    assert_eq!(complete_to(first, Revision(9)), Revision(9));
}

#[test]
fn in_a_full_partition_transactions_wait_for_a_slot_and_writes_do_not() {
    let mut leader = Leader::new();
    let numbered = |number: usize| txn(number as u64, CommitProtocol::Parallel);
    let prepare = |number: usize| {
        let footprint = Footprint { shared: vec![], exclusive: vec![Span::Key(number.to_string().into())] };
        Entry::Prepare(Prepare { footprint, ..part(&numbered(number), "") })
    };
    let youngest = OPEN_MAX + 1;
    for number in 2..=youngest {
        leader.propose(prepare(number));
        assert_eq!(leader.admitted(), [number.to_string()]);
    }
    leader.propose(prepare(youngest + 1));
    leader.write(i64::MAX, "a");
    assert_eq!(leader.admitted(), ["a"]);
    assert_eq!(leader.participant.wounded(), []);
    leader.propose(prepare(1));
    assert_eq!(leader.admitted(), [""; 0]);
    assert_eq!(leader.participant.wounded(), [numbered(youngest)], "an older one needs its slot");
    leader.apply(&Entry::Finish(numbered(youngest), Outcome::Aborted), 0);
    assert_eq!(leader.admitted(), ["1"]);
    assert_eq!(leader.participant.waiting(), 1);
}

/// A rule holds in a written order of events, and is broken there with the defect.
#[track_caller]
fn must_show(defect: Defect, holds: impl Fn() -> bool) {
    assert!(holds(), "the rule is broken without a defect");
    plant(Some(defect));
    let still_holds = holds();
    plant(None);
    assert!(!still_holds, "{} is not found", defect.id());
}

/// Two tries of one transaction.
fn two_tries() -> (Txn, Txn) {
    let first = txn(5, CommitProtocol::Parallel);
    let second = first.again(TxnId { number: 6, ..first.id }, Revision(6));
    (first, second)
}

#[test]
fn the_late_end_of_a_first_attempt_does_not_release_the_second() {
    must_show(Defect::EndOfAnotherTry, || {
        let (first, second) = two_tries();
        let mut leader = Leader::with_prepared(&second, "a", 7);
        leader.apply(&Entry::Finish(first, Outcome::Aborted), 0);
        leader.write(9, "a");
        leader.admitted().is_empty() && !is_readable(leader.participant.first_prepared(), Revision(8))
    });
}

#[test]
fn a_second_attempt_sees_the_writes_that_aborted_the_first() {
    must_show(Defect::RetryKeepsReads, || {
        let ((first, second), older) = (two_tries(), txn(4, CommitProtocol::Parallel));
        let mut leader = Leader::with_prepared(&first, "a", 7);
        leader.apply(&Entry::Finish(first.clone(), Outcome::Aborted), 0);
        leader.apply(&Entry::Prepare(part(&older, "a")), 8);
        leader.apply(&commit(&older, 8), 0);
        leader.apply(&Entry::Prepare(part(&second, "a")), 9);
        let found = |txn: &Txn| leader.store.records[&txn.id].vote.clone().expect("it has prepared").evaluation;
        found(&second) != found(&first)
    });
}
