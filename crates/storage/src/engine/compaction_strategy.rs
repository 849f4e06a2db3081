//! When the LSM tree compacts level 0, and the size of the tables that it writes.
//!
//! The library lets level 1 grow to the size of a table times the runs that start a compaction of level 0. Each such
//! compaction rewrites all of level 1, so a large tree collects more runs, and has smaller tables.

use std::sync::Arc;

use lsm_tree::compaction::Leveled;

/// When disk space is low, the size of tables is divided by this.
const FRUGAL_TABLE_DIVISOR: u64 = 4;
/// No compaction writes more than about this many full tables.
pub(super) const COMPACTED_TABLES_MAX: u64 = 64;
/// Runs in level 0 that start a compaction. A read has to look at all of them.
const LEVEL0_RUNS: u8 = 8;
/// The same for trees above these numbers of full tables, the largest first.
const LEVEL0_RUNS_LARGE: [(u64, u8); 2] = [(24, 32), (8, 16)];
/// Runs in level 0 that start a compaction when current rows and leases are resident, so that only historical reads
/// search the runs. Each compaction rewrites the entire history, so half as many compactions are half the work.
const LEVEL0_RUNS_RESIDENT: u8 = 64;
/// Runs in level 0 that start a compaction of a small tree once scans have spent as much on searching them as a
/// compaction costs. A large tree then uses [`LEVEL0_RUNS`], so that its levels keep their sizes.
const LEVEL0_RUNS_SCANNED: u8 = 2;
/// Bytes that a compaction rewrites in about the time that a scan takes to seek in one run.
const BYTES_PER_SEEK: u64 = 2 << 10;
/// The size of a level, divided by that of the one above it.
const LEVEL_RATIO: f32 = 4.0;

/// The compaction strategy for a tree whose current rows and leases are in memory, or are not. Scans have made
/// `extra_seeks` that a compaction of level 0 would have saved, and the tables take `disk_bytes`.
pub(super) fn strategy(resident: bool, extra_seeks: u64, disk_bytes: u64, table_bytes: u64) -> Arc<Leveled> {
    let usual = usual_runs(disk_bytes, table_bytes);
    let (runs, table_bytes) = if extra_seeks > disk_bytes / BYTES_PER_SEEK {
        (if usual > LEVEL0_RUNS { LEVEL0_RUNS } else { LEVEL0_RUNS_SCANNED }, table_bytes)
    } else if resident {
        (LEVEL0_RUNS_RESIDENT, table_bytes)
    } else {
        (usual, table_bytes / u64::from(usual / LEVEL0_RUNS))
    };
    let strategy = Leveled::default().with_l0_threshold(runs).with_table_target_size(table_bytes);
    Arc::new(strategy.with_level_ratio_policy(vec![LEVEL_RATIO]))
}

/// The strategy when the disk has no space for the largest compaction: more work in all, but no piece needs more than
/// about a hundred megabytes of space.
pub(super) fn frugal_strategy(table_bytes: u64) -> Arc<Leveled> {
    let table_bytes = table_bytes / FRUGAL_TABLE_DIVISOR;
    Arc::new(Leveled::default().with_l0_threshold(LEVEL0_RUNS).with_table_target_size(table_bytes))
}

/// Runs in level 0 at which a compaction must not be slowed down.
pub(super) fn urgent_runs(disk_bytes: u64, table_bytes: u64) -> usize {
    usize::from(usual_runs(disk_bytes, table_bytes) + LEVEL0_RUNS)
}

fn usual_runs(disk_bytes: u64, table_bytes: u64) -> u8 {
    let large = LEVEL0_RUNS_LARGE.into_iter().find(|(tables, _)| disk_bytes > tables * table_bytes);
    large.map_or(LEVEL0_RUNS, |(_, runs)| runs)
}
