//! Applies the retention: periodically in `backup run`, and once in `backup prune`.
//!
//! Invariant: nothing is deleted before the snapshot that replaces it has been read back and verified. Nothing is
//! written to the archive, so a full one can be pruned.

use std::io::Write;
use std::time::{Duration, Instant};

use archive::{Ages, Archive, Catalog, Damage, Hold, Policy, SnapshotName, time};
use connect::{Failure, signals};
use serde_json::json;
use tokio::time::sleep;
use tracing::info;

use super::extract::verify_snapshot;
use super::observation::observe;
use super::process::{Backoff, Process};
use super::{PruneArgs, SURVEY_INTERVAL, describe_retention, open_archive};
use crate::duties::Duty;
use crate::print::duration;
use crate::quote::counted;
use crate::snapshot::SnapshotFiles;
use crate::store::Error;

/// The snapshots of an archive, and the one before which all objects have expired.
type Expired = Option<(Catalog, SnapshotName)>;

/// The result of the last verification. Objects never change, so a retry does not download that snapshot again.
#[derive(Default)]
struct Verified(Option<(SnapshotName, Result<(), Damage>)>);

impl Verified {
    async fn check(
        &mut self,
        archive: &Archive,
        name: SnapshotName,
        files: &'static dyn SnapshotFiles,
    ) -> Result<(), archive::Error> {
        let result = match &self.0 {
            Some((verified, result)) if *verified == name => result.clone(),
            _ => match verify_snapshot(archive, name, files).await {
                Ok(()) => Ok(()),
                Err(archive::Error::Damaged(damage)) => Err(damage),
                Err(error) => return Err(error),
            },
        };
        self.0 = Some((name, result.clone()));
        Ok(result?)
    }
}

/// The retention of `backup run`.
pub(super) async fn run(process: &Process<'_>) -> ! {
    let interval = process.arguments.snapshot_every.min(SURVEY_INTERVAL);
    let mut backoff = Backoff::for_downloads(interval);
    let mut ages = Ages::default();
    let mut verified = Verified::default();
    loop {
        let result = prune(process, &mut ages, &mut verified).await;
        process.has_pruned.set(true);
        match result {
            Ok(()) => process.succeeded(Duty::ApplyRetention),
            Err(error @ Error::Unavailable(_)) => {
                process.failed(Duty::ApplyRetention, error);
                backoff.wait().await;
                continue;
            }
            Err(error) => process.failed(Duty::ApplyRetention, error),
        }
        backoff.reset();
        sleep(interval).await;
    }
}

async fn prune(process: &Process<'_>, ages: &mut Ages, verified: &mut Verified) -> Result<(), Error> {
    let decide = async || {
        // A flag is dropped once the archive has stored it, so the flags are read first.
        let writer = process.writer.borrow().clone();
        let end = process.archive.end().await?;
        ages.update(&end.catalog, process.arguments.snapshot_every, Instant::now());
        let observation = match observe(process, &end).await {
            // The recorder reports an outage of the cluster, during which nothing expires.
            Err(Error::Unavailable(_)) if process.tail.get().is_none() => return Ok(None),
            observation => observation?,
        };
        let by_date = match writer.oldest_needed(&end, &observation) {
            Ok(Some(by_date)) => by_date,
            Ok(None) | Err(Hold::Adopted(_)) => return Ok(None),
            Err(hold @ Hold::Unconfirmed) => return Err(Error::fatal(hold.to_string())),
        };
        let policy = writer.admit(&end, &observation).expect("only an admitted cluster may delete").policy;
        let kept = ages.oldest_needed(by_date, Duration::from_millis(policy.retention_ms));
        expired_before(&process.archive, end.catalog, kept).await
    };
    if let Some((catalog, kept)) = delete(&process.archive, process.files, verified, decide).await? {
        let objects = catalog.objects_before(kept).count();
        info!(objects, oldest_snapshot = %kept, "deleted the objects before the retention");
    }
    Ok(())
}

/// Returns `None` if no object is older than `kept`. An interrupted deletion may have left only segments.
async fn expired_before(archive: &Archive, snapshots: Catalog, kept: Option<SnapshotName>) -> Result<Expired, Error> {
    let Some(kept) = kept else { return Ok(None) };
    let has_older_snapshot = snapshots.objects_before(kept).next().is_some();
    if !has_older_snapshot && archive.list_segments_before(kept).await?.segments.is_empty() {
        return Ok(None);
    }
    Ok(Some((snapshots, kept)))
}

/// Deletes what `decide` returns, and returns that with the deleted segments.
async fn delete(
    archive: &Archive,
    files: &'static dyn SnapshotFiles,
    verified: &mut Verified,
    mut decide: impl AsyncFnMut() -> Result<Expired, Error>,
) -> Result<Expired, Error> {
    // Neither step waits for the success of the other.
    let cleaned = archive.remove_unfinished().await;
    let mut expired = decide().await?;
    if let Some((catalog, kept)) = &mut expired {
        let verification = verified.check(archive, *kept, files).await;
        // That may have taken hours. Another process may have changed the policy, or deleted the snapshot.
        if decide().await?.is_some_and(|(current, oldest)| oldest >= *kept && current.snapshots.contains(&*kept)) {
            verification?;
            archive.delete(catalog.objects_before(*kept).collect()).await?;
            // They are listed only now, because they accumulate while deletions are refused.
            let older = archive.list_segments_before(*kept).await?;
            archive.delete(older.objects_before(*kept).collect()).await?;
            catalog.segments = older.segments;
        } else {
            expired = None;
        }
    }
    cleaned?;
    Ok(expired)
}

/// Runs `backup prune`.
pub(super) async fn command(
    arguments: &PruneArgs,
    files: &'static dyn SnapshotFiles,
    is_json: bool,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let archive = open_archive(&arguments.archive.archive)?;
    let decide = async || decide_by_hand(&archive, arguments).await;
    let mut expired = match arguments.dry_run {
        true => decide().await?,
        false => signals::interruptible(delete(&archive, files, &mut Verified::default(), decide)).await?,
    };
    if arguments.dry_run
        && let Some((catalog, kept)) = &mut expired
    {
        catalog.segments = archive.list_segments_before(*kept).await.map_err(Error::from)?.segments;
    }
    let (snapshots, segments) = expired.as_ref().map_or((0, 0), |(catalog, kept)| {
        (catalog.snapshots.range(..kept).count() as u64, catalog.segments.range(..kept.sequence).count() as u64)
    });
    let oldest = expired.map(|(_, kept)| (kept.revision, time::format(kept.unix_ms)));
    if is_json {
        let oldest = oldest.map(|(revision, time)| json!({ "time": time, "revision": revision }));
        let dry_run = arguments.dry_run;
        let report = json!({ "dry_run": dry_run, "snapshots": snapshots, "segments": segments, "before": oldest });
        return Ok(writeln!(out, "{report}")?);
    }
    let Some((revision, time)) = oldest else { return Ok(writeln!(out, "Nothing has expired.")?) };
    let verb = if arguments.dry_run { "Would delete" } else { "Deleted" };
    let (snapshots, segments) = (counted(snapshots, "snapshot"), counted(segments, "segment"));
    Ok(writeln!(out, "{verb} {snapshots} and {segments}: everything before revision {revision}, from {time}.")?)
}

async fn decide_by_hand(archive: &Archive, arguments: &PruneArgs) -> Result<Expired, Error> {
    let end = archive.end().await?;
    let newest_ms = end.catalog.snapshots.last().map_or(0, |snapshot| snapshot.unix_ms);
    // No cluster confirms this machine's clock, so no time after the end of the archive counts.
    let now_ms = time::now_ms().min(end.unix_ms().max(newest_ms));
    let mut policy = end.policy().cloned().unwrap_or_else(|| Policy::initial(&end.catalog, now_ms));
    let interval = end.catalog.snapshot_interval();
    let refuse = |reason: String| match arguments.force {
        true => Ok(()),
        false => Err(Error::fatal(format!("{reason}. To delete anyway, add --force"))),
    };
    // The flag is not stored, so it does not end the hold of an adoption.
    let hold = policy.hold(now_ms);
    if let Some(retention) = arguments.retention {
        if policy.rejects(retention, interval, &end.catalog) {
            refuse(format!(
                "--retention {} is below a tenth of the time between snapshots, so it is probably a typing error (m \
                 means minutes). The archive's retention is {}",
                duration(retention),
                describe_retention(&policy)
            ))?;
        }
        policy.set_retention(retention);
    }
    let kept = policy.oldest_needed(&end.catalog, interval, now_ms);
    let Some(expired) = expired_before(archive, end.catalog, kept).await? else { return Ok(None) };
    hold.map_or(Ok(()), |hold| refuse(hold.to_string()))?;
    Ok(Some(expired))
}
