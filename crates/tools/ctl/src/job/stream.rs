//! Runs commands for the tasks that arrive on a stream of the `sinew.v1.Jobs` service.
//!
//! `sinew_client::raw::work_stream` implements the protocol.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1 as pb;
use api::sinew::v1::work_request::Is as RequestKind;
use base::Revision;
use connect::Failure;
use jobs::keys::State;
use jobs::{End, JobRecord, Task};
use sinew_client::raw::work_stream::{Exit, Phase, Runner, StopReason, Stopper, Tally, WAITING, Worker, deferral};
use sinew_client::raw::{self, AttemptError, Kind};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Code;

use super::connection::Connection;
use super::convert;
use super::signals::drain_until_interrupted;
use super::worker::{self, Assignment, RunOptions, Stop, WorkerFault};
use crate::streams::Streams;

/// Works until the jobs end, a stop signal arrives, or `is_done` completes, after which it drains.
/// Returns `None` if the server has no job service.
pub(super) async fn run(
    connection: &Connection,
    jobs: &[JobRecord],
    options: &RunOptions,
    parallel: u64,
    is_done: impl Future<Output = ()>,
    tally: &mut Tally,
    streams: &mut Streams<'_>,
) -> Option<Result<(), Failure>> {
    let (sender, reports) = mpsc::unbounded_channel();
    let stopper = Stopper::default();
    let fault = WorkerFault::default();
    let (draining, noticed) = (stopper.clone(), fault.clone());
    let tasks = worker::start(options, parallel, &fault, move |(task, Revision(token)), end| {
        if noticed.reason().is_some() {
            draining.advance(Phase::Draining);
        }
        let run = pb::Run { task, token };
        // The receiver is dropped only when the process is about to exit.
        let _ = sender.send((run, report(run, end)));
    });
    let commands = match tasks {
        Ok(tasks) => Commands { jobs, tasks, err: &mut *streams.err },
        Err(failure) => return Some(Err(failure)),
    };
    let names = jobs.iter().map(|known| known.name.as_str()).collect::<Vec<_>>().join(",");
    let parallel = u32::try_from(parallel).unwrap_or(u32::MAX);
    // Its choice of a member is also that of each new stream.
    let spreading = raw::Connection::new(&connection.client);
    if spreading.establish(&connection.client.call_options(Kind::Read)).await.is_ok() {
        spreading.spread().await;
    }
    spreading.keep_spread();
    let mut worker = Worker::new(&connection.client, names.clone(), parallel, commands, reports);
    worker.tally = *tally;
    worker.stopper = stopper.clone();
    // Only a command of its own gets a fence.
    worker.shares_claims = options.by_line;
    let is_queue = jobs.iter().all(|known| known.job.is_queue());
    let stopped = drain_until_interrupted(|| stopper.advance(Phase::Draining));
    let drain_when_done = async {
        is_done.await;
        stopper.advance(Phase::Draining);
        std::future::pending().await
    };
    let exit = tokio::select! {
        exit = worker.run(stopped, Phase::Aborting) => exit,
        never = drain_when_done => never,
    };
    *tally = worker.tally;
    drop(worker);
    if let Some(reason) = fault.reason() {
        return Some(Err(Failure::Request(reason)));
    }
    Some(match exit {
        Ok(Exit::Ended(reason)) => writeln!(streams.err, "{names}: {reason}").map_err(Failure::from),
        Ok(Exit::Unacknowledged) if is_queue => {
            Err(Failure::Request("the last results were not acknowledged, so their tasks may run again".to_owned()))
        }
        Ok(Exit::Disconnected | Exit::Unacknowledged) => Ok(()),
        Ok(Exit::Refused(status)) if status.code() == Code::Unimplemented => return None,
        Ok(Exit::Refused(status)) => Err(AttemptError::Refused(status).into()),
        Err(failure) => Err(failure),
    })
}

struct Commands<'a> {
    jobs: &'a [JobRecord],
    tasks: std::sync::mpsc::Sender<Assignment>,
    err: &'a mut dyn Write,
}

struct Running {
    stop: Arc<Stop>,
    since: Instant,
    /// `None` for a queue: its timeout can change at any time, so only the server enforces it.
    timeout: Option<Duration>,
}

impl Runner for Commands<'_> {
    type Run = Running;
    type Error = Failure;

    fn start(&mut self, id: pb::Run, task: pb::Task) -> Option<Running> {
        let name = task.id.split('/').next().unwrap_or_default();
        let known = self.jobs.iter().find(|known| known.name == name)?;
        let stop = Arc::<Stop>::default();
        let timeout = (!known.job.is_queue()).then(|| Duration::from_millis(known.job.rules.timeout_ms));
        let assignment = assignment(known, id, task, Arc::clone(&stop));
        self.tasks.send(assignment).expect("the worker threads outlive the sender");
        Some(Running { stop, since: Instant::now(), timeout })
    }

    fn stop(run: &mut Running, reason: StopReason) {
        run.stop.now(match reason {
            StopReason::Revoked => End::Released,
            StopReason::Shutdown => End::Interrupted,
        });
    }

    fn check_timeout(run: &Running) {
        if let Some(timeout) = run.timeout
            && run.since.elapsed() > timeout
        {
            run.stop.now(End::late(timeout));
        }
    }

    fn on_waiting(&mut self, reason: &str) {
        // A closed standard error must not end the running tasks.
        let _ = writeln!(self.err, "{WAITING}: {reason}");
    }

    fn on_outage(&mut self, cause: AttemptError) -> Result<(), Failure> {
        Ok(writeln!(self.err, "{cause}; trying again")?)
    }
}

fn report(run: pb::Run, end: End) -> RequestKind {
    match end {
        End::Done(result, changes) => {
            let (conditions, changes) = convert::parts(&changes);
            RequestKind::Done(pb::Done { run: Some(run), result, conditions, changes })
        }
        End::Failed(error, is_final) => {
            RequestKind::Failed(pb::Failed { run: Some(run), error, r#final: is_final, later_ms: None })
        }
        End::Deferred(delay_ms) => deferral(run, delay_ms),
        // The server knows from the worker's other messages that this uses up no attempt.
        End::Interrupted => report(run, End::Failed(jobs::attempts::INTERRUPTED.to_owned(), false)),
        End::Released | End::Lost | End::Conflict(_) => RequestKind::Release(run),
    }
}

fn assignment(known: &JobRecord, id: pb::Run, task: pb::Task, stop: Arc<Stop>) -> Assignment {
    let target = (!task.target.is_empty()).then_some(task.target);
    Assignment {
        id: (id.task, Revision(id.token)),
        name: task.id,
        // A member of 0.6 sends no key, and its lanes never change.
        fence: if task.key.is_empty() { known.lane_of(id.task).state(&State::Running, id.task) } else { task.key },
        tries: task.tries,
        is_of_queue: known.job.is_queue(),
        target: target.is_some().then_some((task.value, Revision(task.value_revision))),
        task: Task { payload: task.payload, target, ..Task::default() },
        stop,
    }
}
