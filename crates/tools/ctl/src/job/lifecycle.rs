//! Reads jobs and drives their state changes from the client, so that jobs also work on a server without a job service.

use std::time::Duration;

use base::Prng;
use connect::Failure;
use jobs::{JobRecord, JobState, StoreResponse, keys, reaper};
use mvcc::Op;
use tokio::time::sleep;

use super::cluster_time::{self, now_ms};
use super::connection::Connection;

/// The delay after a round that had nothing to do.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Like [`record`], but refuses a queue.
pub(super) async fn job(connection: &Connection, name: &str) -> Result<JobRecord, Failure> {
    let known = record(connection, name).await?;
    refuse_queue(&known)?;
    Ok(known)
}

/// The subcommands of `job` assume that tasks are numbered consecutively, which those of a queue are not.
pub(super) fn refuse_queue(known: &JobRecord) -> Result<(), Failure> {
    if known.job.is_queue() {
        return Err(Failure::Request(format!("{:?} is a queue, not a job; use `sinew queue`", known.name)));
    }
    Ok(())
}

/// Reads a job or a queue, and synchronizes [`now_ms`] with the cluster.
pub(super) async fn record(connection: &Connection, name: &str) -> Result<JobRecord, Failure> {
    let found = connection.get(keys::job(name)).await?;
    cluster_time::synchronize(connection).await?;
    let Some(found) = found else {
        return Err(Failure::Request(format!("there is no job {name:?}; list the jobs with `sinew job list`")));
    };
    JobRecord::read(&found).map_err(|damaged| Failure::Request(damaged.to_string()))
}

/// Runs one round of maintenance for a job. Returns whether there was anything to do.
pub(super) async fn round(connection: &Connection, known: &JobRecord, prng: &mut Prng) -> Result<bool, Failure> {
    cluster_time::synchronize(connection).await?;
    if !reaper::may_need_work(known) {
        return Ok(false);
    }
    let (_, result) = connection.send_with_retry(&reaper::scan(known, prng)).await?;
    let mut jobs = reaper::Jobs::new();
    for name in reaper::dependencies(known) {
        if let Some(found) = connection.get(keys::job(name)).await? {
            let other = JobRecord::read(&found).map_err(|damaged| Failure::Request(damaged.to_string()))?;
            jobs.insert(name.clone(), other);
        }
    }
    let steps = reaper::steps(known, &jobs, result, reaper::Space::Ample, cluster_time::layout(), now_ms(), prng);
    let steps = steps.map_err(|damaged| Failure::Request(damaged.to_string()))?;
    let is_busy = !steps.is_empty();
    for step in steps {
        // If the outcome of a step is unknown, the next round determines whether it is still needed.
        if let StoreResponse::Refused(reason) = connection.send(&step).await {
            return Err(Failure::Request(reason));
        }
    }
    Ok(is_busy)
}

/// All jobs, without the queues.
pub(super) async fn all_jobs(connection: &Connection) -> Result<reaper::Jobs, Failure> {
    let mut kvs = Vec::new();
    let request = mvcc::RangeRequest { limit: 1000, ..reaper::list() };
    connection
        .pages(request, |kv| {
            kvs.push(kv);
            Ok(())
        })
        .await?;
    // A corrupt job is skipped here, and reported when it is requested by name.
    let mut jobs = reaper::listed(&kvs).0;
    jobs.retain(|_, known| !known.job.is_queue());
    Ok(jobs)
}

/// Runs maintenance rounds until the job reaches a matching state or is removed.
pub(super) async fn until(
    connection: &Connection,
    name: &str,
    is_reached: impl Fn(JobState) -> bool,
) -> Result<Option<JobRecord>, Failure> {
    let mut prng = Prng::new(now_ms());
    loop {
        let Some(found) = connection.get(keys::job(name)).await? else { return Ok(None) };
        let known = JobRecord::read(&found).map_err(|damaged| Failure::Request(damaged.to_string()))?;
        // A queue has taken the name of the removed job.
        if known.job.is_queue() {
            return Ok(None);
        }
        if is_reached(known.job.state) {
            return Ok(Some(known));
        }
        if !round(connection, &known, &mut prng).await? {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Changes a job or a queue, and retries after a concurrent modification.
pub(super) async fn change(
    connection: &Connection,
    name: &str,
    step: impl Fn(&JobRecord) -> Result<mvcc::Txn, Failure>,
) -> Result<(), Failure> {
    loop {
        let known = record(connection, name).await?;
        let txn = step(&known)?;
        debug_assert!(txn.success.iter().any(|op| matches!(op, Op::Put(_))), "a change writes the definition");
        match connection.send(&txn).await {
            StoreResponse::Done(_, result) if result.succeeded => return Ok(()),
            StoreResponse::Done(..) => {}
            StoreResponse::Refused(reason) | StoreResponse::Full(reason) => return Err(Failure::Request(reason)),
            StoreResponse::Unknown => {
                let kind = if known.job.is_queue() { "queue" } else { "job" };
                return Err(connection.last_error().map_text(|text| {
                    format!(
                        "{text}; it is unknown whether the {kind} was changed; check with `sinew {kind} status {name}`"
                    )
                }));
            }
        }
    }
}

/// Changes a job until it has left `state`. Another client may make the change first.
pub(super) async fn change_if(
    connection: &Connection,
    name: &str,
    state: JobState,
    step: impl Fn(&JobRecord) -> mvcc::Txn,
) -> Result<(), Failure> {
    loop {
        let known = job(connection, name).await?;
        if known.job.state != state {
            return Ok(());
        }
        if let StoreResponse::Refused(reason) = connection.send(&step(&known)).await {
            return Err(Failure::Request(reason));
        }
    }
}
