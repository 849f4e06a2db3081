//! Reads single rows of a table, each of which stands for a stretch of its blocks.
//!
//! A stretch ends where the kind of row or the group changes. Its block, and the row in that, are chosen at random and
//! in proportion to their size, so that no pattern of deletions can bias a sum. The table's number is the seed.

use std::fs::File;

use base::Prng;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::table::{Block, BlockHandle, DataBlock, IndexBlock, KeyedBlockHandle};
use lsm_tree::{SeqNo, Slice, Table};
use mvcc::Space;

use super::TableFile;

/// A row, and the size of the stretch that it stands for.
pub(in crate::engine) struct Probe {
    pub(in crate::engine) key: Box<[u8]>,
    pub(in crate::engine) row: Found,
    pub(in crate::engine) disk_bytes: u64,
    /// See [`mvcc::quota`].
    pub(in crate::engine) quota_bytes: u64,
}

/// A version of a row.
#[derive(Clone, Copy)]
pub(in crate::engine) struct Found {
    pub(in crate::engine) seqno: SeqNo,
    pub(in crate::engine) is_deletion: bool,
}

/// The newest version of a row in a table.
pub(in crate::engine) fn find(table: &TableFile, key: &[u8]) -> lsm_tree::Result<Option<Found>> {
    let row = table.0.get(key, SeqNo::MAX, standard_bloom::Builder::get_hash(key))?;
    Ok(row.map(|row| Found { seqno: row.key.seqno, is_deletion: row.is_tombstone() }))
}

/// Like [`find`], with the value instead of the kind of row.
pub(in crate::engine) fn find_value(table: &TableFile, key: &[u8]) -> lsm_tree::Result<Option<(SeqNo, Slice)>> {
    let row = table.0.get(key, SeqNo::MAX, standard_bloom::Builder::get_hash(key))?;
    Ok(row.map(|row| (row.key.seqno, row.value)))
}

/// One row for about every `stretch_bytes` of a table, in key order. It reads the file itself, so that it displaces
/// nothing in the block cache.
pub(in crate::engine) fn probes(TableFile(table): &TableFile, stretch_bytes: u64) -> lsm_tree::Result<Vec<Probe>> {
    let file = File::open(&*table.path)?;
    let blocks = read_index(table, &file)?;
    let origin = |block: &KeyedBlockHandle| (block.end_key().first().copied(), Space::with(block.end_key()));
    let (mut prng, mut probes) = (Prng::new(table.id()), Vec::new());
    let (mut first, mut disk_bytes) = (0, 0);
    for (last, block) in blocks.iter().enumerate() {
        disk_bytes += u64::from(block.size());
        if disk_bytes < stretch_bytes && blocks.get(last + 1).is_some_and(|next| origin(next) == origin(block)) {
            continue;
        }
        let chosen = first + choose(&mut prng, blocks[first..=last].iter().map(|block| u64::from(block.size())));
        let previous = chosen.checked_sub(1).map_or(&[][..], |previous| blocks[previous].end_key());
        let data = Block::from_file(&file, *blocks[chosen].as_ref(), table.metadata.data_block_compression)?;
        if let Some((key, row, block_bytes)) = choose_row(&mut prng, &DataBlock::new(data), previous) {
            let quota_bytes = block_bytes * disk_bytes / u64::from(blocks[chosen].size());
            probes.push(Probe { key, row, disk_bytes, quota_bytes });
        }
        (first, disk_bytes) = (last + 1, 0);
    }
    Ok(probes)
}

/// The data blocks of a table.
pub(super) fn read_index(table: &Table, file: &File) -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
    let read = |handle: BlockHandle| -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
        let index = IndexBlock::new(Block::from_file(file, handle, table.metadata.index_block_compression)?);
        Ok(index.iter().map(|item| item.materialize(index.as_slice())).collect())
    };
    let top = read(table.regions.tli)?;
    if table.regions.index.is_none() {
        return Ok(top);
    }
    let mut blocks = Vec::new();
    for partition in top {
        blocks.extend(read(partition.into_inner())?);
    }
    Ok(blocks)
}

/// A row of a block that follows the key `previous`, and what the whole block counts towards the quota.
fn choose_row(prng: &mut Prng, block: &DataBlock, previous: &[u8]) -> Option<(Box<[u8]>, Found, u64)> {
    let rows: Vec<_> = block.iter().map(|item| item.materialize(block.as_slice())).collect();
    let previous_keys = std::iter::once(previous).chain(rows.iter().map(|row| &*row.key.user_key));
    let counts = rows.iter().zip(previous_keys).map(|(row, previous)| match row.is_tombstone() {
        // A compaction keeps several versions of a row if a view was older than they are.
        false if *row.key.user_key != *previous => mvcc::quota::row_bytes(previous, &row.key.user_key, &row.value),
        _ => 0,
    });
    let counts: Vec<u64> = counts.collect();
    let total = counts.iter().sum();
    let row = rows.get(choose(prng, counts.iter().map(|count| if total == 0 { 1 } else { *count })))?;
    Some((Box::from(&*row.key.user_key), Found { seqno: row.key.seqno, is_deletion: row.is_tombstone() }, total))
}

/// A position, with a probability that is proportional to its weight.
fn choose(prng: &mut Prng, mut weights: impl Iterator<Item = u64> + Clone) -> usize {
    let (target, mut sum) = (prng.below(weights.clone().sum::<u64>().max(1)), 0);
    let is_reached = |weight| {
        sum += weight;
        sum > target
    };
    weights.position(is_reached).unwrap_or(0)
}
