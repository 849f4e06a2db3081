//! How fast history grows, from samples of the store taken some minutes apart.
//!
//! Invariant: neither a burst of a few minutes nor newly created keys count as growth.

use std::collections::VecDeque;
use std::time::Duration;

use base::{Instant, Revision};

use crate::config::AutoCompaction;

/// Samples that are kept: one day's worth.
const SAMPLES_MAX: usize = 145;
/// Intervals needed for an estimate: one hour's worth.
const INTERVALS_MIN: usize = 6;
/// How many of the busiest intervals are discarded. A burst of a few minutes spans at most two.
const BURSTS: usize = 2;
/// The bytes that a change adds to history beyond its command: the event, a second copy of the key, and numbers.
const CHANGE_BYTES: u64 = 64;
const DAY_S: u64 = 24 * 3600;

/// One sample of the counters of this member's replicas.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Sample {
    pub(super) at: Instant,
    pub(super) revision: Revision,
    /// The compaction floor.
    pub(super) compacted: Revision,
    pub(super) keys: u64,
    /// A counter of the changes to the replicas.
    pub(super) changes: u64,
    /// Bytes of all commands applied since the start.
    pub(super) command_bytes: u64,
}

/// The load that a member sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Load {
    pub(super) observed_for: Duration,
    /// Bytes of history that a day adds.
    pub(super) daily: u64,
    /// Bytes of history that a revision adds.
    pub(super) per_revision: u64,
    /// The estimated number of revisions in history now.
    pub(super) revisions: u64,
}

impl Sample {
    fn changes_since(&self, earlier: &Self) -> u64 {
        self.changes.saturating_sub(earlier.changes)
    }

    /// Bytes of history that were added: a change that creates a key adds none.
    fn history_since(&self, earlier: &Self) -> u64 {
        let changes = self.changes_since(earlier);
        let created = self.keys.saturating_sub(earlier.keys).min(changes);
        let written = self.command_bytes.saturating_sub(earlier.command_bytes);
        (written / changes.max(1) + CHANGE_BYTES).saturating_mul(changes - created)
    }
}

/// The samples of the last day, oldest first.
#[derive(Debug, Default)]
pub(super) struct Samples(VecDeque<Sample>);

impl Samples {
    pub(super) fn add(&mut self, sample: Sample) {
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// Estimates the load. Returns `None` if there are too few samples, or if clients compact more history than `kept`
    /// does, as Kubernetes does every five minutes.
    pub(super) fn load(&self, kept: Option<AutoCompaction>) -> Option<Load> {
        let (first, last) = (self.0.front()?, self.0.back()?);
        if self.0.len() <= INTERVALS_MIN || self.clients_compact(kept) {
            return None;
        }
        let intervals = || self.0.iter().zip(self.0.iter().skip(1));
        let daily = |(one, next): (&Sample, &Sample)| {
            next.history_since(one).saturating_mul(DAY_S) / next.at.since(one.at).as_secs().max(1)
        };
        let mut growth: Vec<u64> = intervals().map(daily).collect();
        growth.sort_unstable();
        growth.truncate(growth.len() - BURSTS);
        let history = intervals().map(|(one, next)| next.history_since(one)).fold(0, u64::saturating_add);
        let revisions = u64::try_from(last.revision.0 - first.revision.0).unwrap_or(0);
        // The keys of the whole store, if other members' partitions are written like those here.
        let keys = u128::from(last.keys) * u128::from(revisions.max(1)) / u128::from(last.changes_since(first).max(1));
        let created = if last.compacted.0 < 0 { u64::try_from(keys).unwrap_or(u64::MAX) } else { 0 };
        Some(Load {
            observed_for: last.at.since(first.at),
            daily: growth.iter().copied().fold(0, u64::saturating_add) / growth.len() as u64,
            per_revision: history / revisions.max(1),
            revisions: u64::try_from(last.revision.0 - last.compacted.0.max(0)).unwrap_or(0).saturating_sub(created),
        })
    }

    /// Whether the compaction floor is at a revision that `kept` would still keep.
    fn clients_compact(&self, kept: Option<AutoCompaction>) -> bool {
        let (Some(first), Some(last)) = (self.0.front(), self.0.back()) else { return false };
        match kept {
            None => last.compacted > first.compacted,
            // Never compacted is -1, and there may be fewer revisions than are to be kept.
            Some(AutoCompaction::Revisions(count)) => last.compacted.0 > last.revision.0.saturating_sub(count).max(0),
            Some(AutoCompaction::Periodic(retention)) => {
                self.0.iter().any(|sample| last.at.since(sample.at) < retention && sample.revision < last.compacted)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Samples a store of 1000 keys every ten minutes; `changes` is the number of keys overwritten before each sample.
    fn overwritten(changes: &[i64], compacted: impl Fn(i64) -> i64) -> Samples {
        let (mut samples, mut revision) = (Samples::default(), 1001);
        for (at, changes) in (0..).zip(changes) {
            revision += changes;
            samples.add(Sample {
                at: Instant::default() + Duration::from_secs(600 * at),
                revision: Revision(revision),
                compacted: Revision(compacted(revision)),
                keys: 1000,
                changes: revision.unsigned_abs(),
                command_bytes: revision.unsigned_abs() * 436,
            });
        }
        samples
    }

    const NEVER: fn(i64) -> i64 = |_| -1;

    #[test]
    fn a_steady_load_is_measured_after_an_hour() {
        assert_eq!(overwritten(&[600; 6], NEVER).load(None), None);
        let load = overwritten(&[600; 7], NEVER).load(None).expect("an hour was seen");
        assert_eq!(load, Load { observed_for: HOUR, daily: 500 * 86_400, per_revision: 500, revisions: 7 * 600 + 1 });
        // Samples older than a day are discarded.
        let load = overwritten(&[600; 1000], NEVER).load(None).expect("more than a day was seen");
        assert_eq!((load.observed_for, load.daily), (24 * HOUR, 500 * 86_400));
    }

    #[test]
    fn a_load_of_some_minutes_is_no_growth() {
        for burst in [[0, 0, 0, 900_000, 0, 0, 0], [0, 0, 0, 0, 0, 900_000, 900_000], [0, 900_000, 0, 0, 900_000, 0, 0]]
        {
            assert_eq!(overwritten(&burst, NEVER).load(None).map(|load| load.daily), Some(0), "{burst:?}");
        }
    }

    #[test]
    fn new_keys_leave_no_history_whatever_share_of_them_is_stored_here() {
        for share in [1, 4] {
            let mut samples = Samples::default();
            for at in 1..20 {
                let (revision, keys) = (Revision(i64::try_from(at).expect("small") * 1000), at * 1000 / share);
                let at = Instant::default() + Duration::from_secs(600 * at);
                samples.add(Sample { at, revision, keys, changes: keys, compacted: Revision(-1), command_bytes: 0 });
            }
            let load = samples.load(None).expect("hours were seen");
            assert_eq!((load.daily, load.revisions), (0, 0), "{share}");
        }
    }

    #[test]
    fn no_load_is_reported_if_clients_compact_more_than_the_retention() {
        let hours = |hours| Some(AutoCompaction::Periodic(HOUR * hours));
        // Ten minutes of 600 changes are kept.
        let by_clients = overwritten(&[600; 50], |revision| revision - 600);
        for kept in [None, hours(1), Some(AutoCompaction::Revisions(601))] {
            assert_eq!(by_clients.load(kept), None, "{kept:?}");
        }
        let by_nobody = overwritten(&[600; 50], NEVER);
        for kept in [None, hours(24), Some(AutoCompaction::Revisions(1_000_000))] {
            assert!(by_nobody.load(kept).is_some(), "{kept:?}");
        }
        // Two hours are kept.
        let by_members = overwritten(&[600; 50], |revision| revision - 12 * 600);
        for kept in [hours(1), hours(2), Some(AutoCompaction::Revisions(7200))] {
            assert_eq!(by_members.load(kept).map(|load| load.revisions), Some(7200), "{kept:?}");
        }
    }
}
