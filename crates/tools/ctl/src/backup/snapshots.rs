//! Takes the snapshots of a backup.
//!
//! Invariant: a snapshot names a segment that was stored before it was begun, so the later segments continue it.

use std::pin::pin;
use std::time::Duration;

use archive::{SnapshotName, Survey};
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info};

use super::SURVEY_INTERVAL;
use super::process::{Backoff, POLL_INTERVAL, Process};
use crate::duties::Duty;
use crate::print::duration;
use crate::scratch::Scratch;
use crate::store::Error;

/// The longest pause after a failure.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// A snapshot counts as failing once it has taken three intervals, and at least this long.
const OVERDUE_MIN: Duration = Duration::from_secs(30);
/// How long a store may take to list a new object.
const LISTING_DELAY_MAX: Duration = Duration::from_secs(5 * 60);
const FILE_NAME: &str = "new.snap";

/// The last snapshot that this process has stored.
#[derive(Clone, Copy)]
struct Taken {
    name: SnapshotName,
    chain: u64,
    at: Instant,
}

/// A snapshot that is not stored yet. It outlasts a failed upload, so that a retry costs the cluster nothing.
struct Downloaded {
    name: SnapshotName,
    chain: u64,
    at: Instant,
    scratch: Scratch,
}

pub(super) async fn run(process: &Process<'_>) -> ! {
    let (mut backoff, mut taken) = (Backoff::for_downloads(RETRY_DELAY_MAX), None);
    let mut downloaded = None;
    loop {
        let chain = process.wait_for_tail().await.chain;
        let pause = match maintain(process, chain, &mut taken, &mut downloaded).await {
            Ok(pause) => {
                backoff.reset();
                pause
            }
            Err(error) => {
                process.failed(Duty::StoreSnapshot, error);
                backoff.next()
            }
        };
        // A gap needs a snapshot at once.
        let until = Instant::now() + pause;
        while Instant::now() < until && process.tail.get().is_none_or(|tail| tail.chain == chain) {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Takes a snapshot if one is due. Returns the time until the next call.
async fn maintain(
    process: &Process<'_>,
    chain: u64,
    taken: &mut Option<Taken>,
    downloaded: &mut Option<Downloaded>,
) -> Result<Duration, Error> {
    let survey = process.archive.survey_from(i64::MAX).await?;
    for damage in &survey.damage {
        error!(%damage, "the archive is damaged; see `sinew backup verify`");
    }
    let mut usable: Vec<_> =
        survey.catalog.snapshots.iter().copied().filter(|it| is_usable(&survey, chain, it)).collect();
    let mut is_lost = false;
    let is_listed = |own: &Taken| survey.catalog.snapshots.last() >= Some(&own.name);
    let unlisted = taken.filter(|own| own.chain == chain && !is_listed(own));
    match unlisted {
        Some(own) if own.at.elapsed() < LISTING_DELAY_MAX => usable.push(own.name),
        Some(own) => {
            is_lost = true;
            let reason = format!("{} was stored, but the archive does not list it: check what deletes it", own.name);
            process.failed(Duty::StoreSnapshot, Error::fatal(reason));
        }
        None => {}
    }
    process.restorable_chain.set((!usable.is_empty()).then_some(chain));
    let interval = process.arguments.snapshot_every;
    let mut wait = until_due(&usable, interval, process.now_ms().await?);
    let is_useful = |it: &Downloaded| it.at.elapsed() < interval && is_usable(&survey, chain, &it.name);
    if !wait.is_zero() || !downloaded.as_ref().is_some_and(is_useful) {
        *downloaded = None;
    }
    if wait.is_zero() {
        let own = taken.insert(take_or_report(process, downloaded).await?);
        process.restorable_chain.set(Some(own.chain));
        wait = until_due(&[own.name], interval, process.now_ms().await?);
    }
    if !is_lost {
        process.succeeded(Duty::StoreSnapshot);
    }
    Ok(wait.min(SURVEY_INTERVAL))
}

/// Whether the end of the archive is in this chain, and can be restored from a snapshot.
fn is_usable(survey: &Survey, chain: u64, snapshot: &SnapshotName) -> bool {
    survey.runs.last().is_some_and(|run| run.next.chain == chain && run.continues(snapshot))
}

fn until_due(snapshots: &[SnapshotName], interval: Duration, now_ms: u64) -> Duration {
    // A snapshot from the far future comes from a wrong clock, and must not postpone the next one.
    let ages = snapshots.iter().filter(|it| u128::from(it.unix_ms.saturating_sub(now_ms)) <= interval.as_millis());
    let youngest = ages.map(|snapshot| Duration::from_millis(now_ms.saturating_sub(snapshot.unix_ms))).min();
    youngest.map_or(Duration::ZERO, |age| interval.saturating_sub(age))
}

/// A transfer that makes progress never fails, so one that takes far too long is reported while it continues.
async fn take_or_report(process: &Process<'_>, downloaded: &mut Option<Downloaded>) -> Result<Taken, Error> {
    let mut taking = pin!(take(process, downloaded));
    let overdue = process.arguments.snapshot_every.saturating_mul(3).max(OVERDUE_MIN);
    if let Ok(result) = timeout(overdue, &mut taking).await {
        return result;
    }
    let reason = format!("it is not finished after {}: check the link, or raise --snapshot-every", duration(overdue));
    process.failed(Duty::StoreSnapshot, Error::fatal(reason));
    taking.await
}

async fn take(process: &Process<'_>, downloaded: &mut Option<Downloaded>) -> Result<Taken, Error> {
    let snapshot = match downloaded.take() {
        Some(snapshot) => snapshot,
        None => download(process).await?,
    };
    let Downloaded { name, chain, .. } = snapshot;
    let file = snapshot.scratch.path().join(FILE_NAME);
    if let Err(error) = process.archive.upload(name, &file).await {
        *downloaded = Some(snapshot);
        return Err(error.into());
    }
    info!(%name, "stored a snapshot");
    Ok(Taken { name, chain, at: Instant::now() })
}

async fn download(process: &Process<'_>) -> Result<Downloaded, Error> {
    let (before, scratch) = (process.wait_for_tail().await, Scratch::temporary()?);
    let file = scratch.path().join(FILE_NAME);
    let downloaded = process.files.download(&file, &process.settings).await;
    let (cluster, revision) = downloaded.map_err(|failure| Error::Unavailable(failure.reason()))?;
    let unix_ms = process.now_ms().await?;
    let name = SnapshotName { sequence: before.sequence, unix_ms, revision, is_compressed: true };
    if cluster != process.cluster.id() || revision < before.reached.revision {
        let reason =
            format!("the member has sent one of cluster {cluster:x} at revision {revision}, which is outdated");
        return Err(Error::Unavailable(reason));
    }
    process.check_history(before.history_id).await?;
    Ok(Downloaded { name, chain: before.chain, at: Instant::now(), scratch })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_due_an_interval_after_the_last_unless_that_is_from_the_future() {
        let check = |times: &[u64]| {
            let snapshots =
                times.iter().map(|&unix_ms| SnapshotName { sequence: 1, unix_ms, revision: 1, is_compressed: true });
            until_due(&snapshots.collect::<Vec<_>>(), Duration::from_millis(100), 1000).as_millis()
        };
        assert_eq!([&[][..], &[900], &[800, 970], &[1010], &[800, 5000]].map(check), [0, 0, 70, 100, 0]);
    }
}
