//! Waits for the jobs of a schedule, on behalf of a worker that serves all of them.
//!
//! Invariant: the watch is created before the jobs are read, so that no job is missed.

use std::time::Duration;

use connect::Failure;
use connect::client::describe;
use jobs::{JobRecord, keys, schedule};
use tokio::time::sleep;

use super::connection::{Connection, is_denied};
use crate::streams::Streams;

/// The delay before reconnecting.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// Whether `name` refers to a schedule and not to a job.
pub(super) async fn is_schedule(connection: &Connection, name: &str) -> Result<bool, Failure> {
    Ok(connection.get(keys::job(name)).await?.is_none() && connection.get(keys::schedule(name)).await?.is_some())
}

/// Waits until the schedule has unfinished jobs, and retries during outages. Returns no jobs if it was removed.
pub(super) async fn next(
    connection: &Connection,
    name: &str,
    streams: &mut Streams<'_>,
) -> Result<Vec<JobRecord>, Failure> {
    loop {
        match wait(connection, name).await {
            Err(Failure::Request(reason)) if !is_denied(&reason) => writeln!(streams.err, "{reason}; trying again")?,
            found => return found,
        }
        sleep(RETRY_BACKOFF).await;
    }
}

async fn wait(connection: &Connection, name: &str) -> Result<Vec<JobRecord>, Failure> {
    // A read replaces a broken connection and a stale token; a watch does not.
    connection.get(keys::schedule(name)).await?;
    let mut changes = connection.watch(keys::definitions()).await?;
    while let Some(change) = changes.responses.message().await.map_err(|status| Failure::Request(describe(&status)))?
        && !change.canceled
    {
        let is_removed = connection.get(keys::schedule(name)).await?.is_none();
        let jobs = schedule::unfinished(name, &connection.range(schedule::jobs_of(name)).await?.1.kvs);
        if is_removed || !jobs.is_empty() {
            return Ok(jobs);
        }
    }
    Err(Failure::Request("the watch for new jobs was closed".to_owned()))
}
