//! Waits for the jobs of a schedule, on behalf of a worker that serves all of them.
//!
//! Invariant: the watch is created before the jobs are read, so that no job is missed.

use std::time::Duration;

use connect::Failure;
use connect::client::describe;
use jobs::{Known, keys, schedule};
use tokio::time::sleep;

use super::connection::{Link, is_denied};
use crate::streams::Streams;

/// The delay before reconnecting.
const PAUSE: Duration = Duration::from_secs(1);

/// Whether `name` refers to a schedule and not to a job.
pub(super) async fn is_schedule(link: &Link, name: &str) -> Result<bool, Failure> {
    Ok(link.get(keys::job(name)).await?.is_none() && link.get(keys::schedule(name)).await?.is_some())
}

/// Waits until the schedule has unfinished jobs, and retries during outages. Returns no jobs if it was removed.
pub(super) async fn next(link: &Link, name: &str, streams: &mut Streams<'_>) -> Result<Vec<Known>, Failure> {
    loop {
        match wait(link, name).await {
            Err(Failure::Request(reason)) if !is_denied(&reason) => writeln!(streams.err, "{reason}; trying again")?,
            found => return found,
        }
        sleep(PAUSE).await;
    }
}

async fn wait(link: &Link, name: &str) -> Result<Vec<Known>, Failure> {
    // A read replaces a broken connection and a stale token; a watch does not.
    link.get(keys::schedule(name)).await?;
    let mut changes = link.watch(keys::definitions()).await?;
    while let Some(change) = changes.message().await.map_err(|status| Failure::Request(describe(&status)))?
        && !change.canceled
    {
        let is_removed = link.get(keys::schedule(name)).await?.is_none();
        let jobs = schedule::unfinished(name, &link.range(schedule::jobs_of(name)).await?.1.kvs);
        if is_removed || !jobs.is_empty() {
            return Ok(jobs);
        }
    }
    Err(Failure::Request("the watch for new jobs was closed".to_owned()))
}
