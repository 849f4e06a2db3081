//! Replaces the files that keep a scratch copy of an engine from being opened: the pointer, the list of tables, and
//! tables whose end is unreadable.
//!
//! Invariant: [`Reconstruction`] names every way in which the result may differ from a state that the engine has had.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use base::Fault;
use bytes::Bytes;
use lsm_tree::SequenceNumberCounter;

use super::config::{Caches, damaged, fault, is_damage, open_tree, verify_version};
use super::early_writeback::{TABLES, numbers};
use super::internals::{Rebuilt, listed_runs, merge_tables, open_table, rebuild_table};
use super::key_ranges::{KeyRange, all, only};
use super::{EngineOptions, blobs, foreign, pointer};
use crate::disk::{OsDisk, SyncMode, io_fault};

const OPERATION: &str = "reconstruct";
/// Where a tree without a list is kept while its tables are merged.
const UNLISTED: &str = "unlisted";

#[derive(Default)]
pub(super) struct Reconstruction {
    /// The damage of the pointer and of the list.
    pub(super) damage: Vec<Fault>,
    /// Whether the list was lost, so that all tables in the directory were taken for current ones.
    pub(super) is_unlisted: bool,
    /// By the number of a rebuilt table, the keys of the further rows that it may have had.
    pub(super) lost_ends: BTreeMap<u64, KeyRange>,
}

pub(super) fn reconstruct(root: &Path) -> Result<Reconstruction, Fault> {
    let mut result = Reconstruction::default();
    let disk = OsDisk::new(root, SyncMode::Durable);
    let number = match pointer::read(&disk) {
        Ok(None) => return Ok(result),
        Ok(Some(number)) => number,
        Err(fault) if fault.is_corruption() => {
            // A later tree may be a part of a snapshot. If it was current, the log begins after the state of this one.
            let trees = numbers(root).map_err(|error| io_fault("list", root, &error))?;
            let Some(&oldest) = trees.first() else { return Err(fault) };
            pointer::write(&disk, oldest)?;
            result.damage.push(fault);
            oldest
        }
        Err(fault) => return Err(fault),
    };
    let tree = pointer::tree_path(root, number);
    foreign::put_aside(root, &tree)?;
    match verify_version(&tree) {
        Ok(list) => result.lost_ends = rebuild_listed(&tree, &list).map_err(|error| fault(OPERATION, &tree, &error))?,
        Err(fault) if fault.is_corruption() && tree.exists() => {
            merge_unlisted(&tree, &root.join(UNLISTED))?;
            result.damage.push(fault);
            result.is_unlisted = true;
        }
        Err(fault) => return Err(fault),
    }
    Ok(result)
}

/// Rebuilds the listed tables that cannot be opened. The lost rows of each precede the next table of its run.
fn rebuild_listed(tree: &Path, list: &Path) -> lsm_tree::Result<BTreeMap<u64, KeyRange>> {
    let mut lost_ends: BTreeMap<u64, KeyRange> = BTreeMap::new();
    for run in listed_runs(list)? {
        let mut start = all().start;
        let mut incomplete = Vec::new();
        for number in run {
            let path = tree.join(TABLES).join(number.to_string());
            let rebuilt = make_openable(&path, number, &start)?;
            let table = open_table(&path)?;
            let end = only(table.last_key()).end;
            // A table without readable rows has a deletion of `start`, which bounds nothing.
            let has_rows = rebuilt == Rebuilt::Whole || table.last_key() != &start[..];
            if has_rows {
                for (number, from) in incomplete.drain(..) {
                    lost_ends.insert(number, from..Bytes::copy_from_slice(table.first_key()));
                }
            }
            if rebuilt != Rebuilt::Whole {
                incomplete.push((number, if has_rows { end.clone() } else { start }));
            }
            start = end;
        }
        lost_ends.extend(incomplete.into_iter().map(|(number, from)| (number, from..all().end)));
    }
    lost_ends.retain(|_, range| !range.is_empty());
    Ok(lost_ends)
}

/// Replaces a tree with one that has the rows of all its finished tables, and its blobs.
fn merge_unlisted(tree: &Path, aside: &Path) -> Result<(), Fault> {
    let directory = tree.join(TABLES);
    let mut finished = Vec::new();
    for number in numbers(&directory).map_err(|error| io_fault("list", &directory, &error))? {
        let path = directory.join(number.to_string());
        match make_openable(&path, number, &all().start).map_err(|error| fault(OPERATION, &path, &error))? {
            Rebuilt::Whole => finished.push(aside.join(TABLES).join(number.to_string())),
            Rebuilt::Truncated => {}
            Rebuilt::Damaged => return Err(damaged(&path, "both this table and the list of tables are damaged")),
        }
    }
    let rename = |from: &Path, to: &Path| fs::rename(from, to).map_err(|error| io_fault("move", from, &error));
    rename(tree, aside)?;
    let options = EngineOptions::default();
    let caches = Caches::new(options.block_cache_bytes());
    let merged = open_tree(tree, &caches, &SequenceNumberCounter::default())?;
    merge_tables(&merged, finished, options.table_bytes).map_err(|error| fault("read", tree, &error))?;
    let large = aside.join(blobs::DIRECTORY);
    if large.exists() {
        rename(&large, &tree.join(blobs::DIRECTORY))?;
    }
    Ok(())
}

fn make_openable(table: &Path, number: u64, first_key: &[u8]) -> lsm_tree::Result<Rebuilt> {
    match open_table(table) {
        Err(error) if is_damage(&error) => rebuild_table(table, number, first_key),
        opened => opened.map(|_| Rebuilt::Whole),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn tables_that_cannot_be_listed_are_not_taken_for_absent_ones() {
        let root = tempfile::tempdir().expect("a directory");
        let tree = pointer::tree_path(root.path(), 1);
        fs::create_dir(&tree).expect("a directory");
        fs::write(tree.join(TABLES), "not a directory").expect("a file");
        let aside = root.path().join(UNLISTED);
        assert_matches!(merge_unlisted(&tree, &aside), Err(Fault::Io { .. }));
        assert!(!aside.exists());
    }
}
