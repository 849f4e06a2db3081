//! Write stalls: when writers must slow down or wait because flushes or compactions fall behind.

use std::sync::atomic::Ordering;

use super::store::Store;

/// Runs in level 0 that show that compaction falls behind, and that it is far behind.
const LEVEL0_RUNS_HIGH: usize = 80;
const LEVEL0_RUNS_FULL: usize = 112;
/// Sealed buffers that may wait in memory for space on the disk.
const SEALED_MAX_ON_FULL_DISK: usize = 32;

/// Backpressure: whether writers should slow down.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Pressure {
    /// No backpressure.
    None,
    /// Flushes or compactions fall behind: propose less.
    High,
    /// They are far behind: the next write may have to flush itself.
    Full,
}

impl Store {
    pub(super) fn pressure(&self) -> Pressure {
        let (sealed, runs) = (self.sealed_count(), self.level0_runs.load(Ordering::Relaxed));
        let is_full = sealed > self.options.sealed_max || runs >= LEVEL0_RUNS_FULL;
        if is_full && self.disk_full.is_short() && sealed <= SEALED_MAX_ON_FULL_DISK {
            // Waiting would not help, and reads wait for what was written before them.
            Pressure::High
        } else if is_full {
            Pressure::Full
        } else if sealed == self.options.sealed_max || runs >= LEVEL0_RUNS_HIGH {
            Pressure::High
        } else {
            Pressure::None
        }
    }

    /// Buffers take more memory than was granted.
    pub(super) fn overfull(&self) -> bool {
        self.sealed_count() > self.options.sealed_max + 1 && !self.disk_full.is_short()
    }
}
