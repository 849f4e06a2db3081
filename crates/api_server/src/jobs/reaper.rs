//! Housekeeping of all jobs; runs on the leader, unless the cluster is a standby.
//!
//! Invariant: the reaper holds no essential state. A new leader continues from what it reads, and it is harmless if two
//! members briefly act as leader. Without jobs, the reaper writes nothing and wakes no partition; see [`Definitions`].
//! It uses the time that most members agree on.
//!
//! The reaper acts as root on definitions that users write. All its steps stay under `sinew-jobs/`. Its only read
//! elsewhere, of the keys from which a schedule creates tasks, must pass [`check_listing`].

use std::sync::Arc;
use std::time::Duration;

use base::{Prng, Revision};
use bytes::Bytes;
use jobs::job::{List, Loaded};
use jobs::schedule::Planned;
use jobs::{Clock, JobRecord, JobState, LaneKeys, StoreResponse, Task, count, input, job, keys, reaper, schedule, txn};
use member::clock::{self, unix_ms};
use member::errors::{Denial, Error};
use member::request::{Context, RequestPath};
use member::shared::key_waits::{On, Wait};
use mvcc::{KeyValue, RangeRequest, Right, Span, User};
use tokio::sync::watch;
use tracing::{info, warn};

use super::client::{Backend, Client};
use super::idle_jobs::IdleJobs;
use super::member_clocks::MemberClocks;
use super::{data_loss, get, range, send};

/// The pause between two rounds.
const INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of consecutive passes over one job, so that other jobs do not starve.
const PASSES_MAX: usize = 20;
/// The maximum size of a scheduled task. The task file was checked when the schedule was created.
const TASK_BYTES_MAX: usize = 1_000_000;
/// With authentication enabled, schedules may list the keys that this role may read.
const SCHEDULES_ROLE: &str = "sinew-schedules";

/// Returns the task that does the housekeeping until `stop` changes.
pub(crate) fn task(path: &RequestPath, stop: watch::Receiver<bool>) -> impl Future<Output = ()> + use<> {
    run(Client::new(Arc::new(Backend::new(path)), Context::MEMBER), MemberClocks::new(path), stop)
}

async fn run(client: Client, mut clocks: MemberClocks, mut stop: watch::Receiver<bool>) {
    let mut prng = Prng::new(unix_ms());
    // A problem is logged once, not in every round.
    let mut last_problem = String::new();
    let (mut definitions, mut idle) = (Definitions::default(), IdleJobs::default());
    loop {
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            _ = stop.changed() => return,
        }
        if client.leader() != Some(client.member()) || client.refusal().is_some() {
            (definitions, idle) = Default::default();
            continue;
        }
        let found = tokio::select! {
            found = round(&client, &mut definitions, &mut idle, &mut clocks, &mut prng) => found,
            _ = stop.changed() => return,
        };
        let found = match found {
            Ok(problems) => problems.join("; "),
            Err(status) => status.to_string(),
        };
        if found != last_problem && !found.is_empty() {
            warn!(problem = found, "housekeeping failed for some jobs");
        }
        last_problem = found;
    }
}

/// Whether there is any job or schedule. A member with a replica of the definitions reads one key of it in each round.
/// Any other reads from a holder once, and again only after a definition has changed.
#[derive(Default)]
struct Definitions {
    wait: Option<Wait>,
    /// What the last read from a holder has found, unless it is outdated.
    exist: Option<bool>,
}

impl Definitions {
    async fn exist(&mut self, client: &Client) -> Result<bool, Error> {
        let any = RangeRequest { keys_only: true, ..txn::first_of(keys::definitions(), 1) };
        if let Some(found) = client.range_unchecked(&any)? {
            *self = Self::default();
            return Ok(!found.result.kvs.is_empty());
        }
        match &self.wait {
            None => self.wait = Some(client.wait_for(On::Prefix(keys::definitions()))?),
            Some(wait) if wait.take_changed() => self.exist = None,
            Some(_) => {}
        }
        match self.exist {
            Some(exist) => Ok(exist),
            None => Ok(*self.exist.insert(!range(client, any).await?.is_empty())),
        }
    }
}

fn now(time: Clock) -> u64 {
    time.now_ms(clock::now())
}

/// A serializable read. Stale data is harmless, since the store checks each step's guard.
async fn read_stale(client: &Client, prefix: Bytes) -> Result<Vec<KeyValue>, Error> {
    range(client, RangeRequest { serializable: true, ..txn::first_of(prefix, 0) }).await
}

/// Runs one round over all jobs and schedules. Returns the problems found.
async fn round(
    client: &Client,
    definitions: &mut Definitions,
    idle: &mut IdleJobs,
    clocks: &mut MemberClocks,
    prng: &mut Prng,
) -> Result<Vec<String>, Error> {
    if !definitions.exist(client).await? {
        *idle = IdleJobs::default();
        return Ok(Vec::new());
    }
    let Some(time) = clocks.current().await else {
        return Ok(vec!["too few members report their time, so jobs are delayed".to_owned()]);
    };
    let (jobs, damaged) = reaper::listed(&read_stale(client, keys::jobs()).await?);
    let mut problems: Vec<String> = damaged.iter().map(ToString::to_string).chain(time.skew_warning()).collect();
    idle.begin_round(&jobs);
    for record in jobs.values() {
        let advanced = match (record.job.state, &record.job.schedule) {
            (JobState::Loading, Some(name)) => load(client, record, name, time).await,
            _ if !reaper::may_need_work(record, now(time)) => Ok(()),
            _ if !reaper::is_due(record, &jobs, now(time)) && idle.check(client, record) => Ok(()),
            _ => advance(client, record.clone(), &jobs, idle, time, prng).await,
        };
        problems.extend(advanced.err().map(|error| format!("job {}: {error}", record.name)));
    }
    let (schedules, damaged) = schedule::read(&read_stale(client, keys::schedules()).await?);
    problems.extend(damaged.iter().map(ToString::to_string));
    for planned in &schedules {
        problems.extend(fire(client, planned, &jobs, time).await.err());
    }
    Ok(problems)
}

/// Runs the pending steps of one job.
async fn advance(
    client: &Client,
    mut record: JobRecord,
    jobs: &reaper::Jobs,
    idle: &mut IdleJobs,
    time: Clock,
    prng: &mut Prng,
) -> Result<(), Error> {
    for _ in 0..PASSES_MAX {
        let (_, result) = client.txn(reaper::scan(&record, prng)).await?;
        let has_runs = count::read(&result).running > 0;
        let steps = reaper::steps(&record, jobs, result, now(time), prng);
        let steps = steps.map_err(|damaged| data_loss(&damaged))?;
        if steps.is_empty() {
            if !has_runs {
                idle.on_idle(&record);
            }
            break;
        }
        for step in steps {
            if let StoreResponse::Refused(reason) = send(client, step).await {
                return Err(Error::internal(reason));
            }
        }
        let Some(found) = get(client, keys::job(&record.name)).await? else { break };
        let state = record.job.state;
        record = JobRecord::read(&found).map_err(|damaged| data_loss(&damaged))?;
        if record.job.state != state {
            info!(job = record.name, state = %record.job.state, "a job changed its state");
        }
        if !reaper::may_need_work(&record, now(time)) {
            break;
        }
    }
    Ok(())
}

/// Creates a schedule's next job if it is due.
async fn fire(client: &Client, planned: &Planned, jobs: &reaper::Jobs, time: Clock) -> Result<(), String> {
    let running = planned.running.as_ref().and_then(|name| jobs.get(name));
    let step = planned.tick(running, now(time));
    let step = step.map_err(|error| format!("schedule {}: {error}", planned.name))?;
    if let Some(step) = step
        && let StoreResponse::Refused(reason) = send(client, step).await
    {
        return Err(format!("schedule {}: {reason}", planned.name));
    }
    Ok(())
}

/// Writes the tasks of a scheduled job, resuming where an earlier leader stopped.
async fn load(client: &Client, record: &JobRecord, schedule: &str, time: Clock) -> Result<(), Error> {
    let Some(found) = get(client, keys::job(&record.name)).await? else { return Ok(()) };
    let (tasks, list) = match admitted(client, record, schedule, found.create_revision).await {
        // A job that stayed in the loading state would block its schedule, with the reason only in the log.
        Err(Error::Denied(Denial::Precondition(reason))) => {
            return client.txn(job::cancel(record, &reason, false, now(time))).await.map(drop);
        }
        admitted => admitted?,
    };
    // The job was created before its tasks were counted, so it has one lane.
    for lane in record.lane_keys() {
        write(client, &lane, &tasks).await?;
    }
    let job = record.job.clone().with(&list);
    let record = JobRecord { job, changed: found.mod_revision, ..record.clone() };
    info!(job = record.name, tasks = tasks.len(), "a schedule created a job");
    match send(client, job::loaded(&record, now(time))).await {
        StoreResponse::Refused(reason) => Err(Error::internal(reason)),
        StoreResponse::Done(..) | StoreResponse::Unknown => Ok(()),
    }
}

/// The tasks of a scheduled job, or [`Denial::Precondition`] if permissions or the quota forbid them.
async fn admitted(
    client: &Client,
    record: &JobRecord,
    schedule: &str,
    at: Revision,
) -> Result<(Vec<Task>, List), Error> {
    let tasks = tasks(client, schedule, at).await?;
    let list = List::of(&tasks);
    if get(client, record.lane_of(0).load()).await?.is_none() {
        let usage = client.usage(record).await?;
        list.check_space(0, usage.stored_bytes, usage.quota_bytes).map_err(Error::precondition)?;
    }
    Ok((tasks, list))
}

/// Whether a schedule may list the keys below `prefix`. A schedule is an ordinary key, so its author is unknown.
fn check_listing(client: &Client, prefix: &str) -> Result<(), String> {
    keys::check_prefix(prefix)?;
    let auth = client.auth();
    let schedules = User { roles: [SCHEDULES_ROLE.to_owned()].into(), ..User::default() };
    let first = Bytes::from(prefix.to_owned());
    match !auth.is_enabled() || auth.may(&schedules, Right::Read, &Span::new(&first, &txn::end_of(&first))) {
        true => Ok(()),
        false => Err(format!("the role {SCHEDULES_ROLE} may not read the keys with the prefix {prefix:?}")),
    }
}

/// Writes the tasks of a lane that are not stored yet.
async fn write(client: &Client, lane: &LaneKeys, tasks: &[Task]) -> Result<(), Error> {
    loop {
        let loaded = Loaded::read(get(client, lane.load()).await?.as_ref(), 0);
        let loaded = loaded.map_err(|damaged| data_loss(&damaged))?;
        let Some(rest) = tasks.get(loaded.next as usize..).filter(|rest| !rest.is_empty()) else { return Ok(()) };
        match send(client, job::load(lane, &loaded, &rest[..job::chunk(rest)], None)).await {
            StoreResponse::Refused(reason) => return Err(Error::internal(reason)),
            StoreResponse::Unknown => return Err(Error::unavailable("the tasks may not have been written")),
            StoreResponse::Done(..) => {}
        }
    }
}

/// The tasks of a schedule as of the creation of its job, so that every leader loads the same ones.
async fn tasks(client: &Client, schedule: &str, at: Revision) -> Result<Vec<Task>, Error> {
    let request = RangeRequest { key: keys::schedule(schedule), revision: at, ..RangeRequest::default() };
    let (planned, _) = schedule::read(&range(client, request).await?);
    let Some(planned) = planned.into_iter().next() else {
        return Err(Error::not_found("its schedule was deleted: cancel or remove the job"));
    };
    let Some(prefix) = &planned.schedule.from_keys else {
        let tasks = input::read(&planned.tasks, TASK_BYTES_MAX);
        return tasks.map_err(|errors| Error::damaged(errors.join("; ")));
    };
    check_listing(client, prefix).map_err(Error::precondition)?;
    let request = RangeRequest { keys_only: true, revision: at, ..txn::first_of(prefix.clone().into(), 0) };
    let keys = range(client, request).await?;
    let target = |kv: KeyValue| String::from_utf8(kv.key.to_vec()).ok();
    // A task cannot target a key that is not valid UTF-8.
    Ok(keys.into_iter().filter_map(target).map(|key| Task { target: Some(key), ..Task::default() }).collect())
}
