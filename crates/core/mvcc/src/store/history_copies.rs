//! Copies the versions that a large delete removes to history, ahead of its batch and a few at a time.
//!
//! ```text
//! copy ─ copy ─ ... ─ copy ─► batch: deletes the current rows; writes tombstones, events, the state and the mark
//! ```
//! Invariant: until the batch is written, each copy is the history row of a version that is still current. No read or
//! hash depends on such a row, so the delete is atomic. After a crash, the replayed entry writes the same rows again.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use base::Fault;
use base::limits::APPLY_BYTES_MAX;
use bytes::Bytes;

use crate::store::engine::{Batch, Engine, View};
use crate::store::{keys, rows};

/// The history rows that a batch has left out; see [`Apply::defer_history`](crate::Apply::defer_history).
#[derive(Debug)]
#[must_use = "the copies have to be written before their batch"]
pub struct HistoryCopies(pub(super) BTreeSet<Bytes>);

impl HistoryCopies {
    /// Whether there are none, as in nearly all batches.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes the rows to the engine that is about to get their batch. `pause` is called before each write, and may
    /// wait for the engine's flushes. If it breaks, so does this, and the batch must not be written.
    ///
    /// # Errors
    /// [`Fault`] of the engine. The batch must not be written then.
    pub fn write(mut self, engine: &dyn Engine, pause: &dyn Fn() -> ControlFlow<()>) -> Result<ControlFlow<()>, Fault> {
        while !self.is_empty() {
            if pause().is_break() {
                return Ok(ControlFlow::Break(()));
            }
            // A view for each batch, because a single one would keep everything that compactions replace meanwhile.
            let batch = self.take_batch(&*engine.view())?;
            engine.write(batch)?;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Like [`Self::write`], without pauses.
    ///
    /// # Errors
    /// [`Fault`] of the engine. The batch must not be written then.
    pub fn write_all(self, engine: &dyn Engine) -> Result<(), Fault> {
        self.write(engine, &|| ControlFlow::Continue(())).map(drop)
    }

    fn take_batch(&mut self, view: &dyn View) -> Result<Batch, Fault> {
        let mut batch = Batch::default();
        let mut bytes = 0;
        while bytes < APPLY_BYTES_MAX
            && let Some(row_key) = self.0.pop_first()
        {
            let row = original(view, &row_key)?;
            bytes += row_key.len() + row.len();
            batch.rows.push((row_key, Some(row)));
        }
        Ok(batch)
    }
}

/// The current row of which the history row under `row_key` is a copy.
pub(super) fn original(view: &dyn View, row_key: &Bytes) -> Result<Bytes, Fault> {
    let version = keys::read_history(row_key)?;
    if let Some(row) = view.get(&keys::current(&version.key))?
        && rows::read_header(&row)?.modified == version.revision
    {
        return Ok(row);
    }
    let detail = format!("its version of revision {} has vanished while it was being deleted", version.revision);
    Err(Fault::corrupt(format!("key {:?}", version.key), detail))
}
