//! What a worker names when it opens a stream: its jobs, and the runs that it holds.
//!
//! Invariant: a run counts as lost only if the store confirms it. If the store does not answer, the call fails, and the
//! worker names its runs again elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use api::sinew::v1 as pb;
use base::Revision;
use jobs::keys::{Entry, State};
use jobs::pool_set::POOLS_MAX;
use jobs::record::{Committed, split_body};
use jobs::{JobRecord, LaneKeys, Run, keys, schedule, txn};
use mvcc::{KeyValue, OpOutcome, OpResult};

use super::client::Client;
use super::{find, get, range};
use crate::errors::{Denial, Error};
use crate::shared::key_waits::On;

/// Runs that one read asks about; each may have a result of a megabyte.
const READ_RUNS_MAX: usize = 32;

/// What has become of a run.
pub(super) enum Fate {
    Running(LaneKeys, Box<Run>),
    Committed,
    Lost,
}

/// Runs by task and token.
pub(super) type Fates = BTreeMap<(u32, Revision), Fate>;

/// The jobs of these names, or those of the schedule of this name.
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
    if jobs.iter().map(|known| known.lane_keys().len()).sum::<usize>() > POOLS_MAX {
        return Err(Error::invalid(format!("a worker works for at most {POOLS_MAX} jobs, or their lanes")));
    }
    Ok(jobs)
}

/// Waits until a schedule has unfinished jobs; none if there is no such schedule.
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

/// What has become of these runs, each of one of the jobs.
pub(super) async fn fates(client: &Client, jobs: &[JobRecord], held: &[pb::Run]) -> Result<Fates, Error> {
    let mut fates: Fates = held.iter().map(|run| ((run.task, Revision(run.token)), Fate::Lost)).collect();
    for known in jobs {
        for runs in held.chunks(READ_RUNS_MAX) {
            for (run, fate) in read(client, known, runs).await? {
                fates.entry(run).and_modify(|named| *named = fate);
            }
        }
    }
    Ok(fates)
}

/// The stored runs of the same tasks as `runs`, whatever their tokens.
async fn read(client: &Client, known: &JobRecord, runs: &[pb::Run]) -> Result<Fates, Error> {
    let reads = |run: &pb::Run| {
        [State::Running, State::Committed].map(|state| txn::get(known.lane_of(run.task).state(&state, run.task)))
    };
    let (_, result) = client.txn(txn::always(runs.iter().flat_map(reads).collect())).await?;
    let fate = |response: OpOutcome| match response.result {
        OpResult::Range(found) => fate_in(known, found.kvs.first()?),
        OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Txn(_) => None,
    };
    Ok(result.responses.into_iter().filter_map(fate).collect())
}

/// The run that a state key is about, and its fate.
fn fate_in(known: &JobRecord, kv: &KeyValue) -> Option<((u32, Revision), Fate)> {
    let Entry::State(state, index) = known.lane_keys().iter().find_map(|place| place.read(&kv.key))? else {
        return None;
    };
    if state == State::Running {
        let run = Run::read(index, kv).ok()?;
        return Some(((index, run.token), Fate::Running(known.lane_of(index), Box::new(run))));
    }
    let (head, _) = split_body::<Committed>(kv).ok()?;
    Some(((index, Revision(head.token)), Fate::Committed))
}
