//! Estimates how much of a tree's tables each group takes, from the block indexes of the tables.
//!
//! A block counts for the group of its last row, so the error is at most one block for each kind of row and table.
//! Tables never change, so each index is read once.

use std::collections::BTreeMap;
use std::fs::File;

use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::{Block, BlockHandle, IndexBlock, KeyedBlockHandle};
use lsm_tree::{AbstractTree, Table, TableId, Tree};
use mvcc::Space;
use parking_lot::Mutex;

/// Bytes of tables, by group.
pub type GroupBytes = BTreeMap<Space, u64>;

/// The sizes in the tables that a tree had at the last measurement.
#[derive(Default)]
pub(super) struct GroupSizes(Mutex<BTreeMap<TableId, GroupBytes>>);

impl GroupSizes {
    pub(super) fn measure(&self, tree: &Tree) -> lsm_tree::Result<GroupBytes> {
        let mut known = self.0.lock();
        let mut before = std::mem::take(&mut *known);
        let mut total = GroupBytes::new();
        // The version keeps its files from being removed.
        let version = tree.current_version();
        for table in version.iter_tables() {
            let sizes = before.remove(&table.id()).map_or_else(|| read_sizes(table), Ok)?;
            for (space, bytes) in &sizes {
                *total.entry(*space).or_default() += bytes;
            }
            known.insert(table.id(), sizes);
        }
        Ok(total)
    }
}

/// Reads the index from the file, so that it displaces nothing in the block cache.
fn read_sizes(table: &Table) -> lsm_tree::Result<GroupBytes> {
    let range = &table.metadata.key_range;
    if Space::with(range.min()).is_first() {
        // The rows of group 0 follow those of all other groups.
        return Ok(GroupBytes::from([(Space::FIRST, table.metadata.file_size)]));
    }
    let file = File::open(&*table.path)?;
    let read = |handle: BlockHandle| -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
        let index = IndexBlock::new(Block::from_file(&file, handle, table.metadata.index_block_compression)?);
        Ok(index.iter().map(|item| item.materialize(index.as_slice())).collect())
    };
    let mut sizes = GroupBytes::new();
    for top in read(table.regions.tli)? {
        let is_partitioned = table.regions.index.is_some();
        for block in if is_partitioned { read(top.into_inner())? } else { vec![top] } {
            *sizes.entry(Space::with(block.end_key())).or_default() += u64::from(block.size());
        }
    }
    Ok(sizes)
}
