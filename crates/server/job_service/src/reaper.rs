//! Housekeeping of all jobs; runs on the leader, unless the cluster is a standby.
//!
//! Invariant: the reaper holds no essential state. A new leader continues from what it reads, and it is harmless if two
//! members briefly act as leader. A round reads only what has changed or is due. Without jobs, the reaper writes
//! nothing and wakes no partition; see `Definitions`. It uses the time that most members agree on.
//!
//! The reaper acts as root on definitions that users write. All its steps stay under `sinew-jobs/`.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use base::{Prng, Revision};
use jobs::queue::expiry::{self, Sweep};
use jobs::reaper::{self, Jobs, Space};
use jobs::retention::{Now, Retention, Uptime};
use jobs::{Clock, JobRecord, JobState, job, keys};
use member::clock::{self, unix_ms};
use member::duties::{Duties, Duty};
use member::errors::Error;
use member::request::{Context, RequestPath};
use mvcc::{KeyValue, RangeRequest, Reject};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::client::{Backend, Client};
use crate::definitions::{Definitions, Follower, Update};
use crate::idle_jobs::IdleJobs;
use crate::load::load;
use crate::member_clocks::MemberClocks;
use crate::queue_gauges::QueueGauges;
use crate::schedules::Schedules;
use crate::{data_loss, get, is_permanent, lookup, queue_tasks, range};

/// The interval between two rounds.
const INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of consecutive passes over one job, so that other jobs do not starve.
const PASSES_MAX: usize = 20;
/// The most expired jobs that a round removes. It also stops after [`INTERVAL`], so that a backlog delays no other job.
const REMOVALS_MAX: usize = 1000;
/// The most malformed runs of one queue that a round repairs.
const REPAIRS_MAX: usize = 16;
/// The most problems of one kind in a log line.
const LOGGED_PROBLEMS_MAX: usize = 10;

/// Returns the task that does the housekeeping until `stop` changes.
pub fn task(path: &RequestPath, mut stop: watch::Receiver<bool>) -> impl Future<Output = ()> + use<> {
    let reaper = Reaper {
        client: Client::new(Arc::new(Backend::new(path)), Context::MEMBER),
        clocks: MemberClocks::new(path),
        duties: Arc::clone(&path.state.duties),
        definitions: Definitions::default(),
        known: None,
        gauges: QueueGauges::new(path),
        logged: String::new(),
    };
    async move {
        tokio::select! {
            () = Box::pin(reaper.run()) => {}
            _ = stop.changed() => {}
        }
    }
}

struct Reaper {
    client: Client,
    clocks: MemberClocks,
    duties: Arc<Duties>,
    definitions: Definitions,
    /// Present while this member leads and there are definitions.
    known: Option<Known>,
    gauges: QueueGauges,
    /// A problem is logged once, not in every round.
    logged: String,
}

/// What one round has found.
#[derive(Default)]
struct Problems {
    jobs: Vec<String>,
    schedules: Vec<String>,
    /// These are only logged, because no job is known to be affected.
    others: Vec<String>,
}

impl Reaper {
    async fn run(mut self) {
        loop {
            clock::next_poll(INTERVAL).await;
            let mut problems = Problems::default();
            if self.client.leader() != Some(self.client.member()) || self.client.refusal().is_some() {
                self.definitions = Definitions::default();
                self.known = None;
            } else if let Err(error) = self.round(&mut problems).await {
                problems.jobs.push(error.to_string());
            }
            self.report(&problems);
            self.gauges.on_round(self.known.as_ref().map(|known| &known.unfinished));
        }
    }

    async fn round(&mut self, problems: &mut Problems) -> Result<(), Error> {
        let client = &self.client;
        if self.known.is_none() {
            let exist = self.definitions.exist(client).await;
            if !matches!(exist, Ok(true)) {
                problems.others.extend(exist.err().map(|error| error.to_string()));
                return Ok(());
            }
        }
        let Some(time) = self.clocks.current().await else {
            return Err(Error::unavailable("too few members report their time, so jobs are delayed"));
        };
        problems.others.extend(time.skew_warning());
        let mut known = match self.known.take() {
            Some(known) => known,
            None => Known::new(client, time).await?,
        };
        let result = known.round(client, time, &mut problems.jobs).await;
        problems.jobs.extend(known.stuck.iter().map(|(name, problem)| format!("job {name}: {problem}")));
        problems.schedules = known.schedules.problems();
        if result.is_err() || !known.is_empty() {
            self.known = Some(known);
        }
        result
    }

    fn report(&mut self, problems: &Problems) {
        for (duty, found) in [(Duty::MaintainJobs, &problems.jobs), (Duty::RunSchedules, &problems.schedules)] {
            match found.as_slice() {
                [] => self.duties.on_success(duty),
                // Every user sees a finding, but not every user may read the names of jobs.
                _ if self.client.auth().is_enabled() => {
                    self.duties.on_failure(duty, &"see \"housekeeping failed\" in this member's log");
                }
                [only] => self.duties.on_failure(duty, only),
                [first, rest @ ..] => self.duties.on_failure(duty, &format!("{first} (and {} more)", rest.len())),
            }
        }
        let kinds = [&problems.jobs, &problems.schedules, &problems.others];
        let shown = kinds.into_iter().flat_map(|found| found.iter().take(LOGGED_PROBLEMS_MAX));
        let text = shown.map(String::as_str).collect::<Vec<_>>().join("; ");
        if text != self.logged && !text.is_empty() {
            warn!(problem = text, "housekeeping failed for some jobs");
        }
        self.logged = text;
    }
}

/// What the leader knows about jobs and schedules.
struct Known {
    follower: Follower,
    unfinished: Jobs,
    idle: IdleJobs,
    retention: Retention,
    /// The jobs that cannot be read, swept or removed, with the reasons. They are not visited in every round.
    stuck: BTreeMap<String, String>,
    schedules: Schedules,
    prng: Prng,
}

impl Known {
    async fn new(client: &Client, time: Clock) -> Result<Self, Error> {
        let uptime = get(client, keys::uptime()).await?.map(|kv| {
            Uptime::read(&kv).unwrap_or_else(|damaged| {
                warn!(%damaged, "the retention of ended jobs starts again");
                Uptime::default()
            })
        });
        Ok(Self {
            follower: Follower::new(client)?,
            unfinished: Jobs::new(),
            idle: IdleJobs::default(),
            retention: Retention::new(uptime, now(time)),
            stuck: BTreeMap::new(),
            schedules: Schedules::default(),
            prng: Prng::new(unix_ms()),
        })
    }

    fn is_empty(&self) -> bool {
        self.unfinished.is_empty() && self.retention.is_empty() && self.stuck.is_empty() && self.schedules.is_empty()
    }

    async fn round(&mut self, client: &Client, time: Clock, problems: &mut Vec<String>) -> Result<(), Error> {
        self.refresh(client, time).await?;
        self.idle.begin_round(&self.unfinished);
        for record in self.unfinished.values() {
            let advanced = match record.job.state {
                JobState::Loading if record.job.schedule.is_some() => load(client, &record.name, time).await,
                _ if !reaper::may_need_work(record) => Ok(()),
                _ if !reaper::is_due(record, now(time).unix_ms) && self.idle.check(client, record) => Ok(()),
                _ => advance(client, record.clone(), &mut self.idle, time, &mut self.prng).await,
            };
            problems.extend(advanced.err().map(|error| format!("job {}: {error}", record.name)));
        }
        // A job that was submitted meanwhile may wait for one that has expired.
        self.refresh(client, time).await?;
        let removed = self.remove_expired(client, time).await;
        self.schedules.round(client, time).await;
        self.sweep_queues(client, time).await;
        if let Some(step) = self.retention.maybe_save(now(time)) {
            client.txn(step).await?;
        }
        removed
    }

    async fn refresh(&mut self, client: &Client, time: Clock) -> Result<(), Error> {
        let Self { follower, unfinished, retention, stuck, schedules, .. } = self;
        let mut apply = |update: Update| match update {
            Update::Reset => {
                unfinished.clear();
                retention.clear();
                stuck.clear();
                *schedules = Schedules::default();
            }
            Update::Job(name, found) => {
                unfinished.remove(&name);
                retention.remove(&name);
                stuck.remove(&name);
                match found {
                    Ok(Some(record)) => {
                        retention.insert(&record, now(time));
                        if record.job.state != JobState::Ended {
                            unfinished.insert(name, *record);
                        }
                    }
                    Ok(None) => {}
                    Err(damaged) => drop(stuck.insert(name, damaged.to_string())),
                }
            }
            Update::Schedule(name) => schedules.on_change(&name),
        };
        follower.refresh(client, &mut apply).await
    }

    async fn remove_expired(&mut self, client: &Client, time: Clock) -> Result<(), Error> {
        // The report of a new job that waits for an expired one may be delayed.
        if client.has_unavailable_partition() {
            return Ok(());
        }
        let due = self.retention.due(&self.unfinished, now(time), REMOVALS_MAX);
        if due.is_empty() && self.retention.has_untracked_due(now(time)) {
            self.follower.reset();
        }
        let started = Instant::now();
        for name in due {
            if started.elapsed() >= INTERVAL {
                break;
            }
            let Some(record) = lookup(client, &name).await? else {
                self.retention.remove(&name);
                continue;
            };
            if !self.retention.confirm(&record, now(time)) {
                continue;
            }
            if let Err(error) = client.txn(job::remove(&record, now(time).unix_ms)).await {
                self.stuck.insert(name, format!("it has expired, but cannot be removed: {error}"));
            } else if let Some(removing) = lookup(client, &name).await? {
                advance(client, removing, &mut self.idle, time, &mut self.prng).await?;
            }
        }
        Ok(())
    }

    /// Deletes the expired tasks of queues. It stops after [`INTERVAL`], and continues in the next round.
    async fn sweep_queues(&mut self, client: &Client, time: Clock) {
        let started = Instant::now();
        while started.elapsed() < INTERVAL {
            let Some((record, mut sweep)) = self.retention.take_sweep(&self.unfinished, now(time)) else { break };
            match sweep_page(client, &mut sweep).await {
                Ok(read_at) => {
                    if sweep.request().is_none() {
                        self.stuck.remove(&record.name);
                    }
                    self.retention.on_swept(record, sweep, read_at, now(time));
                }
                Err(error) => {
                    self.stuck.insert(record.name.clone(), format!("its expired tasks cannot be deleted: {error}"));
                }
            }
            // A local read may complete without yielding, and this thread also serves clients.
            tokio::task::yield_now().await;
        }
    }
}

/// Restores or deletes a malformed run of a queue.
async fn repair(client: &Client, lane: &keys::LaneKeys, malformed: &KeyValue) -> Result<(), Error> {
    let read = RangeRequest { key: malformed.key.clone(), revision: malformed.create_revision, ..Default::default() };
    let first = match range(client, read).await {
        Err(Error::Rejected(Reject::Compacted)) => None,
        found => found?.pop(),
    };
    client.txn(reaper::repair(lane, malformed, first.as_ref())).await.map(drop)
}

/// Reads the next page of a sweep, and deletes its expired tasks. Returns the revision of the read.
async fn sweep_page(client: &Client, sweep: &mut Sweep) -> Result<Revision, Error> {
    let Some(read) = sweep.request() else { return Ok(Revision(0)) };
    let (read_at, result) = client.txn(read).await?;
    let Some(step) = sweep.step(result) else { return Ok(read_at) };
    if let Err(error) = client.txn(step.clone()).await {
        if !is_permanent(&error) {
            return Err(error);
        }
        // If the cause is not a limit on sizes, the first part reports it.
        for part in expiry::divided(step) {
            client.txn(part).await?;
        }
    }
    Ok(read_at)
}

fn now(time: Clock) -> Now {
    // Unlike `clock::now`, this omits suspensions, which are measured by a clock that can be wrong.
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    let monotonic_ms = u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX);
    Now { monotonic_ms, unix_ms: time.now_ms(clock::now()) }
}

/// Runs the pending steps of one job.
async fn advance(
    client: &Client,
    mut record: JobRecord,
    idle: &mut IdleJobs,
    time: Clock,
    prng: &mut Prng,
) -> Result<(), Error> {
    let mut space = Space::Ample;
    for _ in 0..PASSES_MAX {
        let mut dependencies = Jobs::new();
        for name in reaper::dependencies(&record) {
            if let Some(other) = lookup(client, name).await? {
                dependencies.insert(name.clone(), other);
            }
        }
        let (_, result) = client.txn(reaper::scan(&record, prng)).await?;
        let has_runs = reaper::has_runs(&record, &result);
        let malformed = reaper::malformed_runs(&record, &result);
        let steps = reaper::steps(&record, &dependencies, result, space, client.layout(), now(time).unix_ms, prng);
        if steps.is_err() {
            // No other step is left. The damage is still reported.
            for (lane, kv) in malformed.into_iter().take(REPAIRS_MAX) {
                repair(client, &lane, &kv).await?;
            }
        }
        let steps = steps.map_err(|damaged| data_loss(&damaged))?;
        if steps.is_empty() {
            let has_replacements = record.job.is_queue() && queue_tasks::replace_all(client, &record).await?;
            if !has_runs && !has_replacements {
                idle.on_idle(&record);
            }
            break;
        }
        // After an unknown outcome, the next round determines whether the step is still needed.
        for step in steps {
            match client.txn(step).await {
                Err(Error::Rejected(Reject::NoSpace)) if space == Space::Ample => {
                    space = Space::Short;
                    break;
                }
                result => result?,
            };
        }
        let Some(current) = lookup(client, &record.name).await? else { break };
        if current.job.state != record.job.state {
            info!(job = current.name, state = %current.job.state, "a job changed its state");
        }
        record = current;
        if !reaper::may_need_work(&record) {
            break;
        }
    }
    Ok(())
}
