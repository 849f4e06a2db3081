//! Submits, inspects and controls jobs, through the `sinew.v1.Jobs` service. `worker` runs their tasks.
//!
//! Invariant: a submission is repeated with the same tasks, which the server takes as resuming it.

use std::sync::Arc;

use api::sinew::v1::change_request::Action;
use api::sinew::v1::jobs_client::JobsClient;
use api::sinew::v1::{ChangeRequest, ProgressRequest, ResultsRequest, SubmitRequest};
use prost::Message as _;
use tonic::Status;

use crate::client::Client;
use crate::error::Error;
use crate::raw::requests::owned;
use crate::raw::{Boxed, Call, Kind, Session};

pub use api::sinew::v1::{
    Definition as JobDefinition, NewTask, ProgressResponse as Progress, ResultsResponse as TaskResult,
};

/// The size of a message of a submission, unless one task is larger.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// An upper bound for the tag and the length of a task in a message.
const TASK_OVERHEAD_BYTES: usize = 8;

/// A list of tasks, each of which is committed once.
#[derive(Debug, Clone)]
pub struct Job {
    pub(crate) client: Client,
    pub(crate) name: String,
    pub(crate) drains: bool,
    pub(crate) follows: bool,
    pub(crate) is_queue: bool,
}

impl Client {
    /// A handle to the job with this name, without checking that it exists.
    pub fn job(&self, name: impl Into<String>) -> Job {
        Job { client: self.clone(), name: name.into(), drains: false, follows: true, is_queue: false }
    }

    /// Creates a job with a task for each payload, and the default settings. Submitting the same job again resumes an
    /// interrupted submission, and otherwise changes nothing.
    pub fn submit(
        &self,
        name: impl Into<String>,
        payloads: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Boxed<'_, Result<Job, Error>> {
        let tasks = payloads.into_iter().map(|payload| NewTask { payload: owned(payload), ..NewTask::default() });
        Box::pin(self.submit_with(JobDefinition { name: name.into(), ..JobDefinition::default() }, tasks.collect()))
    }

    /// Like [`Client::submit`], with the settings of the job and of each task.
    pub async fn submit_with(&self, mut definition: JobDefinition, tasks: Vec<NewTask>) -> Result<Job, Error> {
        self.check_not_nested()?;
        let job = self.job(&definition.name);
        // The server then cannot mistake an interrupted stream for the whole list.
        definition.tasks = u32::try_from(tasks.len()).unwrap_or(u32::MAX);
        let messages = messages(definition, tasks);
        let call = self.fenced_call(Kind::Read);
        self.connection()
            .run(&call, &|session| submit(&session, &call, messages.clone()))
            .await
            .map_err(Error::of_write)?;
        Ok(job)
    }
}

impl Job {
    /// The number of tasks in each state.
    pub async fn progress(&self) -> Result<Progress, Error> {
        self.request_progress(false).await
    }

    /// Waits until the job has ended, however long that takes. Some of its tasks may have failed.
    pub async fn wait(&self) -> Result<Progress, Error> {
        loop {
            // The call is dropped before its own timeout, which would make the whole client leave a healthy member.
            if let Ok(ended) = tokio::time::timeout(self.client.timeout() / 2, self.request_progress(true)).await {
                return ended;
            }
            // This fails if the cluster is unavailable.
            let progress = self.progress().await?;
            if progress.state == "ended" {
                return Ok(progress);
            }
        }
    }

    /// Waits for the results of all tasks, in task order. Fails with
    /// [`ErrorKind::JobFailed`](crate::ErrorKind::JobFailed) unless all are committed.
    pub async fn results(&self) -> Result<Vec<TaskResult>, Error> {
        let end = self.wait().await?;
        if end.failed + end.cancelled == 0 && end.reason.is_empty() {
            return self.committed().await;
        }
        let failures = if end.reason.is_empty() { self.failures().await? } else { Vec::new() };
        Err(Error::job_failed(&end, failures.first().map_or(&end.reason, |task| &task.error)))
    }

    /// The results of the tasks that are committed so far, in task order.
    pub async fn committed(&self) -> Result<Vec<TaskResult>, Error> {
        self.request_results(false).await
    }

    /// The tasks that have failed permanently, with their errors.
    pub async fn failures(&self) -> Result<Vec<TaskResult>, Error> {
        self.request_results(true).await
    }

    /// Stops assigning tasks. Running ones continue.
    pub async fn pause(&self) -> Result<(), Error> {
        self.change(self.request(Action::Pause)).await
    }

    /// Resumes a paused job.
    pub async fn resume(&self) -> Result<(), Error> {
        self.change(self.request(Action::Resume)).await
    }

    /// Ends the job, and stops its running tasks.
    pub async fn cancel(&self, reason: &str) -> Result<(), Error> {
        self.change(ChangeRequest { reason: reason.to_owned(), ..self.request(Action::Cancel) }).await
    }

    /// Like [`Job::cancel`], but lets the running tasks finish.
    pub async fn cancel_gracefully(&self, reason: &str) -> Result<(), Error> {
        self.change(ChangeRequest { reason: reason.to_owned(), let_finish: true, ..self.request(Action::Cancel) }).await
    }

    /// Makes the failed tasks ready again.
    pub async fn retry(&self) -> Result<(), Error> {
        self.change(self.request(Action::Retry)).await
    }

    /// Makes the failed and the cancelled tasks ready again.
    pub async fn retry_all(&self) -> Result<(), Error> {
        self.change(ChangeRequest { cancelled: true, ..self.request(Action::Retry) }).await
    }

    /// Deletes a job that has ended, with its results.
    pub async fn remove(&self) -> Result<(), Error> {
        self.change(self.request(Action::Remove)).await
    }

    async fn request_progress(&self, wait: bool) -> Result<Progress, Error> {
        let request = ProgressRequest { job: self.name.clone(), wait };
        let progress = self.client.connection().call(&self.read_call(), request).await.map_err(Error::of_read)?;
        self.client.advance_session(progress.revision);
        Ok(progress)
    }

    async fn request_results(&self, failed: bool) -> Result<Vec<TaskResult>, Error> {
        let step = |session| results(session, ResultsRequest { job: self.name.clone(), failed });
        self.client.connection().run(&self.read_call(), &step).await.map_err(Error::of_read)
    }

    fn read_call(&self) -> Call {
        self.client.plain_call(Kind::Read)
    }

    fn request(&self, action: Action) -> ChangeRequest {
        ChangeRequest { job: self.name.clone(), action: action.into(), ..ChangeRequest::default() }
    }

    async fn change(&self, request: ChangeRequest) -> Result<(), Error> {
        self.client.check_not_nested()?;
        let call = self.client.fenced_call(Kind::Write);
        self.client.connection().call(&call, request).await.map(drop).map_err(Error::of_write)
    }
}

fn messages(definition: JobDefinition, tasks: Vec<NewTask>) -> Vec<SubmitRequest> {
    let (mut messages, mut bytes) = (Vec::new(), 0);
    let mut message = SubmitRequest { job: Some(definition), tasks: Vec::new() };
    for task in tasks {
        let task_bytes = task.encoded_len() + TASK_OVERHEAD_BYTES;
        if bytes + task_bytes > MESSAGE_BYTES_MAX {
            messages.push(std::mem::take(&mut message));
            bytes = 0;
        }
        bytes += task_bytes;
        message.tasks.push(task);
    }
    messages.push(message);
    messages
}

fn submit<'a>(session: &Session, call: &Call, messages: Vec<SubmitRequest>) -> Boxed<'a, Result<(), Status>> {
    let (channel, request) = session.prepare_with(call.metadata.clone(), tokio_stream::iter(messages));
    Box::pin(async move { JobsClient::new(channel).submit(request).await.map(drop) })
}

fn results<'a>(session: Arc<Session>, request: ResultsRequest) -> Boxed<'a, Result<Vec<TaskResult>, Status>> {
    Box::pin(async move {
        let (channel, request) = session.prepare(request);
        let (mut stream, mut results) = (JobsClient::new(channel).results(request).await?.into_inner(), Vec::new());
        while let Some(result) = stream.message().await? {
            results.push(result);
        }
        Ok(results)
    })
}
