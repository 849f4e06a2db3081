//! A worker that receives its tasks over one stream of the `sinew.v1.Jobs` service. A [`Runner`] executes them.
//!
//! Invariant: reports that are unacknowledged when a stream fails are resent on the next stream, to any member. A
//! stopping worker reads its stream to the end, because a task that is on its way would otherwise count as lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::pin;
use std::time::Duration;

use api::sinew::v1 as pb;
use api::sinew::v1::jobs_client::JobsClient;
use api::sinew::v1::work_request::Is as RequestKind;
use api::sinew::v1::work_response::Is as ResponseKind;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Response, Status, Streaming};

use super::failover::Superseded;
use super::history::Epoch;
use super::server_error::{ServerError, is_superseded};
use super::work_outbox::Outbox;
use super::{AttemptError, Boxed, Call, Connector, Session};

/// The delay before reconnecting.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// How often running tasks are checked for their timeout.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stopping worker waits for the server to acknowledge the tasks that it released.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// The warning for [`Runner::on_waiting`].
pub const WAITING: &str = "results wait for space in the store, and take the place of further tasks";

/// The report of a run that defers its task. A member of 0.6 takes it for a failure.
pub fn deferral(run: pb::Run, delay_ms: u64) -> RequestKind {
    let error = "it was deferred, which uses up an attempt until all members run Sinew 0.7".to_owned();
    RequestKind::Failed(pb::Failed { run: Some(run), error, r#final: false, later_ms: Some(delay_ms) })
}

/// Executes tasks. It sends one report for each run that it has started, even for one that is stopped.
pub trait Runner {
    /// The state of a run, which is kept until its report is acknowledged.
    type Run;
    /// Why the worker cannot continue.
    type Error;

    /// Starts a run. `None` releases the task.
    fn start(&mut self, id: pb::Run, task: pb::Task) -> Option<Self::Run>;

    /// Stops a run, unless it has ended.
    fn stop(run: &mut Self::Run, reason: StopReason);

    /// Stops a run if it has timed out. Otherwise the server does so a few seconds later.
    fn check_timeout(_run: &Self::Run) {}

    /// Handles a report that the server has refused.
    fn on_refused(_run: &Self::Run) {}

    /// Handles the notice that reports wait for space in the store, for this reason.
    fn on_waiting(&mut self, reason: &str);

    /// Handles a transient failure to connect, once for each cause in an outage.
    fn on_outage(&mut self, cause: AttemptError) -> Result<(), Self::Error>;
}

/// Why a run must stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    /// Its result can no longer count.
    Revoked,
    /// The worker is shutting down.
    Shutdown,
}

/// Why a worker has ended.
#[derive(Debug)]
pub enum Exit {
    /// There is no more work, or it has shut down in order, for this reason.
    Ended(String),
    /// It was stopped while it had no stream.
    Disconnected,
    /// It was stopped, and some of its reports got no response.
    Unacknowledged,
    /// The server does not accept it.
    Refused(Status),
}

/// The outcomes of a worker's runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tally {
    /// Results that were committed.
    pub committed: u64,
    /// Runs that ended with an error.
    pub failed: u64,
    /// Runs that did not count, because the task was reassigned or the result was refused.
    pub lost: u64,
    /// Runs that did not count, because a key that they had read was changed.
    pub conflicts: u64,
    /// Runs that have deferred their tasks.
    pub deferred: u64,
}

impl fmt::Display for Tally {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { committed, failed, lost, conflicts, deferred } = self;
        let (tasks, runs) = (if *committed == 1 { "task" } else { "tasks" }, if *failed == 1 { "run" } else { "runs" });
        write!(out, "{committed} {tasks} committed, {failed} {runs} failed, {lost} lost or refused")?;
        if *conflicts > 0 {
            write!(out, ", {conflicts} in conflict")?;
        }
        if *deferred > 0 {
            write!(out, ", {deferred} deferred")?;
        }
        Ok(())
    }
}

/// The reports of a [`Runner`]. The queue is bounded by the number of runs.
pub type Reports = mpsc::UnboundedReceiver<(pb::Run, RequestKind)>;

/// How far a worker has been stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// It takes tasks.
    Working,
    /// It ends when its runs have finished and are reported.
    Draining,
    /// It stops its runs, and ends when that is reported.
    Aborting,
}

/// Stops a worker. Clones stop the same one.
#[derive(Debug, Clone)]
pub struct Stopper(watch::Sender<Phase>);

impl Default for Stopper {
    fn default() -> Self {
        Self(watch::Sender::new(Phase::Working))
    }
}

impl Stopper {
    /// Moves the worker to this phase, unless it is in a later one.
    pub fn advance(&self, to: Phase) {
        self.0.send_modify(|phase| *phase = to.max(*phase));
    }

    /// How far the worker has been stopped.
    pub fn phase(&self) -> Phase {
        *self.0.borrow()
    }
}

/// The worker's side of the protocol.
pub struct Worker<R: Runner> {
    /// The outcomes so far.
    pub tally: Tally,
    /// Replaces the connector's metadata, and adds a dependency on the history.
    pub call: Option<Call>,
    /// Whether the name is that of a schedule, whose jobs it serves until that is removed.
    pub follows: bool,
    /// Whether its runs need no keys of their own, for fences.
    pub shares_claims: bool,
    /// Lets the runner stop the worker.
    pub stopper: Stopper,
    /// The handlers that have not returned, if the runner counts them. That of a stopped run may outlast its report.
    pub(crate) occupied: watch::Sender<usize>,
    connector: Connector,
    jobs: String,
    parallel: u32,
    runner: R,
    reports: Reports,
    /// By task and token.
    runs: BTreeMap<(u32, i64), Running<R::Run>>,
    /// How many of them have not finished.
    busy: usize,
    /// The history to which the runs belong.
    epoch: Epoch,
    /// The requests of the current stream, until this side ends them.
    requests: Option<Outbox>,
    /// Whether a member has accepted the current stream.
    is_open: bool,
    /// The tasks that were requested on the current stream, and have not arrived.
    requested: usize,
    /// When a stopping worker no longer waits for responses.
    deadline: Option<Instant>,
    /// When the timeouts are checked next.
    check_at: Instant,
    /// It is cleared whenever a stream has been opened.
    superseded: Superseded,
}

struct Running<T> {
    /// `None` for a task that was released without starting.
    run: Option<T>,
    /// Kept until the server acknowledges it.
    report: Option<RequestKind>,
}

/// Why the work on a stream has ended.
enum Interruption {
    Exit(Exit),
    Unreachable(AttemptError),
    Failed(Status),
}

impl<R: Runner> Worker<R> {
    /// A worker for a comma-separated list of jobs.
    pub fn new(connector: &Connector, jobs: String, parallel: u32, runner: R, reports: Reports) -> Self {
        Self {
            tally: Tally::default(),
            call: None,
            follows: false,
            shares_claims: false,
            stopper: Stopper::default(),
            occupied: watch::Sender::new(0),
            connector: connector.separate(),
            jobs,
            parallel,
            runner,
            reports,
            runs: BTreeMap::new(),
            busy: 0,
            epoch: connector.history.epoch(),
            requests: None,
            is_open: false,
            requested: 0,
            deadline: None,
            check_at: Instant::now(),
            superseded: Superseded::default(),
        }
    }

    /// Works until the jobs end. When `stopped` completes, it moves to `phase`.
    pub async fn run(&mut self, stopped: impl Future<Output = ()>, phase: Phase) -> Result<Exit, R::Error> {
        let stopper = self.stopper.clone();
        let mut working = Box::pin(self.work());
        tokio::select! {
            biased;
            () = stopped => stopper.advance(phase),
            exit = &mut working => return exit,
        }
        working.await
    }

    async fn work(&mut self) -> Result<Exit, R::Error> {
        let mut reported = BTreeSet::new();
        let mut backoff = Duration::ZERO;
        loop {
            let served = self.connect_and_serve(backoff).await;
            backoff = RETRY_BACKOFF;
            self.requests = None;
            let was_open = std::mem::take(&mut self.is_open);
            if was_open {
                reported.clear();
            }
            let cause = match served {
                Ok(()) => continue,
                Err(Interruption::Exit(exit)) => return Ok(exit),
                Err(Interruption::Unreachable(cause)) => cause,
                Err(Interruption::Failed(status)) => self.connector.explained(status),
            };
            if !was_open
                && !cause.is_transient()
                && cause.server_error() != Some(ServerError::StaleToken)
                && let AttemptError::Refused(status) = cause
            {
                return Ok(Exit::Refused(status));
            }
            if !was_open && reported.insert(cause.to_string()) {
                self.runner.on_outage(cause)?;
            }
        }
    }

    /// Succeeds if the stream has ended in order, and the work continues on another.
    async fn connect_and_serve(&mut self, backoff: Duration) -> Result<(), Interruption> {
        let connector = self.connector.clone();
        self.during(sleep(backoff)).await?;
        let mut session = self.during(connector.session()).await?.map_err(Interruption::Unreachable)?;
        if let Some(call) = &self.call {
            session.metadata.clone_from(&call.metadata);
        }
        let status = match self.serve(&session).await {
            Err(Interruption::Failed(status)) => status,
            served => return served,
        };
        if self.follows && status.code() == Code::NotFound {
            return Err(Interruption::Exit(Exit::Ended("the schedule was removed".to_owned())));
        }
        let is_moving =
            is_superseded(&status) && self.superseded.leaves_any(&session.endpoint, &connector.config.endpoints);
        if is_permanent(&status) && !is_moving && !connector.can_reauthenticate(&status) {
            return Err(Interruption::Exit(Exit::Refused(status)));
        }
        // Another connection may have moved on already.
        if connector.config.endpoints[connector.first()] == session.endpoint {
            connector.skip_endpoint();
        }
        if is_moving {
            let reason = format!("{}: {}", session.endpoint, status.message());
            return Err(Interruption::Unreachable(AttemptError::Unreachable(reason)));
        }
        Err(Interruption::Failed(status))
    }

    async fn serve(&mut self, session: &Session) -> Result<(), Interruption> {
        self.check_history(session).await?;
        let requests = self.greet();
        // For a schedule, this waits for its next job.
        let opened = self.during(open(session, requests)).await?.map_err(Interruption::Failed)?;
        self.is_open = true;
        self.superseded = Superseded::default();
        self.requested = 0;
        let mut responses = opened.into_inner();
        loop {
            let message = self.during(responses.message()).await?.map_err(Interruption::Failed)?;
            let batch = match message.and_then(|message| message.is) {
                Some(ResponseKind::Batch(batch)) => {
                    if let Some(requests) = &mut self.requests {
                        requests.enable_batches();
                    }
                    batch.responses.into_iter().filter_map(|response| response.is).collect()
                }
                Some(message) => vec![message],
                None if self.requests.is_some() => {
                    return Err(Interruption::Failed(Status::unavailable("the stream ended")));
                }
                None if self.runs.is_empty() => return Err(Interruption::Exit(Exit::Ended("stopped".to_owned()))),
                // The next stream releases the tasks that were on their way.
                None => return Ok(()),
            };
            for message in batch {
                match message {
                    ResponseKind::Ended(_) if self.follows => {
                        self.forget_runs().await;
                        return Ok(());
                    }
                    ResponseKind::Ended(reason) => return Err(Interruption::Exit(Exit::Ended(reason))),
                    message => self.on_response(message),
                }
            }
        }
    }

    /// In a new history, the same task and token can belong to another run.
    async fn check_history(&mut self, session: &Session) -> Result<(), Interruption> {
        self.during(session.read_history()).await?.map_err(Interruption::Failed)?;
        if self.epoch != self.connector.history.epoch() {
            self.epoch = self.connector.history.epoch();
            self.forget_runs().await;
        }
        match self.call.as_ref().and_then(|call| call.dependency) {
            Some(dependency) => self.connector.history.check(dependency).map_err(Interruption::Failed),
            None => Ok(()),
        }
    }

    /// Stops all runs, and discards their reports.
    async fn forget_runs(&mut self) {
        self.stop_all(StopReason::Revoked);
        self.runs.retain(|_, running| running.report.is_none());
        while !self.runs.is_empty() {
            let Some((id, _)) = self.reports.recv().await else { return };
            self.runs.remove(&(id.task, id.token));
            self.busy = self.runs.len();
        }
    }

    /// Handles reports, timeouts and a stop while it waits for `future`.
    async fn during<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Interruption> {
        let mut future = pin!(future);
        let mut phases = self.stopper.0.subscribe();
        let mut occupied = self.occupied.subscribe();
        loop {
            if let Some(exit) = self.maybe_leave() {
                return Err(Interruption::Exit(exit));
            }
            if self.check_at <= Instant::now() {
                self.check_timeouts();
            }
            let wake_at = self.maybe_flush().map_or(self.check_at, |flush_at| flush_at.min(self.check_at));
            tokio::select! {
                value = &mut future => return Ok(value),
                Some((id, report)) = self.reports.recv() => {
                    self.on_report(id, report);
                    while let Ok((id, report)) = self.reports.try_recv() {
                        self.on_report(id, report);
                    }
                }
                () = sleep_until(wake_at) => {}
                _ = phases.changed() => {}
                _ = occupied.changed() => {}
            }
        }
    }

    /// Takes the next step of a stopping worker.
    fn maybe_leave(&mut self) -> Option<Exit> {
        let timeout = match self.stopper.phase() {
            Phase::Working => return None,
            Phase::Draining if self.busy > 0 => return None,
            Phase::Draining => {
                self.call.as_ref().and_then(|call| call.timeout).unwrap_or(self.connector.config.request_timeout)
            }
            Phase::Aborting => {
                self.stop_all(StopReason::Shutdown);
                SHUTDOWN_TIMEOUT
            }
        };
        let latest = Instant::now() + timeout;
        let deadline = self.deadline.map_or(latest, |deadline| deadline.min(latest));
        self.deadline = Some(deadline);
        let is_late = Instant::now() >= deadline;
        if !self.runs.is_empty() {
            return is_late.then_some(Exit::Unacknowledged);
        }
        self.requests = None;
        (is_late || !self.is_open).then_some(Exit::Disconnected)
    }

    /// Begins the requests of a stream with the runs that this worker holds, and its unacknowledged reports.
    fn greet(&mut self) -> mpsc::UnboundedReceiver<pb::WorkRequest> {
        let held = self.runs.keys().map(|&(task, token)| pb::Run { task, token }).collect();
        let draining = self.stopper.phase() != Phase::Working;
        let hello = pb::Hello {
            job: self.jobs.clone(),
            name: own_name(),
            held,
            batches: true,
            shares_claims: self.shares_claims,
            draining,
        };
        let (mut outbox, requests) = Outbox::open(hello);
        for report in self.runs.values().filter_map(|running| running.report.clone()) {
            outbox.push(report);
        }
        self.requests = Some(outbox);
        requests
    }

    fn on_response(&mut self, message: ResponseKind) {
        match message {
            ResponseKind::Task(task) => {
                self.requested = self.requested.saturating_sub(1);
                let Some(id) = task.run else { return };
                let run = if self.stopper.phase() == Phase::Working { self.runner.start(id, task) } else { None };
                let report = run.is_none().then_some(RequestKind::Release(id));
                match &report {
                    Some(release) => self.send(release.clone()),
                    None => self.busy += 1,
                }
                self.runs.insert((id.task, id.token), Running { run, report });
            }
            ResponseKind::Outcome(pb::Outcome { run, counts, conflict }) => {
                let Some(running) = run.and_then(|id| self.runs.remove(&(id.task, id.token))) else { return };
                self.busy -= usize::from(running.report.is_none());
                self.tally.conflicts += u64::from(conflict);
                self.tally.committed += u64::from(counts && matches!(running.report, Some(RequestKind::Done(_))));
                if let Some(run) = &running.run
                    && !counts
                    && !conflict
                    && !matches!(running.report, Some(RequestKind::Release(_)))
                {
                    self.tally.lost += 1;
                    R::on_refused(run);
                }
            }
            ResponseKind::Stop(id) => {
                let Some(running) = self.runs.get_mut(&(id.task, id.token)) else { return };
                if let Some(run) = &mut running.run {
                    R::stop(run, StopReason::Revoked);
                    self.tally.lost += 1;
                }
                // A finished run sends no further event, so it is removed here.
                if running.report.is_some() {
                    self.runs.remove(&(id.task, id.token));
                }
            }
            ResponseKind::Waiting(reason) => self.runner.on_waiting(&reason),
            ResponseKind::Ended(_) | ResponseKind::Batch(_) => {}
        }
    }

    fn on_report(&mut self, id: pb::Run, report: RequestKind) {
        let Some(running) = self.runs.get_mut(&(id.task, id.token)) else { return };
        match &report {
            RequestKind::Failed(failed) if failed.later_ms.is_some() => self.tally.deferred += 1,
            RequestKind::Failed(_) => self.tally.failed += 1,
            _ => {}
        }
        self.busy -= usize::from(running.report.replace(report.clone()).is_none());
        self.send(report);
    }

    /// Sends the reports, with a request for a task for each free slot. Returns until when they wait instead.
    fn maybe_flush(&mut self) -> Option<Instant> {
        let requests = self.requests.as_mut().filter(|_| self.is_open)?;
        let is_working = self.stopper.phase() == Phase::Working;
        if is_working && let Some(flush_at) = requests.waits_until(self.busy) {
            return Some(flush_at);
        }
        let taken = self.busy.max(*self.occupied.borrow()) + self.requested;
        let more = self.parallel.saturating_sub(u32::try_from(taken).unwrap_or(u32::MAX));
        if !is_working {
            requests.announce_draining();
        } else if more > 0 {
            self.requested += more as usize;
            requests.push(RequestKind::Ready(pb::Ready { more }));
        }
        requests.flush();
        None
    }

    fn send(&mut self, is: RequestKind) {
        if let Some(requests) = &mut self.requests {
            requests.push(is);
        }
    }

    fn check_timeouts(&mut self) {
        self.check_at = Instant::now() + TIMEOUT_CHECK_INTERVAL;
        for running in self.runs.values() {
            if let Running { run: Some(run), report: None } = running {
                R::check_timeout(run);
            }
        }
    }

    fn stop_all(&mut self, reason: StopReason) {
        for run in self.runs.values_mut().filter_map(|running| running.run.as_mut()) {
            R::stop(run, reason);
        }
    }
}

impl<R: Runner> Drop for Worker<R> {
    /// Stops all runs, because their results can no longer be reported.
    fn drop(&mut self) {
        self.stop_all(StopReason::Revoked);
    }
}

/// `HOST:PID`. It is only shown, so a host without a name is no reason to fail.
fn own_name() -> String {
    format!("{}:{}", hostname::get().unwrap_or_default().display(), std::process::id())
}

fn open(
    session: &Session,
    requests: mpsc::UnboundedReceiver<pb::WorkRequest>,
) -> Boxed<'static, Result<Response<Streaming<pb::WorkResponse>>, Status>> {
    let (channel, request) = session.prepare(UnboundedReceiverStream::new(requests));
    Box::pin(async move { JobsClient::new(channel).max_decoding_message_size(usize::MAX).work(request).await })
}

fn is_permanent(status: &Status) -> bool {
    use Code::{
        DataLoss, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unauthenticated, Unimplemented,
    };
    [NotFound, PermissionDenied, Unauthenticated, InvalidArgument, FailedPrecondition, DataLoss, Unimplemented]
        .contains(&status.code())
}
