//! What an archive remembers about its cluster and its retention, and which objects have expired.
//!
//! Invariant: the snapshot that is kept restores every state within the retention. A wrong date can only delay a
//! deletion, and not for longer than the retention.

use std::time::Duration;

use prost::Message;

use crate::catalog::{Catalog, SnapshotName};
use crate::clocks::is_future;
use crate::time;

pub(crate) const HOUR_MS: u64 = 60 * 60 * 1000;
pub(crate) const DAY_MS: u64 = 24 * HOUR_MS;
/// The retention of a new archive.
pub(crate) const RETENTION_MS_DEFAULT: u64 = 7 * DAY_MS;
/// After an adoption nothing is deleted for this time, or for the retention if that is shorter. The operator may find
/// that an earlier state is needed after all.
const ADOPTION_HOLD_MS_MAX: u64 = 7 * DAY_MS;
/// A shorter time without snapshots always counts towards the age of the earlier ones.
const INTERRUPTION_MS_MIN: u64 = 2 * DAY_MS;

/// What an archive remembers. Every segment repeats it, so the last one has the current policy.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Policy {
    /// The history ID of the cluster; 0 if that has none yet.
    #[prost(fixed64, tag = "1")]
    pub history_id: u64,
    /// The histories from which the archive was adopted, oldest first.
    #[prost(fixed64, repeated, tag = "2")]
    pub former_history_ids: Vec<u64>,
    /// How far back the archive must reach; 0 deletes nothing.
    #[prost(uint64, tag = "3")]
    pub retention_ms: u64,
    /// Whether the retention is the span that the archive had when it was first given a policy.
    #[prost(bool, tag = "4")]
    pub is_retention_inferred: bool,
    /// When the archive was last adopted, unless the retention was shortened since.
    #[prost(uint64, optional, tag = "5")]
    pub adopted_unix_ms: Option<u64>,
    /// Whether a cluster has continued the archive without proof that it has the same history.
    #[prost(bool, tag = "6")]
    pub is_unconfirmed: bool,
}

/// Why an archive's retention is suspended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Hold {
    /// See [`Policy::is_unconfirmed`].
    #[error(
        "nothing is deleted, because the cluster could not prove that the earlier backups are its own. If it has the \
         right data, confirm that with `sinew backup run --adopt`"
    )]
    Unconfirmed,
    /// The archive was adopted recently. The hold ends at this time.
    #[error("nothing is deleted until {}, because the archive was adopted recently", time::format(*.0))]
    Adopted(u64),
}

impl Policy {
    /// The policy of an archive that has none: a new one, or one of release 0.4, which keeps at least its span.
    #[must_use]
    pub fn initial(catalog: &Catalog, now_ms: u64) -> Self {
        let times = || catalog.snapshots.iter().map(|snapshot| snapshot.unix_ms);
        let span_ms = times().fold(now_ms, u64::max) - times().fold(now_ms, u64::min);
        Self {
            retention_ms: span_ms.div_ceil(HOUR_MS).saturating_mul(HOUR_MS).max(RETENTION_MS_DEFAULT),
            is_retention_inferred: !catalog.snapshots.is_empty(),
            ..Self::default()
        }
    }

    /// Whether `retention` is probably a typing error, such as `1m` for a month, and would shorten the archive's span.
    #[must_use]
    pub fn rejects(&self, retention: Duration, snapshot_every: Duration, catalog: &Catalog) -> bool {
        // An archive of release 0.4 may have had such a retention all along. It then has a single snapshot.
        let has_span = catalog.snapshots.len() > usize::from(self.is_retention_inferred);
        is_implausible(retention, snapshot_every) && self.is_shortened_by(retention) && has_span
    }

    /// Replaces the retention. An operator who shortens it wants a deletion, so that ends the hold of an adoption.
    pub fn set_retention(&mut self, retention: Duration) {
        if self.is_shortened_by(retention) && !self.is_retention_inferred {
            self.adopted_unix_ms = None;
        }
        self.retention_ms = milliseconds(retention);
        self.is_retention_inferred = false;
    }

    fn is_shortened_by(&self, retention: Duration) -> bool {
        !retention.is_zero() && (self.retention_ms == 0 || milliseconds(retention) < self.retention_ms)
    }

    /// Why nothing may be deleted at this time.
    #[must_use]
    pub fn hold(&self, now_ms: u64) -> Option<Hold> {
        if self.is_unconfirmed {
            return Some(Hold::Unconfirmed);
        }
        let adopted_ms = self.adopted_unix_ms.filter(|adopted_ms| !is_future(*adopted_ms, now_ms))?;
        let until_ms = adopted_ms.saturating_add(self.retention_ms.min(ADOPTION_HOLD_MS_MAX));
        (now_ms < until_ms).then_some(Hold::Adopted(until_ms))
    }

    /// The oldest snapshot that the retention needs by its date, if any is old enough. It ignores the [`Self::hold`].
    #[must_use]
    pub fn oldest_needed(&self, catalog: &Catalog, snapshot_every: Duration, now_ms: u64) -> Option<SnapshotName> {
        if self.retention_ms == 0 {
            return None;
        }
        let interruption_ms =
            self.retention_ms.max(INTERRUPTION_MS_MIN).max(milliseconds(snapshot_every.saturating_mul(2)));
        // A snapshot with a future date expires together with the snapshots around it.
        let dated: Vec<_> = catalog.snapshots.iter().filter(|it| !is_future(it.unix_ms, now_ms)).copied().collect();
        let mut cutoff_ms = now_ms.checked_sub(self.retention_ms)?;
        loop {
            let (older, newer) = dated.split_at(dated.iter().take_while(|it| it.unix_ms <= cutoff_ms).count());
            // Not the last one, because a later snapshot with an earlier date is younger than it seems.
            let kept = *older.iter().max_by_key(|snapshot| snapshot.unix_ms)?;
            let distance_ms = newer.first().map_or(now_ms, |next| next.unix_ms) - kept.unix_ms;
            if distance_ms <= interruption_ms {
                return Some(kept);
            }
            // Either no backup ran for longer than the retention, or all clocks have jumped, as they do when the
            // process runs beside the only member. That time does not count, or everything would expire at once.
            cutoff_ms = cutoff_ms.checked_sub(distance_ms)?;
        }
    }
}

/// Whether a retention is below a tenth of the interval between snapshots.
#[must_use]
pub fn is_implausible(retention: Duration, snapshot_every: Duration) -> bool {
    !retention.is_zero() && retention < snapshot_every / 10
}

/// Rounds up, because 0 has another meaning.
fn milliseconds(duration: Duration) -> u64 {
    duration.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_millis(DAY_MS);

    /// One segment and one snapshot on each of these days.
    fn catalog(days: &[u64]) -> Catalog {
        let name = |(sequence, day)| SnapshotName { sequence, unix_ms: day * DAY_MS, revision: 1, is_compressed: true };
        let snapshots = (1..).zip(days.iter().copied()).map(name).collect();
        Catalog { segments: (1..=days.len() as u64).collect(), snapshots, bytes: 0 }
    }

    #[test]
    fn the_newest_snapshot_before_the_retention_is_kept_whatever_the_other_dates_are() {
        let policy = Policy { retention_ms: 3 * DAY_MS, ..Policy::default() };
        for (days, today, expected) in [
            (&[10, 11, 12][..], 12, None),
            (&[10, 11, 12, 13], 13, Some(10)),
            (&[10, 11, 12, 13], 14, Some(11)),
            (&[10, 400, 12, 13, 14], 15, Some(12)),
            (&[10, 11, 1, 13], 14, Some(11)),
            (&[10, 11, 12, 13], 400, Some(10)),
            (&[10, 11, 12, 13, 400], 401, Some(11)),
            (&[10, 11, 12, 13, 400, 401], 403, Some(400)),
        ] {
            let kept = policy.oldest_needed(&catalog(days), DAY, today * DAY_MS);
            assert_eq!(kept.map(|kept| kept.unix_ms / DAY_MS), expected, "{days:?} on day {today}");
        }
        assert_eq!(Policy::default().oldest_needed(&catalog(&[1, 2, 3]), DAY, 3 * DAY_MS), None);
    }

    #[test]
    fn an_archive_without_a_policy_keeps_its_span_and_at_least_the_default() {
        let check = |days: &[u64]| Policy::initial(&catalog(days), 30 * DAY_MS).retention_ms / DAY_MS;
        assert_eq!([&[][..], &[29], &[5, 29], &[25, 50]].map(check), [7, 7, 25, 25]);
    }

    #[test]
    fn an_implausible_retention_is_rejected_only_if_it_shortens_the_span() {
        let minute = Duration::from_secs(60);
        let check = |retention_ms, is_retention_inferred, days: &[u64]| {
            Policy { retention_ms, is_retention_inferred, ..Policy::default() }.rejects(minute, DAY, &catalog(days))
        };
        assert_eq!([check(DAY_MS, false, &[1]), check(0, false, &[1]), check(DAY_MS, true, &[1, 2])], [true; 3]);
        assert_eq!([check(DAY_MS, false, &[]), check(60_000, false, &[1, 2]), check(DAY_MS, true, &[1])], [false; 3]);
    }
}
