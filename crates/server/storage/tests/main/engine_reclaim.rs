//! Slices and removals of groups against the in-memory engine, in trees of several levels: with compactions in between,
//! flushes meanwhile, old views and restarts.

use std::ops::Bound::Unbounded;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use base::planted::{Defect, IS_AVAILABLE, plant};
use base::{Fault, GroupId, Prng};
use bytes::Bytes;
use mvcc::{Batch, Engine, MemEngine, ScanLimit, Space, View};
use proptest::prelude::*;
use storage::{Effort, EngineOptions, LsmEngine};

use crate::engine_basic::{mark_row, open_latest, rows};
use crate::wal_basic::mark;

/// No rows are resident or cached, so that every read uses the tables.
const OPTIONS: EngineOptions = EngineOptions {
    cache_bytes: 8,
    memtable_bytes: 8 << 10,
    sealed_max: 2,
    table_bytes: 2 << 10,
    inline_bytes_max: 280,
    pauses_flushes: true,
};
const KEYS: u64 = 200;

/// Syncs cost nothing in memory.
pub(crate) fn memory_directory() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a directory")
}

fn space(group: u64) -> Space {
    Space::of(GroupId(group)).expect("a small number")
}

fn key(group: u64, kind: char, number: u64) -> Bytes {
    space(group).placed(format!("{kind}{number:04}").as_bytes())
}

/// Puts or deletes scattered or adjacent rows of one group. A few values are blobs.
fn random_batch(prng: &mut Prng) -> Batch {
    let (group, kind) = (prng.below(3), ['c', 'c', 'h', 'l'][prng.below(4) as usize]);
    let (first, stride, is_put) = (prng.below(KEYS), [1, 1, 7][prng.below(3) as usize], prng.below(3) > 0);
    let row = |(number, prng): (u64, &mut Prng)| {
        let bytes = if prng.below(100) == 0 { 300 } else { prng.below(200) };
        (key(group, kind, number), is_put.then(|| (0..bytes).map(|_| prng.next_u64() as u8).collect()))
    };
    let count = prng.below(80) as usize;
    let mut rows: Vec<_> = (first..KEYS).step_by(stride).take(count).map(|number| row((number, prng))).collect();
    let (mark_key, mark) = mark_row(&mark(1, 1));
    rows.push((space(group).placed(&mark_key), mark));
    Batch { rows }
}

fn write(engine: &LsmEngine, model: &MemEngine, batch: Batch) {
    engine.write(batch.clone()).expect("a write");
    model.write(batch).expect("a write");
}

fn forget(model: &MemEngine, space: Space) {
    let deleted = model.rows().into_iter().filter(|(key, _)| Space::with(key) == space).map(|(key, _)| (key, None));
    model.write(Batch { rows: deleted.collect() }).expect("a write");
}

/// A scan merges all tables, while a get stops at the first that has the row. So both are compared, and so
/// is a scan under a limit, unless it is interrupted.
fn is_equal(real: &dyn View, model: &dyn View) -> bool {
    let mut keys = (0..3).flat_map(|group| (0..KEYS).step_by(3).map(move |number| key(group, 'c', number)));
    let limited = ScanLimit::Bytes(usize::MAX).apply(|| real.scan(Unbounded, Unbounded).collect::<Result<Vec<_>, _>>());
    limited.is_none_or(|found| found == Ok(rows(model)))
        && rows(real) == rows(model)
        && keys.all(|key| real.get(&key) == model.get(&key))
}

/// Runs random operations. Returns how many slices were rewritten, or the step after which a view was wrong.
fn history(seed: u64) -> Result<usize, usize> {
    let (directory, mut prng, model) = (memory_directory(), Prng::new(seed), MemEngine::new());
    let mut engine = open_latest(directory.path(), OPTIONS).expect("an engine");
    let (mut views, mut slices) = (Vec::new(), 0);
    for step in 0..60 {
        match prng.below(16) {
            0..=5 => (0..6).for_each(|_| write(&engine, &model, random_batch(&mut prng))),
            6..=8 => {
                engine.flush_all().expect("a flush");
                while engine.compact().expect("a compaction") && prng.below(8) > 0 {}
            }
            9..=12 => {
                let effort = [Effort::Routine, Effort::Thorough][prng.below(2) as usize];
                let mut reclamation = engine.begin_reclamation(effort).expect("a flush");
                while engine.reclaim(&mut reclamation).expect("a step") && prng.below(4) > 0 {
                    slices += 1;
                }
            }
            13 => {
                let group = space(1 + prng.below(2));
                engine.forget(group).expect("a removal");
                forget(&model, group);
                if engine.persisted_mark(group) != Ok(None) {
                    return Err(step);
                }
            }
            14 if prng.below(2) == 0 => {
                engine.flush_all().expect("a flush");
                views.clear();
                drop(engine);
                engine = open_latest(directory.path(), OPTIONS).expect("a restart");
            }
            _ => {
                views.truncate(1);
                views.insert(0, (engine.view(), model.view()));
                if prng.below(2) == 0 {
                    views[0].0.pin();
                }
            }
        }
        if !is_equal(&*engine.view(), &*model.view()) || views.iter().any(|(real, old)| !is_equal(&**real, &**old)) {
            return Err(step);
        }
    }
    Ok(slices)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 5, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn reclamations_change_no_view(seed in any::<u64>()) {
        let slices = history(seed);
        prop_assert!(slices.is_ok_and(|slices| slices > 0), "{slices:?}");
    }
}

#[test]
fn the_model_notices_rows_that_a_slice_revives() {
    plant(Some(Defect::CrossingTablesKept));
    let is_noticed = (0..5).any(|seed| history(seed).is_err());
    plant(None);
    assert_eq!(is_noticed, IS_AVAILABLE);
}

#[test]
fn rows_that_are_flushed_during_a_slice_are_kept() {
    let (directory, mut prng, model) = (memory_directory(), Prng::new(1), MemEngine::new());
    let engine = open_latest(directory.path(), OPTIONS).expect("an engine");
    let is_done = AtomicBool::new(false);
    let is_intact = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let mut reclamation = engine.begin_reclamation(Effort::Thorough).expect("a flush");
                while engine.compact().and_then(|_| engine.reclaim(&mut reclamation)).expect("a step") {}
            }
        });
        let is_intact = (0..400).all(|round| {
            write(&engine, &model, random_batch(&mut prng));
            while engine.write_stall() > storage::Pressure::None {
                engine.maintain().expect("maintenance");
            }
            engine.flush_all().is_ok() && (round % 20 != 0 || is_equal(&*engine.view(), &*model.view()))
        });
        is_done.store(true, Ordering::Relaxed);
        is_intact
    });
    drop(engine);
    assert!(is_intact && is_equal(&*open_latest(directory.path(), OPTIONS).expect("a restart").view(), &*model.view()));
}

/// A small tree for tests of failures, in which one slice and the removal of a group are due. The tables of both levels
/// cross their bounds.
pub(crate) struct Garbage {
    /// The rows before and after the removal.
    rows: [Vec<(Bytes, Bytes)>; 2],
}

impl Garbage {
    pub(crate) const OPTIONS: EngineOptions = EngineOptions { table_bytes: 32 << 10, ..OPTIONS };

    pub(crate) fn write(root: &Path) -> Self {
        let (engine, model) = (open_latest(root, Self::OPTIONS).expect("an engine"), MemEngine::new());
        let put = |group, number, bytes| (key(group, 'c', number), Some(Bytes::from(vec![7; bytes])));
        let large = (0..20).map(|number| put(1, number, if number == 0 { 300 } else { 250 }));
        write(&engine, &model, Batch { rows: large.chain((0..90).map(|number| put(0, number, 250))).collect() });
        engine.reclaim_all(Effort::Thorough).expect("a reclamation");
        let deleted = (10..80).map(|number| (key(0, 'c', number), None));
        let newer = [(key(1, 'c', 5), None), put(0, 1, 1)].into_iter().chain(deleted).chain([put(0, 85, 1)]);
        write(&engine, &model, Batch { rows: newer.collect() });
        engine.flush_all().expect("a flush");
        let before = model.rows();
        forget(&model, space(1));
        Self { rows: [before, model.rows()] }
    }

    pub(crate) fn free(engine: &LsmEngine) -> Result<(), Fault> {
        engine.reclaim_all(Effort::Routine)?;
        engine.forget(space(1))
    }

    /// Opens the engine, which must have the rows from before or after the removal.
    pub(crate) fn check(&self, root: &Path) -> Result<(), String> {
        let engine = open_latest(root, Self::OPTIONS).map_err(|fault| fault.to_string())?;
        let view = engine.view();
        let found = view.scan(Unbounded, Unbounded).collect::<Result<Vec<_>, _>>();
        let found = found.map_err(|fault| fault.to_string())?;
        if self.rows.contains(&found) { Ok(()) } else { Err(format!("{} rows", found.len())) }
    }
}

mod soak {
    use super::*;

    /// This guards the undocumented interfaces of `lsm-tree`, for which the few seeds above are not enough.
    #[test]
    #[ignore = "soak"]
    fn reclamations_change_no_view_with_many_seeds() {
        for seed in 0..100 {
            assert!(history(seed).is_ok(), "seed {seed}: {:?}", history(seed));
        }
    }
}

#[test]
fn rows_that_move_in_several_batches_do_not_count_twice() {
    let directory = memory_directory();
    let engine = LsmEngine::open(directory.path(), OPTIONS).expect("an engine");
    let write = |rows: Vec<(Bytes, Option<Bytes>)>| engine.write(Batch { rows }).expect("a write");
    let measure = || {
        engine.flush_all().expect("a flush");
        while !engine.survey() {}
        engine.group_sizes().values().map(|size| size.bytes()).sum::<u64>()
    };
    let value = || Some(Bytes::from(vec![7; 200]));
    let history_key = |number: u64| Bytes::from(format!("h{number:04}\0\x01\0\0\0\0\0\0\0\x02\x02"));
    write((0..KEYS).map(|number| (key(0, 'c', number), value())).collect());
    let before = measure();
    engine.keeping_sizes(|| {
        write((0..KEYS).map(|number| (history_key(number), value())).collect());
        assert_eq!(measure(), before);
        write((0..KEYS).map(|number| (key(0, 'c', number), None)).collect());
    });
    assert!(measure().abs_diff(before) < before / 4);
    write((0..KEYS).map(|number| (history_key(number), None)).collect());
    assert!(measure() < before / 4, "surveys count again");
}

#[test]
fn only_a_thorough_reclamation_rewrites_a_small_tree_with_little_garbage() {
    let directory = memory_directory();
    let engine = open_latest(directory.path(), Garbage::OPTIONS).expect("an engine");
    let write = |rows: Vec<(Bytes, Option<Bytes>)>| engine.write(Batch { rows }).expect("a write");
    write((0..KEYS).map(|number| (key(0, 'c', number), Some(Bytes::from(vec![7; 250])))).collect());
    engine.reclaim_all(Effort::Thorough).expect("a reclamation");
    write(vec![(key(0, 'c', 7), None)]);
    let rewrites = |effort| {
        let mut reclamation = engine.begin_reclamation(effort).expect("a flush");
        while !engine.survey() {}
        engine.reclaim(&mut reclamation).expect("a step")
    };
    assert!(!rewrites(Effort::Proportionate));
    assert!(rewrites(Effort::Thorough));
}
