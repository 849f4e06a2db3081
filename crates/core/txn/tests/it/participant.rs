//! Admission, waiting and responses in one partition.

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

use crate::store::{Memory, vote};
use crate::{part, txn, writes};

pub(crate) const LEADER: Role = Role::Leader(Ballot::new(1, NodeId(1)));

/// The leader of group 1 with its state.
pub(crate) struct Leader {
    pub(crate) participant: Participant<&'static str>,
    pub(crate) store: Memory,
}

impl Leader {
    pub(crate) fn new() -> Self {
        let mut participant = Participant::new(GroupId(1), []);
        participant.lead(LEADER);
        Self { participant, store: Memory::default() }
    }

    pub(crate) fn advance(&mut self, requests: Option<std::ops::RangeInclusive<u64>>) -> Vec<Effect<&'static str>> {
        let mut effects = Vec::new();
        self.participant.append_ends(requests, &mut effects);
        self.participant.advance(&mut effects);
        effects
    }

    pub(crate) fn propose(&mut self, entry: Entry) -> Vec<Effect<&'static str>> {
        let mut effects = Vec::new();
        let message = Message::Propose(GroupId(1), entry);
        self.participant.receive(NodeId(3), message, &self.store, &mut effects);
        effects
    }

    pub(crate) fn write(&mut self, age: i64, key: &'static str) {
        let id = TxnId { node: NodeId(9), number: age as u64 };
        self.participant.write(Age { begin: Revision(age), id }, writes(key), key);
    }

    /// What was admitted: the keys of writes, the numbers of transactions.
    pub(crate) fn admitted(&mut self) -> Vec<String> {
        let names = self.advance(None).into_iter().map(|effect| match effect {
            Effect::Stamp(Work::Write(_, key)) => key.to_owned(),
            Effect::Stamp(Work::Prepare(Prepare { txn, .. })) => txn.id.number.to_string(),
            other => panic!("{other:?}"),
        });
        names.collect()
    }

    pub(crate) fn apply(&mut self, entry: &Entry, revision: i64) -> Vec<Effect<&'static str>> {
        let response = apply(&mut self.store, entry, Revision(revision)).expect("an entry that can be applied");
        let mut effects = Vec::new();
        self.participant.applied(entry, response.as_ref(), &self.store, &mut effects);
        effects
    }

    /// A transaction has a stalled record of the key `a`, so that those in conflict with it wait.
    fn with_stalled(txn: &Txn) -> Self {
        let mut leader = Self::with_prepared(txn, "a", 7);
        leader.participant.mark_stalled(txn.id);
        leader
    }

    /// A transaction has prepared and voted.
    fn with_prepared(txn: &Txn, key: &'static str, revision: i64) -> Self {
        let mut leader = Self::new();
        leader.propose(Entry::Prepare(part(txn, key)));
        leader.admitted();
        leader.apply(&Entry::Prepare(part(txn, key)), revision);
        leader.participant.advanced(&vote(&mut leader.store, txn.id), None, &mut Vec::new());
        leader
    }
}

fn abort(txn: &Txn) -> Entry {
    Entry::Finish(txn.clone(), Outcome::Aborted)
}

pub(crate) fn commit(txn: &Txn, revision: i64) -> Entry {
    Entry::Finish(txn.clone(), Outcome::Committed { revision: Revision(revision), branch: Bytes::new() })
}

#[test]
fn neither_a_request_nor_an_end_waits_for_an_open_record() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&holder, "a", 7);
    leader.write(9, "a");
    leader.propose(Entry::Prepare(part(&txn(8, CommitProtocol::Parallel), "a")));
    assert_eq!(leader.admitted(), ["8", "a"], "the oldest is first");
    leader.propose(abort(&holder));
    assert_eq!(leader.advance(Some(1..=2)), [Effect::Append(abort(&holder))]);
    let reported = leader.apply(&abort(&holder), 0);
    assert_matches!(&reported[..], [Effect::Send(_, Message::Response(_, _, Response::Closed(Some(_))))]);
}

#[test]
fn a_repeated_prepare_is_named_again_and_a_withdrawn_one_is_admitted_again() {
    let mut leader = Leader::new();
    let refused = part(&txn(5, CommitProtocol::Parallel), "a");
    leader.propose(Entry::Prepare(refused.clone()));
    assert_eq!(leader.admitted(), ["5"]);
    assert_eq!(leader.propose(Entry::Prepare(refused.clone())), [Effect::NameAgain(refused.txn.id)]);
    assert_eq!(leader.admitted(), [""; 0]);
    leader.participant.withdraw(&refused);
    assert!(leader.participant.is_idle());
    leader.propose(Entry::Prepare(refused));
    assert_eq!(leader.admitted(), ["5"]);
}

#[test]
fn a_full_queue_still_takes_the_ends_of_transactions() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&holder, "a", 7);
    let many = base::limits::REQUESTS_IN_FLIGHT_MAX;
    for nth in 0..many {
        leader.write(10 + nth as i64, "a");
    }
    leader.propose(Entry::Prepare(part(&txn(8, CommitProtocol::Parallel), "b")));
    assert_eq!(leader.participant.waiting(), many, "the prepare is dropped");
    leader.propose(commit(&holder, 7));
    let effects = leader.advance(None);
    assert_eq!((&effects[0], effects.len()), (&Effect::Append(commit(&holder, 7)), 1 + many));
}

#[test]
fn waiters_and_their_blockers_are_reported() {
    let (holder, other) = (txn(5, CommitProtocol::Parallel), txn(8, CommitProtocol::Parallel));
    let mut leader = Leader::with_stalled(&holder);
    leader.propose(Entry::Prepare(part(&other, "a")));
    leader.write(10, "b");
    let mut effects = Vec::new();
    assert_eq!(leader.participant.advance(&mut effects), 1, "has begun to wait");
    assert_eq!(leader.participant.advance(&mut effects), 0, "still waits");
    assert_eq!(leader.participant.in_the_way_of(other.id), BTreeSet::from([holder.id]));
    assert_eq!(Vec::from_iter(leader.participant.waiting_for(holder.id)), [Some(&other)]);
}

#[test]
fn the_next_leader_knows_the_keys_of_records_and_drops_the_names() {
    must_show(Defect::LocksNotRebuilt, || {
        let mut leader = Leader::with_stalled(&txn(5, CommitProtocol::Parallel));
        let named = txn(8, CommitProtocol::Parallel);
        leader.propose(Entry::Prepare(part(&named, "b")));
        assert_eq!(leader.admitted(), ["8"]);
        leader.participant.lead(Role::Leader(Ballot::new(2, NodeId(1))));
        assert!(!leader.participant.is_named(named.id));
        leader.propose(Entry::Prepare(part(&txn(9, CommitProtocol::Parallel), "a")));
        leader.admitted().is_empty()
    });
}

#[test]
fn a_known_transaction_gets_its_response_at_once() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_stalled(&holder);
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
    leader.apply(&abort(&finished), 0);
    assert_eq!(leader.propose(prepare), [Effect::Append(veto.clone())]);
    assert_eq!(leader.apply(&veto, 0), vote);
    assert!(leader.participant.is_at_rest());
}

#[test]
fn readers_and_watches_wait_for_prepared_writes_at_or_below_their_revision() {
    let holder = txn(5, CommitProtocol::Parallel);
    let mut leader = Leader::with_prepared(&holder, "b", 7);
    let first = leader.participant.first_prepared();
    assert!(!is_readable(first, Revision(7)));
    assert!(is_readable(first, Revision(6)), "it cannot commit below its own revision");
    assert_eq!(complete_to(first, Revision(9)), Revision(6));
    leader.apply(&commit(&holder, 7), 0);
    assert_eq!(leader.participant.first_prepared(), first, "it has yet to write");
    let outcome = leader.store.records[&holder.id].decided().expect("it is committed");
    leader.participant.advanced(&leader.store.records[&holder.id].closed(outcome).into(), None, &mut Vec::new());
    let first = leader.participant.first_prepared();
    assert!(is_readable(first, Revision(9)));
    assert_eq!(complete_to(first, Revision(9)), Revision(9));
}

#[test]
fn in_a_full_partition_transactions_wait_for_a_slot_and_writes_do_not() {
    let mut leader = Leader::new();
    let numbered = |number: usize| txn(number as u64, CommitProtocol::Parallel);
    let prepare = |number: usize| {
        let footprint = Footprint::writing([Span::Key(number.to_string().into())]);
        Entry::Prepare(Prepare { footprint, ..part(&numbered(number), "") })
    };
    let youngest = OPEN_MAX + 1;
    for number in 2..=youngest {
        leader.propose(prepare(number));
        assert_eq!(leader.admitted(), [number.to_string()]);
        leader.apply(&prepare(number), number as i64);
    }
    leader.propose(prepare(youngest + 1));
    leader.write(i64::MAX, "a");
    assert_eq!(leader.admitted(), ["a"]);
    leader.propose(prepare(1));
    assert_eq!(leader.admitted(), [""; 0]);
    leader.apply(&Entry::Finish(numbered(youngest), Outcome::Aborted), 0);
    assert_eq!(leader.admitted(), ["1".to_owned(), (youngest + 1).to_string()], "names take no slot");
}

/// A rule holds in a written order of events, and is broken there with the defect.
#[track_caller]
pub(crate) fn must_show(defect: Defect, holds: impl Fn() -> bool) {
    assert!(holds(), "the rule is broken without a defect");
    plant(Some(defect));
    let still_holds = holds();
    plant(None);
    assert!(!still_holds, "{} is not found", defect.id());
}

/// Two tries of one transaction.
pub(crate) fn two_tries() -> (Txn, Txn) {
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
        !is_readable(leader.participant.first_prepared(), Revision(8))
    });
}
