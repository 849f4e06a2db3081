//! Opens queues, and adds their tasks. A queue is a job that stays open, so `job` controls it and `worker` runs it.
//!
//! Invariant: a task is only ever added by a transaction, whose fences and commit record therefore cover it.

use std::time::Duration;

use api::sinew::v1 as pb;
use api::sinew::v1::change_tasks_request::Action;

use crate::client::Client;
use crate::error::{BoxError, Error, ErrorKind};
use crate::job::Job;
use crate::queue_options::{Addition, QueueSettings};
use crate::queued_task::{FailedTasks, QueuedTask, read, write};
use crate::raw::Kind;
use crate::raw::work_stream::Tally;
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
    /// Due, and waiting for a worker.
    pub ready: u64,
    /// Not due yet, because of a delay or a backoff.
    pub delayed: u64,
    /// Held by a worker.
    pub running: u64,
    /// Failed permanently. They stay until they are retried or cancelled.
    pub failed: u64,
    /// For how long the oldest ready task has been due, or zero.
    pub oldest_age: Duration,
}

impl Client {
    /// Creates a queue unless it exists, and applies the settings that are set. Producers and workers both call this,
    /// in any order. It needs Sinew 0.6.
    pub async fn queue(&self, name: impl Into<String>, settings: QueueSettings) -> Result<Queue, Error> {
        let queue = self.opened_queue(name);
        let request = pb::OpenQueueRequest { queue: queue.job.name.clone(), settings: Some(settings.into_message()?) };
        write(self, Kind::Read, request).await?;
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
        let Some(pb::QueueBacklog { ready, delayed, running, failed, oldest_age_ms, .. }) = response.queues.pop()
        else {
            return Err(Error::new(ErrorKind::NotFound, format!("there is no queue {:?}", self.job.name)));
        };
        Ok(Backlog { ready, delayed, running, failed, oldest_age: Duration::from_millis(oldest_age_ms) })
    }

    /// The tasks that have failed permanently.
    pub fn failed(&self) -> FailedTasks {
        FailedTasks::new(&self.job.client, &self.job.name)
    }

    /// Makes all failed tasks ready again. The cluster does that in the background.
    pub async fn retry_failed(&self) -> Result<(), Error> {
        self.job.retry().await
    }

    /// Makes all tasks ready that wait in a backoff, with all their attempts. Returns their number.
    pub async fn retry_now(&self) -> Result<u64, Error> {
        self.change_tasks(Action::RetryNow).await
    }

    /// Cancels all failed tasks, so that they expire. Returns their number.
    pub async fn cancel_failed(&self) -> Result<u64, Error> {
        self.change_tasks(Action::CancelFailed).await
    }

    async fn change_tasks(&self, action: Action) -> Result<u64, Error> {
        let mut request = pb::ChangeTasksRequest { queue: self.job.name.clone(), ..Default::default() };
        request.set_action(action);
        let mut changed = 0;
        loop {
            let page = write(&self.job.client, Kind::Write, request.clone()).await?;
            changed += page.changed;
            if page.next_page_token.is_empty() {
                return Ok(changed);
            }
            request.page_token = page.next_page_token;
        }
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
