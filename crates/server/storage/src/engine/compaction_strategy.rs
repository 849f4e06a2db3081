//! Chooses the next compaction, and the size of the tables that it writes. See decision 0058.
//!
//! Below level 0, each level is one run, and empty levels do not count. Each compaction of level 0 rewrites all of
//! level 1, so a large tree collects more runs first. Sizes are without compression, unless they are called
//! `disk_bytes`.
//!
//! Invariant: each step moves rows down or reduces the number of tables, so a series of compactions ends.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

/// The levels that the library has below level 0.
const LEVELS_MAX: usize = 6;
/// A level with this many tables has tables of the configured size. One that is four times as large has twice as many,
/// of twice the size.
const LEVEL_TABLES: u64 = 128;
/// Tables are small if they are on average this many times smaller than those that are written for their level.
const SMALL_TABLE_DIVISOR: u64 = 3;
/// The small tables of a level are left alone unless it has more tables than this.
const JOINED_LEVEL_TABLES_MIN: usize = 64;
/// A compaction below level 0 takes about this many tables of the size that it writes.
const STEP_TABLES: u64 = 8;
/// A compaction takes at most this many tables of the configured size from level 0, which may hold a whole snapshot.
const COMPACTED_TABLES_MAX: u64 = 64;
/// When disk space is low: the tables of level 1 and of one compaction, and the ratio of the levels.
const FRUGAL_TABLES: u64 = 2;
const FRUGAL_LEVEL_RATIO: u64 = 10;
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
const LEVEL_RATIO: u64 = 4;

/// What the strategy knows of a table.
#[derive(Clone, Copy)]
pub(super) struct Extent<'a> {
    pub(super) number: u64,
    pub(super) first_key: &'a [u8],
    pub(super) last_key: &'a [u8],
    pub(super) bytes: u64,
}

/// Puts the rows of some tables into a level, where no other table is within their key range.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Step {
    pub(super) tables: BTreeSet<u64>,
    pub(super) destination: Destination,
    pub(super) method: Method,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Destination {
    /// A new level directly below level 0.
    NewLevel,
    /// The level at this position among those below level 0.
    Level(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Method {
    /// The tables do not overlap, and stay as they are.
    Move,
    Merge {
        table_bytes: u64,
    },
}

/// The shape that a tree should have.
#[derive(Clone, Copy)]
pub(super) struct Strategy {
    level0_tables: u8,
    level1_bytes: u64,
    table_bytes: u64,
    is_frugal: bool,
}

impl Strategy {
    /// For a tree whose current rows and leases are in memory, or are not. Scans have made `extra_seeks` that a
    /// compaction of level 0 would have saved, and the tables take `disk_bytes`.
    pub(super) fn new(resident: bool, extra_seeks: u64, disk_bytes: u64, table_bytes: u64) -> Self {
        let usual = usual_runs(disk_bytes, table_bytes);
        let (level0_tables, level1_tables) = if extra_seeks > disk_bytes / BYTES_PER_SEEK {
            let runs = if usual > LEVEL0_RUNS { LEVEL0_RUNS } else { LEVEL0_RUNS_SCANNED };
            (runs, runs)
        } else if resident {
            (LEVEL0_RUNS_RESIDENT, LEVEL0_RUNS_RESIDENT)
        } else {
            (usual, LEVEL0_RUNS)
        };
        Self { level0_tables, level1_bytes: u64::from(level1_tables) * table_bytes, table_bytes, is_frugal: false }
    }

    /// For a disk without space for the largest compaction: more work in all, but in pieces of a few tables.
    pub(super) const fn frugal(table_bytes: u64) -> Self {
        Self { level0_tables: LEVEL0_RUNS, level1_bytes: FRUGAL_TABLES * table_bytes, table_bytes, is_frugal: true }
    }

    /// The steps of the most urgent compaction; none if no compaction is due. `levels` are those below level 0.
    pub(super) fn choose(self, level0: &[Extent<'_>], levels: &[Vec<Extent<'_>>]) -> Vec<Step> {
        let sizes: Vec<u64> = levels.iter().map(|level| bytes_of(level)).collect();
        let missing = self.missing_levels(&sizes);
        let fullness = |level: usize| sizes[level] as f64 / self.capacity(missing + level) as f64;
        let overfull = (0..levels.len().saturating_sub(1)).filter(|level| fullness(*level) > 1.0);
        let fullest = overfull.max_by(|one, other| fullness(*one).total_cmp(&fullness(*other)));
        if level0.len() as f64 / f64::from(self.level0_tables) >= fullest.map_or(1.0, fullness) {
            let level1 = if missing == 0 { levels.first() } else { None };
            vec![self.compact_level0(level0, level1.map(Vec::as_slice))]
        } else if let Some(level) = fullest {
            vec![self.push_down(&levels[level], &levels[level + 1], Destination::Level(level + 1))]
        } else if self.is_frugal {
            Vec::new()
        } else {
            let mut joins = (0..levels.len()).rev().map(|level| self.join(&levels[level], Destination::Level(level)));
            joins.find(|steps| !steps.is_empty()).unwrap_or_default()
        }
    }

    /// The size of a level that has `depth` others between itself and level 0.
    fn capacity(self, depth: usize) -> u64 {
        let ratio = if self.is_frugal { FRUGAL_LEVEL_RATIO } else { LEVEL_RATIO };
        self.level1_bytes.saturating_mul(ratio.saturating_pow(depth as u32))
    }

    /// A tree whose last two levels are full gets a new level at the top, which raises the capacity of all others.
    fn missing_levels(self, sizes: &[u64]) -> usize {
        let is_full = |added: &usize| {
            sizes.iter().enumerate().rev().take(2).all(|(level, bytes)| *bytes > self.capacity(added + level))
        };
        (0..LEVELS_MAX.saturating_sub(sizes.len())).take_while(is_full).count()
    }

    /// The size of the tables for a level. Small ones in the upper levels let compactions skip more.
    fn table_bytes_in(self, level_bytes: u64) -> u64 {
        proportionate_table_bytes(level_bytes, self.table_bytes).max(self.table_bytes / 2)
    }

    /// Takes the oldest tables of level 0, which come last, and usually all of them.
    fn compact_level0(self, level0: &[Extent<'_>], level1: Option<&[Extent<'_>]>) -> Step {
        let bytes_max = self.table_bytes * if self.is_frugal { STEP_TABLES } else { COMPACTED_TABLES_MAX };
        let level0 = &level0[level0.len() - fitting(level0.iter().rev(), bytes_max)..];
        let destination = if level1.is_some() { Destination::Level(0) } else { Destination::NewLevel };
        let level1 = level1.unwrap_or_default();
        let first_key = level0.iter().map(|table| table.first_key).min().unwrap_or_default();
        let last_key = level0.iter().map(|table| table.last_key).max().unwrap_or_default();
        let tables = numbers(level0, &level1[overlapping(level1, first_key, last_key)]);
        let table_bytes = self.table_bytes_in(bytes_of(level0) + bytes_of(level1));
        Step { tables, destination, method: Method::Merge { table_bytes } }
    }

    /// Takes the adjacent tables of `upper` for which the least is written for each byte that moves down.
    fn push_down(self, upper: &[Extent<'_>], lower: &[Extent<'_>], destination: Destination) -> Step {
        let table_bytes = self.table_bytes_in(bytes_of(lower));
        let step_bytes = table_bytes * if self.is_frugal { FRUGAL_TABLES } else { STEP_TABLES };
        let overlaps: Vec<_> = upper.iter().map(|table| overlapping(lower, table.first_key, table.last_key)).collect();
        let mut offsets = vec![0];
        for (position, table) in lower.iter().enumerate() {
            offsets.push(offsets[position] + table.bytes);
        }
        let mut lowest_cost = f64::INFINITY;
        let mut best = (0, 0);
        for first in 0..upper.len() {
            let mut moved = 0;
            for (last, table) in upper.iter().enumerate().skip(first) {
                moved += table.bytes;
                let overlapped = offsets[overlaps[last].end] - offsets[overlaps[first].start];
                if last > first && moved + overlapped > step_bytes {
                    break;
                }
                let written = if overlapped == 0 { 0 } else { moved + overlapped };
                // Every step also costs a new list of tables, so the larger one of two equal steps is better.
                let cost = (written + table_bytes / 2) as f64 / moved as f64;
                if cost < lowest_cost {
                    lowest_cost = cost;
                    best = (first, last);
                }
            }
        }
        let (first, last) = best;
        let upper = &upper[first..=last];
        let lower = &lower[overlaps[first].start..overlaps[last].end];
        let is_movable = lower.is_empty() && (self.is_frugal || !are_small(upper, table_bytes));
        let method = if is_movable { Method::Move } else { Method::Merge { table_bytes } };
        Step { tables: numbers(upper, lower), destination, method }
    }

    /// Steps that each make one table of adjacent small ones, such as those of release 0.5.
    fn join(self, level: &[Extent<'_>], destination: Destination) -> Vec<Step> {
        let table_bytes = self.table_bytes_in(bytes_of(level));
        if level.len() <= JOINED_LEVEL_TABLES_MIN || !are_small(level, table_bytes) {
            return Vec::new();
        }
        let mut groups = Vec::new();
        let mut rest = level;
        while !rest.is_empty() {
            let (group, later) = rest.split_at(fitting(rest.iter(), table_bytes));
            groups.push(group);
            rest = later;
        }
        groups.retain(|group| group.len() > 1);
        groups.sort_by_key(|group| Reverse(group.len()));
        groups.truncate(STEP_TABLES as usize);
        let method = Method::Merge { table_bytes: u64::MAX };
        groups.into_iter().map(|group| Step { tables: numbers(group, &[]), destination, method }).collect()
    }
}

/// The size of a full table in a tree or a snapshot of `total_bytes`: at least the configured `table_bytes`.
pub(super) fn grown_table_bytes(total_bytes: u64, table_bytes: u64) -> u64 {
    proportionate_table_bytes(total_bytes, table_bytes).max(table_bytes)
}

/// About the most that a compaction writes in a tree of `total_bytes`.
pub(super) fn compacted_bytes_max(total_bytes: u64, table_bytes: u64) -> u64 {
    (COMPACTED_TABLES_MAX * table_bytes).max(STEP_TABLES * grown_table_bytes(total_bytes, table_bytes))
}

/// Runs in level 0 at which a compaction must not be slowed down.
pub(super) fn urgent_runs(disk_bytes: u64, table_bytes: u64) -> usize {
    usize::from(usual_runs(disk_bytes, table_bytes) + LEVEL0_RUNS)
}

fn usual_runs(disk_bytes: u64, table_bytes: u64) -> u8 {
    let large = LEVEL0_RUNS_LARGE.into_iter().find(|(tables, _)| disk_bytes > tables * table_bytes);
    large.map_or(LEVEL0_RUNS, |(_, runs)| runs)
}

/// Grows with the square root, so that even a cost for each pair of tables grows no faster than the store.
const fn proportionate_table_bytes(total_bytes: u64, table_bytes: u64) -> u64 {
    (total_bytes / LEVEL_TABLES).saturating_mul(table_bytes).isqrt()
}

/// How many of the first tables fit into `bytes_max`; at least one.
fn fitting<'a, 'b: 'a>(tables: impl Iterator<Item = &'a Extent<'b>>, bytes_max: u64) -> usize {
    let mut bytes = 0;
    let fitting = tables.take_while(|table| {
        bytes += table.bytes;
        bytes <= bytes_max
    });
    fitting.count().max(1)
}

fn are_small(tables: &[Extent<'_>], table_bytes: u64) -> bool {
    bytes_of(tables) * SMALL_TABLE_DIVISOR < tables.len() as u64 * table_bytes
}

/// The positions of the tables of a level that overlap a key range.
fn overlapping(level: &[Extent<'_>], first_key: &[u8], last_key: &[u8]) -> Range<usize> {
    level.partition_point(|table| table.last_key < first_key)
        ..level.partition_point(|table| table.first_key <= last_key)
}

fn bytes_of(tables: &[Extent<'_>]) -> u64 {
    tables.iter().map(|table| table.bytes).sum()
}

fn numbers(upper: &[Extent<'_>], lower: &[Extent<'_>]) -> BTreeSet<u64> {
    upper.iter().chain(lower).map(|table| table.number).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;

    const MB: u64 = 1 << 20;
    const KEYS: usize = 25_600;

    /// Tables of one size that divide a range of keys evenly. Their numbers begin at `first`.
    fn level(first: u64, count: usize, megabytes: u64, keys: Range<usize>) -> Vec<Extent<'static>> {
        static NAMES: LazyLock<Vec<[u8; 8]>> = LazyLock::new(|| (0..KEYS as u64).map(u64::to_be_bytes).collect());
        let bound = |nth: usize| keys.start + keys.len() * nth / count;
        let table = |nth: usize| Extent {
            number: first + nth as u64,
            first_key: &NAMES[bound(nth)],
            last_key: &NAMES[bound(nth + 1) - 1],
            bytes: megabytes * MB,
        };
        (0..count).map(table).collect()
    }

    fn check(flushes: u64, levels: &[Vec<Extent<'_>>]) -> Vec<Step> {
        let level0: Vec<_> = (0..flushes).flat_map(|number| level(number, 1, 6, 0..KEYS)).collect();
        Strategy::new(false, 0, 1000 * MB, 32 * MB).choose(&level0, levels)
    }

    #[test]
    fn tables_double_when_the_store_grows_fourfold() {
        let sizes = [1, 4, 16, 64, 100].map(|gigabytes: u64| grown_table_bytes(gigabytes << 30, 32 * MB) / MB);
        assert_eq!(sizes, [32, 32, 64, 128, 160]);
    }

    #[test]
    fn level_0_is_never_merged_into_a_large_last_level() {
        let large = level(1000, 640, 160, 0..KEYS);
        let destination = |levels: &[Vec<Extent<'_>>]| check(32, levels)[0].destination;
        assert_eq!(destination(&[]), Destination::NewLevel);
        assert_eq!(destination(std::slice::from_ref(&large)), Destination::NewLevel);
        assert_eq!(destination(&[level(100, 16, 16, 0..KEYS), large.clone()]), Destination::Level(0));
        let full = [level(100, 17, 16, 0..KEYS), large];
        assert_eq!(destination(&full), Destination::NewLevel);
        assert_eq!(check(31, &full), []);
    }

    #[test]
    fn a_large_snapshot_leaves_level_0_in_pieces_and_before_newer_tables() {
        let level0 = [level(0, 1, 6, 0..KEYS), level(100, 256, 64, 0..KEYS)].concat();
        let taken = |strategy: Strategy| Vec::from_iter(strategy.choose(&level0, &[]).remove(0).tables);
        assert_eq!(taken(Strategy::new(false, 0, 16_384 * MB, 32 * MB)), Vec::from_iter(324..356));
        assert_eq!(taken(Strategy::frugal(32 * MB)), [352, 353, 354, 355]);
    }

    #[test]
    fn a_full_level_gives_up_the_tables_that_overlap_the_least() {
        let upper = [level(100, 16, 16, 0..24_000), level(200, 4, 16, 24_000..KEYS)].concat();
        let step = |lower| check(0, &[upper.clone(), lower]).remove(0);
        let destination = Destination::Level(1);
        let tables = (200..204).chain(1060..1064).collect();
        let method = Method::Merge { table_bytes: 16 * MB };
        assert_eq!(step(level(1000, 64, 16, 0..KEYS)), Step { tables, destination, method });
        let tables = (200..204).collect();
        assert_eq!(step(level(1000, 64, 16, 0..24_000)), Step { tables, destination, method: Method::Move });
    }

    #[test]
    fn small_tables_are_not_moved_as_they_are() {
        let steps = check(0, &[level(100, 300, 1, 24_000..KEYS), level(1000, 64, 16, 0..24_000)]);
        assert_eq!(steps[0].method, Method::Merge { table_bytes: 16 * MB });
    }

    #[test]
    fn small_tables_are_joined_in_bounded_steps_if_nothing_else_is_due_and_the_disk_has_space() {
        let levels = [level(100, 12_800, 8, 0..KEYS)];
        let counts: Vec<usize> = check(31, &levels).iter().map(|step| step.tables.len()).collect();
        assert_eq!(counts, [20; 8]);
        assert_eq!(check(32, &levels)[0].tables, (0..32).collect::<BTreeSet<u64>>());
        assert_eq!(Strategy::frugal(32 * MB).choose(&[], &levels), []);
        assert_eq!(check(0, &[level(100, 1600, 64, 0..KEYS)]), []);
    }
}
