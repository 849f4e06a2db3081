//! The calls about a job, and the wait that jobs and tasks share.

use std::time::Duration;

use pyo3::prelude::*;
use sinew_client::{Error, ErrorKind, JobDefinition, NewTask, Progress};
use tokio::time::timeout;

use crate::call::Call;
use crate::client::Client;
use crate::convert::{Data, Seconds};
use crate::failure::{Class, Failure};

/// A wait repeats its request after half of the client's timeout, so it must not have a short one.
const WAIT_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

#[pyclass(frozen, module = "sinew._core")]
pub(crate) struct Job {
    client: Client,
    name: String,
}

/// The name of the job, and the items of `sinew.JobSettings`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Settings {
    name: String,
    #[pyo3(default)]
    tries: u32,
    #[pyo3(default)]
    pause: Option<Seconds>,
    #[pyo3(default)]
    timeout: Option<Seconds>,
    #[pyo3(default)]
    deadline: Option<Seconds>,
    #[pyo3(default)]
    keep: Option<Seconds>,
    #[pyo3(default)]
    limit: u32,
    #[pyo3(default)]
    key_limit: u32,
    #[pyo3(default)]
    after: Vec<String>,
    #[pyo3(default)]
    after_any: bool,
    #[pyo3(default)]
    share: u32,
    #[pyo3(default)]
    beside: String,
    #[pyo3(default)]
    lanes: u32,
}

/// The fields of `sinew.Progress`.
type Counts = (String, u64, u64, u64, u64, u64, u64, u64, u64, String);

impl Job {
    fn change<F>(&self, change: impl FnOnce(sinew_client::Job) -> F + Send + 'static) -> PyResult<Call>
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let name = self.name.clone();
        self.client.write(async move |client| Ok(change(client.job(name)).await?))
    }
}

#[pymethods]
impl Job {
    #[new]
    fn new(client: &Client, name: String) -> Self {
        Self { client: client.clone(), name }
    }

    fn submit(&self, settings: Settings, tasks: Vec<(Data, String, String, u32)>) -> PyResult<Call> {
        let definition = settings.into_definition();
        let task = |(Data(payload), target, key, priority)| NewTask { payload, target, key, priority };
        let tasks = tasks.into_iter().map(task).collect();
        self.client.write(async move |client| Ok(client.submit_with(definition, tasks).await.map(drop)?))
    }

    fn progress(&self) -> PyResult<Call> {
        let name = self.name.clone();
        self.client.read(async move |client| Ok(counts(client.job(name).progress().await?)))
    }

    fn wait(&self, limit: Option<Seconds>) -> PyResult<Call> {
        let name = self.name.clone();
        let wait = Wait::new(&self.client, format!("the job {name}"), limit);
        self.client.read(async move |client| {
            let job = Wait::client(&client).job(name);
            let ended = async { Ok(Some(job.progress().await?).filter(|progress| progress.state == "ended")) };
            Ok(counts(wait.run(ended, || job.wait()).await?))
        })
    }

    fn results(&self) -> PyResult<Call> {
        let name = self.name.clone();
        self.client.read(async move |client| {
            Ok(client.job(name).results().await?.into_iter().map(|task| task.result).collect::<Vec<_>>())
        })
    }

    fn committed(&self) -> PyResult<Call> {
        let name = self.name.clone();
        self.client.read(async move |client| {
            Ok(client.job(name).committed().await?.into_iter().map(|it| (it.task, it.result)).collect::<Vec<_>>())
        })
    }

    fn errors(&self) -> PyResult<Call> {
        let name = self.name.clone();
        self.client.read(async move |client| {
            Ok(client.job(name).failures().await?.into_iter().map(|it| (it.task, it.error)).collect::<Vec<_>>())
        })
    }

    fn pause(&self) -> PyResult<Call> {
        self.change(async |job| job.pause().await)
    }

    fn resume(&self) -> PyResult<Call> {
        self.change(async |job| job.resume().await)
    }

    fn cancel(&self, reason: String, lets_finish: bool) -> PyResult<Call> {
        self.change(
            async move |job| if lets_finish { job.cancel_gracefully(&reason).await } else { job.cancel(&reason).await },
        )
    }

    fn retry(&self, includes_cancelled: bool) -> PyResult<Call> {
        self.change(async move |job| if includes_cancelled { job.retry_all().await } else { job.retry().await })
    }

    fn remove(&self) -> PyResult<Call> {
        self.change(async |job| job.remove().await)
    }
}

impl Settings {
    fn into_definition(self) -> JobDefinition {
        // A given duration is never 0, which would select the default.
        let milliseconds = |given: Option<Seconds>| {
            given.map_or(0, |given| u64::try_from((given.0.as_micros() + 500) / 1000).unwrap_or(u64::MAX).max(1))
        };
        JobDefinition {
            name: self.name,
            tries: self.tries,
            pause_ms: milliseconds(self.pause),
            timeout_ms: milliseconds(self.timeout),
            deadline_ms: milliseconds(self.deadline),
            keep_ms: milliseconds(self.keep),
            limit: self.limit,
            key_limit: self.key_limit,
            after: self.after,
            after_any: self.after_any,
            share: self.share,
            beside: self.beside,
            lanes: self.lanes,
            tasks: 0,
        }
    }
}

fn counts(it: Progress) -> Counts {
    let Progress { state, initial, running, delayed, committed, failed, cancelled, reason, .. } = it;
    (
        state,
        initial,
        running,
        delayed,
        committed,
        failed,
        cancelled,
        it.repeated_after_error,
        it.repeated_after_loss,
        reason,
    )
}

/// A wait for the end of a job or a task, which only its own limit ends in an outage.
pub(crate) struct Wait {
    subject: String,
    limit: Duration,
    failover: Duration,
}

impl Wait {
    pub(crate) fn new(client: &Client, subject: String, limit: Option<Seconds>) -> Self {
        Self { subject, limit: limit.map_or(Duration::MAX, |limit| limit.0), failover: client.connection.failover }
    }

    /// The handle for the requests of a wait.
    pub(crate) fn client(client: &sinew_client::Client) -> sinew_client::Client {
        client.with_timeout(client.timeout().max(WAIT_REQUEST_TIMEOUT))
    }

    /// `ended` reads the final state if there is one now, and `wait` waits for it.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Error>>>(
        &self,
        ended: impl Future<Output = Result<Option<T>, Error>>,
        wait: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let started = std::time::Instant::now();
        // Such a limit may be too short for any response.
        if self.limit < self.failover
            && let Ok(now) = timeout(self.failover, ended).await
            && let Some(state) = now?
        {
            return Ok(state);
        }
        loop {
            match timeout(self.limit.saturating_sub(started.elapsed()), wait()).await {
                Ok(Err(error)) if error.kind() == ErrorKind::Unavailable => {}
                Ok(result) => return Ok(result?),
                Err(_) => {
                    let message = format!("{} has not ended within {:?}", self.subject, self.limit);
                    return Err(Failure::new(Class::Timeout, message));
                }
            }
        }
    }
}
