//! The bytes that an operation reads and writes do not grow with the store. Each test compares two stores, ten times
//! apart, whose caches are much smaller than their data.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};

use base::{ClusterVersion, GroupId, Prng, Revision};
use bytes::Bytes;
use mvcc::{
    Batch, Command, Compact, DeleteRange, Engine as _, Machine, Put, RangeRequest, ScanLimit, SortOrder, Space,
};
use storage::{Effort, EngineOptions, LsmEngine, Pressure};

use crate::engine_reclaim::memory_directory;
use crate::wal_basic::mark;

const OPTIONS: EngineOptions = EngineOptions {
    cache_bytes: 16 << 10,
    memtable_bytes: 6 << 20,
    sealed_max: 2,
    table_bytes: 32 << 20,
    inline_bytes_max: 128 << 10,
    pauses_flushes: false,
};

/// The bytes that this thread reads from files during `work`, and those that it writes.
fn bytes_moved(work: impl FnOnce()) -> [u64; 2] {
    let totals = || {
        let counters = std::fs::read_to_string("/proc/thread-self/io").expect("the counters of this thread");
        let total = |name| counters.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
        ["rchar: ", "wchar: "].map(|name| total(name).expect("a counter"))
    };
    let before = totals();
    work();
    let after = totals();
    [after[0] - before[0], after[1] - before[1]]
}

fn bytes_read(work: impl FnOnce()) -> u64 {
    bytes_moved(work)[0]
}

fn key(number: u64) -> Bytes {
    format!("c/registry/pods/{number:08}").into()
}

#[test]
fn a_get_in_a_restored_store_reads_no_whole_index_or_filter() {
    const GETS: u64 = 20;
    let bytes_per_get = |rows: u64| {
        let directory = tempfile::tempdir().expect("a directory");
        let engine = LsmEngine::open(directory.path(), OPTIONS).expect("an engine");
        let mut builder = engine.builder(Space::FIRST).expect("a builder");
        builder.ingest((0..rows).map(|number| (key(number), Bytes::from_static(&[7; 100])))).expect("rows");
        engine.install(builder.finish(&mark(1, 1)).expect("a tree")).expect("an installation");
        while engine.maintain().expect("maintenance") {}
        drop(engine);
        let view = LsmEngine::open(directory.path(), OPTIONS).expect("a restart").view();
        let get = |nth| assert!(view.get(&key(nth * rows / GETS)).expect("a read").is_some());
        bytes_read(|| (0..GETS).for_each(get)) / GETS
    };
    let found = [10_000, 100_000].map(bytes_per_get);
    assert!(found.iter().all(|bytes| *bytes < 30_000), "{found:?}");
}

#[test]
fn a_page_of_an_earlier_revision_does_not_read_the_swept_history_of_later_keys() {
    let bytes_per_page = |keys: u64| {
        let directory = tempfile::tempdir().expect("a directory");
        let engine = LsmEngine::open(directory.path(), OPTIONS).expect("an engine");
        let mut machine = Machine::open(&engine).expect("a state machine");
        let mut execute = |commands: Vec<Command>| {
            let mut apply = machine.begin(engine.view()).expect("a view");
            for command in commands {
                apply.command(&command.encode(), false).expect("a command");
            }
            engine.write(apply.finish(Bytes::new()).0).expect("a write");
            engine.flush_all().expect("a flush");
            mvcc::state(&*engine.view()).expect("the state").revision
        };
        let write_all = || (0..keys).map(|number| put(key(number), 2000)).collect();
        execute(write_all());
        let revision: Revision = execute(write_all());
        execute(vec![Command::Compact(Compact { revision })]);
        // So many that the deleted keys are looked up in the history, and not in the events.
        execute((0..3000).map(|number| put(format!("z{number}").into(), 1)).collect());
        let sweep = mvcc::sweep(&*engine.view(), usize::MAX).expect("a sweep");
        assert!(sweep.done);
        engine.write(sweep.batch).expect("a write");
        engine.flush_all().expect("a flush");

        let page = RangeRequest { key: "c".into(), range_end: "d".into(), limit: 10, revision, ..Default::default() };
        bytes_read(|| {
            let found = mvcc::range(&*engine.view(), &page).expect("a page").result;
            assert_eq!((found.kvs.len(), found.count), (10, keys as i64));
        })
    };
    let [small, large] = [1_000, 10_000].map(bytes_per_page);
    assert!(large < 2 * small, "{small} and {large} bytes");
}

/// The default sizes, divided by 256.
const SCALED: EngineOptions = EngineOptions { memtable_bytes: 24 << 10, table_bytes: 128 << 10, ..OPTIONS };
const TABLE_BYTES: u64 = SCALED.table_bytes;
const VALUE_BYTES: u64 = 1000;
/// The rows of two stores, which stand for 0.5 and 5 GB.
const ROWS: [u64; 2] = [2_000, 20_000];

/// A store with scaled tables. Half of the bytes of each value are random.
struct Scaled {
    engine: LsmEngine,
    prng: Prng,
    directory: tempfile::TempDir,
}

impl Scaled {
    fn filled(rows: u64) -> Self {
        let directory = memory_directory();
        let engine = LsmEngine::open(directory.path(), SCALED).expect("an engine");
        let mut store = Self { engine, prng: Prng::new(rows), directory };
        store.write(Space::FIRST, 0..rows, true);
        store.engine.reclaim_all(Effort::Thorough).expect("a reclamation");
        store
    }

    /// Puts or deletes rows, and compacts as a member does.
    fn write(&mut self, space: Space, numbers: impl IntoIterator<Item = u64>, is_put: bool) {
        let numbers: Vec<u64> = numbers.into_iter().collect();
        for batch in numbers.chunks((TABLE_BYTES / VALUE_BYTES) as usize) {
            let keys: BTreeSet<Bytes> = batch.iter().map(|number| space.placed(&key(*number))).collect();
            let rows = keys.into_iter().map(|key| (key, is_put.then(|| half_random(&mut self.prng, VALUE_BYTES))));
            self.engine.write(Batch { rows: rows.collect() }).expect("a write");
            while self.engine.maintain().expect("maintenance") {}
        }
    }

    /// The bytes that each step of a reclamation reads and writes.
    fn reclaim(&self, effort: Effort) -> Vec<[u64; 2]> {
        while !self.engine.survey() {}
        let (mut reclamation, mut has_more) = (self.engine.begin_reclamation(effort).expect("a flush"), true);
        let mut steps = Vec::new();
        while has_more {
            // The survey is not counted. This cache cannot hold one block of a filter, so each lookup reads it again.
            while !self.engine.survey() {}
            steps.push(bytes_moved(|| has_more = self.engine.reclaim(&mut reclamation).expect("a step")));
        }
        steps
    }

    fn restart(self) -> Self {
        self.engine.flush_all().expect("a flush");
        drop(self.engine);
        Self { engine: LsmEngine::open(self.directory.path(), SCALED).expect("a restart"), ..self }
    }

    fn counted_bytes(&self) -> u64 {
        while !self.engine.survey() {}
        self.engine.group_sizes().values().map(|size| size.bytes()).sum()
    }
}

fn half_random(prng: &mut Prng, bytes: u64) -> Bytes {
    let mut value: Vec<u8> = (0..bytes / 16).flat_map(|_| prng.next_u64().to_le_bytes()).collect();
    value.resize(bytes as usize, b' ');
    value.into()
}

fn written(steps: &[[u64; 2]]) -> u64 {
    steps.iter().map(|[_, written]| written).sum()
}

#[test]
fn restored_tables_are_compressed_and_count_as_their_rows() {
    let directory = memory_directory();
    let (mut prng, engine) = (Prng::new(1), LsmEngine::open(directory.path(), OPTIONS).expect("an engine"));
    let mut builder = engine.builder(Space::FIRST).expect("a builder");
    builder.ingest((0..2000).map(|number| (key(number), half_random(&mut prng, VALUE_BYTES)))).expect("rows");
    engine.install(builder.finish(&mark(1, 1)).expect("a tree")).expect("an installation");
    assert!(engine.survey());
    let percent =
        [engine.stats().disk_bytes.0, engine.group_sizes()[&Space::FIRST].bytes()].map(|bytes| bytes / 20_000);
    assert!(percent[0] < 65 && percent[1] == 100, "{percent:?}");
}

#[test]
fn a_deleted_range_is_freed_at_a_cost_that_depends_only_on_itself() {
    const DELETED: Range<u64> = 900..1000;
    for rows in ROWS {
        let mut store = Scaled::filled(rows);
        store.write(Space::FIRST, DELETED, false);
        // The garbage is found without any memory of the deletions.
        let store = store.restart();
        let (from, to) = (Bound::Included(key(DELETED.start)), Bound::Excluded(key(DELETED.end)));
        let scan = || bytes_read(|| assert_eq!(store.engine.view().scan(from.clone(), to.clone()).count(), 0));
        let (before, steps, after) = (scan(), store.reclaim(Effort::Routine), scan());
        assert!(before > 50_000 && after < 20_000 && written(&steps) < 3 * TABLE_BYTES, "{before} {after} {steps:?}");
    }
}

#[test]
fn a_thorough_reclamation_without_garbage_rewrites_next_to_nothing() {
    for rows in ROWS {
        let mut store = Scaled::filled(rows);
        store.write(Space::FIRST, [7], true);
        let steps = store.reclaim(Effort::Thorough);
        assert!(written(&steps) < 3 * TABLE_BYTES, "{steps:?}");
    }
}

#[test]
fn scattered_garbage_never_counts_and_is_freed_in_steps_of_a_bounded_size() {
    for rows in ROWS {
        let mut store = Scaled::filled(rows);
        let stored_bytes = store.engine.stats().disk_bytes.0;
        // A sample at regular intervals could see only the deleted rows, or none of them.
        store.write(Space::FIRST, (0..rows).step_by(2), false);
        store.engine.flush_all().expect("a flush");
        let percent = store.counted_bytes() * 100 / (rows * VALUE_BYTES);
        assert!((45..55).contains(&percent), "{percent} % count");
        let steps = store.reclaim(Effort::Routine);
        assert!(steps.iter().flatten().all(|bytes| *bytes < 12 * TABLE_BYTES), "{steps:?}");
        let percent = [store.engine.stats().disk_bytes.0, written(&steps)].map(|bytes| bytes * 100 / stored_bytes);
        assert!(percent[0] < 60 && percent[1] < 100, "{percent:?} % are stored and were written");
    }
}

#[test]
fn level_0_is_compacted_during_a_long_reclamation() {
    let mut store = Scaled::filled(ROWS[1]);
    store.write(Space::FIRST, (0..ROWS[1]).step_by(8), true);
    let (mut reclamation, mut runs) = (store.engine.begin_reclamation(Effort::Thorough).expect("a flush"), 0);
    let (mut has_more, mut bytes_left) = (true, Vec::new());
    while has_more {
        let [_, written] = bytes_moved(|| has_more = store.engine.reclaim(&mut reclamation).expect("a step"));
        bytes_left.push(reclamation.bytes_left());
        // Clients write during the step, and fill a buffer in the time in which it writes two.
        for _ in 0..written / (2 * SCALED.memtable_bytes) {
            let rows = [0, ROWS[1]].map(|number| (key(number), Some(Bytes::new())));
            store.engine.write(Batch { rows: rows.into() }).expect("a write");
            store.engine.flush_all().expect("a flush");
            assert_eq!(store.engine.write_stall(), Pressure::None, "after {runs} runs");
            runs += 1;
        }
        store.engine.compact().expect("a compaction");
    }
    assert!(runs > 150, "{runs} runs would fit into level 0");
    let first = bytes_left.iter().copied().find(|bytes| *bytes > 0).unwrap_or(0);
    assert!(first > ROWS[1] * VALUE_BYTES / 2 && bytes_left.last() == Some(&0), "{bytes_left:?}");
}

#[test]
fn a_flush_does_not_search_many_deleted_rows_for_those_to_keep_in_memory() {
    let mut store = Scaled::filled(ROWS[1]);
    store.write(Space::FIRST, 0..ROWS[1], false);
    let store = store.restart();
    let bytes = bytes_read(|| store.engine.flush_all().expect("a flush"));
    assert!(bytes < TABLE_BYTES, "{bytes} bytes");
    store.reclaim(Effort::Routine);
    store.engine.flush_all().expect("a flush");
    assert!(store.engine.stats().resident_bytes.is_some(), "{:?}", store.engine.stats());
}

/// A store of 4 GB with Kubernetes' values and compactions, in which all sizes are divided by 128.
#[test]
fn steady_overwrites_write_little_and_their_garbage_does_not_count() {
    const KEYS: u64 = 12_500;
    const LIVE_BYTES: u64 = KEYS * 2500;
    let options = EngineOptions { memtable_bytes: 48 << 10, table_bytes: 256 << 10, cache_bytes: 512 << 10, ..OPTIONS };
    let directory = memory_directory();
    let engine = LsmEngine::open(directory.path(), options).expect("an engine");
    let mut machine = Machine::open(&engine).expect("a state machine");
    let mut execute = |command: Command| {
        let mut apply = machine.begin(engine.view()).expect("a view");
        apply.execute(&command, false).expect("a command");
        engine.write(apply.finish(Bytes::new()).0).expect("a write");
        while engine.wants_maintenance() && engine.flush_sealed().expect("a flush") {
            while engine.compact().expect("a compaction") {}
        }
    };
    let (mut values, mut numbers) = (Prng::new(1), Prng::new(2));
    let mut put =
        |number| Command::Put(Put { key: key(number), value: half_random(&mut values, 2500), ..Put::default() });
    (0..KEYS).for_each(|number| execute(put(number)));

    let [_, written_bytes] = bytes_moved(|| {
        for _ in 0..10 {
            for _ in 0..10 {
                (0..KEYS / 200).for_each(|_| execute(put(numbers.below(KEYS))));
                assert!(engine.stats().disk_bytes.0 < LIVE_BYTES, "{:?}", engine.stats());
                engine.reclaim_all(Effort::Routine).expect("a reclamation");
            }
            execute(Command::Compact(Compact { revision: mvcc::state(&*engine.view()).expect("a state").revision }));
            engine.write(mvcc::sweep(&*engine.view(), usize::MAX).expect("a sweep").batch).expect("a write");
            engine.reclaim_all(Effort::Routine).expect("a reclamation");
            let percent = engine.group_sizes()[&Space::FIRST].bytes() * 100 / LIVE_BYTES;
            assert!((96..105).contains(&percent), "{percent} % count");
        }
    });
    // The lists of tables are not scaled down. They add almost as much here as the log does in a member.
    assert!(written_bytes < 10 * (LIVE_BYTES / 2), "{written_bytes} bytes were written");
}

#[test]
fn a_group_is_removed_without_reading_or_deleting_its_rows() {
    for rows in ROWS {
        let (mut store, group) = (Scaled::filled(500), Space::of(GroupId(3)).expect("a group"));
        let stored_bytes = store.engine.stats().disk_bytes.0;
        store.write(group, 0..rows, true);
        store.counted_bytes();
        let moved = bytes_moved(|| store.engine.forget(group).expect("a removal"));
        assert!(moved.iter().all(|bytes| *bytes < 2 * TABLE_BYTES), "{moved:?}");
        assert!(store.engine.stats().disk_bytes.0 < stored_bytes + 10_000, "{:?}", store.engine.stats());
        assert_eq!(group.view(store.engine.view()).scan(Bound::Unbounded, Bound::Unbounded).count(), 0);
    }
}

/// A store with one key before and one after a run of deleted keys.
struct Emptied {
    engine: LsmEngine,
    machine: Machine,
    _directory: tempfile::TempDir,
}

impl Emptied {
    /// With `is_flushed`, the tombstones are in a table, and otherwise in the write buffer.
    fn new(keys: u64, is_flushed: bool) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let engine = LsmEngine::open(directory.path(), OPTIONS).expect("an engine");
        let machine = Machine::open(&engine).expect("a state machine");
        let mut store = Self { engine, machine, _directory: directory };
        store.execute([Command::ClusterVersion(ClusterVersion::BUCKETS_BY_BYTES)]);
        // So much that the current rows are not resident.
        store.execute((0..20).map(|number| put(format!("z{number}").into(), 100_000)));
        store.execute(["a", "d"].map(|key| put(key.into(), 1)));
        store.execute((0..keys).map(|number| put(key(number), 20_000)));
        store.engine.flush_all().expect("a flush");
        store.execute([Command::DeleteRange(DeleteRange { key: "c".into(), range_end: "d".into(), prev_kv: false })]);
        if is_flushed {
            store.engine.flush_all().expect("a flush");
        }
        store
    }

    fn execute(&mut self, commands: impl IntoIterator<Item = Command>) {
        let mut apply = self.machine.begin(self.engine.view()).expect("a view");
        for command in commands {
            apply.execute(&command, false).expect("a command");
        }
        self.engine.write(apply.finish(Bytes::new()).0).expect("a write");
    }
}

fn put(key: Bytes, bytes: usize) -> Command {
    Command::Put(Put { key, value: vec![7; bytes].into(), ..Put::default() })
}

#[test]
fn a_brief_scan_is_interrupted_among_deleted_rows() {
    for (keys, is_flushed) in [(200, true), (2000, true), (200, false)] {
        let store = Emptied::new(keys, is_flushed);
        let count = |request: &RangeRequest| mvcc::range(&*store.engine.view(), request).expect("a range").result.count;
        let brief = |request: &RangeRequest| ScanLimit::BRIEF.apply(|| mvcc::range(&*store.engine.view(), request));
        let forward = RangeRequest { key: "c".into(), range_end: "d".into(), ..RangeRequest::default() };
        let backward = RangeRequest { limit: 1, sort_order: SortOrder::Descend, ..forward.clone() };
        for request in [&forward, &backward] {
            let bytes = bytes_read(|| assert_eq!(brief(request), None));
            assert!(bytes < 2 << 20, "{bytes} bytes for {keys} keys");
            assert_eq!(count(request), 0);
        }
        let short = RangeRequest { key: key(keys - 5), range_end: "e".into(), ..RangeRequest::default() };
        assert_eq!(brief(&short).map(|found| found.expect("a range").result.count), Some(1));
    }
}

#[test]
fn filling_a_deleted_prefix_again_does_not_read_its_former_values() {
    let bytes_of_puts = |keys| {
        let mut store = Emptied::new(keys, true);
        let bytes = bytes_read(|| (0..100).for_each(|number| store.execute([put(key(number), 20_000)])));
        let count = RangeRequest { key: "a".into(), range_end: "z".into(), count_only: true, ..Default::default() };
        assert_eq!(mvcc::range(&*store.engine.view(), &count).expect("a count").result.count, 102);
        bytes
    };
    let [small, large] = [200, 2000].map(bytes_of_puts);
    assert!(large < 2 * small, "{small} and {large} bytes");
}
