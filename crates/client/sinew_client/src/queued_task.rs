//! Follows one task of a queue, and lists tasks, through the `sinew.v1.Queues` service.
//!
//! Invariant: a cancellation or a retry is not repeated after an unknown outcome, because it could undo a later change.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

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
    /// Whether it is delayed, and has used up an attempt.
    pub is_retrying: bool,
    /// Whether it is running, and a replacement waits for the end of that run.
    pub is_replaced: bool,
    /// The key that it shares with other tasks.
    pub key: Option<String>,
    /// When it was added. Tasks from before cluster version 7 lack this, their start and their worker.
    pub added: Option<SystemTime>,
    /// When it is or was due, unless it has finished.
    pub due: Option<SystemTime>,
    /// When its current or last run began.
    pub started: Option<SystemTime>,
    /// The worker of that run, as `HOST:PID`. If there are several workers, a new run shows it after two seconds.
    pub worker: Option<String>,
}

/// The state of a task of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TaskState {
    /// It is due, and waits for a worker or for its key.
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

/// Selects tasks of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Select {
    /// Those in any state.
    All,
    /// Those in this state.
    State(TaskState),
    /// The delayed ones that have used up an attempt.
    Retrying,
}

/// Tasks of a queue, which are read in pages. One that changes meanwhile may be missing, or appear again.
#[derive(Debug)]
#[must_use = "nothing is read until `next` is called"]
pub struct Tasks {
    client: Client,
    /// For the next page; `None` after the last one.
    request: Option<pb::ListTasksRequest>,
    page: VecDeque<pb::QueueTask>,
}

/// What [`Queue::failed`](crate::Queue::failed) returns.
pub type FailedTasks = Tasks;

impl From<TaskState> for Select {
    fn from(state: TaskState) -> Self {
        Self::State(state)
    }
}

impl Select {
    /// Its name in requests.
    #[doc(hidden)]
    pub const fn name(self) -> &'static str {
        match self {
            Self::All => "",
            Self::State(state) => state.name(),
            Self::Retrying => "retrying",
        }
    }

    /// All of them.
    #[doc(hidden)]
    pub fn all() -> impl Iterator<Item = Self> {
        TaskState::ALL.into_iter().map(Self::State).chain([Self::Retrying, Self::All])
    }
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

impl Tasks {
    pub(crate) fn new(client: &Client, queue: &str, select: Select) -> Self {
        let request =
            pb::ListTasksRequest { queue: queue.to_owned(), state: select.name().to_owned(), ..Default::default() };
        Self { client: client.clone(), request: Some(request), page: VecDeque::new() }
    }

    /// The next task, or `None` after the last one.
    pub async fn next(&mut self) -> Result<Option<TaskStatus>, Error> {
        while self.page.is_empty()
            && let Some(request) = self.request.clone()
        {
            let pb::ListTasksResponse { tasks, next_page_token } = read(&self.client, request.clone()).await?;
            self.page = tasks.into();
            self.request = (!next_page_token.is_empty())
                .then_some(pb::ListTasksRequest { page_token: next_page_token, ..request });
        }
        self.page.pop_front().map(TaskStatus::of).transpose()
    }
}

impl TaskStatus {
    fn of(task: pb::QueueTask) -> Result<Self, Error> {
        let state = TaskState::parse(&task.state)?;
        let (error, traceback) = task.error.split_once('\n').unwrap_or((task.error.as_str(), ""));
        let text = |text: String| (!text.is_empty()).then_some(text);
        Ok(Self {
            id: task.id,
            state,
            payload: task.payload,
            result: (state == TaskState::Committed).then_some(task.result),
            error: error.to_owned(),
            traceback: traceback.to_owned(),
            failures: task.failures,
            conflicts: task.conflicts,
            is_retrying: task.retrying,
            is_replaced: task.replaced,
            key: text(task.key),
            added: time(task.added_unix_ms),
            due: time(task.due_unix_ms),
            started: time(task.started_unix_ms),
            worker: text(task.worker),
        })
    }
}

/// A time from a response, in which 0 stands for none.
pub(crate) fn time(unix_ms: u64) -> Option<SystemTime> {
    if unix_ms == 0 { None } else { UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms)) }
}

impl TaskState {
    const ALL: [Self; 6] = [Self::Ready, Self::Delayed, Self::Running, Self::Committed, Self::Failed, Self::Cancelled];

    /// Whether the task has finished: it is committed, failed or cancelled.
    pub const fn is_final(self) -> bool {
        match self {
            Self::Ready | Self::Delayed | Self::Running => false,
            Self::Committed | Self::Failed | Self::Cancelled => true,
        }
    }

    /// Its name in the command line and the gRPC API.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Delayed => "delayed",
            Self::Running => "running",
            Self::Committed => "committed",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    fn parse(name: &str) -> Result<Self, Error> {
        let unknown =
            || Error::new(ErrorKind::Unsupported, format!("unknown task state {name:?}: upgrade this library"));
        Self::ALL.into_iter().find(|state| state.name() == name).ok_or_else(unknown)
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
