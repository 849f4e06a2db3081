//! Resolves the hello message with which a worker opens a stream: its jobs, and the runs that it holds.
//!
//! Invariant: a run counts as lost only if the store confirms it. If the store does not respond, the call fails, and
//! the worker sends its runs again to another member.

use std::collections::{BTreeMap, BTreeSet};

use api::sinew::v1 as pb;
use base::Revision;
use jobs::keys::{Entry, State};
use jobs::pool_set::POOLS_MAX;
use jobs::record::{Committed, split_body};
use jobs::{JobRecord, LaneKeys, Run, keys, schedule, txn};
use member::errors::{Denial, Error};
use member::shared::key_waits::On;
use mvcc::{KeyValue, OpOutcome, OpResult};

use super::client::Client;
use super::{find, get, range};

/// The maximum number of runs in one read. Each may have a result of a megabyte.
const READ_RUNS_MAX: usize = 32;

/// The stored status of a run.
pub(super) enum RunStatus {
    Running(LaneKeys, Box<Run>),
    Committed,
    Lost,
}

/// Runs by task and token.
pub(super) type RunStatuses = BTreeMap<(u32, Revision), RunStatus>;

/// Finds the jobs with these comma-separated names, or the jobs of the schedule with this name.
pub(super) async fn jobs(client: &Client, names: &str) -> Result<Vec<JobRecord>, Error> {
    let mut jobs = Vec::new();
    for name in names.split(',').collect::<BTreeSet<_>>() {
        match find(client, name).await {
            Err(none @ Error::Denied(Denial::NotFound(_))) if name == names => {
                jobs = scheduled(client, name).await?.ok_or(none)?;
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
async fn scheduled(client: &Client, name: &str) -> Result<Option<Vec<JobRecord>>, Error> {
    let wait = client.wait_for(On::Prefix(keys::definitions()))?;
    while get(client, keys::schedule(name)).await?.is_some() {
        let jobs = schedule::unfinished(name, &range(client, schedule::jobs_of(name)).await?);
        if !jobs.is_empty() {
            return Ok(Some(jobs));
        }
        wait.changed().await;
    }
    Ok(None)
}

/// Reads the status of these runs, each of which belongs to one of `jobs`.
pub(super) async fn run_statuses(client: &Client, jobs: &[JobRecord], held: &[pb::Run]) -> Result<RunStatuses, Error> {
    let mut run_statuses: RunStatuses =
        held.iter().map(|run| ((run.task, Revision(run.token)), RunStatus::Lost)).collect();
    for record in jobs {
        for runs in held.chunks(READ_RUNS_MAX) {
            for (run, run_status) in read(client, record, runs).await? {
                run_statuses.entry(run).and_modify(|named| *named = run_status);
            }
        }
    }
    Ok(run_statuses)
}

/// The stored runs of the same tasks as `runs`, whatever their tokens.
async fn read(client: &Client, record: &JobRecord, runs: &[pb::Run]) -> Result<RunStatuses, Error> {
    let reads = |run: &pb::Run| {
        [State::Running, State::Committed].map(|state| txn::get(record.lane_of(run.task).state(&state, run.task)))
    };
    let (_, result) = client.txn(txn::always(runs.iter().flat_map(reads).collect())).await?;
    let run_status = |response: OpOutcome| match response.result {
        OpResult::Range(found) => decode_run_status(record, found.kvs.first()?),
        OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Txn(_) => None,
    };
    Ok(result.responses.into_iter().filter_map(run_status).collect())
}

/// Decodes a state key into the run that it describes and the status of that run.
fn decode_run_status(record: &JobRecord, kv: &KeyValue) -> Option<((u32, Revision), RunStatus)> {
    let Entry::State(state, index) = record.lane_keys().iter().find_map(|lane| lane.read(&kv.key))? else {
        return None;
    };
    if state == State::Running {
        let run = Run::read(index, kv).ok()?;
        return Some(((index, run.token), RunStatus::Running(record.lane_of(index), Box::new(run))));
    }
    let (head, _) = split_body::<Committed>(kv).ok()?;
    Some(((index, Revision(head.token)), RunStatus::Committed))
}
