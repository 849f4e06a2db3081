//! A worker that receives its tasks over one stream of the `sinew.v1.Jobs` service. A [`Runner`] executes them.
//!
//! Invariant: reports that are unacknowledged when a stream fails are resent on the next stream, to any member.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::{Pin, pin};
use std::time::Duration;

use api::sinew::v1 as pb;
use api::sinew::v1::jobs_client::JobsClient;
use api::sinew::v1::work_request::Is as RequestKind;
use api::sinew::v1::work_response::Is as ResponseKind;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Response, Status, Streaming};

use super::{AttemptError, Boxed, Connector};

/// The delay before reconnecting.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// How often running tasks are checked for their timeout.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stopping worker waits for the server to acknowledge the tasks that it released.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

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

    /// Handles a failure to connect, once for each cause in an outage.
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
    /// Runs that did not count, because the task was reassigned or a condition failed.
    pub lost: u64,
}

impl fmt::Display for Tally {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { committed, failed, lost } = self;
        let (tasks, runs) = (if *committed == 1 { "task" } else { "tasks" }, if *failed == 1 { "run" } else { "runs" });
        write!(out, "{committed} {tasks} committed, {failed} {runs} failed, {lost} lost or refused")
    }
}

/// The reports of a [`Runner`]. The queue is bounded by the number of runs.
pub type Reports = mpsc::UnboundedReceiver<(pb::Run, RequestKind)>;

/// The worker's side of the protocol.
pub struct Worker<R: Runner> {
    /// The outcomes so far.
    pub tally: Tally,
    connector: Connector,
    jobs: String,
    parallel: u32,
    runner: R,
    reports: Reports,
    /// By task and token.
    runs: BTreeMap<(u32, i64), Running<R::Run>>,
    is_closing: bool,
}

struct Running<T> {
    run: T,
    /// Kept until the server acknowledges it.
    report: Option<RequestKind>,
}

type RequestSender = mpsc::UnboundedSender<pb::WorkRequest>;
type Responses = Result<Streaming<pb::WorkResponse>, Status>;

impl<R: Runner> Worker<R> {
    /// A worker for a comma-separated list of jobs.
    pub fn new(connector: &Connector, jobs: String, parallel: u32, runner: R, reports: Reports) -> Self {
        let (tally, connector) = (Tally::default(), connector.separate());
        Self { tally, connector, jobs, parallel, runner, reports, runs: BTreeMap::new(), is_closing: false }
    }

    /// Works until the jobs end or `stopped` completes.
    pub async fn run(&mut self, stopped: impl Future<Output = ()>) -> Result<Exit, R::Error> {
        let mut stopped = pin!(stopped);
        let mut reported = BTreeSet::new();
        loop {
            let (sender, requests) = mpsc::unbounded_channel();
            self.greet(&sender);
            let opened = tokio::select! {
                opened = open(&self.connector, requests) => opened,
                () = &mut stopped => return Ok(Exit::Disconnected),
            };
            let problem = match opened {
                Ok((endpoint, responses)) => {
                    let was_open = responses.is_ok();
                    match self.serve(&sender, responses, stopped.as_mut()).await {
                        Ok(reason) => return Ok(Exit::Ended(reason)),
                        Err(status) if is_permanent(&status) && !self.connector.can_reauthenticate(&status) => {
                            return Ok(Exit::Refused(status));
                        }
                        Err(_) if self.is_closing => return Ok(Exit::Disconnected),
                        Err(status) => {
                            // Another connection may have moved on already.
                            if self.connector.config.endpoints[self.connector.first()] == endpoint {
                                self.connector.skip_endpoint();
                            }
                            Some(self.connector.explained(status)).filter(|_| !was_open)
                        }
                    }
                }
                Err(cause) => Some(cause),
            };
            match problem {
                None => reported.clear(),
                Some(cause) if reported.insert(cause.to_string()) => self.runner.on_outage(cause)?,
                Some(_) => {}
            }
            tokio::select! {
                () = sleep(RETRY_BACKOFF) => self.check_timeouts(),
                () = &mut stopped => return Ok(Exit::Disconnected),
            }
        }
    }

    /// Sends the tasks that this worker holds, its free capacity, and its unacknowledged reports.
    fn greet(&self, sender: &RequestSender) {
        let held = self.runs.keys().map(|&(task, token)| pb::Run { task, token }).collect();
        send(sender, RequestKind::Hello(pb::Hello { job: self.jobs.clone(), held }));
        let busy = self.runs.values().filter(|running| running.report.is_none()).count();
        let more = self.parallel.saturating_sub(u32::try_from(busy).unwrap_or(u32::MAX));
        if more > 0 {
            send(sender, RequestKind::Ready(pb::Ready { more }));
        }
        self.runs.values().filter_map(|running| running.report.clone()).for_each(|report| send(sender, report));
    }

    /// Works on one stream. Returns why the work has ended, or the error of the stream.
    async fn serve(
        &mut self,
        sender: &RequestSender,
        responses: Responses,
        mut stopped: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<String, Status> {
        let mut responses = responses?;
        let mut check = tokio::time::interval(TIMEOUT_CHECK_INTERVAL);
        let mut deadline = None;
        loop {
            if deadline.is_some_and(|deadline: Instant| self.runs.is_empty() || Instant::now() > deadline) {
                return Ok("stopped".to_owned());
            }
            tokio::select! {
                message = responses.message() => match message?.and_then(|message| message.is) {
                    Some(ResponseKind::Ended(reason)) => return Ok(reason),
                    Some(message) => self.on_response(sender, message),
                    None => return Err(Status::unavailable("the stream ended")),
                },
                Some((id, report)) = self.reports.recv() => self.on_report(sender, id, report),
                _ = check.tick() => self.check_timeouts(),
                () = &mut stopped, if deadline.is_none() => {
                    deadline = Some(Instant::now() + SHUTDOWN_TIMEOUT);
                    self.is_closing = true;
                    self.stop_all(StopReason::Shutdown);
                }
            }
        }
    }

    fn on_response(&mut self, sender: &RequestSender, message: ResponseKind) {
        match message {
            ResponseKind::Task(task) => {
                let Some(id) = task.run else { return };
                let started = if self.is_closing { None } else { self.runner.start(id, task) };
                let Some(run) = started else { return send(sender, RequestKind::Release(id)) };
                self.runs.insert((id.task, id.token), Running { run, report: None });
            }
            ResponseKind::Outcome(pb::Outcome { run, counts }) => {
                let Some(running) = run.and_then(|id| self.runs.remove(&(id.task, id.token))) else { return };
                self.tally.committed += u64::from(counts && matches!(running.report, Some(RequestKind::Done(_))));
                self.tally.lost += u64::from(!counts && !matches!(running.report, Some(RequestKind::Release(_))));
            }
            ResponseKind::Stop(id) => {
                let Some(running) = self.runs.get_mut(&(id.task, id.token)) else { return };
                R::stop(&mut running.run, StopReason::Revoked);
                self.tally.lost += 1;
                // A finished run sends no further event, so it is removed here.
                if running.report.is_some() {
                    self.runs.remove(&(id.task, id.token));
                }
            }
            ResponseKind::Ended(_) => {}
        }
    }

    fn on_report(&mut self, sender: &RequestSender, id: pb::Run, report: RequestKind) {
        let Some(running) = self.runs.get_mut(&(id.task, id.token)) else { return };
        self.tally.failed += u64::from(matches!(report, RequestKind::Failed(_)));
        send(sender, running.report.insert(report).clone());
        if !self.is_closing {
            send(sender, RequestKind::Ready(pb::Ready { more: 1 }));
        }
    }

    fn check_timeouts(&self) {
        self.runs
            .values()
            .filter(|running| running.report.is_none())
            .for_each(|running| R::check_timeout(&running.run));
    }

    fn stop_all(&mut self, reason: StopReason) {
        self.runs.values_mut().for_each(|running| R::stop(&mut running.run, reason));
    }
}

impl<R: Runner> Drop for Worker<R> {
    /// Stops all runs, because their results can no longer be reported.
    fn drop(&mut self) {
        self.stop_all(StopReason::Revoked);
    }
}

/// Opens a stream on a new session, and returns it with its endpoint.
fn open(
    connector: &Connector,
    requests: mpsc::UnboundedReceiver<pb::WorkRequest>,
) -> Boxed<'_, Result<(String, Responses), AttemptError>> {
    Box::pin(async move {
        let session = connector.session().await?;
        let (channel, request) = session.prepare(UnboundedReceiverStream::new(requests));
        let opened = JobsClient::new(channel).max_decoding_message_size(usize::MAX).work(request).await;
        Ok((session.endpoint, opened.map(Response::into_inner)))
    })
}

fn is_permanent(status: &Status) -> bool {
    use Code::{
        DataLoss, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unauthenticated, Unimplemented,
    };
    [NotFound, PermissionDenied, Unauthenticated, InvalidArgument, FailedPrecondition, DataLoss, Unimplemented]
        .contains(&status.code())
}

fn send(sender: &RequestSender, is: RequestKind) {
    // If the stream is closed, the state is resent on the next one.
    let _ = sender.send(pb::WorkRequest { is: Some(is) });
}
