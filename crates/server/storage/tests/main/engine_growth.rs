//! Large stores have few tables, however they were filled, and snapshots and size estimates cope with compression.
//!
//! All sizes are divided by 2,048, so a row stands for a table of release 0.5, which had 8 MB.

use std::ops::{Bound, Range};
use std::path::Path;

use base::Prng;
use bytes::Bytes;
use lsm_tree::{AbstractTree as _, AnyTree, Config, SequenceNumberCounter};
use mvcc::{Batch, Engine as _, Space};
use storage::{Effort, EngineOptions, LsmEngine};

use crate::engine_groups::space;
use crate::engine_reclaim::memory_directory;
use crate::wal_basic::mark;

const OPTIONS: EngineOptions = EngineOptions {
    cache_bytes: 8,
    memtable_bytes: 3 << 10,
    sealed_max: 2,
    table_bytes: 16 << 10,
    inline_bytes_max: 128 << 10,
    pauses_flushes: false,
};
const VALUE_BYTES: usize = 4096;
const ROWS_PER_GB: u64 = 128;

fn key(number: u64) -> Bytes {
    format!("c{number:08}").into()
}

/// A value that ends with zeros.
fn value(seed: u64, random_bytes: usize, bytes: usize) -> Bytes {
    let mut prng = Prng::new(seed);
    let mut value = Vec::with_capacity(bytes);
    while value.len() < random_bytes {
        value.extend_from_slice(&prng.next_u64().to_le_bytes());
    }
    value.resize(bytes, 0);
    value.into()
}

fn row(number: u64) -> (Bytes, Bytes) {
    (key(number), value(number, VALUE_BYTES, VALUE_BYTES))
}

fn open(root: &Path) -> LsmEngine {
    LsmEngine::open(root, OPTIONS).expect("an engine")
}

fn install(engine: &LsmEngine, space: Space, rows: impl Iterator<Item = (Bytes, Bytes)>) {
    let mut builder = engine.builder(space).expect("a builder");
    builder.ingest(rows).expect("rows");
    engine.install(builder.finish(&mark(1, 1)).expect("a tree")).expect("an installation");
}

/// Writes a row, and compacts as a member does.
fn put(engine: &LsmEngine, number: u64) {
    let (key, value) = row(number);
    engine.write(Batch { rows: vec![(key, Some(value))] }).expect("a write");
    while engine.maintain().expect("maintenance") {}
}

/// Checks scans, and gets, which rely on the order of each level's tables.
fn check_rows(engine: &LsmEngine, numbers: Range<u64>) {
    let view = engine.view();
    let found = view.scan(Bound::Unbounded, Bound::Excluded("d".into())).map(|row| row.expect("a row"));
    assert!(found.eq(numbers.clone().map(row)));
    assert!(numbers.map(row).all(|(key, value)| view.get(&key) == Ok(Some(value))));
}

/// Has the library fill the last level of a new engine with one table for each row.
fn tree_of_release_0_5(root: &Path, rows: u64) -> AnyTree {
    drop(open(root));
    let config = Config::new(root.join("00000001"), SequenceNumberCounter::new(2), SequenceNumberCounter::default());
    let tree = config.open().expect("a tree");
    for (key, value) in (0..rows).map(row) {
        tree.insert(&key[..], &value[..], 1);
    }
    tree.flush_active_memtable(0).expect("a flush");
    tree.major_compact(VALUE_BYTES as u64, 0).expect("a compaction");
    assert_eq!(tree.table_count() as u64, rows);
    tree
}

#[test]
fn the_small_tables_of_release_0_5_are_joined_without_any_write() {
    const ROWS: u64 = 9 * ROWS_PER_GB;
    let root = memory_directory();
    drop(tree_of_release_0_5(root.path(), ROWS));
    let engine = open(root.path());
    while engine.compact().expect("a compaction") {}
    assert!(engine.stats().tables < 600, "{:?}", engine.stats());
    drop(engine);
    check_rows(&open(root.path()), 0..ROWS);
}

#[test]
fn tables_grow_with_their_level() {
    const ROWS: u64 = 8 * ROWS_PER_GB;
    let root = memory_directory();
    let engine = open(root.path());
    for number in 0..ROWS {
        put(&engine, number * 7919 % ROWS);
    }
    assert!(engine.stats().tables < ROWS / 2, "{:?}", engine.stats());
    check_rows(&engine, 0..ROWS);
}

#[test]
fn the_tables_of_a_snapshot_grow_and_are_registered_together() {
    let [small, large] = [4, 64].map(|gigabytes| {
        let root = memory_directory();
        let engine = open(root.path());
        install(&engine, Space::FIRST, (0..gigabytes * ROWS_PER_GB).map(row));
        assert_eq!(engine.compact(), Ok(false));
        let current = std::fs::read(root.path().join("00000002/current")).expect("the number of the list");
        let lists = u64::from_le_bytes(*current.first_chunk().expect("a number"));
        assert!(lists <= 3, "{lists} lists of tables for {gigabytes} GB");
        engine.stats().tables
    });
    assert!(large < 8 * small, "{small} and {large} tables");
}

#[test]
fn a_snapshot_is_compressed_when_it_is_installed_beside_other_groups() {
    let root = memory_directory();
    let engine = open(root.path());
    install(&engine, space(1), (0..1000).map(|number| (key(number), value(number, 80, 1000))));
    assert!(engine.stats().disk_bytes.0 < 200_000, "{:?}", engine.stats());
}

#[test]
fn a_builder_that_has_lost_rows_cannot_be_finished() {
    let root = memory_directory();
    let mut builder = open(root.path()).builder(Space::FIRST).expect("a builder");
    let fault = builder.ingest([row(0), (vec![b'c'; 1 << 20].into(), Bytes::new())]).expect_err("the key is too long");
    assert_eq!(builder.finish(&mark(1, 1)).err(), Some(fault));
}

#[test]
fn the_size_of_unchanged_rows_does_not_depend_on_how_each_compresses() {
    let root = memory_directory();
    let options = EngineOptions { pauses_flushes: false, ..EngineOptions::default() };
    let engine = LsmEngine::open(root.path(), options).expect("an engine");
    let mixed = |number: u64| (key(number), value(number, if number.is_multiple_of(2) { 10_000 } else { 8 }, 10_000));
    install(&engine, Space::FIRST, (0..3000).map(mixed));
    // Each rewrite leads to another sample.
    let sizes = [(); 4].map(|()| {
        engine.reclaim_all(Effort::Thorough).expect("a reclamation");
        engine.group_sizes()[&Space::FIRST].bytes()
    });
    assert!(sizes.iter().all(|bytes| bytes.abs_diff(30_000_000) < 30_000), "{sizes:?}");
}

/// These print the figures of decision 0058, and assert only counts.
mod soak {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::{Duration, Instant};

    use lsm_tree::compaction::Leveled;
    use rustix::time::{ClockId, clock_gettime};

    use super::*;

    const ROWS: u64 = 100 * ROWS_PER_GB;

    fn cpu_time(clock: ClockId) -> Duration {
        clock_gettime(clock).try_into().expect("a positive time")
    }

    /// The longest `read` during `work`, and the most CPU time that the process has used during one.
    fn longest_read(read: impl Fn(&[u8]) + Sync, work: impl FnOnce()) -> String {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| {
                let mut prng = Prng::new(1);
                let mut longest = Duration::ZERO;
                let mut most_cpu = Duration::ZERO;
                while !is_done.load(Ordering::Relaxed) {
                    let start = Instant::now();
                    let cpu_start = cpu_time(ClockId::ProcessCPUTime);
                    read(&key(prng.below(ROWS)));
                    longest = longest.max(start.elapsed());
                    most_cpu = most_cpu.max(cpu_time(ClockId::ProcessCPUTime).saturating_sub(cpu_start));
                    std::thread::sleep(Duration::from_millis(2));
                }
                format!("the longest read took {longest:?}, and the most CPU time during one was {most_cpu:?}")
            });
            let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
            is_done.store(true, Ordering::Relaxed);
            assert!(worked.is_ok());
            reader.join().expect("the reads")
        })
    }

    #[test]
    #[ignore = "soak"]
    fn a_store_of_100_gb_from_release_0_5_converges_while_it_is_read() {
        let root = memory_directory();
        let tree = tree_of_release_0_5(root.path(), ROWS);
        let (last_key, last_value) = row(ROWS);
        tree.insert(&last_key[..], &last_value[..], 1);
        tree.flush_active_memtable(0).expect("a flush");
        let waits = longest_read(
            |key| assert!(tree.get(key, u64::MAX).expect("a read").is_some()),
            || tree.compact(Arc::new(Leveled::default()), 0).expect("a compaction"),
        );
        println!("one compaction by the library: {waits}");
        drop(tree);

        let engine = open(root.path());
        let read = |key: &[u8]| assert!(engine.view().get(key).expect("a read").is_some());
        let waits = longest_read(read, || while engine.compact().expect("a compaction") {});
        println!("from {ROWS} to {} tables: {waits}", engine.stats().tables);
        assert!(engine.stats().tables < 2000);
        let waits = longest_read(read, || {
            for number in 0..ROWS / 10 {
                put(&engine, number * 7919 % ROWS);
            }
            engine.reclaim_all(Effort::Thorough).expect("a reclamation");
        });
        println!("overwrites and a reclamation leave {} tables: {waits}", engine.stats().tables);
        check_rows(&engine, 0..ROWS + 1);
    }

    /// Sizes are divided by only 128 here, so that each tenth has many batches of rows.
    #[test]
    #[ignore = "soak"]
    fn a_snapshot_of_100_gb_has_few_tables() {
        const TENTH: u64 = 16 * ROWS / 10;
        let root = memory_directory();
        let options = EngineOptions { table_bytes: 16 * OPTIONS.table_bytes, ..OPTIONS };
        let engine = LsmEngine::open(root.path(), options).expect("an engine");
        let mut builder = engine.builder(Space::FIRST).expect("a builder");
        let mut times = vec![cpu_time(ClockId::ThreadCPUTime)];
        for tenth in 0..10 {
            let numbers = tenth * TENTH..(tenth + 1) * TENTH;
            builder.ingest(numbers.map(|number| (key(number), value(number, 160, VALUE_BYTES)))).expect("rows");
            times.push(cpu_time(ClockId::ThreadCPUTime));
        }
        engine.install(builder.finish(&mark(1, 1)).expect("a tree")).expect("an installation");
        times.push(cpu_time(ClockId::ThreadCPUTime));
        let times: Vec<Duration> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        println!("{} tables; CPU time of each tenth, and of the installation: {times:?}", engine.stats().tables);
        assert!(engine.stats().tables < 1300);
    }
}
