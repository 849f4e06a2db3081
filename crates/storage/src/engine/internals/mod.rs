//! Works on the tables of a tree through interfaces that `lsm-tree` exports but does not document.
//!
//! Invariant: no other module uses them. `Cargo.toml` pins the version of the library, and `storage`'s tests against a
//! model must pass before it is changed.
//!
//! - `versions`: adds tables, and keeps or releases earlier lists of them.
//! - `probes`: reads single rows that stand for a table.
//! - `rewrite`: writes the tables that replace others. `swap`: activates them.

mod probes;
mod rewrite;
mod swap;
mod versions;

use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use lsm_tree::{AbstractTree, InternalValue, SeqNo, Slice, Table, Tree, ValueType};

pub(super) use probes::{Probe, find, probes};
pub(super) use rewrite::{Change, rewrite};
pub(super) use swap::Swap;
pub(super) use versions::{
    PinnedVersion, add_tables, pin_version, release_versions, scan_with_deletions, version_number, write_tables,
};

/// Row keys.
pub(super) type KeyRange = Range<Bytes>;

/// A version of a row, or its deletion, as a table stores it.
pub(super) type Row = InternalValue;

pub(super) fn tree_row((key, seqno, value): (&[u8], SeqNo, Option<&[u8]>)) -> Row {
    match value {
        Some(value) => Row::from_components(Slice::new(key), Slice::new(value), seqno, ValueType::Value),
        None => Row::new_tombstone(Slice::new(key), seqno),
    }
}

pub(super) fn row_bytes(row: &Row) -> usize {
    row.key.user_key.len() + row.value.len()
}

/// Tables that do not overlap, in key order.
type Run = Vec<TableFile>;

/// A table. Its file is deleted with the last handle, once the tree has replaced it.
#[derive(Clone)]
pub(super) struct TableFile(Table);

impl TableFile {
    pub(super) fn number(&self) -> u64 {
        self.0.id()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.metadata.file_size
    }

    pub(super) fn path(&self) -> &Path {
        &self.0.path
    }

    /// The XXH3 hash of the whole file.
    pub(super) fn checksum(&self) -> u128 {
        self.0.checksum().into_u128()
    }

    pub(super) fn first_key(&self) -> &[u8] {
        self.0.metadata.key_range.min()
    }

    pub(super) fn last_key(&self) -> &[u8] {
        self.0.metadata.key_range.max()
    }

    pub(super) fn overlaps(&self, range: &KeyRange) -> bool {
        range.start <= self.last_key() && range.end > self.first_key()
    }
}

/// The tables of a tree at one moment.
pub(super) struct Levels {
    /// The runs of each level, newest first.
    runs: Vec<Vec<Run>>,
}

impl Levels {
    pub(super) fn of(tree: &Tree) -> Self {
        let version = tree.current_version();
        let runs = version
            .iter_levels()
            .map(|level| level.iter().map(|run| run.iter().cloned().map(TableFile).collect()).collect());
        Self { runs: runs.collect() }
    }

    /// A row in one of these hides the same row in the later ones.
    pub(super) fn tables(&self) -> impl Iterator<Item = &TableFile> {
        self.runs.iter().flatten().flatten()
    }

    pub(super) fn table_numbers(&self) -> impl Iterator<Item = u64> {
        self.tables().map(TableFile::number)
    }

    /// The tables of level 0, with which [`Self::tables`] begins.
    pub(super) fn level0(&self) -> impl Iterator<Item = &TableFile> {
        self.runs[0].iter().flatten()
    }
}
