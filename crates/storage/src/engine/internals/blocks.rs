//! Reads a table block by block from its file, and continues after a damaged block.
//!
//! Invariant: every row of the table is either returned, or lies in a range that is reported as lost. Only damage makes
//! a range lost; any other failure is an error.

use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::coding::Decode as _;
use lsm_tree::table::block::decoder::ParsedItem;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block as RawBlock, DataBlock, Writer};
use lsm_tree::{Cache, Checksum, CompressionType, Table};

use super::probes::read_index;
use super::{KeyRange, Row, TableFile, only};
use crate::engine::config::is_damage;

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

fn rows_of(block: RawBlock) -> Vec<Row> {
    let block = DataBlock::new(block);
    block.iter().map(|item| item.materialize(block.as_slice())).collect()
}

/// Reads all that the tree may read of a table when it is opened.
pub(in crate::engine) fn open_table(path: &Path) -> lsm_tree::Result<()> {
    let cache = Arc::new(Cache::with_capacity_bytes(0));
    let open = || Table::recover(path.to_owned(), Checksum::from_raw(0), 0, 0, cache, None, true, true);
    // The library decodes the end of a table before it verifies its checksum.
    catch_unwind(AssertUnwindSafe(open)).map_err(|_| lsm_tree::Error::Unrecoverable)?.map(drop)
}

/// Replaces a table that cannot be opened with a new file of its rows. Fails unless all its data blocks are intact.
/// Other links to the old file are not affected, and the list of tables keeps the old checksum.
pub(in crate::engine) fn rebuild_table(path: &Path, number: u64) -> lsm_tree::Result<()> {
    let mut file = File::open(path)?;
    let draft = path.with_extension("rebuilt");
    let mut writer = Writer::new(draft.clone(), number, 0)?;
    loop {
        let start = SeekFrom::Start(file.stream_position()?);
        // The index follows the last data block.
        if Header::decode_from(&mut file)?.block_type != BlockType::Data {
            break;
        }
        file.seek(start)?;
        // No uncompressed block is valid LZ4: its first byte would refer to data before the start.
        let block = RawBlock::from_reader(&mut file, CompressionType::Lz4).or_else(|_| {
            file.seek(start)?;
            RawBlock::from_reader(&mut file, CompressionType::None)
        })?;
        rows_of(block).into_iter().try_for_each(|row| writer.write(row))?;
    }
    writer.finish()?;
    Ok(std::fs::rename(draft, path)?)
}
