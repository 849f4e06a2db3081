//! Builds a second tree from the rows of a snapshot, in key order, to replace the current tree, or the rows that the
//! snapshot's group has in it.
//!
//! The rows go straight into compressed tables, which the tree gets together at the end. So the cost of a row does not
//! depend on how many came before it.

use std::sync::Arc;

use base::Fault;
use bytes::Bytes;
use kernel::Mark;
use mvcc::{Batch, Engine, Space, View};

use super::MARK_KEY;
use super::blobs::Update;
use super::compaction_strategy::grown_table_bytes;
use super::config::Caches;
use super::internals::{Format, Row, TableWriter, row_bytes};
use super::new_tables::{NewTables, write_gently};
use super::store::{Store, check_rows};

/// The name of this work in faults.
const OPERATION: &str = "install";
/// Rows written at a time.
const BATCH_BYTES: usize = 1 << 20;

/// Takes rows in ascending key order. Dropped unfinished, it leaves nothing behind.
pub struct EngineBuilder {
    /// Whose snapshot it is. The rows are kept under the keys that they have in a store of their own.
    space: Space,
    writer: TableWriter,
    store: Store,
    /// The index of the blobs, which follows all other rows.
    index_rows: Vec<Row>,
    last: Option<Bytes>,
    batch: Batch,
    batch_bytes: usize,
    /// The size of the rows in the tables so far.
    written_bytes: u64,
}

/// A complete tree that waits for [`super::LsmEngine::install`]. Until then it is an engine with the store of its
/// group, to which later commands can be applied. Dropped, it leaves nothing behind.
pub struct Built {
    pub(super) space: Space,
    store: Arc<Store>,
}

impl Built {
    /// Makes everything that was written to it durable.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn flush(&self) -> Result<(), Fault> {
        self.store.seal();
        self.store.flush()?;
        assert!(!self.store.has_sealed(), "the tree is flushed");
        Ok(())
    }

    /// From here on the files stay, whatever happens: the pointer may name them.
    pub(super) fn into_store(self, caches: &Caches) -> Result<Store, Fault> {
        self.flush()?;
        self.store.reopen(caches)
    }

    /// The rows, to be copied. The files are removed with the last view.
    pub(super) fn into_source(self) -> Arc<Store> {
        self.store
    }
}

impl Engine for Built {
    fn view(&self) -> Box<dyn View> {
        Box::new(Arc::clone(&self.store).view())
    }

    /// No other thread maintains this tree, so its writer does.
    fn write(&self, batch: Batch) -> Result<(), Fault> {
        self.store.write(batch)?;
        if self.store.has_sealed() {
            self.store.flush()?;
            while self.store.compact()? {}
        }
        Ok(())
    }

    fn space(&self) -> Space {
        self.space
    }
}

impl EngineBuilder {
    pub(super) fn new(space: Space, store: Store) -> Self {
        store.doom();
        Self {
            space,
            writer: TableWriter::new(store.tree(), Format::Compressed),
            store,
            index_rows: Vec::new(),
            last: None,
            batch: Batch::default(),
            batch_bytes: 0,
            written_bytes: 0,
        }
    }

    /// Adds rows; keys must ascend over all calls. The mark row, if it is among them, is left out: [`Self::finish`]
    /// writes it.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if the order is broken, or for a row that the group cannot have: the rows come from another
    /// node. [`Fault::Io`].
    pub fn ingest(&mut self, rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> Result<(), Fault> {
        for (key, value) in rows {
            if self.last.as_ref().is_some_and(|last| *last >= key) {
                return Err(Fault::corrupt(
                    "a snapshot that is being received",
                    format!("row {key:?} does not follow {:?}", self.last),
                ));
            }
            self.space.check(&key)?;
            self.last = Some(key.clone());
            if key == MARK_KEY {
                continue;
            }
            self.batch_bytes += key.len() + value.len();
            self.batch.rows.push((key, Some(value)));
            if self.batch_bytes >= BATCH_BYTES {
                self.write()?;
            }
        }
        Ok(())
    }

    /// A failure loses rows, so every later call fails too.
    fn write(&mut self) -> Result<(), Fault> {
        self.store.check_usable()?;
        self.write_batch().map_err(|fault| self.store.failed.get_or_init(|| fault).clone())
    }

    fn write_batch(&mut self) -> Result<(), Fault> {
        let store = &self.store;
        let batch = std::mem::take(&mut self.batch);
        check_rows(&store.blobs, &batch)?;
        store.disk_full.check(OPERATION, std::mem::take(&mut self.batch_bytes) as u64)?;
        let table_bytes = grown_table_bytes(self.written_bytes, store.options.table_bytes);
        let seqno = store.seqno.next();
        let mut blobs = Update::new(&store.blobs);
        for (key, value) in &batch.rows {
            let row = blobs.row((&key[..], seqno, value.as_deref()))?;
            self.written_bytes += row_bytes(&row) as u64;
            write_gently(store, &mut self.writer, row, table_bytes).map_err(|error| store.fault(OPERATION, &error))?;
        }
        self.index_rows.extend(blobs.index_rows());
        blobs.sync()?;
        // The tables are not registered yet, but the tree is only used if they all are.
        blobs.commit();
        Ok(())
    }

    fn register_tables(&mut self) -> Result<(), Fault> {
        let store = &self.store;
        let fault = |error| store.fault(OPERATION, &error);
        let table_bytes = grown_table_bytes(self.written_bytes, store.options.table_bytes);
        for row in std::mem::take(&mut self.index_rows) {
            write_gently(store, &mut self.writer, row, table_bytes).map_err(fault)?;
        }
        let tables = self.writer.finish().map_err(fault)?;
        store.fill(NewTables { tables, blobs: Update::new(&store.blobs) })
    }

    /// The disk space that the rows so far take. Those that are not written yet count in full.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.writer.disk_bytes() + self.store.blobs.bytes() + self.batch_bytes as u64
    }

    /// The last key received, after which an interrupted transfer resumes.
    #[must_use]
    pub const fn last(&self) -> Option<&Bytes> {
        self.last.as_ref()
    }

    /// Writes the mark and makes the tree durable.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn finish(mut self, mark: &Mark) -> Result<Built, Fault> {
        self.write()?;
        self.register_tables()?;
        let mut row = Vec::new();
        kernel::wire::encode_mark(mark, &mut row);
        self.store.write(Batch { rows: vec![(Bytes::from_static(MARK_KEY), Some(row.into()))] })?;
        let built = Built { space: self.space, store: Arc::new(self.store) };
        built.flush()?;
        Ok(built)
    }
}
