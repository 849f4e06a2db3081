//! Commit records: settlements, expiry, and the cases in which a missing record proves nothing.

use std::sync::Arc;

use base::planted::{Defect, plant};
use base::{GroupId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::fails_early;
use mvcc::{
    Command, CommitRecord, MergeSide, MergeStep, Op, Outcome, OutcomeResult, RECORD_PERIOD_S, RecordId, Reject,
    RuleStep, SplitOpening, SplitState, SplitStep, Txn,
};

use crate::group::Group;
use crate::split::step;
use crate::store::{bytes, delete_of, never, put_of, success};
use crate::transaction::{decide, finish, part_of, prepare};

pub(crate) fn record(key: &str, id: u64, since: i64) -> CommitRecord {
    CommitRecord { key: bytes(key), id: RecordId(0, id), sequence: 1, since: Revision(since), rules: 0, time_s: 0 }
}

/// Puts the key of the record.
pub(crate) fn recorded(record: &CommitRecord) -> Txn {
    let put = mvcc::Put { key: record.key.clone(), ..put_of("", "v") };
    success(vec![Op::Put(put), Op::Record(Box::new(record.clone()))])
}

pub(crate) fn settle(store: &mut Group, record: &CommitRecord) -> Result<Option<i64>, Reject> {
    match apply(store, Command::Settle(Box::new(record.clone())))?.result {
        OutcomeResult::Settled(committed_at) => Ok(committed_at.map(|revision| revision.0)),
        other => panic!("{other:?}"),
    }
}

fn commit(store: &mut Group, record: &CommitRecord) -> Result<i64, Reject> {
    apply(store, Command::Txn(recorded(record))).map(|outcome| outcome.revision.0)
}

fn apply(store: &mut Group, command: Command) -> Result<Outcome, Reject> {
    let next = newest(store) + 1;
    let outcome = if store.machine.space().is_first() { store.apply(&command) } else { store.apply_at(next, command) };
    if let OutcomeResult::Rejected(reject) = outcome.result { Err(reject) } else { Ok(outcome) }
}

fn newest(store: &Group) -> i64 {
    store.machine.state().newest().0
}

fn group(number: u64) -> Group {
    Group::latest(&Arc::default(), number)
}

/// The rows of the records of group 0, including their head.
fn rows(store: &Group) -> Vec<(Bytes, Bytes)> {
    store.engine.shared().rows().into_iter().filter(|(key, _)| key.starts_with(b"mcommits")).collect()
}

/// Lets another client commit in this period.
fn commit_in_period(store: &mut Group, period: u64) {
    let revision = newest(store);
    let other = record("other", 1000 + revision.unsigned_abs(), revision);
    commit(store, &CommitRecord { time_s: period * RECORD_PERIOD_S, ..other }).unwrap();
}

#[test]
fn the_first_of_a_commit_and_its_settlement_decides() {
    for mut store in [0, 1].map(group) {
        let [early, late] = [1, 2].map(|id| record("a", id, 1));
        assert_eq!(commit(&mut store, &early), Ok(2));
        for _ in 0..2 {
            assert_eq!(settle(&mut store, &early), Ok(Some(2)));
            assert_eq!(settle(&mut store, &late), Ok(None));
            assert_eq!(commit(&mut store, &late), Err(Reject::RecordUsed));
        }
        let copy = Command::Txn(Txn { compares: vec![never()], ..recorded(&early) });
        assert!(!fails_early(&copy));
        assert_eq!(apply(&mut store, copy), Err(Reject::RecordUsed));
    }
}

#[test]
fn only_the_success_branch_is_recorded_even_if_it_changes_nothing() {
    let own = record("a", 1, 1);
    let delete = success(vec![Op::DeleteRange(delete_of("a", "b")), Op::Record(Box::new(own.clone()))]);
    let failing = |txn: &Txn| Txn { compares: vec![never()], ..txn.clone() };
    let nested = |txn: &Txn| success(vec![Op::Txn(txn.clone())]);
    for (txn, commits) in [
        (failing(&delete), false),
        (failing(&nested(&delete)), false),
        (nested(&failing(&delete)), false),
        (nested(&delete), true),
        (delete, true),
    ] {
        let command = Command::Txn(txn);
        assert_eq!(command.space_bytes(), 0);
        let [mut only, mut partition] = [0, 1].map(group);
        assert_eq!(only.try_apply(&command).unwrap().1, []);
        assert_eq!(settle(&mut only, &own), Ok(commits.then_some(1)), "{command:?}");

        let (txn, entry) = prepare(5, &part_of(&command));
        partition.apply(&entry);
        let outcome = decide(&partition, &txn);
        partition.apply(&finish(txn, outcome));
        assert_eq!(settle(&mut partition, &own), Ok(commits.then_some(5)), "{command:?}");
        let (txn, entry) = prepare(9, &part_of(&command));
        partition.apply(&entry);
        assert_eq!(decide(&partition, &txn), txn::Outcome::Aborted);
    }
}

#[test]
fn an_id_has_one_row_which_no_quota_or_snapshot_file_includes() {
    let mut store = group(0);
    for sequence in 1..10 {
        commit(&mut store, &CommitRecord { sequence, ..record("a", 1, 1) }).unwrap();
    }
    assert_eq!(settle(&mut store, &record("a", 1, 1)), Err(Reject::RecordExpired));
    assert_eq!(rows(&store).len(), 2);
    for (key, row) in rows(&store) {
        assert_eq!(mvcc::quota::row_bytes(b"", &key, &row), 0);
        assert!(mvcc::is_dropped_on_restore(&key));
        assert_eq!(mvcc::saved_value(&key, row), None);
    }
}

#[test]
fn an_expired_record_is_unknown_and_still_prevents_its_commit() {
    for defect in [None, Some(Defect::RecordFloorNotRaised)] {
        plant(defect);
        let mut store = group(0);
        let [early, late] = [1, 2].map(|id| record("a", id, 1));
        commit(&mut store, &early).unwrap();
        settle(&mut store, &late).unwrap();
        // One member's clock is far ahead.
        for period in [1000, 0, 1000, 0] {
            commit_in_period(&mut store, period);
        }
        assert_eq!(settle(&mut store, &early), Ok(Some(2)));
        commit_in_period(&mut store, 1001);
        assert_eq!(settle(&mut store, &early) == Err(Reject::RecordExpired), defect.is_none());
        assert_eq!(commit(&mut store, &late) == Err(Reject::RecordExpired), defect.is_none());
    }
    plant(None);
}

#[test]
fn records_are_bounded_and_the_newest_revision_always_permits_another() {
    for mut store in [0, 1].map(group) {
        let key = "k".repeat(32_000);
        for id in 0..200 {
            let next = record(&key, id, newest(&store));
            assert_eq!(settle(&mut store, &next), Ok(None));
            assert!(rows(&store).len() <= 66);
        }
        assert_eq!(commit(&mut store, &record(&key, 0, 1)), Err(Reject::RecordExpired));
    }
}

#[test]
fn a_record_from_the_future_or_from_before_a_rule_for_its_key_is_refused() {
    let mut store = group(0);
    store.apply(&Command::Rule(RuleStep::Add { number: 1, prefix: bytes("r/"), text: bytes("r/=keys") }));
    for refused in [record("a", 1, 2), record("r/a", 1, 1)] {
        assert_eq!(commit(&mut store, &refused), Err(Reject::RecordExpired));
        assert_eq!(settle(&mut store, &refused), Err(Reject::RecordExpired));
    }
    assert_eq!(settle(&mut store, &record("a", 1, 1)), Ok(None));
    assert_eq!(settle(&mut store, &CommitRecord { rules: 1, ..record("r/a", 2, 1) }), Ok(None));
}

/// Merges the records of two stores, without their keys, and without the records of the key `elsewhere`.
fn merged(sources: &[Group; 2]) -> Group {
    let mut target = group(3);
    for (side, source) in [MergeSide::Lower, MergeSide::Upper].into_iter().zip(sources) {
        let place = |key: &[u8]| GroupId(if key == b"elsewhere" { 4 } else { 3 });
        let (_, records) = mvcc::inherited_records(&*source.view(), [GroupId(3)], &place).unwrap().pop_first().unwrap();
        let [from, to] = [1, newest(source)].map(|revision| mvcc::ImportCursor::after(Revision(revision)));
        for next in
            [MergeStep::Receive(Revision(-1)), MergeStep::Copy(mvcc::ImportChanges { from, to, events: Vec::new() })]
        {
            target.apply(&step(SplitStep::Merge(side, next)));
        }
        let opening = SplitOpening { revision: to.revision, ..SplitOpening::default() };
        let open = step(SplitStep::OpenWithRecords { side: Some(side), opening, records });
        target.try_apply_all(&[open.clone(), open]).unwrap();
    }
    assert_eq!(target.machine.state().split, SplitState::Opened);
    target
}

#[test]
fn a_target_inherits_the_floor_and_the_last_records_and_refuses_earlier_commits() {
    let mut sources = [1, 2].map(group);
    let [lower, upper] = &mut sources;
    let expired = record("a", 1, 1);
    commit(lower, &expired).unwrap();
    commit_in_period(lower, 1);
    commit_in_period(lower, 2);
    let last = CommitRecord { sequence: 2, ..record("a", 2, 2) };
    commit(upper, &record("z", 2, 1)).unwrap();
    let revision = commit(lower, &last).unwrap();
    let replaced = record("a", 3, 2);
    commit(lower, &replaced).unwrap();
    commit(lower, &CommitRecord { sequence: 2, ..record("elsewhere", 3, 2) }).unwrap();

    let mut target = merged(&sources);
    assert_eq!(settle(&mut target, &expired), Err(Reject::RecordExpired));
    assert_eq!(settle(&mut target, &last), Ok(Some(revision)));
    assert_eq!(settle(&mut target, &record("a", 4, 2)), Ok(None));
    assert_eq!(commit(&mut target, &replaced), Err(Reject::RecordExpired));

    plant(Some(Defect::RecordsNotInherited));
    assert_eq!(settle(&mut merged(&sources), &last), Ok(None));
    plant(None);
}
