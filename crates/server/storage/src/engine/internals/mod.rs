//! Works on the tables of a tree through interfaces that `lsm-tree` exports but does not document.
//!
//! Invariant: no other module uses them. `Cargo.toml` pins the version of the library, and `storage`'s tests against a
//! model must pass before it is changed.
//!
//! - `versions`: adds tables, and keeps or releases earlier lists of them.
//! - `blocks`: reads a table block by block, even if it is damaged. `probes`: reads single rows that stand for a table.
//! - `writer`: writes tables. `rewrite`: writes those that replace others. `swap`: activates them.
//! - `placeholder`: keeps the lost keys of a rewritten table unreadable. `rebuild`: serves `reconstruct`.

mod blocks;
mod placeholder;
mod probes;
mod rebuild;
mod rewrite;
mod swap;
mod versions;
mod writer;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use byteview::ByteView;
use lsm_tree::table::{Block as RawBlock, DataBlock};
use lsm_tree::{AbstractTree, CompressionType, InternalValue, SeqNo, Slice, Table, Tree, ValueType};

use super::key_ranges::KeyRange;

pub(super) use blocks::{Block, blocks, open_table};
pub(super) use probes::{Probe, find, find_value, probes};
pub(super) use rebuild::{Rebuilt, listed_runs, merge_tables, rebuild_table};
pub(super) use rewrite::{Change, rewrite};
pub(super) use swap::Swap;
pub(super) use versions::{
    PinnedVersion, add_tables, move_level0, pin_version, release_versions, scan_with_deletions, version_number,
};
pub(super) use writer::{Format, TableWriter};

/// A data block ends with the row with which its keys and values reach this size.
const BLOCK_BYTES: u32 = 4096;

/// The key and the value of a row up to this size share an allocation. A table's writer keeps the last key of each
/// block, and with it that value.
const FUSED_BYTES_MAX: usize = 512;

/// A version of a row, or its deletion, as a table stores it.
pub(super) type Row = InternalValue;

pub(super) fn tree_row((key, seqno, value): (&[u8], SeqNo, Option<&[u8]>)) -> Row {
    match value {
        Some(value) if key.len() + value.len() <= FUSED_BYTES_MAX => {
            let row = ByteView::fused(key, value);
            Row::from_components(row.slice(..key.len()), row.slice(key.len()..), seqno, ValueType::Value)
        }
        Some(value) => Row::from_components(Slice::new(key), Slice::new(value), seqno, ValueType::Value),
        None => Row::new_tombstone(Slice::new(key), seqno),
    }
}

pub(super) fn row_bytes(row: &Row) -> usize {
    row.key.user_key.len() + row.value.len()
}

/// Tables that do not overlap, in key order.
pub(super) type Run = Vec<TableFile>;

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

    /// False if it is certainly no [`placeholder`].
    pub(super) fn may_be_placeholder(&self) -> bool {
        self.0.metadata.item_count <= 2
    }

    fn is_compressed(&self) -> bool {
        self.0.metadata.data_block_compression != CompressionType::None
    }

    /// The size without compression, as far as it is known without a read. It is too low for large values that compress
    /// well.
    pub(super) fn row_bytes_min(&self) -> u64 {
        let full_blocks = if self.is_compressed() { self.0.metadata.data_block_count.saturating_sub(1) } else { 0 };
        self.bytes().max(full_blocks * u64::from(BLOCK_BYTES))
    }

    /// The exact size of the data blocks without compression.
    pub(super) fn read_data_bytes(&self) -> lsm_tree::Result<u64> {
        let file = File::open(self.path())?;
        let metadata = DataBlock::new(RawBlock::from_file(&file, self.0.regions.metadata, CompressionType::None)?);
        let field = metadata.point_read(b"user_data_size", SeqNo::MAX);
        let bytes = field.and_then(|field| field.value.first_chunk::<8>().copied());
        bytes.map(u64::from_le_bytes).ok_or(lsm_tree::Error::Unrecoverable)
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

    /// The sequence number of its newest row.
    pub(super) fn highest_seqno(&self) -> SeqNo {
        self.0.get_highest_seqno()
    }

    fn meets(&self, other: &Self) -> bool {
        self.first_key() <= other.last_key() && other.first_key() <= self.last_key()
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

    /// The runs below level 0, newest first.
    pub(super) fn lower_runs(&self) -> impl Iterator<Item = &Run> {
        self.runs[1..].iter().flatten()
    }

    /// The runs of level 0, newest first, without the tables that are `avoided` or that one of those hides.
    pub(super) fn runs_above(&self, avoided: &BTreeSet<u64>) -> Vec<Run> {
        let mut left: Vec<&TableFile> = Vec::new();
        let mut runs = Vec::new();
        for run in &self.runs[0] {
            let is_free =
                |table: &&TableFile| !avoided.contains(&table.number()) && !left.iter().any(|it| it.meets(table));
            let (free, others): (Vec<_>, Vec<_>) = run.iter().partition(is_free);
            left.extend(others);
            runs.extend((!free.is_empty()).then(|| free.into_iter().cloned().collect()));
        }
        runs
    }
}
