//! Reads a table block by block from its file, and continues after a damaged block.
//!
//! Invariant: every row of the table is either returned, or lies in a range that is reported as lost. Only damage makes
//! a range lost; any other failure is an error.

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::{Block as RawBlock, DataBlock};
use lsm_tree::{Cache, Checksum, Table};

use super::probes::read_index;
use super::{Row, TableFile};
use crate::engine::config::is_damage;
use crate::engine::key_ranges::{KeyRange, only};

/// A part of a table.
pub(in crate::engine) enum Block {
    /// The rows of an intact block, in order.
    Rows(Vec<Row>),
    /// The keys that one or more unreadable blocks may have had.
    Lost(KeyRange),
}

type Blocks<'a> = Box<dyn Iterator<Item = lsm_tree::Result<Block>> + 'a>;

/// The blocks of a table in order. With `within`, those that are outside that range may be left out.
pub(in crate::engine) fn blocks<'a>(table: &'a TableFile, within: Option<&'a KeyRange>) -> Blocks<'a> {
    let file = match File::open(table.path()) {
        Ok(file) => file,
        Err(error) => {
            let all = Bytes::copy_from_slice(table.first_key())..only(table.last_key()).end;
            return Box::new(std::iter::once(lost_if_damaged(error.into(), all)));
        }
    };
    let handles = match read_index(&table.0, &file) {
        Ok(handles) => handles,
        Err(error) if is_damage(&error) => return without_index(table, file),
        Err(error) => return Box::new(std::iter::once(Err(error))),
    };
    let mut start = Bytes::copy_from_slice(table.first_key());
    Box::new(handles.into_iter().filter_map(move |handle| {
        // A block may begin with older versions of the previous block's last key, which that block hides.
        let end = only(handle.end_key()).end;
        let range = std::mem::replace(&mut start, end.clone())..end;
        if within.is_some_and(|within| range.end <= within.start || range.start > within.end) {
            return None;
        }
        Some(match RawBlock::from_file(&file, *handle.as_ref(), table.0.metadata.data_block_compression) {
            Ok(block) => Ok(Block::Rows(rows_of(block))),
            Err(error) => lost_if_damaged(error, range),
        })
    }))
}

/// Follows the headers of the blocks. Everything from the first damaged one on is lost.
fn without_index(table: &TableFile, mut file: File) -> Blocks<'_> {
    let mut start = Some(Bytes::copy_from_slice(table.first_key()));
    Box::new((0..table.0.metadata.data_block_count).map_while(move |_| {
        let from = start.take()?;
        Some(match RawBlock::from_reader(&mut file, table.0.metadata.data_block_compression) {
            Ok(block) => {
                let rows = rows_of(block);
                start = Some(rows.last().map_or(from, |row| only(&row.key.user_key).end));
                Ok(Block::Rows(rows))
            }
            Err(error) => lost_if_damaged(error, from..only(table.last_key()).end),
        })
    }))
}

fn lost_if_damaged(error: lsm_tree::Error, range: KeyRange) -> lsm_tree::Result<Block> {
    if is_damage(&error) { Ok(Block::Lost(range)) } else { Err(error) }
}

pub(super) fn rows_of(block: RawBlock) -> Vec<Row> {
    let block = DataBlock::new(block);
    block.iter().map(|item| item.materialize(block.as_slice())).collect()
}

/// Reads all that the tree may read of a table when it is opened.
pub(in crate::engine) fn open_table(path: &Path) -> lsm_tree::Result<TableFile> {
    let cache = Arc::new(Cache::with_capacity_bytes(0));
    let open = || Table::recover(path.to_owned(), Checksum::from_raw(0), 0, 0, cache, None, true, true);
    // The library panics if the checksums match but the contents are invalid: a section is too large, or a property is
    // missing or has an unknown value.
    catch_unwind(AssertUnwindSafe(open)).map_err(|_| lsm_tree::Error::Unrecoverable)?.map(TableFile)
}
