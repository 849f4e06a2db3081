//! When the LSM tree compacts level 0, and the size of the tables that it writes.

use std::sync::Arc;

use lsm_tree::compaction::Leveled;

/// When disk space is low, the size of tables is divided by this.
const FRUGAL_TABLE_DIVISOR: u64 = 4;
/// Runs in level 0 that start a compaction. A read has to look at all of them.
const LEVEL0_RUNS: u8 = 8;
/// Runs in level 0 that start a compaction when current rows and leases are resident, so that only historical reads
/// search the runs. Each compaction rewrites the entire history, so half as many compactions are half the work.
const LEVEL0_RUNS_RESIDENT: u8 = 64;
/// Runs in level 0 that start a compaction once scans have spent as much on searching them as a compaction costs.
const LEVEL0_RUNS_SCANNED: u8 = 2;
/// Bytes that a compaction rewrites in about the time that a scan takes to seek in one run.
const BYTES_PER_SEEK: u64 = 2 << 10;

/// The compaction strategy for a tree whose current rows and leases are in memory, or are not. Scans have made
/// `extra_seeks` that a compaction of level 0 would have saved, and the tables take `disk_bytes`.
pub(super) fn strategy(resident: bool, extra_seeks: u64, disk_bytes: u64, table_bytes: u64) -> Arc<Leveled> {
    let runs = if extra_seeks > disk_bytes / BYTES_PER_SEEK {
        LEVEL0_RUNS_SCANNED
    } else if resident {
        LEVEL0_RUNS_RESIDENT
    } else {
        LEVEL0_RUNS
    };
    Arc::new(Leveled::default().with_l0_threshold(runs).with_table_target_size(table_bytes))
}

/// The strategy when the disk has no space for another copy of the tree: more work in all, but no piece needs more than
/// about a hundred megabytes of space.
pub(super) fn frugal_strategy(table_bytes: u64) -> Arc<Leveled> {
    Arc::new(
        Leveled::default().with_l0_threshold(LEVEL0_RUNS).with_table_target_size(table_bytes / FRUGAL_TABLE_DIVISOR),
    )
}
