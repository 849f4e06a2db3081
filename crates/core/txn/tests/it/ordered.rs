//! What leaders admit to a long queue, and how a coordinator ends a transaction that has two revisions.

use std::collections::BTreeSet;

use base::planted::{Defect, plant};
use base::{Ballot, GroupId, NodeId, Prng, Revision};
use bytes::Bytes;
use txn::participant::Effect;
use txn::{
    CONFLICTS_MAX, CommitProtocol, Coordinator, Entry, Message, Outcome, Participant, Response, Role, Txn, TxnId,
    Verdict, Vote, VoteKind, Work, apply, coordinator,
};

use crate::store::Memory;
use crate::{part, txn};

const FULL: u64 = CONFLICTS_MAX as u64;

struct Leader {
    participant: Participant<()>,
    store: Memory,
    /// The transactions that it has named, and that have not finished.
    named: BTreeSet<u64>,
}

impl Leader {
    fn new() -> Self {
        let mut participant = Participant::new(GroupId(1), []);
        participant.lead(Role::Leader(Ballot::new(1, NodeId(1))));
        Self { participant, store: Memory::default(), named: BTreeSet::new() }
    }

    fn propose(&mut self, number: u64, key: &'static str) {
        let message = Message::Propose(GroupId(1), prepare(number, key));
        self.participant.receive(NodeId(1), message, &self.store, &mut Vec::new());
        self.advance();
    }

    fn apply(&mut self, entry: &Entry, revision: u64) {
        let response = apply(&mut self.store, entry, Revision(revision as i64)).expect("a valid entry");
        self.participant.applied(entry, response.as_ref(), &self.store, &mut Vec::new());
        self.advance();
    }

    fn finish(&mut self, number: u64) {
        self.named.remove(&number);
        self.apply(&Entry::Finish(txn(number, CommitProtocol::Parallel), Outcome::Aborted), 0);
    }

    fn advance(&mut self) {
        let mut effects = Vec::new();
        self.participant.advance(&mut effects);
        for effect in effects {
            let Effect::Stamp(Work::Prepare(part)) = effect else { panic!("{effect:?}") };
            self.named.insert(part.txn.id.number);
        }
    }
}

fn prepare(number: u64, key: &'static str) -> Entry {
    Entry::Prepare(part(&txn(number, CommitProtocol::Parallel), key))
}

/// A leader with a full queue for `a`, that has then received 1 and 2 for that key, and 3 for another.
fn with_full_queue() -> Leader {
    let mut leader = Leader::new();
    for number in 10..10 + FULL {
        leader.apply(&prepare(number, "a"), number);
    }
    for (number, key) in [(2, "a"), (1, "a"), (3, "b")] {
        leader.propose(number, key);
    }
    leader
}

#[test]
fn a_full_queue_delays_only_its_key_and_admits_the_oldest_next() {
    let mut leader = with_full_queue();
    assert_eq!(leader.named, [3].into());
    leader.finish(10);
    assert_eq!(leader.named, [1, 3].into());
    leader.finish(1);
    assert_eq!(leader.named, [2, 3].into());
}

#[test]
fn x47_unbounded_queue_is_found() {
    plant(Some(Defect::UnboundedQueue));
    let leader = with_full_queue();
    plant(None);
    assert_eq!(leader.named, [1, 2, 3].into());
}

#[test]
fn leaders_that_fill_up_with_different_names_do_not_deadlock() {
    let mut random = Prng::new(1);
    let mut leaders = [Leader::new(), Leader::new()];
    for (leader, first) in leaders.iter_mut().zip([FULL, 2 * FULL]) {
        for offset in 0..3 * FULL {
            leader.propose(1 + (first + offset) % (3 * FULL), "a");
        }
        assert_eq!(leader.participant.waiting(), CONFLICTS_MAX);
    }
    for revision in 1..=3 * FULL {
        let common: Vec<u64> = leaders[0].named.intersection(&leaders[1].named).copied().collect();
        assert!(!common.is_empty(), "no transaction can get revision {revision}");
        let number = common[random.below(common.len() as u64) as usize];
        for leader in &mut leaders {
            leader.apply(&prepare(number, "a"), revision);
            leader.finish(number);
        }
    }
    assert!(leaders.iter().all(|leader| leader.participant.is_idle()));
}

#[test]
fn a_stalled_record_keeps_conflicting_transactions_out_of_the_queue() {
    let mut leader = Leader::new();
    leader.apply(&prepare(5, "a"), 5);
    leader.participant.mark_stalled(txn(5, CommitProtocol::Parallel).id);
    for (number, key) in [(4, "a"), (6, "a"), (7, "b")] {
        leader.propose(number, key);
    }
    assert_eq!(leader.named, [7].into());
    leader.finish(5);
    assert_eq!(leader.named, [4, 6, 7].into());
}

/// The third participant may be at 9 too, behind a transaction at 7 that waits for this one in the second.
#[test]
fn two_revisions_abort_without_the_remaining_votes() {
    let groups = [1, 2, 3].map(GroupId);
    let txn = Txn::new(TxnId::default(), Revision(1), groups, CommitProtocol::Parallel, &groups).unwrap();
    let parts = groups.map(|group| (group, part(&txn, "a"))).into();
    let mut effects = Vec::new();
    let mut running = Coordinator::begin(txn, parts, &mut effects);
    for (group, revision) in groups.into_iter().zip([9, 5]) {
        let vote = Vote { revision: Revision(revision), evaluation: Bytes::new(), kind: VoteKind::Complete };
        running.receive(group, Response::Prepared(vote), |_| Some(Bytes::new()), &mut effects);
    }
    assert!(effects.contains(&coordinator::Effect::Decided(Verdict::Decided(Outcome::Aborted))), "{effects:?}");
}

#[test]
fn a_transaction_that_waits_for_a_stalled_record_does_not_block_its_other_keys() {
    let mut leader = Leader::new();
    leader.apply(&prepare(5, "a"), 5);
    leader.participant.mark_stalled(txn(5, CommitProtocol::Parallel).id);
    let mut both = part(&txn(6, CommitProtocol::Parallel), "a");
    both.footprint.exclusive = [&both.footprint.exclusive[..], &[txn::Span::Key("b".into())]].concat().into();
    let message = Message::Propose(GroupId(1), Entry::Prepare(both));
    leader.participant.receive(NodeId(1), message, &leader.store, &mut Vec::new());
    leader.propose(7, "b");
    assert_eq!(leader.named, [7].into());
    leader.finish(5);
    assert_eq!(leader.named, [6, 7].into());
}
