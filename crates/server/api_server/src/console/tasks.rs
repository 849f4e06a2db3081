//! Lists the tasks of a queue or of a [job](super::job_tasks) by state, and looks one up by its ID.
//!
//! Invariant: a user who may not read the tasks is refused in the same way, whether or not the name exists.

use std::sync::Arc;

use api::sinew::v1 as pb;
use bytes::Bytes;
use job_service::{Additions, QueuesService};
use jobs::{JobRecord, keys};
use member::errors::{Denial, Error};
use member::request::{Context, Reader, RequestPath};
use mvcc::RangeRequest;
use serde::Deserialize;
use serde_json::{Value, json};

use super::job_tasks::JobTasks;
use super::json::{base64, excerpt, read_bytes};

/// The pages of a queue may be short or empty. They are joined until this many tasks or pages have been read.
const PAGE_TASKS_MIN: usize = 25;
const JOINED_PAGES_MAX: usize = 32;
/// How much of a payload, a result or an error is returned in a list, and for a single task.
const PREVIEW_BYTES_MAX: usize = 256;
const VALUE_BYTES_MAX: usize = 64 << 10;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct TasksRequest {
    name: String,
    state: String,
    #[serde(deserialize_with = "read_bytes")]
    from: Bytes,
    id: String,
}

/// A task of either kind. Only that of a job may have a target.
pub(super) struct Task {
    pub(super) fields: pb::QueueTask,
    pub(super) target: Option<String>,
}

/// Some tasks, and where the next ones begin; that is empty after the last.
#[derive(Default)]
pub(super) struct Page {
    pub(super) tasks: Vec<Task>,
    pub(super) next: Bytes,
}

/// Reads tasks on behalf of a user.
pub(super) struct Tasks {
    queues: QueuesService,
    jobs: JobTasks,
    reader: Arc<Reader>,
}

impl Tasks {
    pub(super) fn new(path: &RequestPath, additions: &Arc<Additions>) -> Self {
        Self {
            queues: QueuesService::new(path, additions),
            jobs: JobTasks { kv: Arc::clone(&path.kv) },
            reader: Arc::clone(&path.reader),
        }
    }

    pub(super) async fn page(&self, context: &Context, request: TasksRequest) -> Result<Value, Error> {
        // The users of a queue need no permission for its definition.
        let record = self.definition(&Context::MEMBER, &request.name).await?;
        let job = record.as_ref().filter(|record| !record.job.is_queue());
        let read = match job {
            Some(job) => self.of_job(context, job, &request).await,
            None => self.of_queue(context, &request).await,
        };
        let page = match read {
            Err(Error::Denied(Denial::NotFound(_))) if record.is_none() => {
                let reason = format!("there is no job or queue named {:?}; it may have been removed", request.name);
                return Err(Error::not_found(reason));
            }
            read => read?,
        };
        let bytes_max = if request.id.is_empty() { PREVIEW_BYTES_MAX } else { VALUE_BYTES_MAX };
        Ok(json!({
            "queue": job.is_none(),
            "tasks": page.tasks.iter().map(|task| describe(task, bytes_max)).collect::<Value>(),
            "next": (!page.next.is_empty()).then(|| base64(&page.next)),
        }))
    }

    async fn definition(&self, context: &Context, name: &str) -> Result<Option<JobRecord>, Error> {
        let request = RangeRequest { key: keys::job(name), ..RangeRequest::default() };
        let found = self.reader.range(context, request).await?.response.result.kvs.pop();
        // The error for a damaged definition would reveal it. The request for a queue reports it to permitted users.
        Ok(found.and_then(|pair| JobRecord::read(&pair).ok()))
    }

    async fn of_job(&self, context: &Context, job: &JobRecord, request: &TasksRequest) -> Result<Page, Error> {
        self.definition(context, &job.name).await?;
        if request.id.is_empty() {
            return self.jobs.list(context, job, &request.state, &request.from).await;
        }
        Ok(Page { tasks: vec![self.jobs.find(context, job, &request.id).await?], ..Page::default() })
    }

    async fn of_queue(&self, context: &Context, request: &TasksRequest) -> Result<Page, Error> {
        let TasksRequest { name, state, from, id } = request;
        if !id.is_empty() {
            let fields = self.queues.task_for(context.clone(), name, id).await?;
            return Ok(Page { tasks: vec![Task { fields, target: None }], ..Page::default() });
        }
        let mut page = Page { next: from.clone(), ..Page::default() };
        for _ in 0..JOINED_PAGES_MAX {
            let request = pb::ListTasksRequest {
                queue: name.clone(),
                state: state.clone(),
                page_token: page.next,
                newest_first: true,
            };
            let found = self.queues.tasks_for(context.clone(), request).await?;
            page.tasks.extend(found.tasks.into_iter().map(|fields| Task { fields, target: None }));
            page.next = found.next_page_token;
            if page.next.is_empty() || page.tasks.len() >= PAGE_TASKS_MIN {
                break;
            }
        }
        Ok(page)
    }
}

fn describe(Task { fields: task, target }: &Task, bytes_max: usize) -> Value {
    let time = |unix_ms: u64| (unix_ms > 0).then_some(unix_ms);
    json!({
        "id": task.id,
        "state": if task.retrying { "retrying" } else { task.state.as_str() },
        "target": target.as_ref().map(|target| base64(target.as_bytes())),
        "key": task.key,
        "worker": task.worker,
        "failures": task.failures,
        "conflicts": task.conflicts,
        "replaced": task.replaced,
        "payload": excerpt(&task.payload, bytes_max),
        "result": excerpt(&task.result, bytes_max),
        "error": &task.error[..task.error.floor_char_boundary(bytes_max)],
        "added_unix_ms": time(task.added_unix_ms),
        "due_unix_ms": time(task.due_unix_ms),
        "started_unix_ms": time(task.started_unix_ms),
    })
}
