//! Warns early when the retained history will outgrow the quota.
//!
//! [`super::quota_alarm`] warns only when the quota is nearly used up, perhaps at night. This module predicts that
//! after observing a new load for an hour.

mod load;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base::{Fault, Instant};
use tokio::sync::watch;
use tracing::warn;

use super::auto_compaction::PERIOD_MAX;
use crate::clock;
use crate::config::AutoCompaction;
use crate::state::MemberState;
use load::{Load, Sample, Samples};

/// How often the store is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(600);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// No warning is logged if the quota lasts longer than this.
const WARNING_HORIZON: Duration = Duration::from_secs(30 * 24 * 3600);
/// A load is extrapolated to at most this multiple of the time it was observed; after a day, without limit.
const EXTRAPOLATION_FACTOR_MAX: u32 = 8;
/// A shorter retention is never recommended: watches and snapshots need some history.
const RETENTION_MIN: Duration = Duration::from_secs(300);
const GIB: u64 = 1 << 30;

/// A predicted quota overrun, and the retention that would avoid it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Overrun {
    kept: Option<AutoCompaction>,
    quota: u64,
    /// Bytes of history that a day adds.
    daily: u64,
    /// The bytes that data and history will need; `None` if they grow without bound.
    needed: Option<u64>,
    used_up_in: Duration,
    /// The longest retention that fits.
    fits: Option<AutoCompaction>,
}

/// Predicts whether the `stored` bytes and the retained part of the history that `load` adds will exceed the quota.
fn predict_overrun(stored: u64, load: Load, kept: Option<AutoCompaction>, quota: u64) -> Option<Overrun> {
    let Load { observed_for, daily, per_revision, revisions } = load;
    if daily == 0 {
        return None;
    }
    let data = stored.saturating_sub(per_revision.saturating_mul(revisions));
    let history = kept.map(|kept| match kept {
        // History is compacted once per retention or period, and exceeds the retention in between.
        AutoCompaction::Periodic(retention) => grown(daily, retention.saturating_add(retention.min(PERIOD_MAX))),
        AutoCompaction::Revisions(count) => per_revision.saturating_mul(count.unsigned_abs()),
    });
    let needed = history.map(|history| data.saturating_add(history));
    if needed.is_some_and(|needed| needed <= quota) {
        return None;
    }
    let used_up_in = time_to_grow(daily, quota.saturating_sub(stored));
    if used_up_in > WARNING_HORIZON || observed_for < (used_up_in / EXTRAPOLATION_FACTOR_MAX).min(DAY) {
        return None;
    }
    // The alarm's first warning comes at 80 %.
    let available = (quota / 5 * 4).saturating_sub(data);
    let fits = match kept {
        Some(AutoCompaction::Revisions(_)) => {
            let count = rounded_down(available / per_revision.max(1));
            i64::try_from(count).ok().filter(|count| *count >= 1000).map(AutoCompaction::Revisions)
        }
        None | Some(AutoCompaction::Periodic(_)) => {
            retention_for(time_to_grow(daily, available)).map(AutoCompaction::Periodic)
        }
    };
    Some(Overrun { kept, quota, daily, needed, used_up_in, fits })
}

/// Bytes that `time` adds.
fn grown(daily: u64, time: Duration) -> u64 {
    u64::try_from(u128::from(daily) * u128::from(time.as_secs()) / u128::from(DAY.as_secs())).unwrap_or(u64::MAX)
}

fn time_to_grow(daily: u64, bytes: u64) -> Duration {
    let seconds = u128::from(bytes) * u128::from(DAY.as_secs()) / u128::from(daily.max(1));
    Duration::from_secs(u64::try_from(seconds).unwrap_or(u64::MAX))
}

/// The longest retention, in whole hours or minutes, that never keeps more history than that of `time`.
fn retention_for(time: Duration) -> Option<Duration> {
    let (retention, unit) = if time >= 2 * HOUR { (time - PERIOD_MAX, 3600) } else { (time / 2, 60) };
    let whole = Duration::from_secs(retention.as_secs() / unit * unit);
    (whole >= RETENTION_MIN).then_some(whole)
}

/// Rounds down to one significant digit.
fn rounded_down(number: u64) -> u64 {
    let power = 10_u64.pow(number.checked_ilog10().unwrap_or(0));
    number / power * power
}

impl fmt::Display for Overrun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kept, quota, daily, needed, used_up_in, fits } = *self;
        write!(f, "the quota of {} is too small for the retained history: ", Bytes(quota))?;
        match kept {
            None => write!(f, "it is never compacted, and grows by {} a day", Bytes(daily))?,
            Some(AutoCompaction::Periodic(retention)) => {
                write!(f, "it grows by {} a day, and is retained for {}", Bytes(daily), FlagDuration(retention))?;
            }
            Some(AutoCompaction::Revisions(count)) => {
                write!(f, "it grows by {} a day, and {count} revisions are retained", Bytes(daily))?;
            }
        }
        match used_up_in.as_secs() / 3600 {
            0 => write!(f, "; writes will be refused within an hour")?,
            hours @ 1..48 => write!(f, "; writes will be refused in about {hours} h")?,
            hours => write!(f, "; writes will be refused in about {} days", hours / 24)?,
        }
        let most = fits.map(|fits| match fits {
            AutoCompaction::Periodic(most) => FlagDuration(most).to_string(),
            AutoCompaction::Revisions(most) => most.to_string(),
        });
        let enough = needed.map(|needed| (needed / 4).saturating_add(needed).div_ceil(GIB).saturating_mul(GIB));
        write!(f, ". On all members, set ")?;
        match (most, enough) {
            (Some(most), None) => write!(f, "--auto-compaction-retention to {most} or less"),
            (Some(most), Some(enough)) => {
                write!(f, "--auto-compaction-retention to {most} or less, or --quota-backend-bytes to {enough} or more")
            }
            (None, Some(enough)) => write!(f, "--quota-backend-bytes to {enough} or more, or delete keys"),
            (None, None) => write!(f, "--auto-compaction-retention, and a larger --quota-backend-bytes"),
        }
    }
}

/// A size in powers of 1000, as `sinew status` prints it.
struct Bytes(u64);

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0..1_000_000_000 => write!(f, "{} MB", self.0.div_ceil(1_000_000)),
            bytes => write!(f, "{}.{} GB", bytes / 1_000_000_000, bytes / 100_000_000 % 10),
        }
    }
}

/// A duration in the syntax of the command-line flags.
struct FlagDuration(Duration);

impl fmt::Display for FlagDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_secs() {
            seconds if seconds % 3600 == 0 => write!(f, "{}h", seconds / 3600),
            seconds if seconds % 60 == 0 => write!(f, "{}m", seconds / 60),
            seconds => write!(f, "{seconds}s"),
        }
    }
}

/// The task that predicts the growth of the store.
pub(super) struct QuotaAdvisor {
    state: Arc<MemberState>,
}

impl QuotaAdvisor {
    pub(super) fn new(state: &Arc<MemberState>) -> Self {
        Self { state: Arc::clone(state) }
    }

    /// Samples the load, and warns at most once a day, until `stop` changes.
    pub(super) async fn run(self, kept: Option<AutoCompaction>, mut stop: watch::Receiver<bool>) {
        let Some(quota) = self.state.quota.quota_bytes else { return };
        let (mut samples, mut held) = (Samples::default(), self.state.stores.held());
        let mut warned: Option<Instant> = None;
        loop {
            tokio::select! {
                () = tokio::time::sleep(SAMPLE_INTERVAL) => {}
                _ = stop.changed() => return,
            }
            // Samples of different partitions cannot be compared.
            if std::mem::replace(&mut held, self.state.stores.held()) != held || held.is_empty() {
                samples = Samples::default();
                continue;
            }
            // A fault of the engine is reported elsewhere, and stops the node.
            let Ok(sample @ Sample { at, .. }) = self.sample() else { continue };
            samples.add(sample);
            if warned.is_some_and(|warned| at.since(warned) < DAY) {
                continue;
            }
            let stored = self.state.quota.sizes.taken();
            if let Some(overrun) = samples.load(kept).and_then(|load| predict_overrun(stored, load, kept, quota)) {
                warn!("{overrun}");
                warned = Some(at);
            }
        }
    }

    fn sample(&self) -> Result<Sample, Fault> {
        let MemberState { stores, metrics, .. } = &*self.state;
        let (mvcc::State { compacted, keys, .. }, revision) = (stores.held_state()?, stores.revision()?);
        // Revisions also count the changes to partitions that are stored elsewhere.
        let changes = if stores.holds_all() { revision.0.unsigned_abs() } else { metrics.commands_applied.get() };
        let command_bytes = metrics.command_bytes.get();
        Ok(Sample { at: clock::now(), revision, compacted, keys, changes, command_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const QUOTA: u64 = 2 * GIB;

    /// Megabytes stored, of which 100 are history; observation time; megabytes of history a day; what is kept; parts of
    /// the warning.
    type Row = (u64, Duration, u64, Option<AutoCompaction>, &'static [&'static str]);

    fn load(seen: Duration, daily_mb: u64) -> Load {
        Load { observed_for: seen, daily: daily_mb * MB, per_revision: 500, revisions: 200_000 }
    }

    fn hours(hours: u32) -> Option<AutoCompaction> {
        Some(AutoCompaction::Periodic(HOUR * hours))
    }

    #[test]
    fn a_predicted_quota_overrun_is_reported_with_a_retention_that_fits() {
        let revisions = |count| Some(AutoCompaction::Revisions(count));
        let table: [Row; 16] = [
            (200, HOUR, 0, None, &[]),
            (
                200,
                HOUR,
                24_000,
                None,
                &["it is never compacted, and grows by 24.0 GB a day", "in about 1 h", "to 48m or"],
            ),
            (200, HOUR, 6000, None, &["in about 7 h", "retention to 5h or less"]),
            // Observed too briefly to extrapolate that far.
            (200, HOUR, 4000, None, &[]),
            (200, 2 * HOUR, 4000, None, &["in about 11 h", "to 8h or less"]),
            (200, DAY, 100, None, &["in about 19 days", "to 387h or less"]),
            (200, DAY, 50, None, &[]),
            // It fits, and so does the hour before the next compaction.
            (200, DAY, 6000, hours(1), &[]),
            (200, DAY, 1900, hours(24), &[]),
            (
                200,
                DAY,
                2100,
                hours(24),
                &["2.1 GB a day, and is retained for 24h", "to 17h or less, or", " 3221225472 or"],
            ),
            (200, DAY, 100, hours(24), &[]),
            (200, DAY, 1000, revisions(4_000_000), &[]),
            (200, DAY, 1000, revisions(5_000_000), &["5000000 revisions are retained", "to 3000000 or less, or"]),
            // The data alone is too much.
            (1900, DAY, 6000, hours(1), &["within an hour", "set --quota-backend-bytes to 3221225472 or"]),
            (2200, DAY, 6000, hours(24), &["within an hour"]),
            (u64::MAX / MB, DAY, u64::MAX / MB, hours(u32::MAX), &["--quota-backend-bytes"]),
        ];
        for (stored, seen, daily, kept, expected) in table {
            let found = predict_overrun(stored * MB, load(seen, daily), kept, QUOTA).map(|overrun| overrun.to_string());
            let text = found.clone().unwrap_or_default();
            assert_eq!(found.is_some(), !expected.is_empty(), "{stored} {seen:?} {daily} {kept:?}: {text}");
            for part in expected {
                assert!(text.contains(part), "{stored} {seen:?} {daily} {kept:?}: {part}: {text}");
            }
        }
    }

    #[test]
    fn the_advised_retention_fits_the_quota() {
        for daily in [3000, 10_000, 50_000, 200_000] {
            let load = load(DAY, daily);
            for kept in [None, hours(1000), Some(AutoCompaction::Revisions(i64::MAX))] {
                let overrun = predict_overrun(200 * MB, load, kept, QUOTA).expect("it does not fit");
                let advised = overrun.fits.expect("some retention fits");
                assert_eq!(predict_overrun(200 * MB, load, Some(advised), QUOTA), None, "{daily} {kept:?} {advised:?}");
            }
        }
    }
}
