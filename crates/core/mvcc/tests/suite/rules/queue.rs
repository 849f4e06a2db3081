//! When the queued records of ordered transactions vote, and their size limits. `explore::txn` checks the results
//! of random ones against a single store.

use std::assert_matches;
use std::sync::Arc;

use base::limits::DELETE_BYTES_MAX;
use base::planted::{Defect, plant};
use base::{ClusterVersion, LeaseId, Revision};
use mvcc::cross_partition::{Evaluation, FOUND_BYTES_MAX, Part, choose_branches};
use mvcc::{
    Command, Compare, CompareResult, CompareTarget, DeleteRange, LeaseInstance, LeaseStep, Op, Put, Reject, Txn,
};
use txn::{Entry, Isolation, Outcome, Vote, VoteKind};

use super::commit_records::{record, recorded, settle};
use crate::group::Group;
use crate::store::{bytes, compare, delete_of, get, put, put_leased, put_of, success};
use crate::transaction::{committed, finish, numbered, part_of, prepare_as, record_of};

const COPY: LeaseInstance = LeaseInstance { id: LeaseId(1), instance: 1 };

/// The first of two participants. Transactions are identified by their revisions.
struct Queue(Group);

impl Queue {
    fn new() -> Self {
        Self(Group::latest(&Arc::default(), 1))
    }

    fn prepare(&mut self, revision: i64, txn: Txn) {
        self.prepare_part(revision, &part_of(&Command::Txn(txn)));
    }

    fn prepare_part(&mut self, revision: i64, part: &Part) {
        self.0.apply(&prepare_as(Isolation::Ordered { fails_early: true }, &numbered(revision), revision, part));
    }

    fn finish(&mut self, revision: i64, commits: bool) {
        self.0.apply(&finish(numbered(revision), if commits { committed(revision) } else { Outcome::Aborted }));
    }

    fn vote(&self, revision: i64) -> Option<Vote> {
        record_of(&self.0, &numbered(revision)).vote
    }

    /// Whether the compares hold, once it has voted.
    fn holds(&self, revision: i64) -> Option<bool> {
        self.vote(revision).map(|vote| vote.kind != VoteKind::Abort)
    }

    fn reject(&self, revision: i64) -> Option<Reject> {
        choose_branches([&Evaluation::decode(self.vote(revision).unwrap().evaluation).unwrap()]).err()
    }
}

fn with_lease() -> Queue {
    let mut queue = Queue::new();
    queue.0.apply(&Command::LeaseStep(LeaseStep::Copy(vec![COPY])));
    queue
}

fn only_if(compare: Compare) -> Txn {
    Txn { compares: vec![compare], ..Txn::default() }
}

/// Compares of `a`, and of a range around it, with every target, result and relevant operand.
fn all_compares() -> Vec<Compare> {
    let mut targets = Vec::from([0, 1].map(|id| CompareTarget::Lease(LeaseId(id))));
    targets.extend(["0", "1", "v"].map(|value| CompareTarget::Value(bytes(value))));
    targets.extend((0..4).map(CompareTarget::Version));
    for revision in [0, 2, 4, 6].map(Revision) {
        targets.extend([CompareTarget::CreateRevision(revision), CompareTarget::ModRevision(revision)]);
    }
    let results = [CompareResult::Equal, CompareResult::NotEqual, CompareResult::Less, CompareResult::Greater];
    let of_key = targets.iter().flat_map(|target| results.map(|result| compare("a", result, target.clone())));
    of_key.flat_map(|it| [Compare { range_end: bytes("c"), ..it.clone() }, it]).collect()
}

/// Queues every compare behind two writes, which end in reverse order. Returns how many have voted at once.
fn check_compares(exists: bool, writes: [(&Op, bool); 2]) -> usize {
    let mut queue = Queue::new();
    queue.0.apply(&Command::LeaseStep(LeaseStep::Copy(vec![LeaseInstance { id: LeaseId(1), instance: 1 }])));
    queue.0.apply_at(2, put(if exists { "a" } else { "b" }, "0"));
    queue.prepare(4, success(vec![writes[0].0.clone()]));
    queue.prepare(6, success(vec![writes[1].0.clone()]));
    let compares = all_compares();
    for (revision, compare) in (10..).step_by(2).zip(&compares) {
        queue.prepare(revision, only_if(compare.clone()));
    }
    let records = |queue: &Queue| mvcc::txn_records(&*queue.0.view()).unwrap().records.split_off(2);
    let early = records(&queue).iter().filter(|record| record.vote.is_some()).count();
    let order = if queue.vote(6).is_some() { [1, 0] } else { [0, 1] };
    for nth in order {
        let revision = [4, 6][nth];
        queue.finish(revision, writes[nth].1 && queue.reject(revision).is_none());
    }
    for (record, compare) in records(&queue).into_iter().zip(compares) {
        let txn = only_if(compare);
        let expected = mvcc::read_txn(&*queue.0.view(), &txn, usize::MAX).unwrap().result;
        let evaluation = Evaluation::decode(record.vote.unwrap().evaluation).unwrap();
        let holds = choose_branches([&evaluation]) == choose_branches([]);
        assert_matches!(expected, mvcc::OutcomeResult::Txn(it) if it.succeeded == holds, "{txn:?} after {writes:?}");
    }
    early
}

#[test]
fn a_settlement_and_a_copy_wait_only_for_the_transaction_of_their_commit_record() {
    for commits in [true, false] {
        let mut queue = Queue::new();
        let [own, other] = [1, 2].map(|id| record("a", id, 1));
        queue.prepare(4, recorded(&own));
        queue.prepare(6, recorded(&own));
        assert_eq!((queue.holds(4), queue.holds(6)), (Some(true), None));
        assert_eq!(settle(&mut queue.0, &own), Err(Reject::Conflict));
        assert_eq!(settle(&mut queue.0, &other), Ok(None));
        queue.prepare(10, recorded(&other));
        assert_eq!(queue.reject(10), Some(Reject::RecordUsed));
        queue.finish(4, commits);
        assert_eq!(queue.reject(6), commits.then_some(Reject::RecordUsed));
        queue.finish(6, false);
        assert_eq!(settle(&mut queue.0, &own), Ok(commits.then_some(4)));
    }
}

#[test]
fn a_late_write_does_not_replace_the_next_commit_record_of_its_id() {
    let mut queue = Queue::new();
    queue.prepare(4, recorded(&record("a", 1, 1)));
    let next = mvcc::CommitRecord { sequence: 2, ..record("b", 1, 1) };
    queue.0.apply_at(5, Command::Txn(recorded(&next)));
    queue.finish(4, true);
    assert_eq!(settle(&mut queue.0, &next), Ok(Some(5)));
}

#[test]
fn every_compare_votes_as_it_would_after_any_outcome_of_two_earlier_writes() {
    let ops = [
        Op::Put(put_of("a", "1")),
        Op::Put(Put { ignore_value: true, value: bytes(""), ..put_leased("a", 1) }),
        Op::Put(Put { ignore_lease: true, ..put_of("a", "v") }),
        Op::DeleteRange(delete_of("a", "")),
    ];
    let writes = || ops.iter().flat_map(|op| [(op, true), (op, false)]);
    for pair in writes().flat_map(|first| writes().map(move |second| [first, second])) {
        for exists in [false, true] {
            let early = check_compares(exists, pair);
            assert!(early >= 19, "only {early} early votes after {pair:?}");
        }
    }
}

#[test]
fn fences_checks_of_existence_and_outdated_swaps_vote_at_once() {
    let exists = compare("a", CompareResult::Greater, CompareTarget::Version(0));
    let swap = |revision| compare("a", CompareResult::Equal, CompareTarget::ModRevision(Revision(revision)));
    for (compare, expected) in [
        (compare("a", CompareResult::Equal, CompareTarget::CreateRevision(Revision(2))), Some(true)),
        (Compare { range_end: bytes("z"), ..exists.clone() }, Some(true)),
        (exists, Some(true)),
        (swap(2), Some(false)),
        (swap(3), None),
    ] {
        let mut queue = Queue::new();
        queue.0.apply_at(2, put("a", "0"));
        queue.0.apply_at(3, put("a", "1"));
        queue.prepare(5, success(vec![Op::Put(put_of("a", "2"))]));
        queue.prepare(7, only_if(compare.clone()));
        assert_eq!(queue.holds(7), expected, "{compare:?}");
    }
}

#[test]
fn a_vote_of_version_6_waits_if_an_earlier_write_decides_whether_it_reads_too_much() {
    let large = "v".repeat(FOUND_BYTES_MAX * 2 / 3);
    for (before, after) in [("v", &*large), (&*large, "v")] {
        for commits in [false, true] {
            let mut queue = Queue(Group::at_version(&Arc::default(), 1, ClusterVersion(6)));
            queue.0.apply_at(2, put("a", before));
            queue.0.apply_at(3, put("b", &large));
            queue.prepare(5, success(vec![Op::Put(put_of("a", after))]));
            queue.prepare(7, success(vec![Op::Range(get("a"))]));
            queue.prepare(9, success(vec![Op::Range(get("a")), Op::Range(get("b"))]));
            assert_eq!([7, 9].map(|at| queue.vote(at).map(|vote| vote.kind)), [Some(VoteKind::Incomplete), None]);
            queue.finish(5, commits);
            let value = if commits { after } else { before };
            assert_eq!(queue.reject(9), (value == large).then_some(Reject::TooMuchToRead));
        }
    }
}

#[test]
fn a_vote_counts_deleted_values_only_with_prev_kv_or_below_version_6() {
    let mut queue = Queue(Group::open(&Arc::default(), 1));
    let value = "v".repeat(1 << 20);
    for number in 0..=DELETE_BYTES_MAX >> 20 {
        queue.0.apply_at(2 + number as i64, put(&format!("k{number}"), &value));
    }
    let refused = Some(Reject::TooMuchToDelete);
    for (revision, version, prev_kv, reject) in
        [(200, 5, false, refused), (202, 6, true, refused), (204, 6, false, None)]
    {
        queue.0.apply(&Command::ClusterVersion(ClusterVersion(version)));
        queue.prepare(revision, success(vec![Op::DeleteRange(DeleteRange { prev_kv, ..delete_of("k", "l") })]));
        assert_eq!(queue.reject(revision), reject, "at {revision}");
        queue.finish(revision, reject.is_none());
    }
    assert_eq!(queue.0.machine.state().keys, 0);
}

#[test]
fn an_end_with_too_many_keys_to_list_seals_all_its_leases() {
    let mut queue = Queue::new();
    let copies = [1, 2].map(|id| LeaseInstance { id: LeaseId(id), instance: id as u64 }).to_vec();
    queue.0.apply(&Command::LeaseStep(LeaseStep::Copy(copies.clone())));
    for revision in 2..600 {
        queue.0.apply_at(revision, Command::Put(put_leased(&format!("{revision:01000}"), 1)));
    }
    queue.prepare_part(700, &Part::ending(copies));
    assert_eq!(queue.0.apply_at(701, put("other", "v")).result, mvcc::OutcomeResult::Rejected(Reject::Conflict));
    queue.prepare(703, success(vec![Op::Put(put_leased("late", 2))]));
    assert_eq!(queue.reject(703), Some(Reject::LeaseNotFound));
    queue.finish(700, true);
    assert_eq!(queue.0.machine.state().keys, 0);
}

#[test]
fn an_end_lists_a_bounded_number_of_keys() {
    for (count, key_bytes, is_listed) in [(4096, 4, true), (4097, 4, false), (128, 4096, true), (129, 4096, false)] {
        let mut queue = with_lease();
        for number in 0..count {
            queue.0.apply_at(2 + number, Command::Put(put_leased(&format!("{number:-<key_bytes$}"), 1)));
        }
        queue.prepare_part(5000, &Part::ending(vec![COPY]));
        let unrelated = queue.0.apply_at(5001, put("other", "v")).result;
        assert_eq!(unrelated != mvcc::OutcomeResult::Rejected(Reject::Conflict), is_listed, "{count} keys");
    }
}

#[test]
fn k13_an_end_that_lists_its_keys_without_a_seal_is_found() {
    for (defect, is_attached) in [(None, false), (Some(Defect::ListedWithoutSeal), true)] {
        let mut queue = with_lease();
        plant(defect);
        queue.prepare_part(4, &Part::ending(vec![COPY]));
        plant(None);
        let late = queue.0.apply_at(5, Command::Put(put_leased("late", 1))).result;
        assert_eq!(late != mvcc::OutcomeResult::Rejected(Reject::LeaseNotFound), is_attached);
    }
}

#[test]
fn k12_an_end_that_ignores_the_queued_uses_of_its_lease_is_found() {
    for op in [Op::Put(put_leased("new", 1)), Op::Put(put_of("a", "2")), Op::DeleteRange(delete_of("a", "c"))] {
        for (defect, ended) in [(None, 0), (Some(Defect::EndIgnoresLocks), 1)] {
            let mut queue = with_lease();
            queue.0.apply_at(2, Command::Put(put_leased("a", 1)));
            queue.prepare(4, success(vec![op.clone()]));
            plant(defect);
            let result = queue.0.apply_at(5, Command::LeaseStep(LeaseStep::End(vec![COPY]))).result;
            plant(None);
            assert_eq!(result, mvcc::OutcomeResult::LeaseExpire(ended), "{op:?}");
        }
    }
}

#[test]
fn an_entry_releases_a_bounded_size_of_records_and_later_ones_resume() {
    let mut queue = Queue::new();
    let large = "v".repeat(FOUND_BYTES_MAX / 3);
    for number in 0..8 {
        queue.0.apply_at(2 + number, put(&number.to_string(), &large));
    }
    for number in 0..8 {
        queue.prepare(20 + number, success(vec![Op::Put(put_of("hot", "")), Op::Put(put_of(&number.to_string(), ""))]));
    }
    for revision in (20..28).rev() {
        queue.finish(revision, true);
    }
    for written_to in [22, 25, 27] {
        assert_eq!(mvcc::state(&*queue.0.view()).unwrap().revision, Revision(written_to));
        queue.0.apply(&Command::Transaction(Entry::Resume));
    }
}

#[test]
fn a_fence_that_has_voted_does_not_keep_its_lock_alive() {
    let mut queue = Queue::new();
    let copies = vec![LeaseInstance { id: LeaseId(1), instance: 1 }];
    queue.0.apply(&Command::LeaseStep(LeaseStep::Copy(copies.clone())));
    queue.0.apply_at(2, Command::Put(put_leased("lock", 1)));
    let fence = || only_if(compare("lock", CompareResult::Equal, CompareTarget::CreateRevision(Revision(2))));
    queue.prepare(4, fence());
    queue.0.apply_at(5, Command::LeaseStep(LeaseStep::End(copies)));
    queue.prepare(7, fence());
    assert_eq!([queue.holds(4), queue.holds(7)], [Some(true), Some(false)]);
}
