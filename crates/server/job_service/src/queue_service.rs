//! The `sinew.v1.Queues` service: creates queues, counts their tasks, and follows single ones.
//!
//! Invariant: tasks are read and changed with the caller's permissions.

use std::sync::Arc;

use api::sinew::v1 as pb;
use jobs::keys::Group;
use jobs::queue::bulk::{self, Page};
use jobs::queue::definition::{self, Settings};
use jobs::queue::listing::Selection;
use jobs::{JobRecord, keys, reaper, txn};
use member::errors::Error;
use member::request::{Authorizer, Context, Fences, RequestPath};
use mvcc::{Reject, Right};
use tonic::{Request, Response, Status};

use crate::additions::Additions;
use crate::client::Client;
use crate::queue_access::{QueueAccess, READ, READ_WRITE, admit, describe_backlog, refused};
use crate::queue_tasks::{self, Describer};
use crate::{check_no_schedule, lookup, pages, queue_schedules};

/// How often a guarded step is attempted. A damaged task never passes its guard.
const ATTEMPTS_MAX: usize = 16;

/// Serves `sinew.v1.Queues`.
pub struct QueuesService {
    authorizer: Arc<Authorizer>,
    additions: Arc<Additions>,
}

#[derive(Clone, Copy)]
enum Change {
    Cancel,
    Retry,
}

impl QueuesService {
    /// Creates the service for one client thread.
    pub fn new(path: &RequestPath, additions: &Arc<Additions>) -> Self {
        Self { authorizer: Arc::clone(&path.authorizer), additions: Arc::clone(additions) }
    }

    /// The backlogs of the queues that the user of `context` may read.
    pub async fn visible_to(&self, context: Context) -> Result<Vec<pb::QueueBacklog>, Error> {
        let client = self.access().client(context);
        let mut visible = all_queues(&client.privileged()).await?;
        visible.retain(|record| !client.may_not_read(txn::span_of(&keys::queue_prefix(&record.name))));
        for record in &visible {
            admit(&client, &record.name, READ).await?;
        }
        self.backlogs(&client, &visible).await
    }

    /// A page of tasks, read with the permissions of `context`.
    pub async fn tasks_for(
        &self,
        context: Context,
        request: pb::ListTasksRequest,
    ) -> Result<pb::ListTasksResponse, Error> {
        let client = self.access().client(context);
        let record = self.find(&client, &request.queue, READ).await?;
        Describer::new(&client, &record, self.access().now_ms().await).list(&request).await
    }

    /// A task, read with the permissions of `context`.
    pub async fn task_for(&self, context: Context, queue: &str, id: &str) -> Result<pb::QueueTask, Error> {
        self.task(&self.access().client(context), queue, id, false).await
    }

    async fn task(&self, client: &Client, queue: &str, id: &str, waits: bool) -> Result<pb::QueueTask, Error> {
        let record = self.find(client, queue, READ).await?;
        let task = if waits {
            queue_tasks::finished(client, &record, id).await?
        } else {
            queue_tasks::read(client, &record, id).await?
        };
        Describer::new(client, &record, self.access().now_ms().await).describe(task).await
    }

    async fn backlogs(&self, client: &Client, records: &[JobRecord]) -> Result<Vec<pb::QueueBacklog>, Error> {
        let mut backlogs = Vec::with_capacity(records.len());
        for record in records {
            backlogs.push(describe_backlog(record, self.access().backlog(client, record).await?, client.layout()));
        }
        Ok(backlogs)
    }

    fn access(&self) -> &QueueAccess {
        &self.additions.access
    }

    fn client<M>(&self, request: &Request<M>) -> Client {
        self.access().client(self.authorizer.context(request))
    }

    /// The definition of a queue, if the caller has these rights for it.
    async fn find(&self, client: &Client, name: &str, rights: &[Right]) -> Result<JobRecord, Error> {
        admit(client, name, rights).await?;
        self.access().find(name).await
    }

    async fn change(
        &self,
        client: &Client,
        fences: &Fences,
        queue: &str,
        id: &str,
        change: Change,
    ) -> Result<pb::ChangeTaskResponse, Error> {
        let record = self.find(client, queue, READ_WRITE).await?;
        definition::check(&record).map_err(refused)?;
        let mut is_store_full = false;
        for _ in 0..ATTEMPTS_MAX {
            let mut task = queue_tasks::read(client, &record, id).await?;
            if is_store_full {
                task.abridge();
            }
            let now_ms = self.access().now_ms().await;
            let (step, next) = match change {
                Change::Cancel => (task.cancel(), Group::Cancelled),
                Change::Retry => (task.retry(now_ms), Group::Ready),
            };
            let Some(step) = step else {
                return Ok(pb::ChangeTaskResponse { changed: false, state: task.state(now_ms).name().to_owned() });
            };
            match client.fenced_txn(step, fences).await {
                Ok((_, result)) if result.succeeded => {
                    return Ok(pb::ChangeTaskResponse { changed: true, state: next.name().to_owned() });
                }
                Ok(_) => {}
                Err(Error::Rejected(Reject::NoSpace)) if !is_store_full => is_store_full = true,
                Err(error) => return Err(error),
            }
        }
        Err(Error::conflict(format!("the task {id:?} keeps changing, or one of its keys was edited by hand: retry")))
    }
}

#[tonic::async_trait]
impl pb::queues_server::Queues for QueuesService {
    async fn open(&self, request: Request<pb::OpenQueueRequest>) -> Result<Response<pb::OpenQueueResponse>, Status> {
        let client = self.client(&request);
        let fences = Fences::read(request.metadata())?;
        let pb::OpenQueueRequest { queue, settings } = request.into_inner();
        let requested = read_settings(settings.unwrap_or_default());
        admit(&client, &queue, READ).await?;
        let mut is_written = false;
        for _ in 0..ATTEMPTS_MAX {
            let found = lookup(&client.privileged(), &queue).await?;
            if found.is_none() {
                check_no_schedule(&client.privileged(), &queue).await?;
            }
            let now_ms = self.access().now_ms().await;
            match definition::open(&queue, found.as_ref(), &requested, client.layout(), now_ms).map_err(refused)? {
                // A second write would undo the settings of a later request.
                Some(step) if !is_written || found.is_none() => {
                    let (_, result) = client.fenced_txn(step, &fences).await?;
                    if let Some(record) = &found {
                        definition::check_opened(record, &result).map_err(refused)?;
                    }
                    is_written = result.succeeded;
                    self.additions.forget(&queue);
                }
                _ => return Ok(Response::new(pb::OpenQueueResponse { settings: found.as_ref().map(settings_of) })),
            }
        }
        Err(keeps_changing(&queue).into())
    }

    async fn backlog(&self, request: Request<pb::BacklogRequest>) -> Result<Response<pb::BacklogResponse>, Status> {
        let client = self.client(&request);
        let name = request.into_inner().queue;
        let records =
            if name.is_empty() { all_queues(&client).await? } else { vec![self.find(&client, &name, READ).await?] };
        Ok(Response::new(pb::BacklogResponse { queues: self.backlogs(&client, &records).await? }))
    }

    async fn get_task(&self, request: Request<pb::GetTaskRequest>) -> Result<Response<pb::QueueTask>, Status> {
        let client = self.client(&request);
        let pb::GetTaskRequest { queue, id, wait } = request.into_inner();
        Ok(Response::new(self.task(&client, &queue, &id, wait).await?))
    }

    async fn cancel_task(
        &self,
        request: Request<pb::CancelTaskRequest>,
    ) -> Result<Response<pb::ChangeTaskResponse>, Status> {
        let client = self.client(&request);
        let fences = Fences::read(request.metadata())?;
        let pb::CancelTaskRequest { queue, id } = request.into_inner();
        Ok(Response::new(self.change(&client, &fences, &queue, &id, Change::Cancel).await?))
    }

    async fn retry_task(
        &self,
        request: Request<pb::RetryTaskRequest>,
    ) -> Result<Response<pb::ChangeTaskResponse>, Status> {
        let client = self.client(&request);
        let fences = Fences::read(request.metadata())?;
        let pb::RetryTaskRequest { queue, id } = request.into_inner();
        Ok(Response::new(self.change(&client, &fences, &queue, &id, Change::Retry).await?))
    }

    async fn change_tasks(
        &self,
        request: Request<pb::ChangeTasksRequest>,
    ) -> Result<Response<pb::ChangeTasksResponse>, Status> {
        use pb::change_tasks_request::Action;
        let client = self.client(&request);
        let fences = Fences::read(request.metadata())?;
        let request = request.into_inner();
        let change = match request.action() {
            Action::Cancel => bulk::Change::Cancel,
            Action::Retry => bulk::Change::Retry,
            Action::Unspecified => return Err(Status::invalid_argument("the request must specify an action")),
        };
        let record = self.find(&client, &request.queue, READ_WRITE).await?;
        definition::check(&record).map_err(refused)?;
        let selection = Selection::parse(&request.state).map_err(refused)?;
        let now_ms = self.access().now_ms().await;
        let page = Page::new(&record, change, selection, &request.page_token, now_ms).map_err(refused)?;
        Ok(Response::new(queue_tasks::change_all(&client, &fences, page, now_ms).await?))
    }

    async fn list_tasks(
        &self,
        request: Request<pb::ListTasksRequest>,
    ) -> Result<Response<pb::ListTasksResponse>, Status> {
        Ok(Response::new(self.tasks_for(self.authorizer.context(&request), request.into_inner()).await?))
    }

    async fn list_failed(
        &self,
        request: Request<pb::ListFailedRequest>,
    ) -> Result<Response<pb::ListFailedResponse>, Status> {
        let context = self.authorizer.context(&request);
        let pb::ListFailedRequest { queue, page_token } = request.into_inner();
        let request =
            pb::ListTasksRequest { queue, state: Group::Failed.name().to_owned(), page_token, newest_first: false };
        let pb::ListTasksResponse { tasks, next_page_token } = self.tasks_for(context, request).await?;
        Ok(Response::new(pb::ListFailedResponse { tasks, next_page_token }))
    }

    async fn set_schedule(
        &self,
        request: Request<pb::SetScheduleRequest>,
    ) -> Result<Response<pb::QueueSchedule>, Status> {
        let client = self.client(&request);
        let fences = Fences::read(request.metadata())?;
        let request = request.into_inner();
        for _ in 0..ATTEMPTS_MAX {
            let record = self.find(&client, &request.queue, READ_WRITE).await?;
            let now_ms = self.access().now_ms().await;
            if let Some(schedule) = queue_schedules::set(&client, &fences, &record, &request, now_ms).await? {
                return Ok(Response::new(schedule));
            }
        }
        Err(keeps_changing(&request.queue).into())
    }

    async fn remove_schedule(
        &self,
        request: Request<pb::RemoveScheduleRequest>,
    ) -> Result<Response<pb::RemoveScheduleResponse>, Status> {
        let client = self.client(&request);
        let fences = Fences::read(request.metadata())?;
        let pb::RemoveScheduleRequest { queue, name } = request.into_inner();
        let record = self.find(&client, &queue, READ_WRITE).await?;
        let removed = queue_schedules::remove(&client, &fences, &record, &name).await?;
        Ok(Response::new(pb::RemoveScheduleResponse { removed }))
    }

    async fn list_schedules(
        &self,
        request: Request<pb::ListSchedulesRequest>,
    ) -> Result<Response<pb::ListSchedulesResponse>, Status> {
        let client = self.client(&request);
        let record = self.find(&client, &request.into_inner().queue, READ).await?;
        let schedules = queue_schedules::list(&client, &record, self.access().now_ms().await).await?;
        Ok(Response::new(pb::ListSchedulesResponse { schedules }))
    }
}

async fn all_queues(client: &Client) -> Result<Vec<JobRecord>, Error> {
    let mut records = Vec::new();
    pages(client, reaper::list(), &mut |_, kv| {
        // The reaper reports a damaged definition, which must not hide the other queues.
        records.extend(JobRecord::read(&kv).ok().filter(|record| record.job.is_queue()));
        Ok(())
    })
    .await?;
    Ok(records)
}

fn keeps_changing(queue: &str) -> Error {
    Error::conflict(format!("other requests keep changing the queue {queue:?}: retry"))
}

fn read_settings(settings: pb::QueueSettings) -> Settings {
    let pb::QueueSettings { tries, pause_ms, timeout_ms, keep_ms, capacity, lanes, limit } = settings;
    Settings { tries, pause_ms, timeout_ms, keep_ms, capacity, lanes, limit }
}

fn settings_of(record: &JobRecord) -> pb::QueueSettings {
    let Settings { tries, pause_ms, timeout_ms, keep_ms, capacity, lanes, limit } = Settings::of(&record.job);
    pb::QueueSettings { tries, pause_ms, timeout_ms, keep_ms, capacity, lanes, limit }
}
