//! Opens queues, and adds their tasks. A queue is a job that stays open, so `job` controls it and `worker` runs it.
//!
//! Invariant: a task is only ever added by a transaction, whose fences and commit record therefore cover it.

use std::time::{Duration, SystemTime};

use api::sinew::v1 as pb;
use api::sinew::v1::change_tasks_request::Action;
use api::sinew::v1::task_addition;

use crate::client::Client;
use crate::error::{BoxError, Error, ErrorKind};
use crate::job::Job;
use crate::queue_options::{Addition, QueueSettings, Times};
use crate::queued_task::{FailedTasks, QueuedTask, Select, TaskState, Tasks, read, time, write};
use crate::raw::requests::owned;
use crate::raw::work_stream::Tally;
use crate::raw::{Kind, queues};
use crate::transaction::Transaction;
use crate::worker::{Finished, Task};

/// A handle to a queue. A task exists exactly if the transaction that adds it commits. Its handler can run more than
/// once, but its result and its changes in Sinew commit at most once.
#[derive(Debug, Clone)]
pub struct Queue {
    job: Job,
}

/// The tasks of a queue, at one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// Due, and waiting for a worker or for their keys.
    pub ready: u64,
    /// Not due yet, because of a delay or a backoff.
    pub delayed: u64,
    /// Those of the delayed ones that have used up an attempt.
    pub retrying: u64,
    /// Held by a worker.
    pub running: u64,
    /// Failed permanently. They stay until they are retried or cancelled.
    pub failed: u64,
    /// For how long the oldest ready task has been due, or zero.
    pub oldest_age: Duration,
    /// The connected workers; `None` before cluster version 7.
    pub workers: Option<u64>,
}

/// A schedule of a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Schedule {
    /// Its tasks have the ID `NAME-TIME`.
    pub name: String,
    /// When it adds the next one.
    pub next: Option<SystemTime>,
    /// The times that got no task, because the cluster was unavailable or the queue was full.
    pub skipped: u64,
}

impl Client {
    /// Creates a queue unless it exists, and applies the settings that are set. Producers and workers both call this,
    /// in any order. It needs Sinew 0.6.
    pub async fn queue(&self, name: impl Into<String>, settings: QueueSettings) -> Result<Queue, Error> {
        let queue = self.opened_queue(name);
        let requested = settings.into_message()?;
        let request = pb::OpenQueueRequest { queue: queue.job.name.clone(), settings: Some(requested) };
        let current = write(self, Kind::Read, request).await?.settings.unwrap_or_default();
        queues::check_applied(&requested, &current).map_err(|reason| Error::new(ErrorKind::Unsupported, reason))?;
        Ok(queue)
    }

    /// A handle to a queue that has been opened before.
    #[doc(hidden)]
    pub fn opened_queue(&self, name: impl Into<String>) -> Queue {
        Queue { job: Job { is_queue: true, drains: true, ..self.job(name) } }
    }
}

impl Queue {
    /// Adds a task when `tx` commits, which may be a [`Task::tx`]. This causes no conflict. If the queue refuses the
    /// task, for example with [`ErrorKind::QueueFull`], the whole transaction fails.
    pub fn add_in(&self, tx: &mut Transaction, addition: Addition) -> QueuedTask {
        let addition = addition.into_message(&self.job.name);
        tx.add_task(&addition);
        self.task(addition.id)
    }

    /// Cancels a task when `tx` commits, unless there is none or it is committed. Its ID may then be added again.
    pub fn cancel_in(&self, tx: &mut Transaction, id: impl Into<String>) {
        let action = task_addition::Action::Cancel.into();
        tx.add_task(&pb::TaskAddition { queue: self.job.name.clone(), id: id.into(), action, ..Default::default() });
    }

    /// Adds a task in a transaction of its own, with the options and fences of the client that has opened the queue.
    /// After an unknown outcome, only an addition with an [ID](Addition::id) is safe to repeat.
    pub async fn add(&self, addition: Addition) -> Result<QueuedTask, Error> {
        let addition = addition.into_message(&self.job.name);
        let task = self.task(&addition.id);
        let added = self.job.client.transact(async move |tx| {
            tx.add_task(&addition);
            Ok::<_, Error>(())
        });
        added.await?;
        Ok(task)
    }

    /// A handle to the task with this ID, without checking that it exists.
    pub fn task(&self, id: impl Into<String>) -> QueuedTask {
        QueuedTask { client: self.job.client.clone(), queue: self.job.name.clone(), id: id.into() }
    }

    /// The number of tasks in each state, and the age of the oldest.
    pub async fn backlog(&self) -> Result<Backlog, Error> {
        let mut response = read(&self.job.client, pb::BacklogRequest { queue: self.job.name.clone() }).await?;
        let Some(pb::QueueBacklog { ready, delayed, retrying, running, failed, oldest_age_ms, workers, .. }) =
            response.queues.pop()
        else {
            return Err(Error::new(ErrorKind::NotFound, format!("there is no queue {:?}", self.job.name)));
        };
        Ok(Backlog {
            ready,
            delayed,
            retrying,
            running,
            failed,
            oldest_age: Duration::from_millis(oldest_age_ms),
            workers,
        })
    }

    /// Lists tasks, such as those in one [`TaskState`]. Waiting ones are in the order of their due times.
    pub fn tasks(&self, select: impl Into<Select>) -> Tasks {
        Tasks::new(&self.job.client, &self.job.name, select.into())
    }

    /// Short for [`Queue::tasks`] with [`TaskState::Failed`].
    pub fn failed(&self) -> FailedTasks {
        self.tasks(TaskState::Failed)
    }

    /// Makes all failed tasks ready again. The cluster does that in the background.
    pub async fn retry_failed(&self) -> Result<(), Error> {
        self.job.retry().await
    }

    /// Makes the delayed, retrying, failed or cancelled tasks ready, with all their attempts. Returns their number.
    pub async fn retry_all(&self, select: impl Into<Select>) -> Result<u64, Error> {
        self.change_all(Action::Retry, select.into()).await
    }

    /// Cancels the ready, delayed, retrying or failed tasks, or all of those. Returns their number.
    pub async fn cancel_all(&self, select: impl Into<Select>) -> Result<u64, Error> {
        self.change_all(Action::Cancel, select.into()).await
    }

    async fn change_all(&self, action: Action, select: Select) -> Result<u64, Error> {
        let Job { client, name, .. } = &self.job;
        client.check_not_nested()?;
        let changed =
            queues::change_all(client.connection(), &client.fenced_call(Kind::Write), name, action, select.name())
                .await;
        changed.map_err(|error| Error::of_write(error).about_queues())
    }

    /// Creates or changes a schedule, which adds a task with this payload at each of its times. Declaring the same
    /// schedule again changes nothing.
    pub async fn schedule(
        &self,
        name: impl Into<String>,
        times: Times,
        payload: impl AsRef<[u8]>,
    ) -> Result<Schedule, Error> {
        let request = times.into_message(&self.job.name, name.into(), owned(payload));
        write(&self.job.client, Kind::Read, request).await.map(Schedule::of)
    }

    /// Removes a schedule, and returns whether it existed. Its tasks stay.
    pub async fn unschedule(&self, name: impl Into<String>) -> Result<bool, Error> {
        let request = pb::RemoveScheduleRequest { queue: self.job.name.clone(), name: name.into() };
        Ok(write(&self.job.client, Kind::Write, request).await?.removed)
    }

    /// All schedules, by name.
    pub async fn schedules(&self) -> Result<Vec<Schedule>, Error> {
        let listed = read(&self.job.client, pb::ListSchedulesRequest { queue: self.job.name.clone() }).await?;
        Ok(listed.schedules.into_iter().map(Schedule::of).collect())
    }

    /// Waits until no task is ready or running. A worker that stops then has run all tasks that are due.
    pub async fn emptied(&self) -> Result<(), Error> {
        let Job { client, name, .. } = &self.job;
        let emptied = queues::emptied(client.connection(), &client.plain_call(Kind::Read), name).await;
        emptied.map_err(|error| Error::of_read(error).about_queues())
    }

    /// Stops assigning tasks. Running ones continue, and more can be added.
    pub async fn pause(&self) -> Result<(), Error> {
        self.job.pause().await
    }

    /// Resumes a paused queue.
    pub async fn resume(&self) -> Result<(), Error> {
        self.job.resume().await
    }

    /// Deletes a paused queue with all its tasks. The cluster does that in the background.
    pub async fn remove(&self) -> Result<(), Error> {
        self.job.remove().await
    }

    /// Like [`Job::work`], but waits for further tasks until the queue is removed.
    pub async fn work<F>(
        &self,
        parallel: u32,
        handler: impl Fn(Task) -> F + Send + Sync + 'static,
    ) -> Result<Tally, Error>
    where
        F: Future<Output = Result<Finished, BoxError>> + Send + 'static,
    {
        self.job.work(parallel, handler).await
    }

    /// Like [`Queue::work`]. When `stop` completes, it starts no more tasks, and returns once the running ones have
    /// finished and are reported.
    pub async fn work_until<F>(
        &self,
        stop: impl Future<Output = ()>,
        parallel: u32,
        handler: impl Fn(Task) -> F + Send + Sync + 'static,
    ) -> Result<Tally, Error>
    where
        F: Future<Output = Result<Finished, BoxError>> + Send + 'static,
    {
        self.job.work_until(stop, parallel, handler).await
    }
}

impl Schedule {
    fn of(schedule: pb::QueueSchedule) -> Self {
        Self { name: schedule.name, next: time(schedule.next_unix_ms), skipped: schedule.skipped }
    }
}
