//! Runs the tasks of a job in tokio tasks. `raw::work_stream` receives and reports them.
//!
//! Invariant: every run produces one report, even if its handler panics or is stopped.

use std::sync::Arc;

use api::sinew::v1 as pb;
use api::sinew::v1::work_request::Is as Report;
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use crate::client::Client;
use crate::error::{BoxError, Error, ErrorKind};
use crate::job::Job;
use crate::raw::requests::owned;
use crate::raw::server_error::ServerError;
use crate::raw::work_stream::{self, Exit, Runner, StopReason, Tally};
use crate::raw::{AttemptError, Boxed};
use crate::transaction::{Transaction, Writer};

/// Just below the default limit of a request. A larger report would end the stream, with all its other runs.
const REPORT_BYTES_MAX: usize = 1_500_000;
/// The part of an error message that is reported.
const ERROR_BYTES_MAX: usize = 4096;

/// One run of a task.
#[derive(Debug)]
#[non_exhaustive]
pub struct Task {
    /// The same in every run: an idempotency key for other services.
    pub id: String,
    /// As submitted.
    pub payload: Bytes,
    /// The key that the task operates on, if it has one.
    pub target: Option<String>,
    /// The number of this run, from 1.
    pub attempt: u32,
    /// Higher in every run of this task: a fencing token for other services.
    pub token: i64,
    /// Commits atomically with the result. After a conflict the task is retried.
    pub tx: Transaction,
}

/// How a run has ended: from [`Task::done`] or [`Task::fail`].
#[derive(Debug)]
#[must_use = "the handler must return this"]
pub struct Finished(Result<(Bytes, Transaction), String>);

impl Task {
    /// Ends the run with a result, which is committed together with [`Task::tx`].
    pub fn done(self, result: impl AsRef<[u8]>) -> Finished {
        Finished(Ok((owned(result), self.tx)))
    }

    /// Fails the task permanently. An error from the handler retries it instead.
    pub fn fail(self, reason: impl Into<String>) -> Finished {
        Finished(Err(reason.into()))
    }
}

impl Job {
    /// Runs `handler` for up to `parallel` tasks at a time, until the job ends. It reconnects after any outage. The
    /// future of a run is dropped if the run times out, or its task is cancelled or reassigned.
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

    /// Like [`Job::work`], but also returns when `stop` completes. A run that this interrupts counts as an attempt.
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
        let runner =
            Handlers { client: self.client.clone(), handler: Arc::new(move |task| Box::pin(handler(task))), reports };
        let mut worker = work_stream::Worker::new(
            &self.client.connection().connector,
            self.name.clone(),
            parallel,
            runner,
            received,
        );
        match worker.run(stop).await? {
            Exit::Ended(_) | Exit::Disconnected => Ok(worker.tally),
            Exit::Refused(status) => Err(AttemptError::Refused(status).into()),
        }
    }
}

type Handler = Arc<dyn Fn(Task) -> Boxed<'static, Result<Finished, BoxError>> + Send + Sync>;

struct Handlers {
    client: Client,
    handler: Handler,
    reports: mpsc::UnboundedSender<(pb::Run, Report)>,
}

struct Run {
    stop: Option<oneshot::Sender<StopReason>>,
    /// Reserved until the result is committed, or the next run would conflict with it.
    _writer: Arc<Writer>,
}

impl Runner for Handlers {
    type Run = Run;
    type Error = Error;

    fn start(&mut self, run: pb::Run, task: pb::Task) -> Option<Run> {
        let mut tx = Transaction::new(&self.client);
        tx.is_of_task = true;
        let (writer, target) = (Arc::clone(&tx.writer), Some(task.target).filter(|target| !target.is_empty()));
        let task = Task {
            id: task.id,
            payload: task.payload,
            target,
            attempt: task.tries.saturating_add(1),
            token: run.token,
            tx,
        };
        let mut running = tokio::spawn(execute(Arc::clone(&self.handler), run, task));
        let ((stop, stopped), reports) = (oneshot::channel(), self.reports.clone());
        tokio::spawn(async move {
            let report = tokio::select! {
                biased;
                ended = &mut running => {
                    let ended = ended.map_err(BoxError::from).flatten();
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
        Some(Run { stop: Some(stop), _writer: writer })
    }

    fn stop(run: &mut Run, reason: StopReason) {
        if let Some(stop) = run.stop.take() {
            // This fails only if the run has ended.
            let _ = stop.send(reason);
        }
    }

    fn on_outage(&mut self, cause: AttemptError) -> Result<(), Error> {
        if !cause.is_transient() && cause.server_error() != Some(ServerError::StaleToken) {
            return Err(cause.into());
        }
        tracing::warn!(%cause, "a worker cannot connect; retrying");
        Ok(())
    }
}

async fn execute(handler: Handler, run: pb::Run, task: Task) -> Result<Report, BoxError> {
    let (result, tx) = match handler(task).await?.0 {
        Ok(done) => done,
        Err(reason) => return Ok(failed(run, &reason, true)),
    };
    let request = tx.into_request().await?;
    let report =
        Report::Done(pb::Done { run: Some(run), result, conditions: request.compare, changes: request.success });
    if report.encoded_len() > REPORT_BYTES_MAX {
        let reason = format!("the result and the changes exceed {REPORT_BYTES_MAX} bytes: store them elsewhere");
        return Ok(failed(run, &reason, true));
    }
    Ok(report)
}

fn failed(run: pb::Run, error: &str, is_final: bool) -> Report {
    let error = error[..error.floor_char_boundary(ERROR_BYTES_MAX)].to_owned();
    Report::Failed(pb::Failed { run: Some(run), error, r#final: is_final })
}
