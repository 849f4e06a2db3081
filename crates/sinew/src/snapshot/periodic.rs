//! `snapshot save DIR --every --keep`: saves snapshots periodically and removes the oldest.
//!
//! Invariant: the directory is the only state. The schedule follows from the file names, so a restart does not affect
//! it. A file is removed only if its name belongs to this series, and only after a newer snapshot has been verified.

use std::cell::Cell;
use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use connect::signals::stop;
use connect::{Failure, Settings};
use indicatif::ProgressBar;
use jiff::Timestamp;
use tokio::time::sleep;

use super::download::{self, Part};
use crate::logging;

/// The target is part of each log line, so it does not follow the module path.
const LOG_TARGET: &str = "sinew::ctl::series";
/// Bounds of the interval between snapshots.
const EVERY_MIN: Duration = Duration::from_secs(1);
const EVERY_MAX: Duration = Duration::from_secs(366 * DAY_S);
/// Delay after a failure, unless the regular interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const DAY_S: u64 = 24 * 60 * 60;

/// The parts of a file name. Names sort by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    /// When the save began, in seconds since 1970.
    time_s: u64,
    revision: i64,
    cluster: u64,
}

impl std::fmt::Display for Name {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let time = Timestamp::from_second(self.time_s.cast_signed()).unwrap_or(Timestamp::MAX);
        write!(out, "sinew-{}", time.strftime("%Y%m%dT%H%M%SZ"))?;
        write!(out, "-r{}-{:016x}.snap", self.revision, self.cluster)
    }
}

impl Name {
    /// Parses a file name. Returns `None` unless it is exactly a name that a series produces.
    fn read(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix("sinew-")?.strip_suffix(".snap")?.split('-');
        let (time, revision, cluster) = (parts.next()?, parts.next()?.strip_prefix('r')?, parts.next()?);
        let time_s = u64::try_from(time.parse::<Timestamp>().ok()?.as_second()).ok()?;
        let cluster = u64::from_str_radix(cluster, 16).ok()?;
        let name = Self { time_s, revision: revision.parse().ok()?, cluster };
        (name.to_string() == text).then_some(name)
    }
}

/// How long to wait for the next snapshot. `now` is the time since 1970.
fn pause(series: &[Name], every: Duration, now: Duration) -> Duration {
    // Ignore names from the future, which come from a wrong clock.
    let times = series.iter().map(|name| Duration::from_secs(name.time_s)).filter(|time| *time <= now + every);
    times.max().map_or(Duration::ZERO, |last| (last + every).saturating_sub(now).min(every))
}

/// The snapshots to remove so that `keep` remain. The new one is always kept. Those with a later date are kept and
/// not counted: after a clock was wrong, they would take the places of all recent ones.
fn surplus(mut series: Vec<Name>, new: Name, keep: usize) -> Vec<Name> {
    series.retain(|name| *name != new && name.time_s <= new.time_s);
    series.sort_unstable();
    series.truncate((series.len() + 1).saturating_sub(keep));
    series
}

/// The snapshots of a cluster in the directory.
fn series(directory: &Path, cluster: u64) -> Result<Vec<Name>, Failure> {
    let cannot = |error: std::io::Error| Failure::Request(format!("cannot list {}: {error}", directory.display()));
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(cannot)? {
        names.extend(entry.map_err(cannot)?.file_name().to_str().and_then(Name::read));
    }
    names.retain(|name| name.cluster == cluster);
    Ok(names)
}

fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Saves snapshots until a signal stops the program.
pub(super) async fn run(directory: &Path, every: Duration, keep: u32, settings: &Settings) -> Result<(), Failure> {
    if !(EVERY_MIN..=EVERY_MAX).contains(&every) {
        return Err(Failure::Usage(format!("--every {every:?}: the interval must be between 1s and 8784h (one year)")));
    }
    std::fs::create_dir_all(directory)
        .map_err(|error| Failure::Usage(format!("cannot create the directory {}: {error}", directory.display())))?;
    logging::install("info", "console", "stderr", None)?;
    let _lock = lock(directory)?;
    tracing::info!(target: LOG_TARGET, directory = %directory.display(), ?every, keep, "saving snapshots");
    let is_failing = Cell::new(false);
    let rounds = async {
        loop {
            let result = save_if_due(directory, every, keep as usize, settings).await;
            is_failing.set(result.is_err());
            let pause = result.unwrap_or_else(|failure| {
                let pause = RETRY_DELAY.min(every);
                let Some(reason) = failure.text() else { return pause };
                tracing::error!(target: LOG_TARGET, reason, next_attempt_in = ?pause, "no snapshot was saved");
                pause
            });
            sleep(pause).await;
        }
    };
    tokio::select! {
        () = stop() => {}
        () = rounds => {}
    }
    if is_failing.get() {
        tracing::error!(target: LOG_TARGET, "stopped after a failure: the latest snapshot is older than it should be");
        return Err(Failure::Silent);
    }
    tracing::info!(target: LOG_TARGET, "stopped");
    Ok(())
}

/// Two programs must not write to one directory at the same time.
fn lock(directory: &Path) -> Result<File, Failure> {
    let file = File::open(directory)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let shown = directory.display();
            return Err(Failure::Request(format!(
                "another `sinew snapshot save --every` is already running in {shown}"
            )));
        }
        // Some network file systems have no locks.
        Err(TryLockError::Error(error)) => {
            tracing::warn!(target: LOG_TARGET, %error, "cannot lock the directory; make sure that no other process uses it")
        }
    }
    Ok(file)
}

/// Saves a snapshot if one is due, and returns the time until the next one.
async fn save_if_due(directory: &Path, every: Duration, keep: usize, settings: &Settings) -> Result<Duration, Failure> {
    let plan = download::plan(settings).await?;
    let (cluster, began) = (plan.cluster, since_1970());
    let wait = pause(&series(directory, cluster)?, every, began);
    if !wait.is_zero() {
        tracing::info!(target: LOG_TARGET, next_in = ?Duration::from_secs(wait.as_secs()), "the latest snapshot is recent enough");
        return Ok(wait);
    }
    let part = Part::new(directory.join(format!("sinew-{cluster:016x}.part")))?;
    let taken = download::take(settings, plan, &part, ProgressBar::hidden()).await?;
    let new = Name { time_s: began.as_secs(), revision: taken.summary.revision, cluster };
    let file = directory.join(new.to_string());
    part.complete(&file)?;
    for warning in &taken.warnings {
        tracing::warn!(target: LOG_TARGET, "{warning}");
    }
    let (from, revision, bytes) = (taken.origin(), new.revision, taken.summary.bytes);
    tracing::info!(target: LOG_TARGET, file = %file.display(), revision, bytes, from, "saved a snapshot and verified it");
    for old in surplus(series(directory, cluster)?, new, keep) {
        let file = directory.join(old.to_string());
        match std::fs::remove_file(&file) {
            Ok(()) => tracing::info!(target: LOG_TARGET, file = %file.display(), "removed an old snapshot"),
            // It is tried again after the next snapshot.
            Err(error) => {
                tracing::error!(target: LOG_TARGET, file = %file.display(), %error, "cannot remove an old snapshot")
            }
        }
    }
    Ok(pause(&[new], every, since_1970()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(time_s: u64) -> Name {
        Name { time_s, revision: 7, cluster: 0xab }
    }

    #[test]
    fn names_contain_time_revision_and_cluster() {
        for (time_s, text) in [
            (0, "sinew-19700101T000000Z-r7-00000000000000ab.snap"),
            (951_782_399, "sinew-20000228T235959Z-r7-00000000000000ab.snap"),
            (951_782_400, "sinew-20000229T000000Z-r7-00000000000000ab.snap"),
            (1_767_225_599, "sinew-20251231T235959Z-r7-00000000000000ab.snap"),
            (4_107_542_400, "sinew-21000301T000000Z-r7-00000000000000ab.snap"),
        ] {
            assert_eq!(name(time_s).to_string(), text);
            assert_eq!(Name::read(text), Some(name(time_s)));
        }
        for day in 0..200_000 {
            let name = name(day * DAY_S);
            assert_eq!(Name::read(&name.to_string()), Some(name), "{name}");
        }
    }

    #[test]
    fn files_of_others_are_not_part_of_a_series() {
        for text in [
            "backup.snap",
            "sinew-00000000000000ab.part",
            "sinew-20000229T000000Z-r7-00000000000000ab.snap.old",
            "copy-sinew-20000229T000000Z-r7-00000000000000ab.snap",
            "sinew-20000229T000000Z-r07-00000000000000ab.snap",
            "sinew-20000230T000000Z-r7-00000000000000ab.snap",
            "sinew-19691231T235959Z-r7-00000000000000ab.snap",
            "sinew-20000229T000060Z-r7-00000000000000ab.snap",
            "sinew-20001329T000000Z-r7-00000000000000ab.snap",
            "sinew-20000229T000000Z-r7-ab.snap",
            "sinew-20000229T000000Z-r7-00000000000000ab-x.snap",
            "sinew-2000022éT000000Z-r7-00000000000000ab.snap",
        ] {
            assert_eq!(Name::read(text), None, "{text}");
        }
    }

    #[test]
    fn the_next_snapshot_is_due_when_the_latest_is_old_enough() {
        // Times of the files, the time now, and how long to wait with one snapshot in 100 s.
        for (times, now_s, wait_s) in [
            (&[][..], 1000, 0),
            (&[950], 1000, 50),
            (&[800, 950, 700], 1000, 50),
            (&[900], 1000, 0),
            (&[100], 1000, 0),
            // The clock was set back a little, or a lot.
            (&[1010], 1000, 100),
            (&[5000], 1000, 0),
            (&[5000, 950], 1000, 50),
        ] {
            let series: Vec<Name> = times.iter().copied().map(name).collect();
            let wait = pause(&series, Duration::from_secs(100), Duration::from_secs(now_s));
            assert_eq!(wait, Duration::from_secs(wait_s), "{times:?} at {now_s}");
        }
    }

    #[test]
    fn the_oldest_snapshots_are_deleted_but_never_the_new_one() {
        for (times, new, keep, expected) in [
            (&[1, 2, 3][..], 3, 3, &[][..]),
            (&[3, 1, 2], 3, 2, &[1]),
            (&[3, 1, 2], 3, 1, &[1, 2]),
            (&[1], 1, 1, &[]),
            // The clock was set back.
            (&[8, 9, 1, 2, 3], 3, 2, &[1]),
            (&[8, 9, 3], 3, 1, &[]),
            (&[8, 9, 3, 4], 4, 3, &[]),
        ] {
            let surplus = surplus(times.iter().copied().map(name).collect(), name(new), keep);
            let gone: Vec<u64> = surplus.iter().map(|name| name.time_s).collect();
            assert_eq!(gone, expected, "{times:?}, keeping {keep}");
        }
    }
}
