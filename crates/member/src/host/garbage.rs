//! Decides when the rows that the sweep has deleted are worth a full compaction of the engine.
//!
//! The sweep only writes tombstones, and the engine compacts only as it is written to. Without this, an idle member
//! would keep the disk space of deleted history forever.
//!
//! Invariant: the compactions that it requests rewrite at most [`STORED_PER_DELETED_MAX`] times what was deleted.

use base::Fault;
use mvcc::{Batch, View};

/// Less history than this is not worth a compaction.
const DELETED_BYTES_MIN: u64 = 16 << 20;
const STORED_PER_DELETED_MAX: u64 = 4;
/// The rows of one step of the sweep that are read to estimate the size of all.
const SAMPLED_ROWS_MAX: usize = 16;

/// What the sweep has deleted since it last requested a full compaction.
#[derive(Default)]
pub(super) struct Garbage {
    bytes: u64,
    has_retired_rows: bool,
}

impl Garbage {
    /// Records a step of the sweep. `view` still has its rows.
    pub(super) fn add(&mut self, view: &dyn View, step: &Batch, is_retired: bool) -> Result<(), Fault> {
        self.has_retired_rows |= is_retired && !step.rows.is_empty();
        let stride = step.rows.len().div_ceil(SAMPLED_ROWS_MAX).max(1);
        for rows in step.rows.chunks(stride) {
            if let (key, None) = &rows[rows.len() / 2] {
                let value_bytes = view.get(key)?.map_or(0, |value| value.len());
                self.bytes += ((key.len() + value_bytes) * rows.len()) as u64;
            }
        }
        Ok(())
    }

    /// The state at a start, if a retired group 0 has this size. The member may have stopped before the compaction.
    pub(super) const fn with_retired(bytes: u64) -> Self {
        Self { bytes, has_retired_rows: bytes > 0 }
    }

    /// Whether it has deleted rows of a retired partition since [`Self::take_if_due`].
    pub(super) const fn has_retired_rows(&self) -> bool {
        self.has_retired_rows
    }

    /// Whether to compact an engine of `stored_bytes` now. If so, counting starts again.
    pub(super) fn take_if_due(&mut self, stored_bytes: u64) -> bool {
        let bytes_min = if std::mem::take(&mut self.has_retired_rows) { 0 } else { DELETED_BYTES_MIN };
        let is_due = self.bytes >= bytes_min.max(stored_bytes / STORED_PER_DELETED_MAX);
        if is_due {
            *self = Self::default();
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mvcc::{Engine, MemEngine};

    use super::*;

    #[test]
    fn a_compaction_is_due_once_a_quarter_of_a_large_engine_is_deleted() {
        let (engine, value) = (MemEngine::new(), Bytes::from(vec![0; 10_000]));
        let batch = |value: Option<&Bytes>| Batch {
            rows: (0..1000).map(|key| (Bytes::from(format!("h{key:04}")), value.cloned())).collect(),
        };
        engine.write(batch(Some(&value))).expect("a write");
        let mut garbage = Garbage::default();
        let mut is_due = |stored_bytes| {
            garbage.add(&*engine.view(), &batch(None), false).expect("a read");
            garbage.take_if_due(stored_bytes)
        };
        assert_eq!([0, 100_000_000, 100_000_000, 0].map(&mut is_due), [false, false, true, false]);
    }
}
