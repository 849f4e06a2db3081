//! How old the snapshots of an archive are at least, even if all clocks have jumped together.
//!
//! `retention` decides by dates, and this module limits its result. While a process runs, snapshots age by its
//! monotonic clock. Of the time before its start, only the regular intervals between snapshots count, because an
//! interruption cannot be distinguished from a jump.
//!
//! Invariant: the present date is not an input, and a deletion is delayed by at most the retention of running time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::catalog::{Catalog, SnapshotName};

/// The minimum age of each snapshot.
#[derive(Debug, Default)]
pub struct Ages {
    ages: BTreeMap<SnapshotName, Duration>,
    updated: Option<Instant>,
}

impl Ages {
    /// Advances the ages to `now`, which is read after the listing.
    pub fn update(&mut self, catalog: &Catalog, snapshot_every: Duration, now: Instant) {
        let Some(updated) = self.updated.replace(now) else {
            self.ages = initial_ages(catalog, snapshot_every);
            return;
        };
        let age_of = |name| self.ages.get(name).map_or(Duration::ZERO, |age| age.saturating_add(now - updated));
        self.ages = catalog.snapshots.iter().map(|name| (*name, age_of(name))).collect();
    }

    /// The newest snapshot that is as old as the retention, up to the one that is so by its date.
    #[must_use]
    pub fn oldest_needed(&self, by_date: SnapshotName, retention: Duration) -> Option<SnapshotName> {
        let mut earlier = self.ages.range(..=by_date);
        earlier.rfind(|(name, age)| **age >= retention && name.unix_ms <= by_date.unix_ms).map(|(name, _)| *name)
    }
}

fn initial_ages(catalog: &Catalog, snapshot_every: Duration) -> BTreeMap<SnapshotName, Duration> {
    let regular = catalog.snapshot_interval().max(snapshot_every);
    let mut ages = BTreeMap::new();
    let mut total = Duration::ZERO;
    let mut next_ms = 0_u64;
    for name in catalog.snapshots.iter().rev() {
        let interval = Duration::from_millis(next_ms.saturating_sub(name.unix_ms));
        if interval <= regular.saturating_mul(2) {
            total = total.saturating_add(interval.min(regular));
        }
        // A small jump makes the next snapshot due early, so it leaves an interval that only seems regular.
        ages.insert(*name, total.saturating_sub(regular));
        next_ms = name.unix_ms;
    }
    ages
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::retention::{HOUR_MS, Policy};

    const EVERY_H: u64 = 6;
    const RETENTION_H: u64 = 72;
    const END_H: u64 = 400;
    const NEVER: u64 = u64::MAX;

    /// Runs a backup whose clocks jump by some hours at some hours. Returns the least true age of a snapshot before
    /// which objects were deleted, and the age of the oldest one at the end.
    fn check(jumps: &[(u64, i64)], restart_every_h: u64, uses_ages: bool) -> (u64, u64) {
        let policy = Policy { retention_ms: RETENTION_H * HOUR_MS, ..Policy::default() };
        let every = Duration::from_hours(EVERY_H);
        let start = Instant::now();
        let mut catalog = Catalog::default();
        let mut ages = Ages::default();
        let mut least_h = u64::MAX;
        for hour in 0..=END_H {
            let error_h = jumps.iter().filter(|(at, _)| *at <= hour).map(|(_, by)| by).sum::<i64>();
            let unix_ms = (100_000 + hour).saturating_add_signed(error_h) * HOUR_MS;
            if catalog.snapshots.last().is_none_or(|last| last.unix_ms.abs_diff(unix_ms) >= EVERY_H * HOUR_MS) {
                catalog.snapshots.insert(SnapshotName { sequence: hour, unix_ms, revision: 1, is_compressed: true });
            }
            if hour.is_multiple_of(restart_every_h) {
                ages = Ages::default();
            }
            ages.update(&catalog, every, start + Duration::from_hours(hour));
            let mut kept = policy.oldest_needed(&catalog, every, unix_ms);
            if uses_ages {
                kept = kept.and_then(|by_date| ages.oldest_needed(by_date, Duration::from_hours(RETENTION_H)));
            }
            if let Some(kept) = kept {
                least_h = least_h.min(hour - kept.sequence);
                catalog.snapshots.retain(|name| *name >= kept);
            }
        }
        (least_h, END_H - catalog.snapshots.first().unwrap().sequence)
    }

    #[test]
    fn a_jump_of_all_clocks_neither_shortens_nor_stops_the_retention() {
        assert_eq!(check(&[(100, 48)], NEVER, false).0, RETENTION_H - 48, "dates alone lose the size of the jump");
        for by in [-9000, -48, -5, -1, 0, 1, 5, 7, 13, 48, 71, 9000] {
            for restart_every_h in [1, 25, NEVER] {
                for jumps in [&[(97, by)][..], &[(100, by)], &[(100, by), (130, -by)]] {
                    let (least_h, last_h) = check(jumps, restart_every_h, true);
                    assert!(least_h >= RETENTION_H, "{least_h} after {jumps:?}, restarts {restart_every_h}");
                    assert!(last_h < RETENTION_H + 3 * EVERY_H, "{last_h} after {jumps:?}, restarts {restart_every_h}");
                }
            }
        }
    }

    #[test]
    fn a_running_process_keeps_exactly_the_retention_through_any_number_of_jumps() {
        let jumps: Vec<_> = (100..200).map(|hour| (hour, 2)).collect();
        assert_eq!(check(&jumps, NEVER, true).0, RETENTION_H);
    }
}
