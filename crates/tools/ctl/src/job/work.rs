//! `job work`: runs a command for each task, concurrently with any number of other workers.
//!
//! Invariant: [`PoolSet`] and [`Roster`] make all decisions. This module executes the effects and reports the
//! results, through a single event queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc as blocking};
use std::time::Duration;

use base::{LeaseId, Prng, Revision};
use clap::Args;
use connect::flags::duration_or_seconds;
use connect::server_error::ServerError;
use connect::{Failure, Settings};
use jobs::{
    Effect, End, JobRecord, LaneKeys, Outcome, PoolSet, Roster, Run, StopReason, StoreResponse, keys, pool_set, txn,
};
use sinew_client::Tally;
use sinew_client::raw::lease::KeptLease;
use sinew_client::raw::work_stream::WAITING;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::cluster_time::monotonic_ms;
use super::command_flags::CommandArgs;
use super::connection::Connection;
use super::signals::{drain_until_interrupted, stop};
use super::worker::{self, Assignment, RunOptions, Stop, WorkerFault};
use super::{lifecycle, now_ms, scheduled, stream};
use crate::streams::Streams;

/// The poll interval of an idle worker. A watch wakes it earlier if there is new work.
const POLL_INTERVAL_MS: u64 = 5_000;
/// How long a stopping worker tries to release its tasks.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// The only worker of the roster: this process.
const WORKER: u64 = 0;

/// Arguments of `job work`.
#[derive(Debug, Args)]
#[command(after_help = "\
The command receives the task's payload, or the value of the task's target key, on standard input.
In the command's arguments, {target} is replaced by the target key, {task} by the task ID, and
{payload} by the payload. If a placeholder has no value, the task fails and the command is not run.
The task also fails if a placeholder expands to text that begins with '-', which the command could
mistake for an option. To allow such text, put `--` before the placeholder in the command's
arguments. Inside other text, except after `--option=`, and in inline scripts, such as the argument
of `sh -c`, the value must be a plain word without `..`.

Environment of the command:
  SINEW_TARGET   the target key, if the task has one
  SINEW_TASK     the task ID; the same in every attempt, so it can serve as an idempotency key
  SINEW_TOKEN    a fencing token for other services; it increases with each attempt
  SINEW_TRY      the attempt number, starting at 1. An attempt counts even if its worker crashes
  SINEW_FENCE    added to --fence. Writes by `sinew` fail if this worker no longer
                 holds the task
  SINEW_CHANGES  a file to which the command can write `put KEY VALUE` and `del KEY` lines.
                 These changes are committed together with the result

Exit code of the command:
  0      success; standard output is the result
  65     permanent failure; the task is not retried
  other  failure; the task is retried

On SIGTERM, the worker finishes its running tasks and exits. SIGINT kills them. A run that does not
succeed during either uses up no attempt.

Examples:
  sinew job work rollout -- ./upgrade -- {target}
  sinew job work greetings -- sh -c 'echo \"Hello, $1\"' sh {payload}
  sinew job work rollout --update -- sed s/1.0/2.0/
  sinew job work words --parallel 64 --lines -- ./count-words")]
pub(crate) struct WorkArgs {
    /// Jobs to work on, weighted by their --share. You can give one schedule name instead, to work on all jobs that the
    /// schedule starts
    #[arg(value_name = "JOB,...")]
    jobs: String,
    #[command(flatten)]
    run: CommandArgs,
    /// Write standard output to the target key, unless the key has changed since it was read
    #[arg(long)]
    update: bool,
    /// With --direct: time until other workers take over the tasks if this one dies, in seconds or with a unit
    #[arg(long, default_value_t = 10, value_name = "DURATION", value_parser = ttl_seconds)]
    ttl: i64,
    /// Claim tasks with ordinary etcd v3 transactions instead of receiving them from the server
    #[arg(long)]
    direct: bool,
}

fn ttl_seconds(text: &str) -> Result<i64, String> {
    let ttl = duration_or_seconds(text)?;
    let is_valid = ttl.subsec_nanos() == 0 && (1..=3600).contains(&ttl.as_secs());
    if is_valid { Ok(ttl.as_secs().cast_signed()) } else { Err("must be whole seconds, from 1s to 1h".to_owned()) }
}

/// An input of the event loop. A `usize` is the index of the worker pool that it concerns.
enum Event {
    Polled(usize, StoreResponse),
    Written(usize, u64, StoreResponse),
    /// A request was refused for a fence or a permission. The inner event has its response.
    Forbidden(String, Box<Self>),
    Opened(usize, Result<Box<KeptLease>, Failure>),
    SessionEnded(usize, String),
    /// A task is ready to start, with the value of its target.
    Ready(Box<Run>, Result<Option<(bytes::Bytes, Revision)>, Failure>),
    Finished(u32, Revision, End),
    Woken(usize),
    /// The worker is to finish its running tasks, and exit.
    Drain,
}

/// Why the event loop has ended.
#[derive(PartialEq, Eq)]
enum Exit {
    Finished,
    NewHistory,
}

/// A task that a worker holds.
struct Running {
    pool: usize,
    stop: Arc<Stop>,
    since: Instant,
    timeout: Duration,
}

struct Work {
    pools: PoolSet,
    roster: Roster,
    is_draining: bool,
    fault: WorkerFault,
    connection: Connection,
    ttl: i64,
    events: mpsc::UnboundedSender<Event>,
    tasks: blocking::Sender<Assignment>,
    running: BTreeMap<(u32, Revision), Running>,
    /// Runs that produced a result that is not yet committed or rejected.
    results: BTreeSet<(u32, Revision)>,
    /// The session ID of each worker pool.
    sessions: BTreeMap<usize, String>,
    /// The watch of each idle worker pool.
    watches: BTreeMap<usize, JoinHandle<()>>,
    /// Triggers a maintenance round immediately.
    hint: Arc<Notify>,
    tally: Tally,
    ended: Option<String>,
    /// The error that stops the worker.
    fatal_error: Option<String>,
    /// Whether it only releases its runs, because it has lost its fence or a permission.
    is_dismissed: bool,
    warnings: Vec<String>,
    /// Why requests have failed since the last response. Each reason is reported once.
    reported: BTreeSet<String>,
}

/// Runs `job work`.
pub(super) async fn run(arguments: &WorkArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let connection = Connection::new(settings);
    let options = RunOptions { updates: arguments.update, ..arguments.run.options(settings, streams)? };
    let name = &arguments.jobs;
    if !scheduled::is_schedule(&connection, name).await? {
        return work_for(&find(&connection, name).await?, arguments, &connection, &options, streams).await;
    }
    // This also receives the signal that stops the work on a job.
    let mut stopped = std::pin::pin!(stop());
    writeln!(streams.err, "{name}: waiting for the jobs of this schedule")?;
    let mut follower = scheduled::Follower::new(&connection, name);
    loop {
        let jobs = tokio::select! {
            biased;
            () = &mut stopped => return Ok(()),
            jobs = follower.next(streams) => jobs?,
        };
        if jobs.is_empty() {
            return Ok(writeln!(streams.err, "{name}: the schedule was removed")?);
        }
        work_for(&jobs, arguments, &connection, &options, streams).await?;
    }
}

/// Works until these jobs end or a stop signal arrives.
async fn work_for(
    jobs: &[JobRecord],
    arguments: &WorkArgs,
    connection: &Connection,
    options: &RunOptions,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let mut tally = Tally::default();
    let by_service = match arguments.direct {
        true => None,
        false => {
            stream::run(connection, jobs, options, arguments.run.parallel, std::future::pending(), &mut tally, streams)
                .await
        }
    };
    let result = match by_service {
        Some(result) => result,
        None => by_transactions(arguments, connection, jobs, options, &mut tally, streams).await,
    };
    writeln!(streams.err, "{tally}")?;
    result
}

/// Reads the jobs in a comma-separated list, without duplicates.
async fn find(connection: &Connection, names: &str) -> Result<Vec<JobRecord>, Failure> {
    let mut jobs: Vec<JobRecord> = Vec::new();
    for name in names.split(',').map(str::trim) {
        let known = lifecycle::job(connection, name).await?;
        if jobs.iter().all(|other| other.name != known.name) {
            jobs.push(known);
        }
    }
    let (count, most) = (jobs.iter().map(|known| known.lane_keys().len()).sum::<usize>(), pool_set::POOLS_MAX);
    match count <= most {
        true => Ok(jobs),
        false => {
            Err(Failure::Usage(format!("these jobs have {count} lanes, but one process can work on at most {most}")))
        }
    }
}

/// Claims tasks and commits results with ordinary transactions.
async fn by_transactions(
    arguments: &WorkArgs,
    connection: &Connection,
    jobs: &[JobRecord],
    options: &RunOptions,
    tally: &mut Tally,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let names = jobs.iter().map(|known| known.name.as_str()).collect::<Vec<_>>().join(",");
    let mut jobs = jobs.to_vec();
    while in_one_history(arguments, connection.pinned(), &jobs, options, tally, streams).await? == Exit::NewHistory {
        writeln!(streams.err, "{names}: the cluster has a new history, as after a restore; starting again")?;
        jobs = find(connection, &names).await?;
    }
    Ok(())
}

/// Discards its runs in a new history, where the same task and token can belong to another run.
async fn in_one_history(
    arguments: &WorkArgs,
    connection: Connection,
    jobs: &[JobRecord],
    options: &RunOptions,
    tally: &mut Tally,
    streams: &mut Streams<'_>,
) -> Result<Exit, Failure> {
    let (events, queue) = mpsc::unbounded_channel();
    let finished = events.clone();
    let fault = WorkerFault::default();
    let tasks = worker::start(options, arguments.run.parallel, &fault, move |(index, token), end| {
        // The receiver is dropped only when the process is about to exit.
        let _ = finished.send(Event::Finished(index, token, end));
    })?;
    let mut roster = Roster::default();
    roster.join(WORKER, monotonic_ms());
    roster.add_capacity(WORKER, usize::try_from(arguments.run.parallel).unwrap_or(1));
    let hint = Arc::new(Notify::new());
    let maintain =
        |known: &JobRecord| tokio::spawn(maintain_job(connection.clone(), known.name.clone(), Arc::clone(&hint)));
    let maintainers: Vec<_> = jobs.iter().map(maintain).collect();
    let mut work = Work {
        pools: PoolSet::new(jobs, seed(), POLL_INTERVAL_MS),
        roster,
        is_draining: false,
        fault,
        connection,
        ttl: arguments.ttl,
        events,
        tasks,
        running: BTreeMap::new(),
        results: BTreeSet::new(),
        sessions: BTreeMap::new(),
        watches: BTreeMap::new(),
        hint,
        tally: *tally,
        ended: None,
        fatal_error: None,
        is_dismissed: false,
        warnings: Vec::new(),
        reported: BTreeSet::new(),
    };
    let result = work.run(queue, streams).await;
    maintainers.iter().chain(work.watches.values()).for_each(JoinHandle::abort);
    work.end_sessions().await;
    *tally = work.tally;
    work.fatal_error.or(work.fault.reason()).map_or(result, |reason| Err(Failure::Request(reason)))
}

/// A seed that differs between workers.
fn seed() -> u64 {
    u64::from(std::process::id()) << 40 ^ now_ms()
}

/// Runs the maintenance rounds of a job.
async fn maintain_job(connection: Connection, name: String, hint: Arc<Notify>) {
    let mut prng = Prng::new(seed());
    loop {
        // Other workers do the same. Random delays spread the rounds, so that changes are noticed sooner.
        let pause = Duration::from_millis(1000 + prng.below(2000));
        let _ = timeout(pause, hint.notified()).await;
        // A failed round is retried later, by this worker or by another.
        while let Ok(known) = lifecycle::job(&connection, &name).await
            && let Ok(true) = lifecycle::round(&connection, &known, &mut prng).await
        {
            sleep(Duration::from_millis(50)).await;
        }
    }
}

impl Work {
    /// Works until the jobs end or a stop signal arrives.
    async fn run(
        &mut self,
        mut queue: mpsc::UnboundedReceiver<Event>,
        streams: &mut Streams<'_>,
    ) -> Result<Exit, Failure> {
        let events = self.events.clone();
        // This function holds the receiver.
        let mut stopped = std::pin::pin!(drain_until_interrupted(move || drop(events.send(Event::Drain))));
        let mut deadline: Option<Instant> = None;
        loop {
            if self.connection.has_new_history() {
                for running in self.running.values() {
                    running.stop.now(End::Released);
                }
                return Ok(if deadline.is_some() || self.is_draining { Exit::Finished } else { Exit::NewHistory });
            }
            self.pools.set_layout(super::cluster_time::layout());
            self.pools.set_wall_clock(now_ms().wrapping_sub(monotonic_ms()).cast_signed());
            self.roster.update(&mut self.pools, monotonic_ms());
            let effects = self.pools.poll(monotonic_ms());
            effects.into_iter().for_each(|(pool, effect)| self.execute(pool, effect));
            for warning in self.warnings.drain(..) {
                writeln!(streams.err, "{warning}")?;
            }
            if let Some(reason) = self.ended.take() {
                let names: BTreeSet<_> = self.pools.lane_keys().map(LaneKeys::job).collect();
                writeln!(streams.err, "{}: {reason}", names.into_iter().collect::<Vec<_>>().join(", "))?;
                return Ok(Exit::Finished);
            }
            let is_drained = self.is_draining && self.running.is_empty();
            if (self.fatal_error.is_some() || is_drained) && deadline.is_none() {
                deadline = Some(Instant::now() + SHUTDOWN_TIMEOUT);
                self.pools.close();
                continue;
            }
            if deadline.is_some_and(|deadline| self.pools.is_done() || Instant::now() >= deadline) {
                return Ok(Exit::Finished);
            }
            self.watch_when_idle();
            self.stop_timed_out();
            let wake_ms = self.pools.wake_ms().min(self.roster.wake_ms(monotonic_ms()));
            let wake = wake_ms.saturating_sub(monotonic_ms()).clamp(1, 60_000);
            let wake = Instant::now() + Duration::from_millis(wake);
            tokio::select! {
                event = queue.recv() => {
                    let mut next = event;
                    // Drain the queue, so that tasks that finished together are reported together.
                    while let Some(event) = next {
                        self.take(event);
                        next = queue.try_recv().ok();
                    }
                }
                () = &mut stopped, if deadline.is_none() => {
                    deadline = Some(Instant::now() + SHUTDOWN_TIMEOUT);
                    self.pools.close();
                }
                () = sleep_until(deadline.map_or(wake, |deadline| deadline.min(wake))) => {}
            }
        }
    }

    fn report_outage(&mut self, response: &StoreResponse) {
        if self.is_dismissed || !matches!(response, StoreResponse::Unknown) {
            return self.reported.clear();
        }
        let reason = self.connection.last_error().reason();
        if self.reported.insert(reason.clone()) {
            self.warnings.push(format!("{reason}; trying again"));
        }
    }

    fn take(&mut self, event: Event) {
        if let Event::Polled(_, response) | Event::Written(_, _, response) = &event {
            self.report_outage(response);
        }
        match event {
            Event::Polled(pool, response) => self.pools.at(pool).on_scan(response, monotonic_ms()),
            Event::Written(pool, number, response) => self.pools.at(pool).on_response(number, response, monotonic_ms()),
            Event::Forbidden(reason, response) => {
                self.dismiss(reason);
                self.take(*response);
            }
            Event::Woken(pool) => self.pools.at(pool).wake(),
            Event::Opened(pool, Ok(session)) => {
                let id = format!("{:x}", session.id);
                self.sessions.insert(pool, id.clone());
                self.pools.at(pool).session_opened(&id);
                let events = self.events.clone();
                tokio::spawn(async move {
                    session.lost().await;
                    let _ = events.send(Event::SessionEnded(pool, id));
                });
            }
            Event::Opened(_, Err(Failure::Server(ServerError::PermissionDenied, reason))) => {
                self.dismiss(format!("{reason}: a worker needs write permission on {}", keys::ROOT));
            }
            Event::Opened(pool, Err(failure)) => {
                if let Some(reason) = failure.text() {
                    self.warnings.push(format!("cannot open a session: {reason}"));
                }
                self.pools.at(pool).session_lost(monotonic_ms());
            }
            Event::SessionEnded(pool, id) if self.sessions.get(&pool) == Some(&id) => {
                self.sessions.remove(&pool);
                self.pools.at(pool).session_lost(monotonic_ms());
            }
            Event::SessionEnded(..) => {}
            Event::Ready(run, target) => self.begin(run, target),
            Event::Finished(index, token, end) => {
                self.running.remove(&(index, token));
                self.tally.failed += u64::from(matches!(end, End::Failed(..)));
                if matches!(end, End::Done(..)) {
                    self.results.insert((index, token));
                }
                let end = self.roster.on_report((index, token), end, monotonic_ms());
                self.pools.finished(index, token, end);
                self.roster.add_capacity(WORKER, 1);
                if !self.pools.holds(index, token) {
                    self.roster.remove((index, token));
                }
                if self.fault.reason().is_some() {
                    self.take(Event::Drain);
                }
            }
            Event::Drain if self.is_draining => {}
            Event::Drain => {
                self.pools.mark_draining();
                self.is_draining = true;
                self.roster.drain(WORKER);
            }
        }
    }

    fn dismiss(&mut self, reason: String) {
        self.fatal_error.get_or_insert(reason);
        self.is_dismissed = true;
        self.pools.dismiss();
    }

    fn send(&self, txn: mvcc::Txn, has_result: bool, to_event: impl FnOnce(StoreResponse) -> Event + Send + 'static) {
        let connection = self.connection.clone();
        if self.is_dismissed {
            return self.spawn(async move { to_event(connection.send_unfenced(&txn).await) });
        }
        self.spawn(async move {
            match connection.send_for_worker(&txn, has_result).await {
                Ok(response) => to_event(response),
                // The pool repeats the steps, in the form that they have after its dismissal.
                Err(reason) => Event::Forbidden(reason, Box::new(to_event(StoreResponse::Unknown))),
            }
        });
    }

    fn begin(&mut self, run: Box<Run>, target: Result<Option<(bytes::Bytes, Revision)>, Failure>) {
        let key = (run.index, run.token);
        let Some(running) = self.running.get(&key) else { return };
        let target = match target {
            Ok(target) => target,
            Err(failure) => {
                if let Failure::Server(ServerError::PermissionDenied, reason) = failure
                    && let Some(target) = &run.task.target
                {
                    self.dismiss(format!("{reason}: a worker needs read permission on its target {target}"));
                }
                return self.take(Event::Finished(key.0, key.1, End::unread(&run.task)));
            }
        };
        let record = self.pools.job(running.pool);
        let assignment = Assignment {
            id: key,
            name: run.name(record),
            fence: run.key(&record.lane_of(run.index)),
            tries: run.holder.past.tries(),
            is_of_queue: false,
            task: run.task,
            target,
            stop: Arc::clone(&running.stop),
        };
        self.tasks.send(assignment).expect("the worker threads outlive the sender");
    }

    fn execute(&mut self, pool: usize, effect: Effect) {
        let connection = self.connection.clone();
        match effect {
            Effect::Scan(txn) => self.send(txn, false, move |response| Event::Polled(pool, response)),
            Effect::Write(number, txn) => {
                let has_result = self.pools.at(pool).writes_result(number);
                self.send(txn, has_result, move |response| Event::Written(pool, number, response));
            }
            Effect::OpenSession => {
                let (place, ttl) = (self.pools.at(pool).lane().clone(), self.ttl);
                self.spawn(
                    async move { Event::Opened(pool, open_session(&connection, &place, ttl).await.map(Box::new)) },
                );
            }
            Effect::CloseSession(id) => {
                self.sessions.remove(&pool);
                tokio::spawn(async move { revoke(&connection, &id).await });
            }
            Effect::Start(run) if self.roster.choose(&run, monotonic_ms()).is_none() => {
                self.pools.finished(run.index, run.token, End::Released);
            }
            Effect::Start(run) => {
                self.roster.assign(WORKER, &run, monotonic_ms());
                let timeout = Duration::from_millis(self.pools.job(pool).job.rules.timeout_ms);
                let running = Running { pool, stop: Arc::default(), since: Instant::now(), timeout };
                self.running.insert((run.index, run.token), running);
                if run.task.target.is_none() {
                    return self.begin(run, Ok(None));
                }
                self.spawn(async move {
                    let target = target(&connection, &run).await;
                    Event::Ready(run, target)
                });
            }
            Effect::Stop(index, token, why) => {
                self.tally.lost += u64::from(why == StopReason::Lost);
                if let Some(running) = self.running.get(&(index, token)) {
                    running.stop.now(why.end());
                }
            }
            Effect::Reported(index, token, outcome) => {
                self.roster.remove((index, token));
                let has_result = self.results.remove(&(index, token));
                match outcome {
                    Outcome::Done(_) => self.tally.committed += u64::from(has_result),
                    Outcome::Lost => self.tally.lost += 1,
                    Outcome::Conflict => self.tally.conflicts += 1,
                    Outcome::Refused => self.tally.failed += 1,
                }
            }
            Effect::Stalled(index, token, reason) => {
                if self.roster.on_stalled((index, token)).is_some() {
                    self.warnings.push(format!("{WAITING}: {reason}"));
                }
            }
            // Only queues have these.
            Effect::Outdated | Effect::Counted(..) => {}
            Effect::Warn(text) => self.warnings.push(text),
            Effect::Abort(reason) => {
                self.fatal_error.get_or_insert(reason);
            }
            Effect::Ended(reason) => self.ended = Some(reason),
        }
    }

    /// Stops tasks that exceed their timeout. While tasks are running, the event loop wakes up every second.
    fn stop_timed_out(&mut self) {
        for running in self.running.values().filter(|running| running.since.elapsed() > running.timeout) {
            running.stop.now(End::late(running.timeout));
        }
    }

    /// Runs `work` in the background and queues the resulting event.
    fn spawn(&self, work: impl Future<Output = Event> + Send + 'static) {
        let events = self.events.clone();
        tokio::spawn(async move {
            let _ = events.send(work.await);
        });
    }

    /// Watches for changes only while idle. Otherwise busy workers would receive each other's writes.
    fn watch_when_idle(&mut self) {
        for pool in 0..self.pools.count() {
            if !self.pools.is_starved(pool) {
                if let Some(watch) = self.watches.remove(&pool) {
                    watch.abort();
                }
            } else if !self.watches.contains_key(&pool) {
                // The last task may have just finished.
                self.hint.notify_one();
                let (connection, events, all) =
                    (self.connection.clone(), self.events.clone(), self.pools.at(pool).lane().all());
                self.watches.insert(pool, tokio::spawn(listen(connection, pool, all, events)));
            }
        }
    }

    async fn end_sessions(&mut self) {
        for id in std::mem::take(&mut self.sessions).into_values() {
            revoke(&self.connection, &id).await;
        }
    }
}

/// Wakes a worker pool whenever a key with the prefix `all` changes.
async fn listen(connection: Connection, pool: usize, all: bytes::Bytes, events: mpsc::UnboundedSender<Event>) {
    loop {
        // The periodic reads of the pool report an outage, and replace the connection and its token.
        if let Ok(mut changes) = connection.watch(all.clone()).await {
            // The creation response also wakes the pool, which then reads the changes that preceded the watch.
            while let Ok(Some(change)) = changes.responses.message().await
                && !change.canceled
            {
                let _ = events.send(Event::Woken(pool));
            }
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Reads the value and revision of a task's target.
async fn target(connection: &Connection, run: &Run) -> Result<Option<(bytes::Bytes, Revision)>, Failure> {
    let Some(name) = &run.task.target else { return Ok(None) };
    let found = connection.get(bytes::Bytes::from(name.clone())).await?;
    Ok(Some(found.map_or_default(|kv| (kv.value, kv.mod_revision))))
}

async fn open_session(connection: &Connection, place: &LaneKeys, ttl: i64) -> Result<KeptLease, Failure> {
    let session = connection.grant(ttl).await?;
    let key = place.session(&format!("{:x}", session.id));
    let name = bytes::Bytes::from(std::process::id().to_string());
    connection.send_with_retry(&txn::always(vec![txn::put_leased(key, name, LeaseId(session.id))])).await?;
    Ok(session)
}

async fn revoke(connection: &Connection, id: &str) {
    if let Ok(lease) = i64::from_str_radix(id, 16) {
        connection.revoke(lease).await;
    }
}
