//! What remains of a damaged engine after groups are removed, or in a salvaged copy. No outdated row ever reappears.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use base::{ClusterVersion, Index, Prng};
use bytes::Bytes;
use mvcc::{Batch, Engine as _, Space};
use storage::engine::{MARK_KEY, Salvaged, copy_engine};
use storage::{Effort, EngineOptions, LsmEngine};
use tempfile::TempDir;

use crate::engine_basic::mark_row;
use crate::engine_damage::{copy, files, limit_memory};
use crate::engine_groups::space;
use crate::wal_basic::mark;

const GROUPS: [u64; 3] = [1, 2, 3];
const KEYS: usize = 50;
/// The end of a table, with a part of its last data block.
const END_BYTES: usize = 2048;

/// The last write of each row.
type Model = BTreeMap<Bytes, Option<Bytes>>;

fn open(root: &Path) -> LsmEngine {
    LsmEngine::open(root, EngineOptions { table_bytes: 16 << 10, ..EngineOptions::default() }).expect("an engine")
}

fn key(group: u64, number: usize) -> Bytes {
    space(group).placed(format!("c{number:03}").as_bytes())
}

/// An engine with several tables in its last level, and some in level 0 that replace and delete rows.
fn filled() -> (TempDir, Model) {
    limit_memory();
    let root = tempfile::tempdir().expect("a directory");
    let engine = open(root.path());
    let mut prng = Prng::new(1);
    let mut model = Model::new();
    for (index, step) in [(1, 1), (2, 1), (3, 2), (4, 7)] {
        for group in GROUPS {
            let mut batch = space(group).place(Batch { rows: vec![mark_row(&mark(index, 1))] }).expect("a mark");
            for number in (0..KEYS).step_by(step) {
                let value: Bytes = (0..500).map(|_| prng.below(256) as u8).collect();
                let is_deleted = index > 2 && number % 10 == 4;
                batch.rows.push((key(group, number), (!is_deleted).then_some(value)));
            }
            batch.rows.sort();
            model.extend(batch.rows.clone());
            engine.write(batch).expect("a write");
        }
        engine.flush_all().expect("a flush");
        if index == 2 {
            engine.reclaim_all(Effort::Thorough).expect("a reclamation");
        }
    }
    (root, model)
}

fn is_table(file: &Path) -> bool {
    file.parent().is_some_and(|parent| parent.ends_with("tables"))
}

/// Damages the block that has the value of a row.
fn flip(root: &Path, model: &Model, key: &Bytes) {
    let part = &model[key].as_ref().expect("a value")[200..216];
    for file in files(root) {
        let mut bytes = fs::read(&file).expect("a file");
        if let Some(offset) = bytes.windows(part.len()).position(|window| window == part) {
            bytes[offset] ^= 1;
            fs::write(&file, bytes).expect("a file");
        }
    }
}

/// Salvages a copy, after `damage` has changed a file in it. Checks that each row is right, or absent and reported.
/// Returns the number of the latter.
fn check_salvage(root: &Path, model: &Model, file: &Path, damage: impl FnOnce(PathBuf)) -> (usize, Salvaged) {
    let scratch = tempfile::tempdir().expect("a directory");
    let original = scratch.path().join("original");
    copy(root, &original);
    damage(original.join(file.strip_prefix(root).expect("a file of the engine")));
    let contents = || files(&original).iter().map(|file| fs::read(file).expect("a file")).collect::<Vec<_>>();
    let before = contents();
    copy_engine(&original, &scratch.path().join("copy")).expect("a copy");
    let salvaged = LsmEngine::salvage(&scratch.path().join("copy"), &GROUPS.map(space)).expect("a salvaged engine");
    assert!(contents() == before, "{file:?}: the original has changed");
    let mut unknown = 0;
    for (key, value) in model {
        let is_unknown = salvaged.lost.iter().any(|lost| lost.range.contains(key) && !lost.known.contains(key));
        let expected = if is_unknown { None } else { value.clone() };
        assert!(salvaged.engine.view().get(key) == Ok(expected), "{file:?}: {key:?}");
        unknown += usize::from(is_unknown);
    }
    (unknown, salvaged)
}

#[test]
fn a_snapshot_replaces_a_damaged_group_and_leaves_the_damage_of_the_others() {
    for (group, number) in [(1, 20), (1, 48), (3, 2), (3, 1)] {
        let (root, mut model) = filled();
        flip(root.path(), &model, &key(2, 30));
        flip(root.path(), &model, &key(group, number));
        let engine = open(root.path());
        engine.raise_format(ClusterVersion::LATEST);
        engine.scrub(&mut |_| true).expect_err("damage");
        let is_affected = |engine: &LsmEngine, it| engine.damaged_files().iter().any(|file| file.affects(space(it)));
        let mut install = |engine: &LsmEngine, group: u64| {
            let (small, large) = (Bytes::from_static(b"small"), Bytes::from(vec![7; 200_000]));
            let mut builder = engine.builder(space(group)).expect("a builder");
            builder.ingest([("c007".into(), small.clone()), ("c030".into(), large.clone())]).expect("rows");
            let built = builder.finish(&mark(9, 1)).expect("a tree");
            let later = vec![("c007".into(), None), ("c008".into(), Some(small.clone()))];
            built.write(Batch { rows: later }).expect("a later command");
            engine.install(built).expect("an installation");
            model.iter_mut().filter(|(key, _)| Space::with(key) == space(group)).for_each(|(_, value)| *value = None);
            model.remove(&space(group).placed(MARK_KEY));
            model.extend([(key(group, 8), Some(small)), (key(group, 30), Some(large))]);
        };
        install(&engine, 2);
        assert!(!is_affected(&engine, 2) && is_affected(&engine, group));
        assert!(engine.view().get(&key(group, number)).is_err());
        install(&engine, group);
        assert_eq!(engine.damage(), None);
        drop(engine);

        let engine = open(root.path());
        assert_eq!(engine.scrub(&mut |_| true), Ok(()));
        assert_eq!(engine.persisted_mark(space(2)), Ok(Some(mark(9, 1))));
        for (key, value) in &model {
            assert!(engine.view().get(key).as_ref() == Ok(value), "{key:?}");
        }
    }
}

#[test]
fn the_lost_rows_of_a_group_stay_unreadable_when_another_group_is_removed() {
    // Blocks within a group and between two, in level 0 and in the last level.
    for (group, number) in [(1, 20), (1, 48), (3, 2), (1, 21), (1, 23), (1, 47), (3, 1)] {
        let (root, model) = filled();
        flip(root.path(), &model, &key(2, 30));
        flip(root.path(), &model, &key(group, number));
        let engine = open(root.path());
        engine.scrub(&mut |_| true).expect_err("damage");
        engine.remove_damaged(&engine.damaged_files(), &[space(2)]).expect("a removal");
        assert!(engine.damaged_files().iter().any(|file| file.affects(space(group))), "no scrub is needed");
        drop(engine);

        let engine = open(root.path());
        let mut unreadable = Vec::new();
        for (key, value) in &model {
            match engine.view().get(key) {
                found if Space::with(key) == space(2) => assert_eq!(found, Ok(None)),
                Ok(found) => assert!(found == *value, "{key:?}"),
                Err(_) => unreadable.push(key),
            }
        }
        assert!(unreadable.contains(&&key(group, number)) && unreadable.len() <= KEYS, "{unreadable:?}");
        engine.scrub(&mut |_| true).expect_err("the remaining damage");
        let damaged = engine.damaged_files();
        let affected = GROUPS.map(|group| damaged.iter().any(|file| file.affects(space(group))));
        assert_eq!(affected, GROUPS.map(|it| it == group));
        let kept = model.into_iter().filter(|(key, _)| Space::with(key) != space(2)).collect();
        assert_ne!(check_salvage(root.path(), &kept, root.path(), drop).0, 0);

        engine.remove_damaged(&damaged, &[space(group)]).expect("a removal");
        assert_eq!(engine.scrub(&mut |_| true), Ok(()));
        assert_eq!(engine.groups().len(), 1);
    }
}

#[test]
fn all_rows_are_salvaged_without_the_pointer_or_the_list_of_tables() {
    let (root, model) = filled();
    drop(open(root.path()));
    let (tables, others): (Vec<_>, Vec<_>) = files(root.path()).into_iter().partition(|file| is_table(file));
    // A crash has left an unfinished table and a part of a snapshot.
    fs::write(tables[0].with_file_name("999"), &fs::read(&tables[0]).expect("a table")[..100]).expect("a file");
    fs::create_dir(root.path().join("00000002")).expect("a directory");
    assert_eq!(others.len(), 3, "{others:?}");
    for file in others {
        let damages: [fn(PathBuf) -> std::io::Result<()>; 2] = [fs::remove_file, |file| fs::write(file, [0; 25])];
        for damage in damages {
            let (unknown, salvaged) = check_salvage(root.path(), &model, &file, |it| damage(it).expect("a file"));
            assert_eq!(unknown, 0);
            assert_eq!(salvaged.damage.len(), 1);
            assert_eq!(salvaged.is_unlisted, !file.ends_with("CURRENT"));
        }
    }
}

#[test]
fn a_table_that_is_missing_or_has_lost_its_end_takes_only_the_rows_that_it_may_have_had() {
    let (root, model) = filled();
    let mut counts = Vec::new();
    for table in files(root.path()).into_iter().filter(|file| is_table(file)) {
        let mut bytes = fs::read(&table).expect("a table");
        let intact = bytes.len().saturating_sub(END_BYTES);
        bytes[intact..].fill(0);
        let (end, _) = check_salvage(root.path(), &model, &table, |file| fs::write(file, bytes).expect("a table"));
        let (whole, _) = check_salvage(root.path(), &model, &table, |file| fs::remove_file(file).expect("a table"));
        assert!(0 < end && end <= whole && end < model.len() / 2, "{table:?}: {end} and {whole} rows");
        counts.push(whole);
    }
    // Only those in level 0 have no neighbours that bound them.
    let unbounded = counts.iter().filter(|count| **count > KEYS / 2).count();
    assert_eq!(unbounded as u64, open(root.path()).stats().level0_runs, "{counts:?}");
    assert!(counts.len() > unbounded + 2, "{counts:?}");
}

#[test]
fn the_age_of_lost_rows_is_known_for_a_group_that_was_not_written_last() {
    let (root, model) = filled();
    flip(root.path(), &model, &key(1, 7));
    let (_, salvaged) = check_salvage(root.path(), &model, root.path(), drop);
    assert_eq!(salvaged.lost[0].unchanged_since.get(&space(1)), Some(&Index(4)));
}
