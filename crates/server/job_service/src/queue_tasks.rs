//! Reads, lists and changes the tasks of a queue, with the permissions of the given client.

use api::sinew::v1 as pb;
use futures_util::{Stream, StreamExt as _, stream};
use jobs::keys::Group;
use jobs::queue::addition::check_id;
use jobs::queue::bulk::Page;
use jobs::queue::listing::{Listing, Selection};
use jobs::queue::replacements::Search;
use jobs::queue::status::{self, TaskStatus};
use jobs::queue::workers::Activity;
use jobs::{Damaged, JobRecord, Layout, batch};
use member::errors::Error;
use member::request::Fences;
use member::shared::key_waits::On;
use mvcc::{Reject, Txn};
use prost::Message as _;

use crate::client::Client;
use crate::data_loss;
use crate::queue_access::refused;

/// The tasks that are read or replaced at a time. Each may have megabytes.
const CONCURRENT_MAX: usize = 16;
/// A page ends with the task that exceeds this size, so that it stays below gRPC's default limit of 4 MiB.
const PAGE_BYTES: usize = 1024 * 1024;

/// The outcome of a [`status::Lookup`].
pub(crate) type Found = Result<Result<Option<TaskStatus>, Damaged>, Error>;

/// Looks for several tasks, and returns them in the same order.
pub(crate) fn find_all(client: &Client, lookups: Vec<status::Lookup>) -> impl Stream<Item = Found> + Unpin + Send {
    stream::iter(lookups).map(|lookup| client.query(lookup)).buffered(CONCURRENT_MAX)
}

pub(crate) async fn read(client: &Client, record: &JobRecord, id: &str) -> Result<TaskStatus, Error> {
    check_id(id).map_err(refused)?;
    let found = client.query(status::Lookup::new(record, id)).await?.map_err(|damaged| data_loss(&damaged))?;
    found.ok_or_else(|| {
        let cause = match id.strip_prefix(&format!("{}/", record.name)) {
            Some(rest) => format!("if that is the task's name, its ID is {rest:?}"),
            None => "it was never added, or has expired".to_owned(),
        };
        Error::not_found(format!("the queue {:?} has no task {id:?}: {cause}", record.name))
    })
}

pub(crate) async fn finished(client: &Client, record: &JobRecord, id: &str) -> Result<TaskStatus, Error> {
    check_id(id).map_err(refused)?;
    // Registered before the task is read, so that no change is missed.
    let [general, compact] = status::keys(record, id).map(|key| client.wait_for(On::Key(key)));
    let (general, compact) = (general?, compact?);
    loop {
        let task = read(client, record, id).await?;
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

/// Describes the tasks of one response.
pub(crate) struct Describer<'a> {
    client: &'a Client,
    record: &'a JobRecord,
    now_ms: u64,
    /// It is read for the first running task.
    activity: Option<Activity>,
}

impl<'a> Describer<'a> {
    pub(crate) const fn new(client: &'a Client, record: &'a JobRecord, now_ms: u64) -> Self {
        Self { client, record, now_ms, activity: None }
    }

    pub(crate) async fn describe(&mut self, mut task: TaskStatus) -> Result<pb::QueueTask, Error> {
        let state = task.state(self.now_ms);
        if state == Group::Running {
            if self.activity.is_none() {
                self.activity = Some(Activity::read(self.client.txn(Activity::request(self.record)).await?.1));
            }
            if let Some(activity) = &self.activity {
                activity.complete(&mut task);
            }
        }
        Ok(pb::QueueTask {
            state: state.name().to_owned(),
            retrying: task.is_retrying(self.now_ms),
            replaced: task.is_replaced(),
            failures: task.past.tries(),
            conflicts: task.past.conflicts,
            revision: task.revision.0,
            added_unix_ms: task.past.added_ms,
            due_unix_ms: task.due_ms(),
            started_unix_ms: task.past.started_ms,
            id: task.id,
            payload: task.payload,
            result: task.result,
            error: task.past.error,
            key: task.past.key.unwrap_or_default(),
            worker: task.past.worker,
        })
    }

    pub(crate) async fn list(mut self, request: &pb::ListTasksRequest) -> Result<pb::ListTasksResponse, Error> {
        let selection = Selection::parse(&request.state).map_err(refused)?;
        let listing = Listing::new(self.record, selection, &request.page_token, request.newest_first, self.now_ms);
        let listing = listing.map_err(refused)?;
        let (_, result) = self.client.txn(listing.request()).await?;
        let page = listing.read(result);
        let lookups = page.tasks.iter().map(|listed| status::Lookup::new(self.record, &listed.id)).collect();
        let mut all = find_all(self.client, lookups);
        let mut tasks = Vec::new();
        let mut bytes = 0;
        let mut listed = page.tasks.into_iter().peekable();
        while let Some(current) = listed.next()
            && let Some(found) = all.next().await
        {
            let task = match found? {
                Ok(Some(task)) if task.is_listed_at(&current.key) && selection.includes(&task, self.now_ms) => {
                    Some(self.describe(task).await?)
                }
                Ok(_) => None,
                // One damaged task must not hide the others.
                Err(damaged) => {
                    let state = Group::Failed.name().to_owned();
                    Some(pb::QueueTask { id: current.id, state, error: damaged.to_string(), ..Default::default() })
                }
            };
            bytes += task.as_ref().map_or(0, pb::QueueTask::encoded_len);
            tasks.extend(task);
            if bytes > PAGE_BYTES && listed.peek().is_some_and(|next| next.cursor != current.cursor) {
                return Ok(pb::ListTasksResponse { tasks, next_page_token: current.cursor });
            }
        }
        Ok(pb::ListTasksResponse { tasks, next_page_token: page.next_cursor })
    }
}

/// Changes the tasks of a page.
pub(crate) async fn change_all(
    client: &Client,
    fences: &Fences,
    page: Page,
    now_ms: u64,
) -> Result<pb::ChangeTasksResponse, Error> {
    let (revision, result) = client.txn(page.request()).await?;
    let mut steps = page.read(revision, result);
    let mut changed = 0;
    let mut sent = send_all(client, fences, batch::requests(steps.parts(now_ms)), &mut changed).await;
    if matches!(sent, Err(Error::Rejected(Reject::NoSpace))) {
        steps.abridge();
        let alone = steps.parts(now_ms).into_iter().flat_map(|part| batch::requests(vec![part])).collect();
        sent = send_all(client, fences, alone, &mut changed).await;
    }
    sent?;
    Ok(pb::ChangeTasksResponse { changed, next_page_token: steps.next_token })
}

/// Sends batches, and adds the number of their parts that have succeeded to `changed`.
async fn send_all(client: &Client, fences: &Fences, requests: Vec<Txn>, changed: &mut u64) -> Result<(), Error> {
    for request in requests {
        let (_, result) = client.fenced_txn(request, fences).await?;
        *changed += batch::results(result).iter().filter(|part| part.succeeded).count() as u64;
    }
    Ok(())
}

/// Puts the replacements of the tasks that are not running in their places. Returns whether there was any replacement.
pub(crate) async fn replace_all(client: &Client, record: &JobRecord) -> Result<bool, Error> {
    if client.layout() == Layout::Version6 {
        return Ok(false);
    }
    let ids = client.query(Search::new(record)).await?;
    let lookups = ids.iter().map(|id| status::Lookup::new(record, id)).collect();
    let steps = find_all(client, lookups).map(|found| replace(client, found));
    let outcomes: Vec<Result<(), Error>> = steps.buffer_unordered(CONCURRENT_MAX).collect().await;
    // Only now, so that one task cannot hold up the others.
    outcomes.into_iter().collect::<Result<(), Error>>()?;
    Ok(!ids.is_empty())
}

async fn replace(client: &Client, found: Found) -> Result<(), Error> {
    let task = found?.map_err(|damaged| data_loss(&damaged))?;
    if let Some(step) = task.and_then(|task| task.replace()) {
        client.txn(step).await?;
    }
    Ok(())
}
