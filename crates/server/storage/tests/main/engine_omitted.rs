//! The state machine on an engine that omits large values: requests that need no value read none, and the results
//! equal those on an engine in memory.

use std::fs;
use std::ops::Bound;
use std::path::PathBuf;

use base::{ClusterVersion, LeaseId, Prng, Revision};
use bytes::Bytes;
use mvcc::{
    Batch, Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, Engine, LeaseGrant, LeaseRevoke,
    Machine, MemEngine, Op, Outcome, Put, RangeRequest, SortOrder, SortTarget, Txn, Usage,
};
use storage::engine::{EngineOptions, LsmEngine};

use crate::engine_basic::{TINY, mark_row, open_latest, rows};
use crate::engine_reclaim::memory_directory;
use crate::wal_basic::mark;

const LEASE: LeaseId = LeaseId(7);

/// Applies a batch as a member does. Returns the outcomes, and the changes of usage.
fn apply(engine: &dyn Engine, commands: &[Command], is_watched: bool) -> (Vec<Outcome>, Vec<(Bytes, Usage)>) {
    let mut machine = Machine::open(engine).expect("a machine");
    let mut apply = machine.begin(engine.view()).expect("a batch");
    apply.move_references();
    apply.keep_usage_changes();
    apply.defer_history(1000);
    if is_watched {
        apply.keep_changes();
    }
    let outcomes = commands.iter().filter_map(|command| apply.execute(command, true).expect("no fault")).collect();
    let usage = apply.take_usage_changes().expect("they were kept");
    apply.take_history_copies().write_all(engine).expect("copies");
    let (batch, _) = apply.finish(mark_row(&mark(1, 1)).1.expect("a mark"));
    engine.write(batch).expect("a write");
    (outcomes, usage)
}

fn put(key: &str, fill: u8, bytes: usize) -> Put {
    Put { key: key.to_owned().into(), value: vec![fill; bytes].into(), ..Put::default() }
}

fn range(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), range_end: range_end.to_owned().into(), ..RangeRequest::default() }
}

fn delete(RangeRequest { key, range_end, .. }: RangeRequest, prev_kv: bool) -> DeleteRange {
    DeleteRange { key, range_end, prev_kv }
}

fn compare(key: &str, target: CompareTarget) -> Compare {
    Compare { key: key.to_owned().into(), range_end: Bytes::new(), result: CompareResult::Greater, target }
}

/// An engine with four large values, whose files are hidden. Returns where those belong, and where they are.
fn without_files(root: &tempfile::TempDir, version: ClusterVersion) -> (LsmEngine, PathBuf, PathBuf) {
    let engine = LsmEngine::open(root.path().join("engine"), EngineOptions::default()).expect("an engine");
    engine.raise_format(version);
    let puts = [put("a", 1, 200_000), put("b", 2, 200_000), put("c", 3, 200_000)].map(Command::Put);
    let grant = Command::LeaseGrant(LeaseGrant { id: LEASE, ttl_s: 60 });
    apply(&engine, &puts, false);
    apply(&engine, &[grant, Command::Put(Put { lease: LEASE, ..put("d", 4, 200_000) })], false);
    engine.flush_all().expect("a flush");
    drop(engine);
    let engine = open_latest(root.path().join("engine"), EngineOptions::default()).expect("a restart");
    let (files, hidden) = (engine.root().join("00000001/large"), root.path().join("hidden"));
    fs::rename(&files, &hidden).expect("the files are hidden");
    (engine, files, hidden)
}

#[test]
fn requests_that_need_no_value_read_no_file() {
    let root = memory_directory();
    let (engine, files, hidden) = without_files(&root, ClusterVersion::BLOB_HEADERS);
    let before = mvcc::state(&*engine.view()).expect("a state").revision;
    let all = RangeRequest { revision: before, ..range("a", "z") };
    let count = |request: RangeRequest| mvcc::range(&*engine.view(), &request).expect("a range").result.count;
    assert_eq!(count(RangeRequest { count_only: true, ..all.clone() }), 4);
    let overwrite = Txn {
        compares: vec![compare("a", CompareTarget::ModRevision(Revision(0)))],
        success: vec![Op::Put(put("a", 9, 1)), Op::DeleteRange(delete(range("b", "d"), false))],
        failure: Vec::new(),
    };
    apply(&engine, &[Command::Txn(overwrite), Command::LeaseRevoke(LeaseRevoke { id: LEASE })], false);
    engine.flush_all().expect("a flush");
    assert_eq!(count(RangeRequest { keys_only: true, ..range("a", "z") }), 1);
    assert_eq!(count(RangeRequest { keys_only: true, ..all.clone() }), 4);
    assert_eq!(engine.damage(), None);

    fs::rename(hidden, files).expect("the files are back");
    while engine.maintain().expect("maintenance") {}
    let found = mvcc::range(&*engine.view(), &all).expect("the history").result.kvs;
    assert!(found.into_iter().map(|kv| kv.value).eq([1, 2, 3, 4].map(|fill| vec![fill; 200_000])));
}

#[test]
fn references_have_no_header_below_cluster_version_7() {
    let root = memory_directory();
    let (engine, ..) = without_files(&root, ClusterVersion::BASELINE);
    assert!(mvcc::range(&*engine.view(), &RangeRequest { keys_only: true, ..range("a", "") }).is_err());
}

#[test]
fn a_reference_is_accepted_only_in_history_and_while_its_file_is_needed() {
    let root = memory_directory();
    let (engine, ..) = without_files(&root, ClusterVersion::LATEST);
    let abridged = mvcc::omit_values(true, || engine.view().get(b"ca")).expect("a read");
    let write = |key: &'static str, row| engine.write(Batch { rows: vec![(key.into(), row)] });
    assert!(write("cz", abridged.clone()).is_err());
    write("ca", None).expect("a delete");
    engine.flush_all().expect("a flush");
    assert!(write("ha", abridged).is_err());
}

/// Random requests for six keys.
struct Generator {
    prng: Prng,
    revision: Revision,
}

impl Generator {
    fn is_rare(&mut self) -> bool {
        self.prng.below(4) == 0
    }

    fn key(&mut self) -> String {
        self.prng.below(6).to_string()
    }

    fn range(&mut self) -> RangeRequest {
        let range_end = if self.is_rare() { "9" } else { "" };
        RangeRequest {
            revision: Revision(if self.is_rare() { self.revision.0 - self.prng.below(3) as i64 } else { 0 }),
            keys_only: self.prng.below(2) == 0,
            count_only: self.is_rare(),
            limit: self.prng.below(3) as i64,
            sort_order: if self.is_rare() { SortOrder::Descend } else { SortOrder::None },
            sort_target: if self.is_rare() { SortTarget::Value } else { SortTarget::Key },
            ..range(&self.key(), range_end)
        }
    }

    fn put(&mut self) -> Put {
        let bytes = if self.is_rare() { 10 } else { 2 * TINY.inline_bytes_max };
        let put = Put { prev_kv: self.is_rare(), ..put(&self.key(), self.prng.below(3) as u8, bytes) };
        match self.prng.below(6) {
            0 => Put { ignore_value: true, value: Bytes::new(), ..put },
            1 => Put { lease: LEASE, ..put },
            _ => put,
        }
    }

    fn command(&mut self) -> Command {
        match self.prng.below(12) {
            0 => Command::LeaseGrant(LeaseGrant { id: LEASE, ttl_s: 60 }),
            1 => Command::LeaseRevoke(LeaseRevoke { id: LEASE }),
            2 => Command::Compact(Compact { revision: Revision(self.revision.0 - 3) }),
            3 => Command::DeleteRange(delete(self.range(), self.is_rare())),
            4..8 => {
                let target =
                    if self.is_rare() { CompareTarget::Value("\x01".into()) } else { CompareTarget::Version(1) };
                Command::Txn(Txn {
                    compares: vec![compare(&self.key(), target)],
                    success: vec![Op::DeleteRange(delete(self.range(), false)), Op::Range(self.range())],
                    failure: vec![Op::Put(self.put()), Op::Range(self.range())],
                })
            }
            _ => Command::Put(self.put()),
        }
    }
}

fn has_abridged_history(engine: &LsmEngine) -> bool {
    let view = engine.view();
    let mut history = view.scan(Bound::Included("h".into()), Bound::Excluded("i".into()));
    mvcc::omit_values(true, || history.any(|row| mvcc::value_location(&row.expect("a row").1).is_some()))
}

#[test]
fn results_and_rows_equal_those_of_an_engine_in_memory() {
    let mut moves = 0;
    for seed in 0..12 {
        let root = memory_directory();
        let mut engine = open_latest(root.path(), TINY).expect("an engine");
        let model = MemEngine::new();
        let mut generator = Generator { prng: Prng::new(seed), revision: Revision(1) };
        let mut earlier = (engine.view(), model.view());
        for step in 0..80 {
            let commands: Vec<_> = (0..=generator.prng.below(3)).map(|_| generator.command()).collect();
            let is_watched = generator.is_rare();
            let (found, expected) = (apply(&engine, &commands, is_watched), apply(&model, &commands, is_watched));
            assert!(found == expected, "seed {seed}, step {step}: {commands:?}");
            generator.revision = mvcc::state(&*model.view()).expect("a state").revision;
            moves += usize::from(has_abridged_history(&engine));
            assert!(rows(&*engine.view()) == rows(&*model.view()), "seed {seed}, step {step}");
            assert!(rows(&*earlier.0) == rows(&*earlier.1), "seed {seed}, step {step}: an earlier view");
            match generator.prng.below(8) {
                0 | 1 => {
                    let sweep = mvcc::sweep(&*model.view(), 100).expect("a sweep").batch;
                    engine.write(sweep.clone()).and_then(|()| model.write(sweep)).expect("a write");
                }
                2..5 => engine.flush_all().and_then(|()| engine.maintain()).map(drop).expect("maintenance"),
                5 => {
                    engine.flush_all().expect("a flush");
                    drop((earlier, engine));
                    engine = open_latest(root.path(), TINY).expect("a restart");
                    earlier = (engine.view(), model.view());
                }
                _ => {}
            }
        }
    }
    assert!(moves > 100, "only {moves} steps had an abridged row");
}
