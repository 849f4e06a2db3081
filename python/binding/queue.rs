//! The calls about a queue and its tasks. `job` controls it, and `transaction` adds to it.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use sinew_client::{Bytes, ErrorKind, QueueSettings, QueuedTask, Schedule, Select, TaskStatus, Times};

use crate::call::Call;
use crate::client::Client;
use crate::convert::{Data, Seconds};
use crate::failure::{Class, Failure};
use crate::job::Wait;
use crate::runtime::Runtime;

#[pyclass(frozen, module = "sinew._core")]
pub(crate) struct Queue {
    client: Client,
    name: String,
}

#[pyclass(frozen, module = "sinew._core")]
struct Tasks {
    runtime: Arc<Runtime>,
    tasks: Arc<tokio::sync::Mutex<sinew_client::Tasks>>,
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
    limit: Option<u32>,
}

/// The items of `sinew.TaskStatus`, before the codec is applied, and its further attributes.
type Status = ((String, &'static str, Bytes, Option<Bytes>, String, String, u32), Details);
type Details = (u32, bool, bool, Option<String>, Option<f64>, Option<f64>, Option<f64>, Option<String>);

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
            Ok(((it.ready, it.delayed, it.running, it.failed, it.oldest_age.as_secs_f64()), it.retrying, it.workers))
        })
    }

    fn retry_all(&self, state: Option<String>) -> PyResult<Call> {
        let name = self.name.clone();
        let select = select(state)?;
        self.client.write(async move |client| Ok(client.opened_queue(name).retry_all(select).await?))
    }

    fn cancel_all(&self, state: Option<String>) -> PyResult<Call> {
        let name = self.name.clone();
        let select = select(state)?;
        self.client.write(async move |client| Ok(client.opened_queue(name).cancel_all(select).await?))
    }

    fn tasks(&self, state: Option<String>) -> PyResult<Tasks> {
        let (runtime, client) = self.client.bind()?;
        Ok(Tasks { runtime, tasks: Arc::new(client.opened_queue(&self.name).tasks(select(state)?).into()) })
    }

    fn schedule(
        &self,
        schedule: String,
        payload: Data,
        cron: Option<String>,
        zone: Option<String>,
        every: Option<Seconds>,
    ) -> PyResult<Call> {
        let name = self.name.clone();
        let times = match (cron, zone, every) {
            (Some(cron), zone, None) => Times::cron(cron, zone.unwrap_or_default()),
            (None, None, Some(every)) => Times::every(every.0),
            _ => return Err(PyValueError::new_err("pass either cron, which may have a zone, or every")),
        };
        self.client.write(async move |client| {
            Ok(fields(client.opened_queue(name).schedule(schedule, times, payload.0).await?))
        })
    }

    fn unschedule(&self, schedule: String) -> PyResult<Call> {
        let name = self.name.clone();
        self.client.write(async move |client| Ok(client.opened_queue(name).unschedule(schedule).await?))
    }

    fn schedules(&self) -> PyResult<Call> {
        let name = self.name.clone();
        self.client.read(async move |client| {
            Ok(Vec::from_iter(client.opened_queue(name).schedules().await?.into_iter().map(fields)))
        })
    }

    fn emptied(&self) -> PyResult<Call> {
        let name = self.name.clone();
        self.client.read(async move |client| Ok(client.opened_queue(name).emptied().await?))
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
impl Tasks {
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
        settings = self.limit.map_or(settings, |limit| settings.limit(limit));
        self.lanes.map_or(settings, |lanes| settings.lanes(lanes))
    }
}

fn select(state: Option<String>) -> PyResult<Select> {
    let Some(state) = state else { return Ok(Select::All) };
    let named = || Select::all().filter(|select| *select != Select::All);
    named().find(|select| select.name() == state).ok_or_else(|| {
        let names = Vec::from_iter(named().map(Select::name)).join(", ");
        PyValueError::new_err(format!("a task has no state {state:?}: use {names}"))
    })
}

fn status(task: TaskStatus) -> Status {
    let [added, due, started] = [task.added, task.due, task.started].map(timestamp);
    (
        (task.id, task.state.name(), task.payload, task.result, task.error, task.traceback, task.failures),
        (task.conflicts, task.is_retrying, task.is_replaced, task.key, added, due, started, task.worker),
    )
}

/// The fields of `sinew.Schedule`.
fn fields(schedule: Schedule) -> (String, Option<f64>, u64) {
    (schedule.name, timestamp(schedule.next), schedule.skipped)
}

fn timestamp(time: Option<SystemTime>) -> Option<f64> {
    Some(time?.duration_since(UNIX_EPOCH).ok()?.as_secs_f64())
}

fn of_task(failure: Failure) -> Failure {
    let is_missing = failure.cause.as_ref().is_some_and(|cause| cause.kind() == ErrorKind::NotFound);
    if is_missing { Failure { class: Class::TaskNotFound, ..failure } } else { failure }
}
