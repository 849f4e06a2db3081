//! Reads single rows of a table, each of which stands for a stretch of its blocks.
//!
//! A stretch ends where the kind of row or the group changes. Its block, and the row in that, are chosen at random and
//! in proportion to their size, so that no pattern of deletions can bias a sum. The table's number is the seed.
//!
//! The index has only the compressed size of each block, which says little about its rows. So a block weighs at least
//! as much as a full one, and the estimates are scaled until they add up to the exact sizes of the table.

use std::fs::File;

use base::Prng;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::table::{Block, BlockHandle, DataBlock, IndexBlock, KeyedBlockHandle};
use lsm_tree::{SeqNo, Slice, Table};
use mvcc::Space;

use super::{BLOCK_BYTES, TableFile};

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

/// One row for about every `stretch_bytes` of [`TableFile::row_bytes_min`], in key order. It reads the file itself, so
/// that it displaces nothing in the block cache.
pub(in crate::engine) fn probes(table: &TableFile, stretch_bytes: u64) -> lsm_tree::Result<Vec<Probe>> {
    let file = File::open(table.path())?;
    let blocks = read_index(&table.0, &file)?;
    let origin = |block: &KeyedBlockHandle| (block.end_key().first().copied(), Space::with(block.end_key()));
    let weight_min = if table.is_compressed() { BLOCK_BYTES } else { 0 };
    let weight = |block: &KeyedBlockHandle| u64::from(block.size().max(weight_min));
    let mut prng = Prng::new(table.number());
    let mut probes = Vec::new();
    let mut estimated_data_bytes = 0;
    let mut first = 0;
    let mut stretch_weight = 0;
    for (last, block) in blocks.iter().enumerate() {
        stretch_weight += weight(block);
        if stretch_weight < stretch_bytes && blocks.get(last + 1).is_some_and(|next| origin(next) == origin(block)) {
            continue;
        }
        let chosen = first + choose(&mut prng, blocks[first..=last].iter().map(weight));
        let previous = chosen.checked_sub(1).map_or(&[][..], |previous| blocks[previous].end_key());
        let data = Block::from_file(&file, *blocks[chosen].as_ref(), table.0.metadata.data_block_compression)?;
        let for_stretch = |bytes: u64| scaled(bytes, stretch_weight, weight(&blocks[chosen]));
        estimated_data_bytes += for_stretch(u64::from(data.header.uncompressed_length));
        if let Some((key, row, quota_bytes)) = choose_row(&mut prng, &DataBlock::new(data), previous) {
            let disk_bytes = for_stretch(u64::from(blocks[chosen].size()));
            probes.push(Probe { key, row, disk_bytes, quota_bytes: for_stretch(quota_bytes) });
        }
        first = last + 1;
        stretch_weight = 0;
    }
    let data_bytes = table.read_data_bytes()?;
    let estimated_disk_bytes = probes.iter().map(|probe| probe.disk_bytes).sum();
    for probe in &mut probes {
        probe.disk_bytes = scaled(probe.disk_bytes, table.bytes(), estimated_disk_bytes);
        probe.quota_bytes = scaled(probe.quota_bytes, data_bytes, estimated_data_bytes);
    }
    Ok(probes)
}

fn scaled(bytes: u64, numerator: u64, denominator: u64) -> u64 {
    (u128::from(bytes) * u128::from(numerator) / u128::from(denominator.max(1))) as u64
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
