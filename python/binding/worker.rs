//! A worker whose handler passes each run to a Python thread, and waits for its report.
//!
//! Invariant: a thread cannot be dropped like a future, so a stopped run is signalled, and keeps its slot until that
//! thread has reported it.

use std::mem::DropGuard;
use std::sync::{Arc, Mutex};

use api::etcdserverpb::TxnRequest;
use prost::Message as _;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use sinew_client::binding::{Ending, Slot};
use sinew_client::{BoxError, Bytes, Finished, Task};
use tokio::sync::{mpsc, oneshot, watch};

use crate::call::Call;
use crate::client::Client;
use crate::convert::Data;
use crate::lock;
use crate::runtime::Runtime;
use crate::transaction::Transaction;

#[pyclass(frozen, module = "sinew._core")]
pub(crate) struct Worker {
    runtime: Arc<Runtime>,
    /// Its slots bound this queue.
    runs: Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<Run>>>,
    is_draining: watch::Sender<bool>,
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
    report: Mutex<Option<(oneshot::Sender<Ending>, Arc<Slot>)>>,
}

#[pymethods]
impl Worker {
    #[staticmethod]
    fn start(client: &Client, name: String, is_queue: bool, follows: bool, parallel: u32) -> PyResult<(Self, Call)> {
        let (runtime, client) = client.bind()?;
        let (assignments, runs) = mpsc::unbounded_channel();
        let (is_draining, mut draining) = watch::channel(false);
        let own = Arc::clone(&runtime);
        let handler = move |task| assign(Arc::clone(&own), assignments.clone(), task);
        let working = runtime.write(async move {
            let stop = async { drop(draining.wait_for(|is_draining| *is_draining).await) };
            if is_queue {
                client.opened_queue(name).work_until(stop, parallel, handler).await?;
            } else {
                let job = if follows { client.job(name) } else { client.job(name).next_job_only() };
                job.draining().work_until(stop, parallel, handler).await?;
            }
            Ok(())
        })?;
        Ok((Self { runtime, runs: Arc::new(runs.into()), is_draining }, working))
    }

    fn next(&self) -> PyResult<Call> {
        let runs = Arc::clone(&self.runs);
        self.runtime.read(async move { Ok(runs.lock().await.recv().await) })
    }

    fn drain(&self) {
        self.is_draining.send_if_modified(|is_draining| !std::mem::replace(is_draining, true));
    }
}

/// The worker drops this future when the run can no longer count.
async fn assign(
    runtime: Arc<Runtime>,
    assignments: mpsc::UnboundedSender<Run>,
    task: Task,
) -> Result<Finished, BoxError> {
    let is_stopped = DropGuard::new(watch::Sender::new(false), |is_stopped| _ = is_stopped.send_replace(true));
    let (reporter, report) = oneshot::channel();
    let run = Run {
        fields: (task.id, task.number, task.token, task.attempt, task.payload, task.target.unwrap_or_default()),
        tx: Transaction::new(Arc::clone(&runtime), task.tx),
        runtime,
        is_stopped: is_stopped.clone(),
        report: Mutex::new(Some((reporter, task.slot))),
    };
    if assignments.send(run).is_err() {
        return Ok(Ending::Released.into());
    }
    Ok(report.await.map_err(|_| "the thread of the run has ended without a report")?.into())
}

impl Run {
    fn report(&self, ending: Ending) {
        let Some((reporter, _slot)) = lock(&self.report).take() else { return };
        // This fails only if the run has been stopped.
        drop(reporter.send(ending));
    }
}

#[pymethods]
impl Run {
    fn succeed(&self, result: Data, changes: Data) -> PyResult<()> {
        let changes = TxnRequest::decode(changes.0).map_err(|error| PyValueError::new_err(error.to_string()))?;
        self.report(Ending::Done(result.0, changes));
        Ok(())
    }

    fn fail(&self, error: String, is_final: bool) {
        self.report(if is_final { Ending::FailedPermanently(error) } else { Ending::Failed(error) });
    }

    fn release(&self) {
        self.report(Ending::Released);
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
