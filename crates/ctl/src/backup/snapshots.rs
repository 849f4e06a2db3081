//! Takes the snapshots of a backup, and applies its retention.
//!
//! Invariant: a snapshot names a segment that was stored before it was begun, so the later segments continue it.
//! Nothing is deleted before the snapshot that replaces it has been read back and verified.

use std::convert::Infallible;
use std::time::Duration;

use archive::{Catalog, SnapshotName, Survey, time};
use tokio::time::{Instant, sleep};
use tracing::{error, info};

use super::extract::fetch_snapshot;
use super::process::{Process, Tail};
use crate::scratch::Scratch;
use crate::store::Error;

/// How often the archive is listed, to find lost objects and to apply the retention.
const SURVEY_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// The bounds of the pause after a failure, which may have wasted a whole download.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
const TAIL_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn run(process: &Process<'_>) -> Infallible {
    let mut retry_delay = RETRY_DELAY_MIN;
    loop {
        let chain = tail(process).await.chain;
        let pause = match maintain(process, chain).await {
            Ok(pause) => {
                retry_delay = RETRY_DELAY_MIN;
                pause
            }
            Err(error) => {
                process.failed("store a snapshot", error);
                let doubled = RETRY_DELAY_MAX.min(2 * retry_delay);
                std::mem::replace(&mut retry_delay, doubled)
            }
        };
        // A gap needs a snapshot at once.
        let until = Instant::now() + pause;
        while Instant::now() < until && process.tail.get().is_none_or(|tail| tail.chain == chain) {
            sleep(TAIL_POLL_INTERVAL).await;
        }
    }
}

async fn tail(process: &Process<'_>) -> Tail {
    loop {
        match process.tail.get() {
            Some(tail) => return tail,
            None => sleep(TAIL_POLL_INTERVAL).await,
        }
    }
}

/// Takes a snapshot if one is due, or else applies the retention. Returns the time until the next call.
async fn maintain(process: &Process<'_>, chain: u64) -> Result<Duration, Error> {
    let survey = process.archive.survey().await?;
    for damage in &survey.damage {
        error!(%damage, "the archive is damaged; see `sinew backup verify`");
    }
    let usable = usable_snapshots(&survey, chain);
    process.restorable_chain.set((!usable.is_empty()).then_some(chain));
    let wait = until_due(&usable, process.arguments.snapshot_every, time::now_ms());
    if wait.is_zero() {
        return take(process).await.map(|()| wait);
    }
    let started = Instant::now();
    if let Err(error) = prune(process, &survey.catalog).await {
        process.failed("apply the retention", error);
    }
    Ok(wait.min(SURVEY_INTERVAL).saturating_sub(started.elapsed()))
}

/// The snapshots from which the end of the archive can be restored, if that is in this chain.
fn usable_snapshots(survey: &Survey, chain: u64) -> Vec<SnapshotName> {
    let run = survey.runs.last().filter(|run| run.next.chain == chain);
    survey.catalog.snapshots.iter().filter(|it| run.is_some_and(|run| run.continues(it))).copied().collect()
}

fn until_due(snapshots: &[SnapshotName], interval: Duration, now_ms: u64) -> Duration {
    // A snapshot from the far future comes from a wrong clock, and must not postpone the next one.
    let ages = snapshots.iter().filter(|it| u128::from(it.unix_ms.saturating_sub(now_ms)) <= interval.as_millis());
    let youngest = ages.map(|snapshot| Duration::from_millis(now_ms.saturating_sub(snapshot.unix_ms))).min();
    youngest.map_or(Duration::ZERO, |age| interval.saturating_sub(age))
}

async fn take(process: &Process<'_>) -> Result<(), Error> {
    let (before, scratch) = (tail(process).await, Scratch::temporary()?);
    let file = scratch.path().join("new.snap");
    let (cluster, revision) = process.files.download(&file, &process.settings).await?;
    let name = SnapshotName { sequence: before.sequence, unix_ms: time::now_ms(), revision };
    if cluster != process.cluster.id() || revision < before.reached.revision {
        let reason =
            format!("the member has sent one of cluster {cluster:x} at revision {revision}, which is outdated");
        return Err(Error::Unavailable(reason));
    }
    process.archive.upload(name, &file).await?;
    info!(%name, "stored a snapshot");
    Ok(())
}

async fn prune(process: &Process<'_>, catalog: &Catalog) -> Result<(), Error> {
    let retention_ms = u64::try_from(process.arguments.retention.as_millis()).unwrap_or(u64::MAX);
    if retention_ms == 0 {
        return Ok(());
    }
    process.archive.remove_unfinished()?;
    let Some((kept, expired)) = catalog.expired(time::now_ms().saturating_sub(retention_ms)) else { return Ok(()) };
    let (scratch, objects) = (Scratch::temporary()?, expired.len());
    fetch_snapshot(&process.archive, kept, &scratch.path().join("kept.snap"), process.files, &|_, _| ()).await?;
    process.archive.delete(expired).await?;
    info!(objects, oldest_snapshot = %kept, "deleted the objects before the retention");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_due_an_interval_after_the_last_unless_that_is_from_the_future() {
        let check = |times: &[u64]| {
            let snapshots = times.iter().map(|&unix_ms| SnapshotName { sequence: 1, unix_ms, revision: 1 });
            until_due(&snapshots.collect::<Vec<_>>(), Duration::from_millis(100), 1000).as_millis()
        };
        assert_eq!([&[][..], &[900], &[800, 970], &[1010], &[800, 5000]].map(check), [0, 0, 70, 100, 0]);
    }
}
