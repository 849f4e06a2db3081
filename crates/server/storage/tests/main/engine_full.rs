//! The engine on a disk that fills up: a small tmpfs, where this machine permits one.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{ClusterVersion, Fault, Prng};
use bytes::Bytes;
use mvcc::{Batch, Engine};
use storage::Effort;
use storage::disk::is_full;
use storage::engine::{EngineOptions, LsmEngine, MARK_KEY, Pressure};
use storage::{FreeSpace, ReserveFile};
use test_machine::SmallDisk;

use crate::engine_basic::{mark_row, rows};
use crate::wal_basic::mark;

const OPTIONS: EngineOptions = EngineOptions {
    cache_bytes: 1 << 20,
    memtable_bytes: 512 << 10,
    sealed_max: 2,
    table_bytes: 32 << 20,
    inline_bytes_max: 8 << 10,
    pauses_flushes: true,
};
const RESERVE_BYTES: u64 = 8 << 20;

fn free_bytes(disk: &SmallDisk) -> u64 {
    FreeSpace::at(disk.path()).expect("statvfs").expect("a tmpfs reports its size").free_bytes
}

/// Retries until there is space, since the engine backs off after a failure.
fn retry_until_space(mut piece: impl FnMut() -> Result<(), Fault>) {
    for _ in 0..100 {
        match piece() {
            Err(fault) if is_full(&fault) => std::thread::sleep(Duration::from_millis(100)),
            done => return done.expect("a full disk breaks nothing"),
        }
    }
    panic!("free space is not used");
}

#[test]
fn a_full_disk_breaks_nothing_and_is_emptied_with_a_small_reserve() {
    fill_and_empty(ClusterVersion::SECOND);
}

#[test]
fn a_disk_full_of_blobs_breaks_nothing_and_is_emptied() {
    fill_and_empty(ClusterVersion::LATEST);
}

#[test]
fn flushes_without_space_for_compactions_leave_a_tree_that_opens_and_can_be_emptied() {
    let folder = tempfile::tempdir().expect("temporary directory");
    let Some(disk) = SmallDisk::with_size(&folder.path().join("disk"), "64m") else { return };
    let open = || LsmEngine::open(disk.path().join("engine"), OPTIONS).expect("open");
    let key = |number: u64| Bytes::from(format!("c{number:06}"));
    let write = |engine: &LsmEngine, at, rows: Vec<_>| {
        engine.write(Batch { rows: [rows, vec![mark_row(&mark(at, 1))]].concat() }).expect("write");
    };
    let engine = open();
    write(&engine, 1, (0..3000).map(|number| (key(number), Some(vec![1; 4000].into()))).collect());
    engine.flush_all().expect("flush");
    assert!(ReserveFile::of(disk.path()).take(free_bytes(&disk) - (8 << 20)).expect("there is space"));

    let refused = (2..300).find_map(|at| {
        write(&engine, at, vec![(key(0), Some(at.to_string().into()))]);
        engine.flush_all().err()
    });
    assert!(refused.is_some_and(|fault| is_full(&fault)), "{:?}", engine.stats());
    let runs = engine.stats().level0_runs;
    assert!(engine.reclaim_all(Effort::Thorough).is_err_and(|fault| is_full(&fault)));
    assert_eq!(engine.stats().level0_runs, runs, "an attempt that cannot succeed adds a run");
    drop(engine);

    let engine = open();
    assert_eq!(rows(&*engine.view()).len(), 3001);
    write(&engine, 300, (100..3000).map(|number| (key(number), None)).collect());
    engine.reclaim_all(Effort::Thorough).expect("the remaining rows fit");
    assert_eq!((engine.stats().level0_runs, rows(&*engine.view()).len()), (0, 101));
}

/// An engine on a full disk. It has flushed keys with 20 MB of blobs, and has buffered their move to history.
fn full_engine_with_deleted_keys(disk: &SmallDisk) -> LsmEngine {
    let engine = LsmEngine::open(disk.path().join("engine"), OPTIONS).expect("open");
    engine.raise_format(ClusterVersion::LATEST);
    let value = Bytes::from(vec![7; 200_000]);
    write_rows(&engine, 'c', Some(&value));
    engine.flush_all().expect("flush");
    disk.fill();
    write_rows(&engine, 'h', Some(&value));
    write_rows(&engine, 'c', None);
    engine
}

fn write_rows(engine: &LsmEngine, tag: char, value: Option<&Bytes>) {
    let rows = (0..100).map(|number| (Bytes::from(format!("{tag}{number:03}")), value.cloned())).collect();
    engine.write(Batch { rows }).expect("write");
}

#[test]
fn only_a_flush_that_frees_space_gets_the_last_of_the_reserve() {
    let folder = tempfile::tempdir().expect("temporary directory");
    let Some(disk) = SmallDisk::with_size(&folder.path().join("disk"), "64m") else { return };
    let reserve = ReserveFile::of(disk.path());
    assert!(reserve.take(RESERVE_BYTES).expect("there is space"));
    let engine = full_engine_with_deleted_keys(&disk);
    assert!(engine.reclaim_all(Effort::Thorough).is_err_and(|fault| is_full(&fault)));
    assert_eq!(engine.take_space_request(), None, "the history still has the values");

    write_rows(&engine, 'h', None);
    assert!(engine.reclaim_all(Effort::Thorough).is_err_and(|fault| is_full(&fault)));
    let needed_bytes = engine.take_space_request().expect("a request");
    assert_eq!(engine.take_space_request(), None, "one request for each attempt");
    reserve.release_for_deletions(RESERVE_BYTES).expect("nothing to do");
    assert_eq!(reserve.bytes(), RESERVE_BYTES, "the next start needs some of it");
    reserve.release_for_deletions(needed_bytes).expect("shrunk");
    assert!(reserve.bytes() > RESERVE_BYTES - (2 << 20), "only {} bytes are left for the log", reserve.bytes());
    retry_until_space(|| engine.reclaim_all(Effort::Thorough));
    assert!(free_bytes(&disk) > 20_000_000, "only {} bytes are free", free_bytes(&disk));
}

#[test]
fn routine_reclamations_on_a_full_disk_do_not_stall_writes() {
    let folder = tempfile::tempdir().expect("temporary directory");
    let Some(disk) = SmallDisk::with_size(&folder.path().join("disk"), "64m") else { return };
    let engine = full_engine_with_deleted_keys(&disk);
    for at in 1..100 {
        engine.write(Batch { rows: vec![mark_row(&mark(at, 1))] }).expect("write");
        engine.begin_reclamation(Effort::Routine).expect("it needs no flush");
        assert_ne!(engine.write_stall(), Pressure::Full, "after {at} small writes");
    }
}

fn fill_and_empty(version: ClusterVersion) {
    let folder = tempfile::tempdir().expect("temporary directory");
    let Some(disk) = SmallDisk::with_size(&folder.path().join("disk"), "64m") else { return };
    let reserve = ReserveFile::of(disk.path());
    assert!(reserve.take(RESERVE_BYTES).expect("there is space"), "a tmpfs gives space in advance");
    let engine = LsmEngine::open(disk.path().join("engine"), OPTIONS).expect("open");
    engine.raise_format(version);
    let mut model = BTreeMap::new();
    let mut at = 0;
    let mut write = |engine: &LsmEngine, model: &mut BTreeMap<Bytes, Bytes>, changes: Vec<(Bytes, Option<Bytes>)>| {
        at += 1;
        let rows = changes.into_iter().chain([mark_row(&mark(at, 1))]).collect::<Vec<_>>();
        for (key, value) in &rows {
            match value {
                Some(value) => drop(model.insert(key.clone(), value.clone())),
                None => drop(model.remove(key)),
            }
        }
        engine.write(Batch { rows }).expect("what does not fit the disk stays in memory");
    };
    // Tables are compressed, so only random values fill the disk.
    let row = |key: u64| {
        let mut prng = Prng::new(key);
        let value: Vec<u8> = (0..2 << 10).flat_map(|_| prng.next_u64().to_le_bytes()).collect();
        (Bytes::from(format!("c{:06}", key * 7919 % 10_000)), Some(value.into()))
    };
    let expected = |model: &BTreeMap<Bytes, Bytes>| model.clone().into_iter().collect::<Vec<_>>();

    let full = (0..1000u64).find_map(|batch| {
        write(&engine, &mut model, (batch * 16..batch * 16 + 16).map(row).collect());
        // Compactions need more space than flushes, and stop earlier.
        assert!(engine.compact().err().is_none_or(|fault| is_full(&fault)));
        engine.flush_sealed().err()
    });
    let full = full.expect("256 MiB do not fit");
    assert!(is_full(&full) && full.to_string().contains("free space on"), "{full}");
    assert!(rows(&*engine.view()) == expected(&model), "reads go on");
    assert!(model.len() > 2000, "{} rows fitted", model.len());

    reserve.release().expect("removed");
    let deleted: Vec<_> =
        model.keys().filter(|key| *key != MARK_KEY).skip(300).map(|key| (key.clone(), None)).collect();
    write(&engine, &mut model, deleted);
    retry_until_space(|| engine.reclaim_all(Effort::Thorough));
    assert!(free_bytes(&disk) > 40 << 20, "only {} bytes are free", free_bytes(&disk));
    write(&engine, &mut model, (0..100).map(row).collect());
    retry_until_space(|| engine.flush_all());
    assert!(rows(&*engine.view()) == expected(&model));
    drop(engine);
    let engine = LsmEngine::open(disk.path().join("engine"), OPTIONS).expect("reopen");
    assert!(rows(&*engine.view()) == expected(&model), "nothing is lost");
}
