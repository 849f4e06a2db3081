//! The calls about a queue and its tasks. `job` controls it, and `transaction` adds to it.

use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use sinew_client::{Bytes, ErrorKind, QueueSettings, QueuedTask, TaskStatus};

use crate::call::Call;
use crate::client::Client;
use crate::convert::Seconds;
use crate::failure::{Class, Failure};
use crate::job::Wait;
use crate::runtime::Runtime;

#[pyclass(frozen, module = "sinew._core")]
pub(crate) struct Queue {
    client: Client,
    name: String,
}

#[pyclass(frozen, module = "sinew._core")]
struct FailedTasks {
    runtime: Arc<Runtime>,
    tasks: Arc<tokio::sync::Mutex<sinew_client::FailedTasks>>,
}

/// All items of `sinew.QueueSettings`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Settings {
    tries: Option<u32>,
    pause: Option<Seconds>,
    timeout: Option<Seconds>,
    keep: Option<Seconds>,
    capacity: Option<u64>,
    lanes: Option<u32>,
}

/// The fields of `sinew.TaskStatus`, before the codec is applied.
type Status = (String, String, Bytes, Option<Bytes>, String, String, u32);

impl Queue {
    fn task(&self, client: &sinew_client::Client, id: String) -> QueuedTask {
        client.opened_queue(&self.name).task(id)
    }
}

#[pymethods]
impl Queue {
    #[new]
    fn new(client: &Client, name: String) -> Self {
        Self { client: client.clone(), name }
    }

    fn open(&self, settings: Settings) -> PyResult<Call> {
        let name = self.name.clone();
        self.client.write(async move |client| Ok(client.queue(name, settings.convert()).await.map(drop)?))
    }

    fn backlog(&self) -> PyResult<Call> {
        let name = self.name.clone();
        self.client.read(async move |client| {
            let it = client.opened_queue(name).backlog().await?;
            Ok((it.ready, it.delayed, it.running, it.failed, it.oldest_age.as_secs_f64()))
        })
    }

    fn retry_now(&self) -> PyResult<Call> {
        let name = self.name.clone();
        self.client.write(async move |client| Ok(client.opened_queue(name).retry_now().await?))
    }

    fn cancel_failed(&self) -> PyResult<Call> {
        let name = self.name.clone();
        self.client.write(async move |client| Ok(client.opened_queue(name).cancel_failed().await?))
    }

    fn failed(&self) -> PyResult<FailedTasks> {
        let (runtime, client) = self.client.bind()?;
        Ok(FailedTasks { runtime, tasks: Arc::new(client.opened_queue(&self.name).failed().into()) })
    }

    fn status(&self, id: String) -> PyResult<Call> {
        self.client.read(|client| {
            let task = self.task(&client, id);
            async move { task.status().await.map(status).map_err(|error| of_task(error.into())) }
        })
    }

    fn finished(&self, id: String, limit: Option<Seconds>) -> PyResult<Call> {
        let wait = Wait::new(&self.client, format!("the task {}/{id}", self.name), limit);
        self.client.read(|client| {
            let task = self.task(&Wait::client(&client), id);
            async move {
                let ended = async { Ok(Some(task.status().await?).filter(|status| status.state.is_final())) };
                wait.run(ended, || task.finished()).await.map(status).map_err(of_task)
            }
        })
    }

    fn cancel(&self, id: String) -> PyResult<Call> {
        self.client.write(|client| {
            let task = self.task(&client, id);
            async move { task.cancel().await.map_err(|error| of_task(error.into())) }
        })
    }

    fn retry(&self, id: String) -> PyResult<Call> {
        self.client.write(|client| {
            let task = self.task(&client, id);
            async move { task.retry().await.map_err(|error| of_task(error.into())) }
        })
    }
}

#[pymethods]
impl FailedTasks {
    fn next(&self) -> PyResult<Call> {
        let tasks = Arc::clone(&self.tasks);
        self.runtime.read(async move { Ok(tasks.lock().await.next().await?.map(status)) })
    }
}

impl Settings {
    fn convert(self) -> QueueSettings {
        // Zero is the shortest duration that the server takes.
        let duration = |given: Seconds| given.0.max(Duration::from_millis(1));
        let mut settings = QueueSettings::default();
        settings = self.tries.map_or(settings, |tries| settings.tries(tries));
        settings = self.pause.map_or(settings, |pause| settings.pause(duration(pause)));
        settings = self.timeout.map_or(settings, |timeout| settings.timeout(duration(timeout)));
        settings = self.keep.map_or(settings, |keep| settings.keep(duration(keep)));
        settings = self.capacity.map_or(settings, |capacity| settings.capacity(capacity));
        self.lanes.map_or(settings, |lanes| settings.lanes(lanes))
    }
}

fn status(task: TaskStatus) -> Status {
    let state = format!("{:?}", task.state).to_lowercase();
    (task.id, state, task.payload, task.result, task.error, task.traceback, task.failures)
}

fn of_task(failure: Failure) -> Failure {
    let is_missing = failure.cause.as_ref().is_some_and(|cause| cause.kind() == ErrorKind::NotFound);
    if is_missing { Failure { class: Class::TaskNotFound, ..failure } } else { failure }
}
