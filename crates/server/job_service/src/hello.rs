//! Resolves the hello message with which a worker opens a stream: its jobs, and the runs that it holds.
//!
//! Invariant: a run counts as lost only if the store confirms it. If the store does not respond, the call fails, and
//! the worker sends its runs again to another member.

use std::collections::BTreeSet;
use std::time::Duration;

use api::sinew::v1 as pb;
use base::Revision;
use jobs::pool_set::POOLS_MAX;
use jobs::run_status::{self, RunStatus, RunStatuses};
use jobs::{JobRecord, keys, schedule};
use member::errors::{Denial, Error};
use member::shared::key_waits::On;

use crate::client::Client;
use crate::scheduled_jobs::ScheduledJobs;
use crate::{find, get, lookup};

/// How often a run is read while the outcome of its report depends on another member.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A waiting worker is woken by changes; it polls at this interval only in case one was missed.
const SCHEDULE_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Finds the jobs with these comma-separated names, or the jobs of the schedule with this name.
pub(crate) async fn jobs(client: &Client, index: &ScheduledJobs, names: &str) -> Result<Vec<JobRecord>, Error> {
    let mut jobs = Vec::new();
    for name in names.split(',').collect::<BTreeSet<_>>() {
        match find(client, name).await {
            Err(none @ Error::Denied(Denial::NotFound(_))) if name == names => {
                jobs = scheduled(client, index, name).await?.ok_or(none)?;
            }
            found => jobs.push(found?),
        }
    }
    if jobs.iter().map(|record| record.lane_keys().len()).sum::<usize>() > POOLS_MAX {
        return Err(Error::invalid(format!("a worker can serve at most {POOLS_MAX} jobs, counting each lane as one")));
    }
    Ok(jobs)
}

/// Waits until a schedule has unfinished jobs; `None` if there is no such schedule.
async fn scheduled(client: &Client, index: &ScheduledJobs, name: &str) -> Result<Option<Vec<JobRecord>>, Error> {
    let schedule_wait = client.wait_for(On::Key(keys::schedule(name)))?;
    let jobs_wait = client.wait_for(On::Prefix(keys::jobs_of(name)))?;
    while get(client, keys::schedule(name)).await?.is_some() {
        let mut jobs = Vec::new();
        for job in index.of(name).await? {
            jobs.extend(lookup(client, &job).await?);
        }
        jobs.retain(|record| schedule::needs_workers(name, record));
        if !jobs.is_empty() {
            return Ok(Some(jobs));
        }
        tokio::select! {
            () = schedule_wait.changed() => {}
            _ = jobs_wait.changed_or_poll() => {}
            // After an outage, the index may learn of a job without a further change.
            () = tokio::time::sleep(SCHEDULE_POLL_INTERVAL) => {}
        }
    }
    Ok(None)
}

/// Reads the status of these runs, each of which belongs to one of `jobs`.
pub(crate) async fn run_statuses(client: &Client, jobs: &[JobRecord], held: &[pb::Run]) -> Result<RunStatuses, Error> {
    let mut run_statuses: RunStatuses =
        held.iter().map(|run| ((run.task, Revision(run.token)), RunStatus::Lost)).collect();
    for record in jobs {
        for runs in held.chunks(run_status::RUNS_MAX) {
            let lookup = run_status::Lookup::new(record, runs.iter().map(|run| (run.task, Revision(run.token))));
            run_statuses.extend(client.query(lookup).await?);
        }
    }
    Ok(run_statuses)
}

/// Whether a result counts that this member cannot commit. Waits while the run is held, see [`RunStatus::counts`].
pub(crate) async fn counts(client: &Client, jobs: &[JobRecord], run: pb::Run) -> Result<bool, Error> {
    loop {
        if let Some(counts) = run_statuses(client, jobs, &[run]).await?.values().find_map(RunStatus::counts) {
            return Ok(counts);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
