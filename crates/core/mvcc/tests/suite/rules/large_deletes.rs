//! Deletes of more values than a batch holds: their limit, their copies to history, and their events.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::Arc;

use base::limits::{DELETE_BYTES_MAX, DELETE_PAIR_BYTES, KEY_BYTES_MAX};
use base::{ClusterVersion, Revision};
use bytes::Bytes;
use mvcc::{
    Batch, Change, Command, DeleteRange, Engine as _, EventBudget, EventCache, EventQuery, HistoryCopies, Machine,
    MemEngine, Op, Outcome, OutcomeResult, ReadError, Reject, Span,
};

use crate::group::{Group, stamped};
use crate::store::{Store, at, data_rows, delete_of, get, put, put_of, span, success};

const MIB: usize = 1 << 20;
/// A batch of these tests holds one value, and defers the others.
const HELD_BYTES: usize = 1;

fn without_values(key: &str, end: &str) -> DeleteRange {
    DeleteRange { prev_kv: false, ..delete_of(key, end) }
}

/// A store with the keys `k000` and so on, each with another value of at least this size.
fn filled(version: ClusterVersion, keys: usize, value_bytes: usize) -> Store {
    let mut store = Store::new();
    store.apply(&Command::ClusterVersion(version));
    let padding = "v".repeat(value_bytes);
    store.apply_all((0..keys).map(|number| put(&format!("k{number:03}"), &format!("{number}{padding}"))));
    store
}

/// What a batch has produced. Nothing of it is written yet.
struct Staged {
    outcomes: Vec<Outcome>,
    copies: HistoryCopies,
    batch: Batch,
    changes: Vec<Change>,
}

fn stage(store: &mut Store, commands: &[Command]) -> Staged {
    let mut apply = store.machine.begin(store.engine.view()).unwrap();
    apply.keep_changes();
    apply.defer_history(HELD_BYTES);
    let outcomes = commands.iter().map(|command| apply.execute(command, true).unwrap().unwrap()).collect();
    let copies = apply.take_history_copies();
    let (batch, changes) = apply.finish(Bytes::from_static(b"mark"));
    Staged { outcomes, copies, batch, changes }
}

fn apply_deferring(store: &mut Store, commands: &[Command]) -> Vec<Outcome> {
    let Staged { outcomes, copies, batch, .. } = stage(store, commands);
    copies.write_all(&store.engine).unwrap();
    store.engine.write(batch).unwrap();
    outcomes
}

#[test]
fn values_count_only_with_prev_kv_or_below_version_6() {
    let keys = DELETE_BYTES_MAX / MIB + 1;
    let alone = Command::DeleteRange(without_values("k", "l"));
    let halves = [without_values("k", "k060"), without_values("k060", "l")];
    let in_txn = Command::Txn(success(halves.map(Op::DeleteRange).into()));
    let mut store = filled(ClusterVersion(5), keys, MIB);
    for command in [&alone, &in_txn] {
        assert_eq!(store.reject(command), Reject::TooMuchToDelete);
    }
    store.apply(&Command::ClusterVersion(ClusterVersion::LARGE_DELETES));
    assert_eq!(store.reject(&Command::DeleteRange(delete_of("k", "l"))), Reject::TooMuchToDelete);
    for command in [&alone, &in_txn] {
        let mut copy = Store { engine: store.engine.clone(), machine: store.machine.clone(), applied: store.applied };
        let outcome = copy.apply(command);
        assert_eq!(outcome.revision.0, store.machine.state().revision.0 + 1);
        assert_eq!(copy.machine.state().keys, 0);
    }
}

#[test]
fn keys_count_without_prev_kv() {
    let mut store = filled(ClusterVersion::LARGE_DELETES, 0, 0);
    let keys = DELETE_BYTES_MAX / (KEY_BYTES_MAX + DELETE_PAIR_BYTES) + 1;
    let padding = "k".repeat(KEY_BYTES_MAX - 5);
    store.apply_all((0..keys).map(|number| put(&format!("k{number:04}{padding}"), "")));
    assert_eq!(store.reject(&Command::DeleteRange(without_values("k", "l"))), Reject::TooMuchToDelete);
}

#[test]
fn values_are_copied_in_steps_and_are_not_in_the_batch() {
    let mut store = filled(ClusterVersion::LARGE_DELETES, 13, MIB);
    let before = store.machine.state().revision;
    let Staged { copies, batch, changes, .. } = stage(&mut store, &[Command::DeleteRange(without_values("k", "l"))]);
    let batch_bytes: usize = batch.rows.iter().filter_map(|(_, row)| row.as_ref()).map(Bytes::len).sum();
    assert_eq!(batch_bytes / MIB, 1);
    assert!(changes.is_empty());
    assert!(store.machine.has_dropped_changes(before));

    let steps = Cell::new(0);
    let count_step = || {
        steps.set(steps.get() + 1);
        ControlFlow::Continue(())
    };
    assert!(copies.write(&store.engine, &count_step).unwrap().is_continue());
    assert_eq!(steps.get(), 3);
    store.engine.write(batch).unwrap();
    let deleted_at = store.machine.state().revision;
    assert_eq!(stage(&mut store, &[put("a", "1")]).changes.len(), 1);
    assert!(!store.machine.has_dropped_changes(deleted_at));
}

#[test]
fn copying_ends_when_its_pause_breaks() {
    let mut store = filled(ClusterVersion::LARGE_DELETES, 13, MIB);
    let rows_before = data_rows(&store.engine).len();
    let copies = stage(&mut store, &[Command::DeleteRange(without_values("k", "l"))]).copies;
    let has_paused = Cell::new(false);
    let break_second = || if has_paused.replace(true) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
    assert!(copies.write(&store.engine, &break_second).unwrap().is_break());
    assert_eq!(data_rows(&store.engine).len(), rows_before + 4, "one step of three");
}

#[test]
fn deferring_changes_no_response_and_no_row() {
    let mut plain = filled(ClusterVersion::LARGE_DELETES, 9, 10);
    let mut deferring = filled(ClusterVersion::LARGE_DELETES, 9, 10);
    let before = plain.machine.state().revision.0;
    let read_past = vec![Op::Range(at(before, span("k", "l"))), Op::Range(at(before, get("k004")))];
    let delete_and_read = [vec![Op::DeleteRange(delete_of("k", "k007"))], read_past.clone()].concat();
    let commands = [
        // The view lacks this version, so it cannot be deferred.
        put("k003", "new"),
        Command::Txn(success(delete_and_read)),
        put("k004", "again"),
        Command::DeleteRange(without_values("k", "l")),
        Command::Txn(success([vec![Op::Put(put_of("a", "1"))], read_past].concat())),
    ];
    let expected: Vec<_> = commands.iter().map(|command| plain.apply(command)).collect();
    assert!(expected.iter().all(|outcome| !matches!(outcome.result, OutcomeResult::Rejected(_))), "{expected:?}");
    assert_eq!(apply_deferring(&mut deferring, &commands), expected);
    assert!(deferring.machine.has_dropped_changes(Revision(before)), "nothing was deferred");
    assert_eq!(data_rows(&deferring.engine), data_rows(&plain.engine));
}

#[test]
fn copies_without_their_batch_are_invisible_and_the_entry_can_be_replayed() {
    let delete = [Command::DeleteRange(without_values("k", "l"))];
    let mut plain = filled(ClusterVersion::LARGE_DELETES, 9, 10);
    let mut crashed = filled(ClusterVersion::LARGE_DELETES, 9, 10);
    let copies = stage(&mut crashed, &delete).copies;
    copies.write_all(&crashed.engine).unwrap();
    crashed.machine = Machine::open(&crashed.engine).unwrap();
    assert_eq!(data_rows(&crashed.engine).len(), data_rows(&plain.engine).len() + 8);

    let assert_alike = |plain: &Store, crashed: &Store| {
        let state = plain.machine.state();
        let floor = state.compacted.0.max(1);
        for revision in floor..=state.revision.0 {
            let request = at(revision, span("k", "l"));
            assert_eq!(crashed.range(&request).unwrap().result, plain.range(&request).unwrap().result);
            let hash = |store: &Store| mvcc::hash(&*store.engine.view(), Revision(revision)).unwrap();
            assert_eq!(hash(crashed), hash(plain), "at {revision}");
        }
        assert_eq!(crashed.events(floor), plain.events(floor));
    };
    assert_alike(&plain, &crashed);
    // A restored snapshot may keep the copies for longer.
    for store in [&mut plain, &mut crashed] {
        store.put("k002", "new");
        store.compact(6);
        store.sweep(100);
    }
    assert_alike(&plain, &crashed);

    plain.apply(&delete[0]);
    apply_deferring(&mut crashed, &delete);
    assert_eq!(data_rows(&crashed.engine), data_rows(&plain.engine));
}

#[test]
fn a_partition_copies_into_its_own_rows() {
    let rows = |defers: bool| {
        let shared = Arc::new(MemEngine::new());
        let mut group = Group::open(&shared, 3);
        for revision in 2..6 {
            group.apply_at(revision, put(&format!("k{revision}"), "value"));
        }
        let mut apply = group.machine.begin(group.engine.view()).unwrap();
        if defers {
            apply.defer_history(HELD_BYTES);
        }
        apply.execute(&stamped(9, Command::DeleteRange(without_values("k", "l"))), false).unwrap();
        apply.take_history_copies().write_all(&group.engine).unwrap();
        group.engine.write(apply.finish(Bytes::new()).0).unwrap();
        assert_eq!(group.machine.has_dropped_changes(Revision(5)), defers);
        shared.rows()
    };
    assert_eq!(rows(true), rows(false));
}

#[test]
fn a_page_of_events_ends_before_more_deleted_values_than_its_limit() {
    let mut store = filled(ClusterVersion::LARGE_DELETES, 9, 100);
    let small = store.apply(&Command::DeleteRange(without_values("k", "k003"))).revision;
    let large = apply_deferring(&mut store, &[Command::DeleteRange(without_values("k", "l"))])[0].revision;
    let view = store.engine.view();
    let budget = EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };
    let cache = EventCache::new(|| 400);
    let page = |span: Span, from: Revision, prev_kv: bool| {
        let query = EventQuery { span, from, prev_kv };
        let summary = |page: Result<mvcc::EventPage, ReadError>| match page {
            Ok(page) => Ok((page.changes.iter().map(|change| change.events.len()).collect::<Vec<_>>(), page.next)),
            Err(ReadError::Reject(reject)) => Err(reject),
            Err(ReadError::Fault(fault)) => panic!("{fault}"),
        };
        let cached = summary(cache.events(&[], &*view, &query, budget, 400));
        assert_eq!(cached, summary(mvcc::read::history::events_where(&*view, &query, budget, 400, |_| true)));
        cached
    };
    let end = Revision(large.0 + 1);
    assert_eq!(page(Span::all(), small, true), Ok((vec![3], large)));
    assert_eq!(page(Span::all(), large, true), Err(Reject::TooMuchToRead));
    assert_eq!(page(Span::all(), small, false), Ok((vec![3, 6], end)));
    assert_eq!(page(Span::Range("k".into(), "k006".into()), small, true), Ok((vec![3, 3], end)));

    let size = |span, from| cache.deleted_bytes(&[], &*view, &EventQuery { span, from, prev_kv: true }).unwrap();
    assert_eq!(size(Span::all(), small), 3 * 101);
    assert_eq!(size(Span::all(), large), 4 * 101, "the count stops above the limit");
    assert_eq!(size(Span::Range("k".into(), "k005".into()), large), 2 * 101);
}
