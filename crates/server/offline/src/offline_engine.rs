//! An engine without background threads, for commands that fill a store offline.
//!
//! Invariant: a write returns only when no full write buffer is left, so memory does not grow with the data.

use std::ops::Deref;
use std::path::PathBuf;

use base::Fault;
use mvcc::{Batch, Engine, View};
use storage::{EngineOptions, LsmEngine};

/// Larger than a member's write buffer: compactions take most of the time of a restore, and this makes them rarer.
const MEMTABLE_BYTES: u64 = 16 << 20;

/// An engine whose writer also flushes and compacts.
pub(crate) struct OfflineEngine(LsmEngine);

impl OfflineEngine {
    /// Opens or creates the engine in the directory `root`.
    pub(crate) fn open(root: impl Into<PathBuf>) -> Result<Self, Fault> {
        let options = EngineOptions { memtable_bytes: MEMTABLE_BYTES, pauses_flushes: false, ..Default::default() };
        LsmEngine::open(root, options).map(Self)
    }
}

impl Deref for OfflineEngine {
    type Target = LsmEngine;

    fn deref(&self) -> &LsmEngine {
        &self.0
    }
}

impl Engine for OfflineEngine {
    fn view(&self) -> Box<dyn View> {
        self.0.view()
    }

    fn write(&self, batch: Batch) -> Result<(), Fault> {
        self.0.write(batch)?;
        if self.0.wants_maintenance() {
            while self.0.maintain()? {}
        }
        Ok(())
    }
}
