//! Writes a run of tables, for flushes, compactions, slices and snapshots alike.
//!
//! Invariant: all versions of a row are in one table. The tree does not know the tables until they are added to it.

use std::path::PathBuf;

use lsm_tree::config::BloomConstructionPolicy;
use lsm_tree::table::Writer;
use lsm_tree::{Checksum, CompressionType, SeqNo, Slice, Table, Tree};

use super::{BLOCK_BYTES, Row, Run, TableFile, placeholder, row_bytes};
use crate::engine::early_writeback::{EarlyWriteback, TABLES};
use crate::engine::key_ranges::KeyRange;

/// Bits per row in bloom filters: about one false positive in a hundred.
const FILTER_BITS_PER_ROW: f32 = 10.0;

/// How a table is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum Format {
    /// For flushes, whose tables every read searches until they are rewritten: the index and filter stay in memory.
    Plain,
    /// The index and the filter are read in parts, through the block cache.
    Compressed,
}

/// Takes rows in order. It must not be used after an error.
pub(in crate::engine) struct TableWriter {
    tree: Tree,
    format: Format,
    unfinished: Option<Unfinished>,
    finished: Run,
    /// The caller reports each row to it, and thereby chooses how the work is paced.
    pub(in crate::engine) writeback: EarlyWriteback,
}

struct Unfinished {
    writer: Writer,
    number: u64,
    row_bytes: u64,
    last_key: Slice,
}

impl TableWriter {
    pub(in crate::engine) fn new(tree: &Tree, format: Format) -> Self {
        Self {
            tree: tree.clone(),
            format,
            unfinished: None,
            finished: Run::new(),
            writeback: EarlyWriteback::default(),
        }
    }

    /// Adds a row, to a new table if the last one has `table_bytes` before compression. Returns the size of the row.
    pub(in crate::engine) fn write(&mut self, row: Row, table_bytes: u64) -> lsm_tree::Result<usize> {
        let is_full = |table: &Unfinished| table.row_bytes >= table_bytes && table.last_key != row.key.user_key;
        if self.unfinished.as_ref().is_some_and(is_full) {
            self.finish_table()?;
        }
        if self.unfinished.is_none() {
            self.unfinished = Some(self.begin_table()?);
        }
        let table = self.unfinished.as_mut().expect("a table was begun");
        let bytes = row_bytes(&row);
        table.row_bytes += bytes as u64;
        table.last_key = row.key.user_key.clone();
        table.writer.write(row)?;
        Ok(bytes)
    }

    /// Returns the durable tables with the rows since the last call.
    pub(in crate::engine) fn finish(&mut self) -> lsm_tree::Result<Run> {
        self.finish_table()?;
        Ok(std::mem::take(&mut self.finished))
    }

    /// The size of the files since the last [`Self::finish`].
    pub(in crate::engine) fn disk_bytes(&self) -> u64 {
        let finished_bytes: u64 = self.finished.iter().map(TableFile::bytes).sum();
        let Some(table) = &self.unfinished else { return finished_bytes };
        // The size without compression errs on the safe side.
        finished_bytes + std::fs::metadata(self.path(table.number)).map_or(table.row_bytes, |file| file.len())
    }

    /// Writes a [`placeholder`] for rows that were not newer than `seqno`.
    pub(super) fn write_placeholder(&self, range: &KeyRange, seqno: SeqNo) -> lsm_tree::Result<TableFile> {
        let number = self.tree.table_id_counter.next();
        let checksum = placeholder::write(&self.path(number), number, range, seqno)?;
        self.open(number, checksum)
    }

    fn begin_table(&mut self) -> lsm_tree::Result<Unfinished> {
        let number = self.tree.table_id_counter.next();
        let path = self.path(number);
        self.writeback.follow(path.clone());
        let writer = match self.format {
            Format::Plain => Writer::new(path, number, 0)?,
            Format::Compressed => Writer::new(path, number, self.tree.config.level_count - 1)?
                .use_partitioned_index()
                .use_partitioned_filter()
                .use_data_block_compression(CompressionType::Lz4),
        };
        let filter = BloomConstructionPolicy::BitsPerKey(FILTER_BITS_PER_ROW);
        let writer = writer.use_data_block_size(BLOCK_BYTES).use_bloom_policy(filter);
        Ok(Unfinished { writer, number, row_bytes: 0, last_key: Slice::new(&[]) })
    }

    fn finish_table(&mut self) -> lsm_tree::Result<()> {
        if let Some(table) = self.unfinished.take()
            && let Some((number, checksum)) = table.writer.finish()?
        {
            self.finished.push(self.open(number, checksum)?);
        }
        Ok(())
    }

    fn path(&self, number: u64) -> PathBuf {
        self.tree.config.path.join(TABLES).join(number.to_string())
    }

    fn open(&self, number: u64, checksum: Checksum) -> lsm_tree::Result<TableFile> {
        let blocks = self.tree.config.cache.clone();
        let files = self.tree.config.descriptor_table.clone();
        let is_pinned = self.format == Format::Plain;
        Table::recover(self.path(number), checksum, 0, self.tree.id, blocks, files, is_pinned, is_pinned).map(TableFile)
    }
}
