//! Damaged and unfinished engine directories: the engine opens with exactly its rows or refuses clearly, and is never
//! empty or wrong.

use std::assert_matches;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use base::Fault;
use bytes::Bytes;
use mvcc::{Batch, Engine, Space};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use storage::Effort;
use storage::engine::LsmEngine;

use crate::engine_basic::{TINY, mark_row, rows};
use crate::wal_basic::mark;

/// The bytes after the table of contents of a table, and the offset of its checksum among them.
const TRAILER_BYTES: usize = 38;
const CHECKSUM_OFFSET: usize = 6;

/// Makes an allocation for a damaged length fail, even where memory is overcommitted. Unlike the limit on the whole
/// address space, this one ignores what the allocator reserves for the threads of other tests.
pub(crate) fn limit_memory() {
    const DATA_BYTES_MAX: u64 = 8 << 30;
    let limit = getrlimit(Resource::Data);
    let current = Some(limit.current.unwrap_or(u64::MAX).min(DATA_BYTES_MAX));
    setrlimit(Resource::Data, Rlimit { current, ..limit }).expect("a lower limit");
}

fn filled(directory: &Path) -> LsmEngine {
    limit_memory();
    let engine = LsmEngine::open(directory, TINY).expect("open");
    for at in 1..200u64 {
        let row = |sub| (Bytes::from(format!("c{:05}", at * 7 % 300 + sub)), Some(Bytes::from(vec![at as u8; 100])));
        let mut rows: Vec<_> = (0..3).map(row).collect();
        rows.push(mark_row(&mark(at, 1)));
        engine.write(Batch { rows }).expect("write");
        while engine.maintain().expect("maintain") {}
    }
    engine.flush_all().expect("flush");
    engine
}

pub(crate) fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("create");
    for entry in std::fs::read_dir(from).expect("list") {
        let entry = entry.expect("entry");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("type").is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("copy");
        }
    }
}

pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).expect("list") {
        let entry = entry.expect("entry");
        if entry.file_type().expect("type").is_dir() {
            found.extend(files(&entry.path()));
        } else {
            found.push(entry.path());
        }
    }
    found.sort();
    found
}

type Rows = Vec<(Bytes, Bytes)>;

fn read_all(directory: &Path) -> Result<Rows, Fault> {
    let engine = LsmEngine::open(directory, TINY)?;
    engine.view().scan(Bound::Unbounded, Bound::Unbounded).collect()
}

fn check_refusal(fault: &Fault, file: &Path) {
    let text = fault.to_string();
    assert_matches!(fault, Fault::Corrupt { remedy: Some(_), .. }, "{file:?}: {text}");
    assert!(text.contains("empty data directory"), "no advice: {text}");
}

#[test]
fn a_missing_file_is_refused() {
    let (origin, work) = (tempfile::tempdir().expect("dir"), tempfile::tempdir().expect("dir"));
    drop(filled(origin.path()));
    for (number, file) in files(origin.path()).iter().enumerate() {
        let directory = work.path().join(number.to_string());
        copy(origin.path(), &directory);
        let name = file.strip_prefix(origin.path()).expect("below");
        std::fs::remove_file(directory.join(name)).expect("remove");
        match read_all(&directory) {
            Err(fault) => check_refusal(&fault, name),
            Ok(rows) => panic!("{name:?} is not missed, {} rows found", rows.len()),
        }
    }
}

#[test]
fn a_start_or_a_scrub_finds_every_flipped_byte_in_the_trailer_of_a_table() {
    let (origin, work) = (tempfile::tempdir().expect("dir"), tempfile::tempdir().expect("dir"));
    assert_eq!(filled(origin.path()).scrub(&mut |_| true), Ok(()));
    drop(LsmEngine::open(origin.path(), TINY).expect("a start, which deletes replaced tables"));
    let table =
        files(origin.path()).into_iter().find(|file| file.iter().any(|part| part == "tables")).expect("a table");
    let (name, good) = (table.strip_prefix(origin.path()).expect("below"), std::fs::read(&table).expect("read"));
    for at in good.len() - TRAILER_BYTES..good.len() {
        let (directory, mut bad) = (work.path().join(at.to_string()), good.clone());
        bad[at] = !bad[at];
        copy(origin.path(), &directory);
        std::fs::write(directory.join(name), &bad).expect("write");
        let scrubbed = LsmEngine::open(&directory, TINY).and_then(|engine| {
            engine.scrub(&mut |_| true).inspect_err(|fault| assert_eq!(engine.damage().as_ref(), Some(fault)))
        });
        check_refusal(&scrubbed.expect_err("damage"), name);
    }
}

/// Changes the table of contents of a table, which is then refused by its name.
fn check_contents(change: impl Fn(&mut [u8], usize)) {
    let directory = tempfile::tempdir().expect("dir");
    drop(filled(directory.path()));
    drop(LsmEngine::open(directory.path(), TINY).expect("a start, which deletes replaced tables"));
    let table = files(&directory.path().join("00000001/tables")).pop().expect("a table");
    let mut bytes = std::fs::read(&table).expect("read");
    let start = bytes.windows(4).rposition(|window| window == b"TOC!").expect("a table of contents");
    let trailer = bytes.len() - TRAILER_BYTES;
    change(&mut bytes[start..], trailer - start);
    std::fs::write(&table, bytes).expect("write");
    let fault = read_all(directory.path()).expect_err("damage");
    check_refusal(&fault, &table);
    assert!(fault.to_string().contains(table.to_str().expect("UTF-8")), "{fault}");
}

#[test]
fn a_table_with_a_huge_number_of_sections_is_refused() {
    check_contents(|contents, _| contents[7] ^= 0x80);
}

/// Faulty memory can change a table before its checksum is computed.
#[test]
fn a_table_with_a_huge_section_and_a_matching_checksum_is_refused() {
    check_contents(|contents, trailer| {
        // The length of a section precedes the length of its name, which has two bytes.
        let name = contents[..trailer].windows(4).rposition(|window| window == b"meta").expect("a section");
        contents[name - 3] ^= 0x80;
        let checksum = xxhash_rust::xxh3::xxh3_128(&contents[..trailer]).to_le_bytes();
        contents[trailer + CHECKSUM_OFFSET..][..checksum.len()].copy_from_slice(&checksum);
    });
}

#[test]
fn foreign_files_among_the_tables_are_quarantined() {
    let dir = tempfile::tempdir().expect("dir");
    let engine = filled(dir.path());
    let expected = rows(&*engine.view());
    drop(engine);
    let tables = dir.path().join("00000001/tables");
    for round in 0..2 {
        std::fs::write(tables.join(".nfs0000000001c8a9"), "a removed table").expect("write");
        std::fs::write(tables.join("7~"), format!("copy {round}")).expect("write");
        std::fs::create_dir(tables.join("900")).expect("create");
        assert_eq!(read_all(dir.path()).as_ref(), Ok(&expected));
    }
    let aside = dir.path().join("foreign");
    let names: Vec<_> = files(&aside).iter().filter_map(|path| path.file_name()?.to_str().map(str::to_owned)).collect();
    assert_eq!(names, ["7~", "7~.1"], "nothing of somebody else is lost, and nothing else is moved");
    assert_eq!(std::fs::read_to_string(aside.join("7~")).expect("read"), "copy 0");
}

/// The tree would write its next list of tables over the one that is in force.
#[test]
fn after_an_error_the_tree_is_left_alone_until_the_next_start() {
    let dir = tempfile::tempdir().expect("dir");
    let engine = filled(dir.path());
    let expected = rows(&*engine.view());
    let (tables, away) = (dir.path().join("00000001/tables"), dir.path().join("away"));
    engine.write(Batch { rows: vec![(Bytes::from("cnew"), Some(Bytes::from("1")))] }).expect("write");
    std::fs::rename(&tables, &away).expect("rename");
    let fault = engine.flush_all().expect_err("there is no place for tables");
    std::fs::rename(&away, &tables).expect("rename");
    let before = files(dir.path());
    assert_eq!(engine.flush_all(), Err(fault.clone()));
    assert_eq!(engine.maintain(), Err(fault.clone()));
    assert_eq!(engine.compact(), Err(fault.clone()));
    assert_eq!(engine.reclaim_all(Effort::Thorough), Err(fault));
    assert_eq!(files(dir.path()), before, "something was tried again");
    assert_eq!(engine.view().get(b"cnew"), Ok(Some(Bytes::from("1"))), "it can still be read");
    drop(engine);
    assert_eq!(read_all(dir.path()), Ok(expected), "what was durable");
}

#[test]
fn an_interrupted_installation_leaves_the_old_or_the_new_rows() {
    let dir = tempfile::tempdir().expect("dir");
    let engine = filled(dir.path());
    let old = rows(&*engine.view());
    let new_rows = vec![(Bytes::from("cnew"), Bytes::from("1"))];
    // Dropped half-way and before the switch: nothing happened.
    let mut builder = engine.builder(Space::FIRST).expect("builder");
    builder.ingest(new_rows.clone()).expect("ingest");
    drop(builder);
    let mut builder = engine.builder(Space::FIRST).expect("builder");
    builder.ingest(new_rows.clone()).expect("ingest");
    let built = builder.finish(&mark(500, 2)).expect("finish");
    // The process dies between building and switching.
    let image = tempfile::tempdir().expect("dir");
    copy(dir.path(), image.path());
    assert_eq!(read_all(image.path()), Ok(old.clone()));
    assert!(!image.path().join("00000002").exists(), "the unfinished tree stays");
    // The process dies after switching, before the old tree is gone.
    let view = engine.view();
    engine.install(built).expect("install");
    let image = tempfile::tempdir().expect("dir");
    copy(dir.path(), image.path());
    let found = read_all(image.path()).expect("open");
    assert_eq!(found.len(), 2, "the new row and the mark");
    assert!(!image.path().join("00000001").exists(), "the replaced tree stays");
    assert_eq!(rows(&*view), old);
    drop(view);
    assert!(!dir.path().join("00000001").exists(), "the replaced tree stays");
    let mut builder = engine.builder(Space::FIRST).expect("builder");
    builder.ingest(vec![(Bytes::from("b"), Bytes::new())]).expect("ingest");
    let disordered = builder.ingest(vec![(Bytes::from("a"), Bytes::new())]);
    assert_matches!(disordered, Err(Fault::Corrupt { .. }), "rows out of order are taken");
}

#[test]
fn rows_that_cannot_be_stored_are_refused() {
    let dir = tempfile::tempdir().expect("dir");
    let engine = LsmEngine::open(dir.path(), TINY).expect("open");
    for len in [0, 65_536] {
        let rows = vec![(Bytes::from("a"), Some(Bytes::new())), (Bytes::from(vec![b'x'; len]), Some(Bytes::new()))];
        assert_matches!(engine.write(Batch { rows }), Err(Fault::Refused(_)));
    }
    assert_eq!(rows(&*engine.view()), vec![], "half a batch was written");
    assert_eq!(engine.view().get(&[]), Ok(None));
    assert_eq!(engine.view().get(&vec![0; 70_000]), Ok(None));
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_flipped_byte_is_refused_or_harmless() {
        let (origin, work) = (tempfile::tempdir().expect("dir"), tempfile::tempdir().expect("dir"));
        let engine = filled(origin.path());
        let expected = rows(&*engine.view());
        drop(engine);
        let directory = work.path().join("copy");
        copy(origin.path(), &directory);
        let mut counts = [0, 0, 0];
        for file in files(origin.path()) {
            let name = file.strip_prefix(origin.path()).expect("below");
            let good = std::fs::read(&file).expect("read");
            let step = (good.len() / 150).max(1);
            for at in (0..good.len()).step_by(step) {
                let mut bad = good.clone();
                bad[at] ^= 0x10;
                std::fs::write(directory.join(name), &bad).expect("write");
                match catch_unwind(AssertUnwindSafe(|| read_all(&directory))) {
                    Ok(Ok(found)) => {
                        assert!(found == expected, "{name:?} byte {at} of {}: wrong rows are served", good.len());
                        counts[0] += 1;
                    }
                    Ok(Err(fault)) => {
                        check_refusal(&fault, name);
                        counts[1] += 1;
                    }
                    Err(_) => counts[2] += 1,
                }
                // A start may have removed files that the damaged one did not name.
                let _ = std::fs::remove_dir_all(&directory);
                copy(origin.path(), &directory);
            }
        }
        eprintln!("harmless {}, refused {}, panicked {}", counts[0], counts[1], counts[2]);
        assert!(counts[1] > 100 && counts[2] == 0, "{counts:?}");
    }
}
