//! A worker that receives its tasks over one stream of the `sinew.v1.Jobs` service.
//!
//! Invariant: reports that are unacknowledged when a stream fails are resent on the next stream, to any member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1 as pb;
use api::sinew::v1::jobs_client::JobsClient;
use api::sinew::v1::work_request::Is as RequestKind;
use api::sinew::v1::work_response::Is as ResponseKind;
use base::Revision;
use connect::Failure;
use jobs::record::{Holder, Slots, TaskHistory};
use jobs::{End, JobRecord, LaneKeys, Run, Task};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};

use super::connection::Connection;
use super::convert;
use super::signals::stop;
use super::worker::{self, Assignment, RunOptions, Stop, Tally};
use crate::streams::Streams;

/// The delay before reconnecting.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// How often running tasks are checked for their timeout.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stopping worker waits for the server to acknowledge the tasks that it released.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

struct Running {
    stop: Arc<Stop>,
    since: Instant,
    timeout: Duration,
    /// The outcome, kept until the server acknowledges it.
    end: Option<End>,
}

type Runs = BTreeMap<(u32, Revision), Running>;
type Finished = mpsc::UnboundedReceiver<(u32, Revision, End)>;

struct Worker<'a> {
    connection: &'a Connection,
    jobs: &'a [JobRecord],
    parallel: u64,
    tasks: std::sync::mpsc::Sender<Assignment>,
    runs: Runs,
    tally: &'a mut Tally,
    is_closing: bool,
}

impl Drop for Worker<'_> {
    /// Stops all commands, because their results can no longer be reported.
    fn drop(&mut self) {
        self.runs.values().for_each(|running| running.stop.now(End::Released));
    }
}

/// Works until the jobs end or a stop signal arrives. Returns `None` if the server has no job service.
pub(super) async fn run(
    connection: &Connection,
    jobs: &[JobRecord],
    options: &RunOptions,
    parallel: u64,
    tally: &mut Tally,
    streams: &mut Streams<'_>,
) -> Option<Result<(), Failure>> {
    let (sender, mut finished) = mpsc::unbounded_channel();
    let tasks = worker::start(options, parallel, move |index, token, end| {
        // The receiver is dropped only when the process is about to exit.
        let _ = sender.send((index, token, end));
    });
    let tasks = match tasks {
        Ok(tasks) => tasks,
        Err(failure) => return Some(Err(failure)),
    };
    let mut worker = Worker { connection, jobs, parallel, tasks, runs: Runs::new(), tally, is_closing: false };
    let mut stopped = std::pin::pin!(stop());
    // Each reason is reported once per outage.
    let mut reported = BTreeSet::new();
    loop {
        let problem = match worker.connect().await {
            Ok((sender, responses)) => {
                let was_open = responses.is_ok();
                match worker.serve(&sender, responses, &mut finished, stopped.as_mut()).await {
                    Ok(reason) => {
                        let written = writeln!(streams.err, "{}: {reason}", worker.names());
                        return Some(written.map_err(Failure::from));
                    }
                    Err(status) if status.code() == Code::Unimplemented => return None,
                    Err(status) if is_permanent(&status) && !connection.client.can_reauthenticate(&status) => {
                        return Some(Err(Failure::Request(connect::client::describe(&status))));
                    }
                    Err(_) if worker.is_closing => return Some(Ok(())),
                    Err(status) => {
                        connection.client.skip_endpoint();
                        (!was_open).then(|| connection.client.explain(status))
                    }
                }
            }
            Err(Failure::Request(reason)) => Some(reason),
            Err(other) => return Some(Err(other)),
        };
        match problem {
            None => reported.clear(),
            Some(reason) if reported.insert(reason.clone()) => {
                if let Err(failure) = writeln!(streams.err, "{reason}; trying again") {
                    return Some(Err(failure.into()));
                }
            }
            Some(_) => {}
        }
        tokio::select! {
            () = sleep(RETRY_BACKOFF) => worker.stop_timed_out(),
            () = &mut stopped => return Some(Ok(())),
        }
    }
}

fn is_permanent(status: &Status) -> bool {
    use Code::{DataLoss, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unauthenticated};
    [NotFound, PermissionDenied, Unauthenticated, InvalidArgument, FailedPrecondition, DataLoss]
        .contains(&status.code())
}

type RequestSender = mpsc::UnboundedSender<pb::WorkRequest>;

impl Worker<'_> {
    fn names(&self) -> String {
        let names: Vec<_> = self.jobs.iter().map(|known| known.name.as_str()).collect();
        names.join(",")
    }

    /// Opens a stream, and reports the tasks that this worker holds and their unacknowledged outcomes.
    async fn connect(&self) -> Result<(RequestSender, Result<Streaming<pb::WorkResponse>, Status>), Failure> {
        let (sender, requests) = mpsc::unbounded_channel();
        let held = self.runs.keys().map(|&run| wire_run(run)).collect();
        send(&sender, RequestKind::Hello(pb::Hello { job: self.names(), held }));
        let busy = self.runs.values().filter(|running| running.end.is_none()).count() as u64;
        let more = u32::try_from(self.parallel.saturating_sub(busy)).unwrap_or(u32::MAX);
        if more > 0 {
            send(&sender, RequestKind::Ready(pb::Ready { more }));
        }
        let (channel, request) = self.connection.client.connected(UnboundedReceiverStream::new(requests)).await?;
        let opened = JobsClient::new(channel).max_decoding_message_size(usize::MAX).work(request).await;
        for (&run, running) in &self.runs {
            if let Some(end) = &running.end {
                report(&sender, run, end);
            }
        }
        Ok((sender, opened.map(tonic::Response::into_inner)))
    }

    /// Works on one stream. Returns why the work has ended, or the error of the stream.
    async fn serve(
        &mut self,
        sender: &RequestSender,
        responses: Result<Streaming<pb::WorkResponse>, Status>,
        finished: &mut Finished,
        mut stopped: std::pin::Pin<&mut impl Future<Output = ()>>,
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
                    Some(message) => self.take(sender, message),
                    None => return Err(Status::unavailable("the stream ended")),
                },
                Some((index, token, end)) = finished.recv() => self.finished(sender, (index, token), end),
                _ = check.tick() => self.stop_timed_out(),
                () = &mut stopped, if deadline.is_none() => {
                    deadline = Some(Instant::now() + SHUTDOWN_TIMEOUT);
                    self.is_closing = true;
                    self.runs.values().for_each(|running| running.stop.now(End::interrupted()));
                }
            }
        }
    }

    fn take(&mut self, sender: &RequestSender, message: ResponseKind) {
        match message {
            ResponseKind::Task(task) => {
                let Some(run) = &task.run else { return };
                let key = (run.task, Revision(run.token));
                if self.is_closing {
                    return send(sender, RequestKind::Release(*run));
                }
                let name = task.id.split('/').next().unwrap_or_default();
                let Some(known) = self.jobs.iter().find(|known| known.name == name) else {
                    return send(sender, RequestKind::Release(*run));
                };
                let (stop, timeout) = (Arc::<Stop>::default(), Duration::from_millis(known.job.rules.timeout_ms));
                self.runs.insert(key, Running { stop: Arc::clone(&stop), since: Instant::now(), timeout, end: None });
                let assignment = assignment(known.lane_of(key.0), key, task, stop);
                self.tasks.send(assignment).expect("the worker threads outlive the sender");
            }
            ResponseKind::Outcome(outcome) => {
                let key = outcome.run.map(|run| (run.task, Revision(run.token)));
                let Some(running) = key.and_then(|key| self.runs.remove(&key)) else { return };
                let is_result = matches!(running.end, Some(End::Done(..)));
                self.tally.committed += u64::from(outcome.counts && is_result);
                self.tally.lost += u64::from(!outcome.counts && running.end != Some(End::Released));
            }
            ResponseKind::Stop(run) => {
                let key = (run.task, Revision(run.token));
                if let Some(running) = self.runs.get(&key) {
                    running.stop.now(End::Released);
                    self.tally.lost += 1;
                    // A finished run sends no further event, so it is removed here.
                    if running.end.is_some() {
                        self.runs.remove(&key);
                    }
                }
            }
            ResponseKind::Ended(_) => {}
        }
    }

    fn finished(&mut self, sender: &RequestSender, key: (u32, Revision), end: End) {
        let Some(running) = self.runs.get_mut(&key) else { return };
        self.tally.failed += u64::from(matches!(end, End::Failed(..)));
        report(sender, key, &end);
        running.end = Some(end);
        if !self.is_closing {
            send(sender, RequestKind::Ready(pb::Ready { more: 1 }));
        }
    }

    fn stop_timed_out(&self) {
        let is_late = |running: &&Running| running.end.is_none() && running.since.elapsed() > running.timeout;
        for running in self.runs.values().filter(is_late) {
            running.stop.now(End::late(running.timeout));
        }
    }
}

fn wire_run((index, token): (u32, Revision)) -> pb::Run {
    pb::Run { task: index, token: token.0 }
}

fn send(sender: &RequestSender, is: RequestKind) {
    // If the stream is closed, the state is resent on the next one.
    let _ = sender.send(pb::WorkRequest { is: Some(is) });
}

fn report(sender: &RequestSender, key: (u32, Revision), end: &End) {
    let run = Some(wire_run(key));
    send(
        sender,
        match end {
            End::Done(result, changes) => {
                let (conditions, changes) = convert::parts(changes);
                RequestKind::Done(pb::Done { run, result: result.clone(), conditions, changes })
            }
            End::Failed(error, is_final) => {
                RequestKind::Failed(pb::Failed { run, error: error.clone(), r#final: *is_final })
            }
            End::Released | End::Lost => RequestKind::Release(wire_run(key)),
        },
    );
}

fn assignment(place: LaneKeys, (index, token): (u32, Revision), task: pb::Task, stop: Arc<Stop>) -> Assignment {
    let past = TaskHistory { errors: task.tries, ..TaskHistory::default() };
    let holder = Holder { session: String::new(), since_ms: 0, slots: Slots::default(), past };
    let target = (!task.target.is_empty()).then_some(task.target);
    let value = target.is_some().then_some((task.value, Revision(task.value_revision)));
    let task = Task { payload: task.payload, target, ..Task::default() };
    Assignment { place, run: Box::new(Run { index, token, holder, task }), target: value, stop }
}
