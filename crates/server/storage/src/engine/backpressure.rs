//! Write stalls: when writers must slow down or wait because flushes or compactions fall behind.
//!
//! One compaction of a large tree can take longer than a request timeout. Writers are therefore delayed more and more
//! as level 0 fills up, so that its remaining runs last until the compaction ends, instead of being stopped at once.

use std::sync::atomic::Ordering;
use std::time::Duration;

use base::Fault;
use bytes::Bytes;
use lsm_tree::AbstractTree;
use mvcc::Batch;

use super::store::Store;
use crate::disk::disk_full;

/// Runs in level 0 that show that compaction falls behind, and that it is far behind.
const LEVEL0_RUNS_HIGH: usize = 80;
const LEVEL0_RUNS_FULL: usize = 144;
/// The runs up to which level 0 grows while compactions have no disk space. Further rows stay in memory and in the log.
pub(super) const LEVEL0_RUNS_MAX: usize = 216;
/// The tree stores the number of runs in one byte, and cannot be opened if there are more. Those beyond
/// [`LEVEL0_RUNS_MAX`] are for the deletions that make a reclamation fit.
pub(super) const LEVEL0_RUNS_STORABLE: usize = u8::MAX as usize;
/// The total delay of the writes that fill one buffer, at [`LEVEL0_RUNS_HIGH`].
const BUFFER_DELAY: Duration = Duration::from_millis(50);
/// That delay doubles with this many further runs.
const RUNS_PER_DOUBLING: f64 = 4.0;
/// The limit of that delay, so that small writes stay fast while large ones are slowed down.
const BUFFER_DELAY_MAX: Duration = Duration::from_secs(10);
/// The longest delay of one write: well below a request timeout, since a request may wait for the previous write too.
const WRITE_DELAY_MAX: Duration = Duration::from_secs(2);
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
        let is_full = sealed > self.options.sealed_max || self.is_level0_full();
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

    /// Counts the rows of a batch towards the next delay. A command that deletes or replaces values writes them again
    /// as history, so its own size says little.
    pub(super) fn charge(&self, batch: &Batch) {
        if self.level0_runs.load(Ordering::Relaxed) >= LEVEL0_RUNS_HIGH {
            let sizes = batch.rows.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len));
            self.undelayed_bytes.fetch_add(sizes.sum(), Ordering::Relaxed);
        }
    }

    pub(super) fn take_write_delay(&self) -> Duration {
        let buffers = self.undelayed_bytes.swap(0, Ordering::Relaxed) as f64 / self.options.memtable_bytes as f64;
        let delay = delay(self.level0_runs.load(Ordering::Relaxed), buffers);
        // Without disk space no compaction would end the delays.
        if delay.is_zero() || self.disk_full.is_short() { Duration::ZERO } else { delay }
    }

    pub(super) fn is_compaction_behind(&self) -> bool {
        self.level0_runs.load(Ordering::Relaxed) >= self.urgent_runs.load(Ordering::Relaxed)
            || self.disk_full.is_short()
    }

    pub(super) fn is_level0_full(&self) -> bool {
        self.level0_runs.load(Ordering::Relaxed) >= LEVEL0_RUNS_FULL
    }

    /// Fails as a full disk does if level 0 has `runs_max` runs: writers get that far only while nothing can be
    /// compacted. The caller holds the lock of the flusher until it has added its run.
    pub(super) fn check_level0(&self, operation: &'static str, runs_max: usize) -> Result<(), Fault> {
        let runs = self.tree().l0_run_count();
        if runs < runs_max {
            return Ok(());
        }
        let detail = format!(
            "({runs} runs of tables wait for a compaction); free space on this file system, or delete keys and compact \
             history"
        );
        Err(disk_full(operation, self.place(), &detail))
    }

    /// Buffers take more memory than was granted.
    pub(super) fn overfull(&self) -> bool {
        self.sealed_count() > self.options.sealed_max + 1 && !self.disk_full.is_short()
    }
}

/// The delay of a write that fills this fraction of a buffer, while level 0 has `runs`.
fn delay(runs: usize, buffers: f64) -> Duration {
    let Some(excess) = runs.min(LEVEL0_RUNS_FULL).checked_sub(LEVEL0_RUNS_HIGH) else { return Duration::ZERO };
    let buffer_delay = BUFFER_DELAY.mul_f64((excess as f64 / RUNS_PER_DOUBLING).exp2()).min(BUFFER_DELAY_MAX);
    buffer_delay.mul_f64(buffers).min(WRITE_DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_stretch_the_last_runs_over_a_long_compaction() {
        // The worst case: each write fills a whole buffer.
        let per_run = |runs| delay(runs, 1.0);
        assert_eq!(per_run(LEVEL0_RUNS_HIGH - 1), Duration::ZERO);
        let delays: Vec<Duration> = (LEVEL0_RUNS_HIGH..LEVEL0_RUNS_FULL).map(per_run).collect();
        assert!(delays.is_sorted(), "{delays:?}");
        assert!(delays.iter().sum::<Duration>() > Duration::from_secs(90), "{delays:?}");
        assert_eq!(delay(usize::MAX, 1000.0), WRITE_DELAY_MAX);
        assert!(delay(usize::MAX, 1e-4) < Duration::from_millis(2));
    }
}
