//! Runs the tasks of a job or a queue in tokio tasks. `raw::work_stream` receives and reports them.
//!
//! Invariant: every run produces one report, even if its handler panics or is stopped. A lost fence or a missing
//! permission for the job ends the worker, and is not charged to its tasks.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::{RangeRequest, TxnRequest};
use api::sinew::v1 as pb;
use api::sinew::v1::work_request::Is as Report;
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};

use crate::client::Client;
use crate::error::{BoxError, Error, ErrorKind};
use crate::job::Job;
use crate::options::Consistency;
use crate::queue_options::milliseconds;
use crate::raw::requests::{owned, read_key};
use crate::raw::work_stream::{self, Exit, Phase, Runner, StopReason, Stopper, Tally};
use crate::raw::{AttemptError, Boxed, CallError};
use crate::transaction::{Transaction, Writer};

/// Just below the default limit of a request. A larger report would end the stream, with all its other runs.
const REPORT_BYTES_MAX: usize = 1_500_000;
/// The part of an error message that is reported.
const ERROR_BYTES_MAX: usize = 4096;
/// How much of that the sources of an error may take.
const SOURCES_BYTES_MAX: usize = 3072;
/// The pause after a read with which a worker starts has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// One run of a task.
#[derive(Debug)]
#[non_exhaustive]
pub struct Task {
    /// The same in every run: an idempotency key for other services. In a queue, it is `QUEUE/ID`.
    pub id: String,
    /// As submitted.
    pub payload: Bytes,
    /// The key that the task operates on, if it has one.
    pub target: Option<String>,
    /// The number of this attempt, from 1. A run after a conflict or an interruption has that of the one before.
    pub attempt: u32,
    /// Higher in every run of this task: a fencing token for other services.
    pub token: i64,
    /// Commits atomically with the result. After a conflict the task runs again, without using up an attempt.
    pub tx: Transaction,
    #[doc(hidden)]
    pub number: u32,
    #[doc(hidden)]
    pub slot: Arc<Slot>,
    stopper: Stopper,
}

/// The worker requests no task in place of a run until this is dropped. So a handler that cannot be dropped, and is
/// only signalled to stop, does not delay the next one.
#[derive(Debug)]
pub struct Slot(watch::Sender<usize>);

/// How a run has ended: from [`Task::done`], [`Task::later`] or [`Task::fail`].
#[derive(Debug)]
#[must_use = "the handler must return this"]
pub struct Finished(End);

#[derive(Debug)]
enum End {
    /// The result, and the transaction that has yet to become a request.
    Open(Bytes, Box<Transaction>),
    Ready(Ending),
}

/// What is reported of a run.
#[derive(Debug)]
pub enum Ending {
    /// Its result, and its [`Transaction::into_request`].
    Done(Bytes, TxnRequest),
    /// It has failed with this error, and is retried.
    Failed(String),
    /// It has failed with this error, and is not retried.
    FailedPermanently(String),
    /// Its task is due again after this time.
    Deferred(Duration),
    /// It has not started.
    Released,
}

#[doc(hidden)]
impl From<Ending> for Finished {
    fn from(ending: Ending) -> Self {
        Self(End::Ready(ending))
    }
}

impl Finished {
    /// The error of a run that has failed.
    pub(crate) fn error(&self) -> Option<&str> {
        match &self.0 {
            End::Ready(Ending::Failed(error) | Ending::FailedPermanently(error)) => Some(error),
            End::Open(..) | End::Ready(_) => None,
        }
    }
}

impl Slot {
    fn take(occupied: &watch::Sender<usize>) -> Self {
        occupied.send_modify(|count| *count += 1);
        Self(occupied.clone())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Task {
    /// Ends the run with a result, which is committed together with [`Task::tx`].
    pub fn done(self, result: impl AsRef<[u8]>) -> Finished {
        Finished(End::Open(owned(result), Box::new(self.tx)))
    }

    /// Whether the worker is stopping. A long handler may then save its progress and return an error, which uses up no
    /// attempt.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.stopper.phase() != Phase::Working
    }

    /// Makes a task of a queue due again after `delay`, without using up an attempt. [`Task::tx`] is discarded.
    pub fn later(self, delay: Duration) -> Finished {
        Ending::Deferred(delay).into()
    }

    /// Fails the task permanently. An error from the handler retries it instead.
    pub fn fail(self, reason: impl Into<String>) -> Finished {
        Ending::FailedPermanently(reason.into()).into()
    }
}

impl Job {
    /// A handle whose [`Job::work_until`] lets its running tasks finish, and reports them before it returns.
    #[must_use]
    pub fn draining(&self) -> Self {
        Self { drains: true, ..self.clone() }
    }

    /// A handle whose workers return after the next job of the schedule with this name, instead of waiting for more.
    #[must_use]
    pub fn next_job_only(&self) -> Self {
        Self { follows: false, ..self.clone() }
    }

    /// Runs `handler` for up to `parallel` tasks at a time, until the job ends, or the schedule with this name is
    /// removed. It reconnects after any outage. The future of a run is dropped if the run times out, or its task is
    /// cancelled or reassigned. It fails if the client loses its lock or lacks a permission for the job, and leaves the
    /// tasks to other workers.
    pub async fn work<F>(
        &self,
        parallel: u32,
        handler: impl Fn(Task) -> F + Send + Sync + 'static,
    ) -> Result<Tally, Error>
    where
        F: Future<Output = Result<Finished, BoxError>> + Send + 'static,
    {
        self.work_until(std::future::pending(), parallel, handler).await
    }

    /// Like [`Job::work`], but also returns when `stop` completes. It interrupts its runs, which uses up no attempt
    /// unless there is only one; see [`Job::draining`].
    pub async fn work_until<F>(
        &self,
        stop: impl Future<Output = ()>,
        parallel: u32,
        handler: impl Fn(Task) -> F + Send + Sync + 'static,
    ) -> Result<Tally, Error>
    where
        F: Future<Output = Result<Finished, BoxError>> + Send + 'static,
    {
        if parallel == 0 {
            return Err(Error::new(ErrorKind::Invalid, "a worker must run at least one task at a time"));
        }
        let (reports, received) = mpsc::unbounded_channel();
        let executor = Arc::new(Executor {
            client: self.client.clone(),
            handler: Arc::new(move |task| Box::pin(handler(task))),
            is_queue: self.is_queue,
        });
        let occupied = watch::Sender::new(0);
        let stopper = Stopper::default();
        let runner = Handlers { executor, reports, occupied: occupied.clone(), stopper: stopper.clone() };
        let mut worker = work_stream::Worker::new(
            &self.client.connection().connector,
            self.name.clone(),
            parallel,
            runner,
            received,
        );
        worker.occupied = occupied;
        worker.stopper = stopper;
        worker.shares_claims = true;
        worker.call = Some(self.client.write_call());
        let mut stop = std::pin::pin!(stop);
        if self.follows && !self.is_queue {
            worker.follows = tokio::select! {
                is_schedule = self.is_schedule() => is_schedule?,
                () = &mut stop => return Ok(worker.tally),
            };
        }
        let exit = worker.run(stop, if self.drains { Phase::Draining } else { Phase::Aborting }).await?;
        match exit {
            Exit::Refused(status) => Err(AttemptError::Refused(status).into()),
            Exit::Unacknowledged if self.drains => {
                let cause = AttemptError::Unreachable("some reports of the worker got no response".to_owned());
                Err(Error::of_write(CallError { cause, may_be_applied: true }))
            }
            Exit::Ended(_) | Exit::Disconnected | Exit::Unacknowledged => Ok(worker.tally),
        }
    }

    async fn is_schedule(&self) -> Result<bool, Error> {
        Ok(exists(&self.client, format!("sinew-jobs/-/cron/{}", self.name).into()).await?
            && !exists(&self.client, format!("sinew-jobs/-/job/{}", self.name).into()).await?)
    }
}

type Handler = Arc<dyn Fn(Task) -> Boxed<'static, Result<Finished, BoxError>> + Send + Sync>;

struct Handlers {
    executor: Arc<Executor>,
    reports: mpsc::UnboundedSender<(pb::Run, Report)>,
    occupied: watch::Sender<usize>,
    stopper: Stopper,
}

/// What the runs of a worker share.
struct Executor {
    client: Client,
    handler: Handler,
    is_queue: bool,
}

struct Run {
    id: String,
    attempt: u32,
    stop: Option<oneshot::Sender<StopReason>>,
    /// Reserved until the result is committed, or the next run would conflict with it.
    _writer: Arc<Writer>,
}

impl Runner for Handlers {
    type Run = Run;
    type Error = Error;

    fn start(&mut self, run: pb::Run, task: pb::Task) -> Option<Run> {
        let tx = Transaction::of_task(&self.executor.client, None);
        let (writer, target) = (Arc::clone(&tx.writer), Some(task.target).filter(|target| !target.is_empty()));
        let task = Task {
            id: task.id,
            payload: task.payload,
            target,
            attempt: task.tries.saturating_add(1),
            token: run.token,
            tx,
            number: run.task,
            slot: Arc::new(Slot::take(&self.occupied)),
            stopper: self.stopper.clone(),
        };
        let id = task.id.clone();
        let attempt = task.attempt;
        let mut running = tokio::spawn(Arc::clone(&self.executor).run(run, task));
        let ((stop, stopped), reports) = (oneshot::channel(), self.reports.clone());
        tokio::spawn(async move {
            let report = tokio::select! {
                biased;
                ended = &mut running => {
                    ended.unwrap_or_else(|error| failed(run, &error.to_string(), false))
                }
                reason = stopped => match reason {
                    Ok(StopReason::Shutdown) => failed(run, "its worker was stopped", false),
                    Ok(StopReason::Revoked) | Err(_) => Report::Release(run),
                },
            };
            running.abort();
            // This fails only if the worker has ended. The server then reassigns the task.
            let _ = reports.send((run, report));
        });
        Some(Run { id, attempt, stop: Some(stop), _writer: writer })
    }

    fn stop(run: &mut Run, reason: StopReason) {
        if let Some(stop) = run.stop.take() {
            // This fails only if the run has ended.
            let _ = stop.send(reason);
        }
    }

    fn on_refused(Run { id, attempt, .. }: &Run) {
        tracing::warn!("the report of task {id} was refused in attempt {attempt}: its status has the cause");
    }

    fn on_waiting(&mut self, reason: &str) {
        tracing::warn!(reason, "{}", work_stream::WAITING);
    }

    fn on_outage(&mut self, cause: AttemptError) -> Result<(), Error> {
        tracing::warn!(%cause, "a worker cannot connect; retrying");
        Ok(())
    }
}

impl Executor {
    async fn run(self: Arc<Self>, run: pb::Run, task: Task) -> Report {
        match execute(Arc::clone(&self.handler), run, task).await {
            Ok(report) => report,
            Err(error) if self.is_queue => failed(run, &with_sources(&*error), false),
            Err(error) => failed(run, &error.to_string(), false),
        }
    }
}

/// Like a worker, this outlasts any outage.
fn exists(client: &Client, key: Bytes) -> Boxed<'_, Result<bool, Error>> {
    Box::pin(async move {
        loop {
            let request = RangeRequest { keys_only: true, ..read_key(key.clone()) };
            match client.read(Consistency::Strong, request).await.map_err(Error::of_read) {
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    tracing::warn!(%error, "a worker cannot connect; retrying");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                response => return Ok(!response?.kvs.is_empty()),
            }
        }
    })
}

async fn execute(handler: Handler, run: pb::Run, task: Task) -> Result<Report, BoxError> {
    let ending = match handler(task).await?.0 {
        End::Open(result, tx) => Ending::Done(result, tx.into_request().await?),
        End::Ready(ending) => ending,
    };
    let (result, request) = match ending {
        Ending::Done(result, request) => (result, request),
        Ending::Failed(error) => return Ok(failed(run, &error, false)),
        Ending::FailedPermanently(error) => return Ok(failed(run, &error, true)),
        Ending::Deferred(delay) => return Ok(work_stream::deferral(run, milliseconds(delay))),
        Ending::Released => return Ok(Report::Release(run)),
    };
    let report =
        Report::Done(pb::Done { run: Some(run), result, conditions: request.compare, changes: request.success });
    if report.encoded_len() > REPORT_BYTES_MAX {
        let reason = format!("the result and the changes exceed {REPORT_BYTES_MAX} bytes: store them elsewhere");
        return Ok(failed(run, &reason, true));
    }
    Ok(report)
}

/// The error on one line, and then its sources. If they are too long, the root cause is kept.
pub(crate) fn with_sources(error: &dyn std::error::Error) -> String {
    let mut message = error.to_string().replace('\n', " ");
    let chain = std::iter::successors(error.source(), |cause| cause.source());
    let sources = chain.map(|cause| format!("caused by: {cause}")).collect::<Vec<_>>().join("\n");
    if sources.is_empty() {
        return message;
    }
    let end = &sources[sources.floor_char_boundary(sources.len().saturating_sub(SOURCES_BYTES_MAX))..];
    message.truncate(message.floor_char_boundary(ERROR_BYTES_MAX - end.len() - 1));
    format!("{message}\n{end}")
}

fn failed(run: pb::Run, error: &str, is_final: bool) -> Report {
    let error = error[..error.floor_char_boundary(ERROR_BYTES_MAX)].to_owned();
    Report::Failed(pb::Failed { run: Some(run), error, r#final: is_final, later_ms: None })
}
