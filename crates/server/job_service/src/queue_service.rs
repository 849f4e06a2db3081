//! The `sinew.v1.Queues` service: creates queues, counts their tasks, and follows single ones.
//!
//! Invariant: tasks are read and changed with the caller's permissions.

use std::sync::Arc;

use api::sinew::v1 as pb;
use bytes::Bytes;
use jobs::keys::Group;
use jobs::queue::addition::check_id;
use jobs::queue::bulk::{self, Page};
use jobs::queue::definition::{self, Settings};
use jobs::queue::status::{self, TaskStatus};
use jobs::{JobRecord, batch, reaper, txn};
use member::errors::Error;
use member::request::{Authorizer, Context, Fences, RequestPath};
use member::shared::key_waits::On;
use mvcc::{RangeRequest, Reject, Right, Txn};
use prost::Message as _;
use tonic::{Request, Response, Status};

use crate::additions::Additions;
use crate::client::Client;
use crate::queue_access::{QueueAccess, READ, READ_WRITE, admit, refused};
use crate::{check_no_schedule, data_loss, lookup, pages, range};

/// How often a guarded step is attempted. A damaged task never passes its guard.
const ATTEMPTS_MAX: usize = 16;
const PAGE_TASKS_MAX: usize = 32;
/// A page ends with the task that exceeds this size, so that it stays below gRPC's default limit of 4 MiB.
const PAGE_BYTES: usize = 1024 * 1024;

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

    /// The backlogs of all queues, read with the permissions of `context`.
    pub async fn list_for(&self, context: Context) -> Result<Vec<pb::QueueBacklog>, Error> {
        let client = self.access().client(context);
        let mut records = Vec::new();
        pages(&client, reaper::list(), &mut |_, kv| {
            // The reaper reports a damaged definition, which must not hide the other queues.
            if let Ok(record) = JobRecord::read(&kv)
                && record.job.is_queue()
            {
                records.push(record);
            }
            Ok(())
        })
        .await?;
        let mut backlogs = Vec::with_capacity(records.len());
        for record in &records {
            backlogs.push(self.access().backlog(&client, record).await?);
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
            let mut task = read_task(client, &record, id).await?;
            if is_store_full {
                task.abridge_error();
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
        Err(Error::conflict(format!("other requests keep changing the queue {queue:?}: retry")).into())
    }

    async fn backlog(&self, request: Request<pb::BacklogRequest>) -> Result<Response<pb::BacklogResponse>, Status> {
        let context = self.authorizer.context(&request);
        let client = self.access().client(context.clone());
        let name = request.into_inner().queue;
        let queues = if name.is_empty() {
            self.list_for(context).await?
        } else {
            let record = self.find(&client, &name, READ).await?;
            let backlog = self.access().backlog(&client, &record).await?;
            vec![backlog]
        };
        Ok(Response::new(pb::BacklogResponse { queues }))
    }

    async fn get_task(&self, request: Request<pb::GetTaskRequest>) -> Result<Response<pb::QueueTask>, Status> {
        let client = self.client(&request);
        let pb::GetTaskRequest { queue, id, wait } = request.into_inner();
        let record = self.find(&client, &queue, READ).await?;
        let task =
            if wait { finished_task(&client, &record, &id).await? } else { read_task(&client, &record, &id).await? };
        let state = task.state(self.access().now_ms().await);
        Ok(Response::new(describe(id, state, task)))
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
            Action::CancelFailed => bulk::Change::CancelFailed,
            Action::RetryNow => bulk::Change::RetryNow,
            Action::Unspecified => return Err(Status::invalid_argument("the request must specify an action")),
        };
        let record = self.find(&client, &request.queue, READ_WRITE).await?;
        definition::check(&record).map_err(refused)?;
        let page = Page::new(&record, change, request.page_token).map_err(refused)?;
        let (revision, result) = client.txn(page.request()).await?;
        let mut steps = page.read(revision, result);
        let now_ms = self.access().now_ms().await;
        let mut changed = 0;
        let mut sent = send_all(&client, &fences, batch::requests(steps.parts(now_ms)), &mut changed).await;
        if matches!(sent, Err(Error::Rejected(Reject::NoSpace))) {
            steps.abridge_errors();
            let alone = steps.parts(now_ms).into_iter().flat_map(|part| batch::requests(vec![part])).collect();
            sent = send_all(&client, &fences, alone, &mut changed).await;
        }
        sent?;
        Ok(Response::new(pb::ChangeTasksResponse { changed, next_page_token: steps.next_token }))
    }

    async fn list_failed(
        &self,
        request: Request<pb::ListFailedRequest>,
    ) -> Result<Response<pb::ListFailedResponse>, Status> {
        let client = self.client(&request);
        let pb::ListFailedRequest { queue, page_token } = request.into_inner();
        let record = self.find(&client, &queue, READ).await?;
        Ok(Response::new(failed_page(&client, &record, page_token).await?))
    }
}

/// Sends batches, and adds the number of their parts that have succeeded to `changed`.
async fn send_all(client: &Client, fences: &Fences, requests: Vec<Txn>, changed: &mut u64) -> Result<(), Error> {
    for request in requests {
        let (_, result) = client.fenced_txn(request, fences).await?;
        *changed += batch::results(result).iter().filter(|part| part.succeeded).count() as u64;
    }
    Ok(())
}

async fn read_task(client: &Client, record: &JobRecord, id: &str) -> Result<TaskStatus, Error> {
    check_id(id).map_err(refused)?;
    let found = client.query(status::Lookup::new(record, id)).await?.map_err(|damaged| data_loss(&damaged))?;
    found.ok_or_else(|| {
        Error::not_found(format!("the queue {:?} has no task {id:?}: it was never added, or has expired", record.name))
    })
}

async fn finished_task(client: &Client, record: &JobRecord, id: &str) -> Result<TaskStatus, Error> {
    check_id(id).map_err(refused)?;
    // Registered before the task is read, so that no change is missed.
    let [general, compact] = status::keys(record, id).map(|key| client.wait_for(On::Key(key)));
    let (general, compact) = (general?, compact?);
    loop {
        let task = read_task(client, record, id).await?;
        if task.is_finished() {
            return Ok(task);
        }
        // Many requests may wait, and must not each hold a payload.
        drop(task);
        tokio::select! {
            _ = general.changed_or_poll() => {}
            () = compact.changed() => {}
        }
    }
}

/// Reads failed tasks of one lane.
async fn failed_page(client: &Client, record: &JobRecord, token: Bytes) -> Result<pb::ListFailedResponse, Error> {
    let (lane, start, mut next_page_token) = bulk::resume(record, Group::Failed, token).map_err(refused)?;
    let end = txn::end_of(&lane.group(Group::Failed));
    let request = RangeRequest { keys_only: true, ..txn::uncounted(start, end, PAGE_TASKS_MAX + 1) };
    let mut tasks = Vec::new();
    let mut bytes = 0;
    for (position, kv) in range(client, request).await?.into_iter().enumerate() {
        if position == PAGE_TASKS_MAX || bytes > PAGE_BYTES {
            next_page_token = kv.key;
            break;
        }
        let Some((_, _, id)) = lane.read_queued(&kv.key) else { continue };
        if let Some(task) = failed_task(client, record, id).await? {
            bytes += task.encoded_len();
            tasks.push(task);
        }
    }
    Ok(pb::ListFailedResponse { tasks, next_page_token })
}

/// Reads a task that was listed as failed, unless it has been retried or cancelled since.
async fn failed_task(client: &Client, record: &JobRecord, id: String) -> Result<Option<pb::QueueTask>, Error> {
    Ok(match client.query(status::Lookup::new(record, &id)).await? {
        Ok(Some(task)) if task.state(0) == Group::Failed => Some(describe(id, Group::Failed, task)),
        Ok(_) => None,
        // One damaged task must not hide the others.
        Err(damaged) => {
            let state = Group::Failed.name().to_owned();
            Some(pb::QueueTask { id, state, error: damaged.to_string(), ..Default::default() })
        }
    })
}

fn describe(id: String, state: Group, task: TaskStatus) -> pb::QueueTask {
    pb::QueueTask {
        id,
        state: state.name().to_owned(),
        failures: task.past.tries(),
        payload: task.payload,
        result: task.result,
        error: task.past.error,
        conflicts: task.past.conflicts,
        revision: task.revision.0,
    }
}

fn read_settings(settings: pb::QueueSettings) -> Settings {
    let pb::QueueSettings { tries, pause_ms, timeout_ms, keep_ms, capacity, lanes } = settings;
    Settings { tries, pause_ms, timeout_ms, keep_ms, capacity, lanes }
}

fn settings_of(record: &JobRecord) -> pb::QueueSettings {
    let Settings { tries, pause_ms, timeout_ms, keep_ms, capacity, lanes } = Settings::of(&record.job);
    pb::QueueSettings { tries, pause_ms, timeout_ms, keep_ms, capacity, lanes }
}
