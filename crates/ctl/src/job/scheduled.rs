//! The jobs of a schedule, for a worker that stays from one to the next.
//!
//! Invariant: the watch is there before the jobs are read, so none is missed in between.

use std::time::Duration;

use connect::Failure;
use connect::client::describe;
use jobs::{Known, keys, schedule};
use tokio::time::sleep;

use super::connection::{Link, is_denied};
use crate::streams::Streams;

/// Between two tries to reach a member.
const PAUSE: Duration = Duration::from_secs(1);

/// Whether a schedule has this name, and no job.
pub(super) async fn is_schedule(link: &Link, name: &str) -> Result<bool, Failure> {
    Ok(link.get(keys::job(name)).await?.is_none() && link.get(keys::schedule(name)).await?.is_some())
}

/// Waits until it has unfinished jobs, also while no member answers. There are none if it was removed.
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
    // A read replaces a broken connection and an old token; a watch does not.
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
    Err(Failure::Request("the watch for new jobs has ended".to_owned()))
}
