//! Builds a second tree from the rows of a snapshot, in key order, to replace the current tree, or the rows that the
//! snapshot's group has in it.

use std::sync::Arc;

use base::Fault;
use bytes::Bytes;
use kernel::Mark;
use mvcc::{Batch, Space};

use super::MARK_KEY;
use super::config::Caches;
use super::store::Store;

/// Rows written at a time.
const BATCH_BYTES: usize = 1 << 20;

/// Takes rows in ascending key order. Dropped unfinished, it leaves nothing behind.
pub struct EngineBuilder {
    /// Whose snapshot it is. The rows are kept under the keys that they have in a store of their own.
    space: Space,
    store: Store,
    last: Option<Bytes>,
    batch: Batch,
    batch_bytes: usize,
    row_bytes: u64,
}

/// A complete tree, durable, waiting for [`super::LsmEngine::install`]. Dropped, it leaves nothing behind.
pub struct Built {
    pub(super) space: Space,
    store: Box<Store>,
    row_bytes: u64,
}

/// The rows of a snapshot, to be copied into another tree.
pub(super) struct Source {
    pub(super) store: Arc<Store>,
    /// Their size without compression.
    pub(super) row_bytes: u64,
}

impl Built {
    /// From here on the files stay, whatever happens: the pointer may name them.
    pub(super) fn into_store(self, caches: &Caches) -> Result<Store, Fault> {
        self.store.reopen(caches)
    }

    /// The rows, to be copied. The files are removed with the last view.
    pub(super) fn into_source(self) -> Source {
        Source { store: Arc::new(*self.store), row_bytes: self.row_bytes }
    }
}

impl EngineBuilder {
    pub(super) fn new(space: Space, store: Store) -> Self {
        store.doom();
        Self { space, store, last: None, batch: Batch::default(), batch_bytes: 0, row_bytes: 0 }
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
                return Err(Fault::Corrupt {
                    place: "a snapshot that is being received".to_owned(),
                    detail: format!("row {key:?} does not follow {:?}", self.last),
                });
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

    fn write(&mut self) -> Result<(), Fault> {
        self.row_bytes += std::mem::take(&mut self.batch_bytes) as u64;
        self.store.write(std::mem::take(&mut self.batch))?;
        // The caller's maintenance thread does not know this tree. Rows arrive in order, so every flush is a run of its
        // own that only has to be moved down.
        if self.store.flush()? {
            while self.store.compact()? {}
        }
        Ok(())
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
        let mut row = Vec::new();
        kernel::wire::encode_mark(mark, &mut row);
        self.batch.rows.push((Bytes::from_static(MARK_KEY), Some(row.into())));
        self.write()?;
        self.store.seal();
        self.store.flush()?;
        assert!(!self.store.has_sealed(), "the tree is flushed");
        Ok(Built { space: self.space, store: Box::new(self.store), row_bytes: self.row_bytes })
    }
}
