//! Thresholds of free space on this member's disks, and what each level allows.
//!
//! ```text
//! free space   an eighth of the disk, 256 MiB at most   writes that need space are refused, on all members
//!              a quarter of that                        the reserve is released; small writes are refused here, too
//! the reserve  a sixteenth of the disk, 32 MiB at most
//! ```
//! Invariant: reads, deletes, compaction, leases and elections continue at every level. `host::disk_thread`
//! measures the space, and `background::quota_alarm` raises the alarm.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use storage::FreeSpace;

/// The level of free disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceLevel {
    Ample,
    /// Enough to free space, not to store more.
    Low,
    /// Nearly exhausted.
    Short,
}

/// Writes are refused below this much free space, or below the disk's size divided by `LOW_PART` if that is less.
const LOW_BYTES: u64 = 256 << 20;
const LOW_PART: u64 = 8;
/// The reserve is released below the low threshold divided by this.
const SHORT_PART: u64 = 4;
/// The reserve: enough to write out what is in memory, and to compact what is left after a large delete.
const RESERVE_BYTES: u64 = 32 << 20;
const RESERVE_PART: u64 = 16;

/// The bound below which writes are refused, on a disk of this size.
pub(crate) fn low_bytes(total_bytes: u64) -> u64 {
    LOW_BYTES.min(total_bytes / LOW_PART)
}

/// The free space above the level at which writes are refused.
pub(crate) fn usable_bytes(space: FreeSpace) -> u64 {
    space.free_bytes.saturating_sub(low_bytes(space.total_bytes))
}

/// The size of the reserve on a disk of this size.
pub(crate) fn reserve_bytes(total_bytes: u64) -> u64 {
    RESERVE_BYTES.min(total_bytes / RESERVE_PART)
}

/// Whether a disk can hold the reserve and stay at the level at which everything is allowed.
pub(crate) fn fits_reserve(space: FreeSpace) -> bool {
    let low = low_bytes(space.total_bytes);
    space.free_bytes >= low + low / 4 + reserve_bytes(space.total_bytes)
}

/// The level of a disk whose previous level was `before`. Hysteresis prevents flapping: leaving a level takes somewhat
/// more than its threshold, plus the space for a reserve that was released.
pub(crate) fn space_level(before: SpaceLevel, space: FreeSpace, reserved_bytes: u64) -> SpaceLevel {
    let (low, reserve) = (low_bytes(space.total_bytes), reserve_bytes(space.total_bytes));
    let missing = reserve.saturating_sub(reserved_bytes);
    let bound = |space_level: SpaceLevel| match space_level {
        SpaceLevel::Ample => 0,
        SpaceLevel::Low if before >= SpaceLevel::Low => low + low / 4 + missing,
        SpaceLevel::Low => low,
        SpaceLevel::Short if before >= SpaceLevel::Short => low / SHORT_PART * 2,
        SpaceLevel::Short => low / SHORT_PART,
    };
    [SpaceLevel::Short, SpaceLevel::Low]
        .into_iter()
        .find(|space_level| space.free_bytes < bound(*space_level))
        .unwrap_or(SpaceLevel::Ample)
}

/// What the threads of this member know about its disks.
#[derive(Debug)]
pub struct DiskSpace {
    space_level: AtomicU8,
    log_waits: AtomicBool,
    /// The [`usable_bytes`] of the engine's disk, or the maximum if they are unknown.
    engine_bytes: AtomicU64,
}

impl Default for DiskSpace {
    fn default() -> Self {
        Self {
            space_level: AtomicU8::new(0),
            log_waits: AtomicBool::new(false),
            engine_bytes: AtomicU64::new(u64::MAX),
        }
    }
}

impl DiskSpace {
    /// The bytes that a delete may copy to history. A quarter of the usable space is left for compactions.
    pub(crate) fn copy_bytes_max(&self) -> u64 {
        self.engine_bytes.load(Ordering::Relaxed) / 4 * 3
    }

    /// Records the free space of the engine's disk.
    pub(crate) fn measured_engine(&self, space: FreeSpace) {
        self.engine_bytes.store(usable_bytes(space), Ordering::Relaxed);
    }

    /// The level of the fullest disk.
    pub(crate) fn space_level(&self) -> SpaceLevel {
        match self.space_level.load(Ordering::Relaxed) {
            0 => SpaceLevel::Ample,
            1 => SpaceLevel::Low,
            _ => SpaceLevel::Short,
        }
    }

    pub(crate) fn measured(&self, space_level: SpaceLevel) {
        self.space_level.store(space_level as u8, Ordering::Relaxed);
    }

    /// Records whether the log is blocked by a full disk.
    pub(crate) fn log_waits(&self, waits: bool) {
        self.log_waits.store(waits, Ordering::Relaxed);
    }

    /// Whether the log has space, so that this member can make new votes and entries durable.
    pub(crate) fn log_has_space(&self) -> bool {
        !self.log_waits.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_level_depends_on_free_space_and_the_previous_level() {
        use SpaceLevel::{Ample, Low, Short};
        // Size of the disk, free and reserved space, all in MiB.
        let table = [
            (100_000, 300, 32, Ample, Ample),
            (100_000, 255, 32, Ample, Low),
            (100_000, 63, 32, Ample, Short),
            (100_000, 319, 32, Low, Low),
            (100_000, 320, 32, Low, Ample),
            (100_000, 64, 0, Low, Low),
            (100_000, 63, 0, Low, Short),
            (100_000, 127, 0, Short, Short),
            (100_000, 128, 0, Short, Low),
            (100_000, 351, 0, Short, Low),
            (100_000, 352, 0, Short, Ample),
            (512, 64, 32, Ample, Ample),
            (512, 63, 32, Ample, Low),
            (512, 15, 32, Low, Short),
            (512, 0, 0, Short, Short),
            (512, 111, 0, Short, Low),
            (512, 112, 0, Short, Ample),
        ];
        for (total, free, reserved, before, expected) in table {
            let space = FreeSpace { free_bytes: free * MIB, total_bytes: total * MIB };
            let found = space_level(before, space, reserved * MIB);
            assert_eq!(found, expected, "{free} of {total} MiB, {reserved} reserved, {before:?} before");
        }
        assert_eq!((low_bytes(512 * MIB), reserve_bytes(512 * MIB)), (64 * MIB, 32 * MIB));
        let free = |free| FreeSpace { free_bytes: free * MIB, total_bytes: 512 * MIB };
        assert!(fits_reserve(free(112)) && !fits_reserve(free(111)));
    }

    #[test]
    fn the_measured_space_level_is_read_back() {
        let space = DiskSpace::default();
        assert!(space.space_level() == SpaceLevel::Ample && space.log_has_space());
        for space_level in [SpaceLevel::Low, SpaceLevel::Short, SpaceLevel::Ample] {
            space.measured(space_level);
            assert_eq!(space.space_level(), space_level);
        }
    }
}
