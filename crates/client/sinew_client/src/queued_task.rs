//! Follows one task of a queue, and lists the failed ones, through the `sinew.v1.Queues` service.
//!
//! Invariant: a cancellation or a retry is not repeated after an unknown outcome, because it could undo a later change.

use std::collections::VecDeque;

use api::methods::UnaryRequest;
use api::sinew::v1 as pb;
use bytes::Bytes;

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::raw::Kind;

/// A handle to a task of a queue. Its calls fail with [`ErrorKind::NotFound`] before the addition is committed, and
/// after the task has expired.
#[derive(Debug, Clone)]
pub struct QueuedTask {
    pub(crate) client: Client,
    pub(crate) queue: String,
    pub(crate) id: String,
}

/// A task of a queue, at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskStatus {
    /// Its ID within the queue.
    pub id: String,
    /// Its state.
    pub state: TaskState,
    /// As it was added.
    pub payload: Bytes,
    /// Its result, if it is committed.
    pub result: Option<Bytes>,
    /// The first line of the error of its last failed run, or empty.
    pub error: String,
    /// The other lines: the sources of a Rust error, or the traceback of a Python exception.
    pub traceback: String,
    /// The runs that have failed or were lost.
    pub failures: u32,
    /// The runs that were repeated because a key that they had read was changed.
    pub conflicts: u32,
}

/// The state of a task of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TaskState {
    /// It is due, and waits for a worker.
    Ready,
    /// It is not due yet, because of a delay or a backoff.
    Delayed,
    /// A worker holds it.
    Running,
    /// Its result and its changes are committed.
    Committed,
    /// It has failed permanently.
    Failed,
    /// It was cancelled.
    Cancelled,
}

/// The failed tasks of a queue, which are read in pages. One that is retried and fails meanwhile may appear again.
#[derive(Debug)]
#[must_use = "nothing is read until `next` is called"]
pub struct FailedTasks {
    client: Client,
    queue: String,
    page: VecDeque<pb::QueueTask>,
    /// `None` after the last page.
    page_token: Option<Bytes>,
}

impl QueuedTask {
    /// The ID with which [`Queue::task`](crate::Queue::task) finds the task in any process.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The current state, with the result or the last error.
    pub async fn status(&self) -> Result<TaskStatus, Error> {
        self.request_status(false).await
    }

    /// Waits until the task has finished, however long that takes. Fails with [`ErrorKind::TaskFailed`] or
    /// [`ErrorKind::TaskCancelled`] unless it is committed. Dropping the future does not affect the task.
    pub async fn result(&self) -> Result<Bytes, Error> {
        let status = self.finished().await?;
        let (kind, end) = match status.state {
            TaskState::Committed => return Ok(status.result.unwrap_or_default()),
            TaskState::Cancelled => (ErrorKind::TaskCancelled, "was cancelled".to_owned()),
            _ => (ErrorKind::TaskFailed, format!("has failed: {}", status.error)),
        };
        Err(Error::new(kind, format!("the task {:?} of the queue {:?} {end}", self.id, self.queue)))
    }

    /// Like [`QueuedTask::result`], but returns the status in any final state.
    #[doc(hidden)]
    pub async fn finished(&self) -> Result<TaskStatus, Error> {
        loop {
            // The call is dropped before its own timeout, which would make the whole client leave a healthy member.
            let status = match tokio::time::timeout(self.client.timeout() / 2, self.request_status(true)).await {
                Ok(finished) => finished?,
                // This fails if the cluster is unavailable.
                Err(_) => self.status().await?,
            };
            if status.state.is_final() {
                return Ok(status);
            }
        }
    }

    /// Cancels the task unless it has finished, and returns whether it is cancelled now. A run that is in progress is
    /// stopped, and its changes do not commit.
    pub async fn cancel(&self) -> Result<bool, Error> {
        self.client.check_not_nested()?;
        let request = pb::CancelTaskRequest { queue: self.queue.clone(), id: self.id.clone() };
        let response = write(&self.client, Kind::Write, request).await?;
        Ok(TaskState::parse(&response.state)? == TaskState::Cancelled)
    }

    /// Makes a failed, cancelled or delayed task ready, with all its attempts. Returns `false` in any other state.
    pub async fn retry(&self) -> Result<bool, Error> {
        self.client.check_not_nested()?;
        let request = pb::RetryTaskRequest { queue: self.queue.clone(), id: self.id.clone() };
        Ok(write(&self.client, Kind::Write, request).await?.changed)
    }

    async fn request_status(&self, wait: bool) -> Result<TaskStatus, Error> {
        let request = pb::GetTaskRequest { queue: self.queue.clone(), id: self.id.clone(), wait };
        let task = read(&self.client, request).await?;
        self.client.advance_session(task.revision);
        TaskStatus::of(task)
    }
}

impl FailedTasks {
    pub(crate) fn new(client: &Client, queue: &str) -> Self {
        Self { client: client.clone(), queue: queue.to_owned(), page: VecDeque::new(), page_token: Some(Bytes::new()) }
    }

    /// The next task, or `None` after the last one.
    pub async fn next(&mut self) -> Result<Option<TaskStatus>, Error> {
        while self.page.is_empty() {
            let Some(page_token) = self.page_token.clone() else { break };
            let response = read(&self.client, pb::ListFailedRequest { queue: self.queue.clone(), page_token }).await?;
            self.page = response.tasks.into();
            self.page_token = Some(response.next_page_token).filter(|token| !token.is_empty());
        }
        self.page.pop_front().map(TaskStatus::of).transpose()
    }
}

impl TaskStatus {
    fn of(task: pb::QueueTask) -> Result<Self, Error> {
        let pb::QueueTask { id, state, payload, result, error, failures, conflicts, .. } = task;
        let state = TaskState::parse(&state)?;
        let result = (state == TaskState::Committed).then_some(result);
        let (error, traceback) = error.split_once('\n').unwrap_or((error.as_str(), ""));
        Ok(Self {
            id,
            state,
            payload,
            result,
            error: error.to_owned(),
            traceback: traceback.to_owned(),
            failures,
            conflicts,
        })
    }
}

impl TaskState {
    /// Whether the task has finished: it is committed, failed or cancelled.
    pub const fn is_final(self) -> bool {
        match self {
            Self::Ready | Self::Delayed | Self::Running => false,
            Self::Committed | Self::Failed | Self::Cancelled => true,
        }
    }

    fn parse(name: &str) -> Result<Self, Error> {
        match name {
            "ready" => Ok(Self::Ready),
            "delayed" => Ok(Self::Delayed),
            "running" => Ok(Self::Running),
            "committed" => Ok(Self::Committed),
            "failed" => Ok(Self::Failed),
            "cancelled" => Ok(Self::Cancelled),
            _ => Err(Error::new(ErrorKind::Unsupported, format!("unknown task state {name:?}: upgrade this library"))),
        }
    }
}

/// Calls a method of the service that changes nothing.
pub(crate) async fn read<M: UnaryRequest>(client: &Client, request: M) -> Result<M::Response, Error> {
    let response = client.connection().call(&client.plain_call(Kind::Read), request).await;
    response.map_err(|error| Error::of_read(error).about_queues())
}

/// Calls any other method of the service. With [`Kind::Read`], it is repeated even after an unknown outcome.
pub(crate) async fn write<M: UnaryRequest>(client: &Client, kind: Kind, request: M) -> Result<M::Response, Error> {
    let response = client.connection().call(&client.fenced_call(kind), request).await;
    response.map_err(|error| Error::of_write(error).about_queues())
}
