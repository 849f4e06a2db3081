//! Large values in files of their own: when the files are written, shared, counted and deleted.

use std::assert_matches;
use std::collections::BTreeSet;
use std::fs;
use std::ops::Bound;
use std::path::PathBuf;

use base::{ClusterVersion, Fault, GroupId};
use bytes::Bytes;
use mvcc::{Batch, Engine, Space};
use storage::Effort;
use storage::engine::{EngineOptions, LsmEngine, copy_engine};
use tempfile::TempDir;

use crate::engine_basic::{open_latest, rows};
use crate::wal_basic::mark;

const VALUE_BYTES: u64 = 200_000;

fn large(fill: u8) -> Option<Bytes> {
    Some(vec![fill; VALUE_BYTES as usize].into())
}

fn start() -> (TempDir, LsmEngine) {
    let root = tempfile::tempdir().expect("temporary directory");
    let engine = open_latest(root.path(), EngineOptions::default()).expect("open");
    (root, engine)
}

fn restart(engine: LsmEngine) -> Result<LsmEngine, Fault> {
    let root = engine.root().to_owned();
    drop(engine);
    open_latest(root, EngineOptions::default())
}

fn batch(rows: &[(&str, Option<Bytes>)]) -> Batch {
    Batch { rows: rows.iter().map(|(key, value)| (Bytes::copy_from_slice(key.as_bytes()), value.clone())).collect() }
}

fn flush(engine: &LsmEngine, rows: &[(&str, Option<Bytes>)]) {
    engine.write(batch(rows)).expect("write");
    engine.flush_all().expect("flush");
}

/// The blobs in all trees.
fn files(engine: &LsmEngine) -> BTreeSet<PathBuf> {
    let list = |path: PathBuf| fs::read_dir(path).expect("list").map(|entry| entry.expect("entry").path());
    list(engine.root().to_owned()).map(|tree| tree.join("large")).filter(|path| path.is_dir()).flat_map(list).collect()
}

/// Runs maintenance, then checks the number of files, and how many values count towards the quota.
#[track_caller]
fn check(engine: &LsmEngine, expected_files: usize, counted_values: u64) {
    while engine.maintain().expect("maintain") {}
    assert!(engine.survey());
    let counted_bytes: u64 = engine.group_sizes().values().map(|size| size.bytes()).sum();
    assert_eq!((files(engine).len(), counted_bytes / VALUE_BYTES), (expected_files, counted_values));
}

#[test]
fn a_version_is_written_once_through_overwrites_compactions_and_restarts() {
    let (_root, mut engine) = start();
    flush(&engine, &[("ckey", large(0))]);
    let mut ever_written = files(&engine);
    for version in 1..6 {
        let replaced = engine.view().get(b"ckey").expect("read");
        flush(&engine, &[("ckey", large(version)), (&format!("hkey{version}"), replaced)]);
        ever_written.extend(files(&engine));
        engine.reclaim_all(Effort::Thorough).expect("compact");
        engine = restart(engine).expect("restart");
    }
    assert_eq!(files(&engine), ever_written);
    check(&engine, 6, 6);
    assert!(rows(&*engine.view()).into_iter().map(|(_, value)| Some(value)).eq([5, 0, 1, 2, 3, 4].map(large)));
}

#[test]
fn only_versions_above_the_threshold_get_a_file() {
    let (_root, engine) = start();
    let sized = |extra| Some(Bytes::from(vec![1; EngineOptions::default().inline_bytes_max + extra]));
    flush(&engine, &[("ca", sized(0)), (&"c".repeat(65_535), large(1)), ("t", large(1))]);
    assert_eq!(files(&engine).len(), 0);
    flush(&engine, &[("ca", sized(1))]);
    assert_eq!(files(&engine).len(), 1);
}

#[test]
fn the_format_is_unchanged_below_cluster_version_3() {
    let root = tempfile::tempdir().expect("temporary directory");
    let engine = LsmEngine::open(root.path(), EngineOptions::default()).expect("open");
    engine.raise_format(ClusterVersion::SECOND);
    install(&engine, Space::FIRST, &[("ca", 1)]);
    flush(&engine, &[("cb", large(2))]);
    check(&engine, 0, 2);
    engine.raise_format(ClusterVersion(3));
    flush(&engine, &[("cc", large(3))]);
    check(&engine, 1, 3);
    assert!([b"ca", b"cb", b"cc"].map(|key| engine.view().get(key).expect("read")) == [1, 2, 3].map(large));
}

#[test]
fn a_file_is_deleted_when_the_removal_of_its_last_reference_is_durable() {
    let (_root, engine) = start();
    flush(&engine, &[("ca", large(1))]);
    flush(&engine, &[("cb", large(1))]);
    check(&engine, 1, 1);
    flush(&engine, &[("ca", Some("small".into()))]);
    engine.write(batch(&[("cb", None)])).expect("write");
    check(&engine, 1, 1);
    let engine = restart(engine).expect("restart");
    assert!(engine.view().get(b"cb") == Ok(large(1)));
    flush(&engine, &[("cb", None)]);
    check(&engine, 0, 0);
}

#[test]
fn a_view_keeps_the_files_that_it_can_read_and_no_others() {
    for is_streamed in [false, true] {
        let (_root, engine) = start();
        flush(&engine, &[("ca", large(1))]);
        let view = if is_streamed { engine.stream_view(Space::FIRST) } else { engine.view() };
        flush(&engine, &[("ca", large(2))]);
        flush(&engine, &[("ca", None)]);
        let _later = engine.view();
        check(&engine, 1, 0);
        assert!(view.get(b"ca") == Ok(large(1)));
        drop(view);
        check(&engine, 0, 0);
    }
}

#[test]
fn a_start_deletes_the_files_that_a_crash_has_left() {
    let (_root, engine) = start();
    flush(&engine, &[("ca", large(1))]);
    let mut kept = files(&engine);
    flush(&engine, &[("cb", large(2))]);
    flush(&engine, &[("cb", None)]);
    let foreign = kept.first().expect("a file").with_file_name("7~");
    fs::write(&foreign, "not a blob").expect("write");
    fs::write(foreign.with_file_name("999"), "unfinished").expect("write");
    kept.insert(foreign);
    assert_eq!(files(&engine).len(), 4);
    assert_eq!(files(&restart(engine).expect("restart")), kept);
}

#[test]
fn a_damaged_file_is_neither_served_nor_shared() {
    let (_root, engine) = start();
    flush(&engine, &[("ca", large(1))]);
    let file = files(&engine).pop_first().expect("a file");
    for damaged in [Bytes::new(), large(2).expect("a value")] {
        fs::write(&file, damaged).expect("write");
        let view = engine.view();
        assert_matches!(view.get(b"ca"), Err(Fault::Corrupt { remedy: Some(_), .. }));
        assert_matches!(
            view.scan(Bound::Unbounded, Bound::Unbounded).next(),
            Some(Err(Fault::Corrupt { remedy: Some(_), .. }))
        );
    }
    // To the flush, this is a collision of checksums.
    flush(&engine, &[("cb", large(1))]);
    assert!(engine.view().get(b"cb") == Ok(large(1)));
    fs::remove_file(file).expect("remove");
    let engine = restart(engine).expect("the other rows can be read");
    assert!(
        engine.damage().is_some() && matches!(engine.view().get(b"ca"), Err(Fault::Corrupt { remedy: Some(_), .. }))
    );
}

#[test]
fn references_and_index_rows_are_private_to_the_engine() {
    let (_root, engine) = start();
    flush(&engine, &[("ca", large(1))]);
    let (index_key, reference) = (Bytes::from_static(b"\xffca"), Bytes::from([&b"\xffBLB"[..], &[0; 24]].concat()));
    assert_eq!(engine.view().get(&index_key), Ok(None));
    assert_eq!(engine.view().scan(Bound::Unbounded, Bound::Included(index_key.clone())).count(), 1);
    for row in [(index_key, None), ("hb".into(), Some(reference))] {
        assert_matches!(engine.write(Batch { rows: vec![row] }), Err(Fault::Refused(_)));
    }
}

fn install(engine: &LsmEngine, space: Space, rows: &[(&'static str, u8)]) {
    let mut builder = engine.builder(space).expect("builder");
    builder.ingest(rows.iter().map(|(key, fill)| (Bytes::from(*key), large(*fill).expect("a value")))).expect("ingest");
    engine.install(builder.finish(&mark(1, 1)).expect("finish")).expect("install");
}

#[test]
fn files_follow_the_snapshots_of_their_group() {
    let (_root, engine) = start();
    let group = Space::of(GroupId(5)).expect("a small number");
    install(&engine, Space::FIRST, &[("ca", 1)]);
    install(&engine, group, &[("ca", 1), ("cb", 2)]);
    check(&engine, 3, 3);
    let before = files(&engine);
    install(&engine, group, &[("ca", 3), ("ha", 1)]);
    check(&engine, 3, 3);
    assert_eq!(files(&engine).difference(&before).count(), 1);
    assert!(engine.survey());
    let sizes = engine.group_sizes();
    assert_eq!([Space::FIRST, group].map(|space| sizes[&space].bytes() / VALUE_BYTES), [1, 2]);
    engine.forget(group).expect("forget");
    check(&engine, 1, 1);
}

#[test]
fn a_copy_is_independent_of_the_original() {
    let ((root, engine), target) = (start(), tempfile::tempdir().expect("temporary directory"));
    flush(&engine, &[("ca", large(1))]);
    copy_engine(root.path(), &target.path().join("copy")).expect("copy");
    let copy = LsmEngine::open(target.path().join("copy"), EngineOptions::default()).expect("open");
    assert!(copy.view().get(b"ca") == Ok(large(1)));
    flush(&copy, &[("ca", large(2))]);
    check(&copy, 0, 1);
    assert!(copy.view().get(b"ca") == Ok(large(2)));
    assert!(engine.view().get(b"ca") == Ok(large(1)));
}
