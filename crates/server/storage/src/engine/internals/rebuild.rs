//! Reads and replaces the files of a tree that cannot be opened.
//!
//! Invariant: no existing table is changed, because a scratch copy shares its tables with the original.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use lsm_tree::coding::Decode as _;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, Writer};
use lsm_tree::{Checksum, CompressionType, Error, Table, Tree};

use super::blocks::rows_of;
use super::{Change, Levels, Row, TableFile, add_tables, rewrite, tree_row};
use crate::engine::config::is_damage;
use crate::engine::key_ranges::all;

/// What follows the number of a table in a list: the kind of checksum, the checksum, and a sequence number.
const ENTRY_REST_BYTES: usize = 1 + 16 + 8;

/// How much of a table could be read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum Rebuilt {
    Whole,
    /// The file is missing, or ends among its data blocks, as one does that was still being written.
    Truncated,
    /// The rows before the first damaged block.
    Damaged,
}

/// The numbers of the tables of each run in a verified list.
pub(in crate::engine) fn listed_runs(list: &Path) -> lsm_tree::Result<Vec<Vec<u64>>> {
    let archive = sfa::Reader::new(list)?;
    let section = &mut archive.toc().section(b"tables").ok_or(Error::Unrecoverable)?.buf_reader(list)?;
    let mut runs = Vec::new();
    for _level in 0..u8::from_le_bytes(read(section)?) {
        for _run in 0..u8::from_le_bytes(read(section)?) {
            let mut run = Vec::new();
            for _table in 0..u32::from_le_bytes(read(section)?) {
                run.push(u64::from_le_bytes(read(section)?));
                read::<ENTRY_REST_BYTES>(section)?;
            }
            runs.push(run);
        }
    }
    Ok(runs)
}

/// Replaces a table that cannot be opened with a new file of its first readable rows. The list of tables keeps the old
/// checksum. A table cannot be empty, so without any row it gets a deletion of `first_key`.
pub(in crate::engine) fn rebuild_table(path: &Path, number: u64, first_key: &[u8]) -> lsm_tree::Result<Rebuilt> {
    let mut rows = Vec::new();
    let rebuilt = match read_rows(path, &mut rows) {
        Ok(()) => Rebuilt::Whole,
        Err(Error::Io(error)) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::NotFound) => {
            Rebuilt::Truncated
        }
        Err(error) if is_damage(&error) => Rebuilt::Damaged,
        Err(error) => return Err(error),
    };
    if rows.is_empty() {
        rows.push(tree_row((first_key, 0, None)));
    }
    let draft = path.with_extension("rebuilt");
    let mut writer = Writer::new(draft.clone(), number, 0)?;
    for row in rows {
        writer.write(row)?;
    }
    writer.finish()?;
    fs::rename(draft, path)?;
    Ok(rebuilt)
}

/// Fills an empty tree with the rows of these tables. The version of a row with the highest sequence number counts.
pub(in crate::engine) fn merge_tables(tree: &Tree, tables: Vec<PathBuf>, table_bytes: u64) -> lsm_tree::Result<()> {
    // Their numbers recur in the tree, so the caches must take them for those of another.
    let other_tree = !tree.id;
    let mut runs = Vec::new();
    for path in tables {
        let blocks = tree.config.cache.clone();
        let files = tree.config.descriptor_table.clone();
        let table = Table::recover(path, Checksum::from_raw(0), 0, other_tree, blocks, files, false, false)?;
        runs.push(vec![TableFile(table)]);
    }
    let merged = rewrite(tree, &Levels { runs: vec![runs] }, Change::Merge(&all()), table_bytes)?;
    add_tables(tree, merged.tables(), 0)
}

/// Follows the headers of the data blocks. They end where the file's directory says, or else at the index.
fn read_rows(path: &Path, rows: &mut Vec<Row>) -> lsm_tree::Result<()> {
    let mut file = File::open(path)?;
    let directory = sfa::Reader::new(path).ok();
    let end = directory.and_then(|directory| directory.toc().section(b"data").map(|section| section.len()));
    loop {
        let start = file.stream_position()?;
        if Some(start) == end || Header::decode_from(&mut file)?.block_type != BlockType::Data {
            return Ok(());
        }
        let mut read_as = |compression| {
            file.seek(SeekFrom::Start(start))?;
            Block::from_reader(&mut file, compression)
        };
        // No uncompressed block is valid LZ4: its first byte would refer to data before the start.
        let block = read_as(CompressionType::Lz4).or_else(|_| read_as(CompressionType::None))?;
        rows.extend(rows_of(block));
    }
}

fn read<const BYTES: usize>(reader: &mut dyn Read) -> std::io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}
