//! A worker whose handler passes each run to a Python thread, and waits for its report.
//!
//! Invariant: a thread cannot be dropped like a future, so a stopped run is signalled, and keeps its slot until that
//! thread has reported it.

use std::collections::VecDeque;
use std::mem::DropGuard;
use std::sync::{Arc, Mutex};

use api::etcdserverpb::TxnRequest;
use prost::Message as _;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use sinew_client::binding::{Ending, Slot};
use sinew_client::raw::Boxed;
use sinew_client::{BoxError, Bytes, Finished, Task};
use tokio::sync::{oneshot, watch};

use crate::call::Call;
use crate::client::Client;
use crate::convert::{Data, Seconds};
use crate::failure::Failure;
use crate::lock;
use crate::runtime::Runtime;
use crate::transaction::Transaction;

#[pyclass(frozen, module = "sinew._core")]
pub(crate) struct Worker {
    runtime: Arc<Runtime>,
    inbox: watch::Sender<Inbox>,
    is_draining: watch::Sender<bool>,
}

/// The runs that no thread has taken. The slots of the worker bound them.
#[derive(Default)]
struct Inbox {
    runs: VecDeque<Run>,
    is_closed: bool,
}

/// How a thread has ended its run.
enum Report {
    Ready(Ending),
    /// With a result and the run's own transaction, which becomes a request outside the thread.
    Open(Bytes, Boxed<'static, Result<sinew_client::Transaction, Failure>>),
}

#[pyclass(frozen, module = "sinew._core")]
pub(crate) struct Run {
    /// The ID, number, token, attempt, payload and target of the task.
    #[pyo3(get)]
    fields: (String, u32, i64, u32, Bytes, String),
    #[pyo3(get)]
    tx: Transaction,
    runtime: Arc<Runtime>,
    is_stopped: watch::Sender<bool>,
    report: Mutex<Option<(oneshot::Sender<Report>, Arc<Slot>)>>,
}

#[pymethods]
impl Worker {
    #[staticmethod]
    fn start(client: &Client, name: String, is_queue: bool, follows: bool, parallel: u32) -> PyResult<(Self, Call)> {
        let (runtime, client) = client.bind()?;
        let inbox = watch::Sender::<Inbox>::default();
        let assignments = inbox.clone();
        let closing = DropGuard::new(inbox.clone(), |inbox| {
            inbox.send_modify(|inbox| *inbox = Inbox { runs: VecDeque::new(), is_closed: true });
        });
        let (is_draining, mut draining) = watch::channel(false);
        let own = Arc::clone(&runtime);
        let handler = move |task| assign(Arc::clone(&own), assignments.clone(), task);
        let working = runtime.write(async move {
            let _closing = closing;
            let stop = async { drop(draining.wait_for(|is_draining| *is_draining).await) };
            if is_queue {
                client.opened_queue(name).work_until(stop, parallel, handler).await?;
            } else {
                let job = if follows { client.job(name) } else { client.job(name).next_job_only() };
                job.draining().work_until(stop, parallel, handler).await?;
            }
            Ok(())
        })?;
        Ok((Self { runtime, inbox, is_draining }, working))
    }

    fn take(&self) -> Option<Run> {
        let mut run = None;
        self.inbox.send_if_modified(|inbox| {
            run = inbox.runs.pop_front();
            false
        });
        run
    }

    fn has_runs(&self) -> PyResult<Call> {
        let mut inbox = self.inbox.subscribe();
        self.runtime.read(async move {
            let waited = inbox.wait_for(|inbox| inbox.is_closed || !inbox.runs.is_empty()).await;
            Ok(waited.is_ok_and(|inbox| !inbox.is_closed))
        })
    }

    fn drain(&self) {
        self.is_draining.send_if_modified(|is_draining| !std::mem::replace(is_draining, true));
    }
}

/// The worker drops this future when the run can no longer count.
async fn assign(runtime: Arc<Runtime>, inbox: watch::Sender<Inbox>, task: Task) -> Result<Finished, BoxError> {
    let is_stopped = DropGuard::new(watch::Sender::new(false), |is_stopped| _ = is_stopped.send_replace(true));
    let (reporter, report) = oneshot::channel();
    let run = Run {
        fields: (task.id, task.number, task.token, task.attempt, task.payload, task.target.unwrap_or_default()),
        tx: Transaction::new(Arc::clone(&runtime), task.tx),
        runtime,
        is_stopped: is_stopped.clone(),
        report: Mutex::new(Some((reporter, task.slot))),
    };
    inbox.send_modify(|inbox| inbox.runs.push_back(run));
    Ok(match report.await.map_err(|_| "the thread of the run has ended without a report")? {
        Report::Ready(ending) => ending.into(),
        Report::Open(result, ending) => {
            let tx = ending.await.map_err(|failure| failure.message)?;
            Ending::Done(result, tx.into_request().await?).into()
        }
    })
}

impl Run {
    fn report(&self, report: Report) {
        let Some((reporter, slot)) = lock(&self.report).take() else { return };
        // Before the report, so that the request for the next task is in the same message.
        drop(slot);
        // This fails only if the run has been stopped.
        drop(reporter.send(report));
    }
}

#[pymethods]
impl Run {
    fn succeed(&self, result: Data, changes: Option<Data>) -> PyResult<()> {
        let report = match changes.map(|changes| TxnRequest::decode(changes.0)) {
            Some(changes) => Report::Ready(Ending::Done(
                result.0,
                changes.map_err(|error| PyValueError::new_err(error.to_string()))?,
            )),
            None => match self.tx.end() {
                Ok(ending) => Report::Open(result.0, Box::pin(ending)),
                Err(error) => Report::Ready(Ending::Failed(error.message)),
            },
        };
        self.report(report);
        Ok(())
    }

    fn fail(&self, error: String, is_final: bool) {
        self.report(Report::Ready(if is_final { Ending::FailedPermanently(error) } else { Ending::Failed(error) }));
    }

    fn defer(&self, delay: Seconds) {
        self.report(Report::Ready(Ending::Deferred(delay.0)));
    }

    fn release(&self) {
        self.report(Report::Ready(Ending::Released));
    }

    fn has_ended(&self) -> bool {
        *self.is_stopped.borrow() || !self.runtime.is_running()
    }

    fn ended(&self) -> PyResult<Call> {
        let mut is_stopped = self.is_stopped.subscribe();
        self.runtime.read(async move {
            drop(is_stopped.wait_for(|is_stopped| *is_stopped).await);
            Ok(())
        })
    }

    fn end(&self) {
        self.is_stopped.send_replace(true);
    }
}
