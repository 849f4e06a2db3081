//! The settings by which the planner splits and merges partitions. `layout::ranges` applies them.

use std::time::Duration;

const SPLIT_BYTES_MIN: u64 = 1024;
const MERGE_AFTER_MIN: Duration = Duration::from_secs(1);
const MERGE_AFTER_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Load is averaged over this time, unless merges are even faster.
const LOAD_WINDOW: Duration = Duration::from_secs(60);
const LOAD_WINDOW_MIN: Duration = Duration::from_secs(4);

/// The thresholds of automatic splits and merges. Sizes are those of the current keys and values, without history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Auto {
    /// A larger partition is split.
    pub split_bytes: u64,
    /// A partition with fewer requests per second is not split for its load.
    pub split_rate: u64,
    /// A cluster with less data is not split only to give every node a share.
    pub spread_bytes: u64,
    /// How long two neighbours must be small and idle before they are merged.
    pub merge_after: Duration,
}

impl Default for Auto {
    fn default() -> Self {
        Self { split_bytes: 512 << 20, split_rate: 1000, spread_bytes: 1 << 20, merge_after: Duration::from_secs(3600) }
    }
}

impl Auto {
    /// The time over which load is averaged.
    #[must_use]
    pub fn load_window(&self) -> Duration {
        self.merge_after.clamp(LOAD_WINDOW_MIN, LOAD_WINDOW)
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.split_bytes < SPLIT_BYTES_MIN {
            Err("--split-bytes is too small: use at least 1 KiB")
        } else if self.split_rate == 0 {
            Err("--split-rate is too small: use at least 1 request per second")
        } else if !(MERGE_AFTER_MIN..=MERGE_AFTER_MAX).contains(&self.merge_after) {
            Err("--merge-after is out of range: use 1 second to 365 days")
        } else {
            Ok(())
        }
    }
}
