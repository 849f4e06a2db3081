//! Cuts the history of a source into [`ImportChanges`] of bounded size.
//!
//! Invariant: each batch begins where the one before it ends, and the first at the cursor that the batcher was given.

use base::Revision;
use base::limits::{IMPORT_BATCH_BYTES, IMPORT_EVENTS_MAX};

use super::{ImportChanges, ImportCursor, ImportEvent};

/// Collects events into batches.
#[derive(Debug)]
pub struct ImportBatcher {
    /// The position after the events that were pushed. It is below `batch.from` while events are skipped.
    position: ImportCursor,
    batch: ImportChanges,
    bytes: usize,
    events_max: usize,
}

impl ImportBatcher {
    /// For a store with this cursor. Push the events from the beginning of `cursor.revision + 1`: those that the store
    /// has are skipped. For a store that awaits the pairs below a compaction floor, push those first.
    #[must_use]
    pub fn new(cursor: ImportCursor) -> Self {
        let batch = ImportChanges { from: cursor, to: cursor, events: Vec::new() };
        Self { position: ImportCursor::after(cursor.revision), batch, bytes: 0, events_max: IMPORT_EVENTS_MAX }
    }

    /// Lowers the number of events in a batch, so that tests can split small revisions.
    #[must_use]
    pub fn with_events_max(self, events_max: usize) -> Self {
        Self { events_max: events_max.clamp(1, IMPORT_EVENTS_MAX), ..self }
    }

    /// Adds the next event. If it does not fit, the events before it are returned as a batch.
    #[must_use = "the batch has to be imported"]
    pub fn push(&mut self, event: ImportEvent) -> Option<ImportChanges> {
        self.complete(Revision(event.revision().0.saturating_sub(1)));
        let is_full = self.batch.events.len() >= self.events_max || self.bytes + event.bytes() > IMPORT_BATCH_BYTES;
        let full = if is_full && !self.batch.events.is_empty() { self.take() } else { None };
        if self.position >= self.batch.from {
            self.bytes += event.bytes();
            self.batch.events.push(event);
        }
        self.position.events = self.position.events.saturating_add(1);
        full
    }

    /// Records that all events up to `revision` were pushed. The last revision becomes visible only after this call.
    pub fn complete(&mut self, revision: Revision) {
        self.position = self.position.max(ImportCursor::after(revision));
    }

    /// Returns what was pushed or completed since the last batch, if anything.
    #[must_use = "the batch has to be imported"]
    pub fn take(&mut self) -> Option<ImportChanges> {
        if self.position <= self.batch.from {
            return None;
        }
        (self.batch.to, self.bytes) = (self.position, 0);
        let next = ImportChanges { from: self.position, to: self.position, events: Vec::new() };
        Some(std::mem::replace(&mut self.batch, next))
    }
}
