//! Responses to queries about jobs: their progress, and the results of their tasks.
//!
//! Invariant: all counts in a response are read at one revision, and so are all results of a call.

use api::sinew::v1 as pb;
use base::Revision;
use jobs::keys::{Entry, Group};
use jobs::record::{Committed, TaskHistory, decode, split_body};
use jobs::{Counts, JobRecord, JobState, LaneKeys, Task, count, keys, reaper, txn};
use member::errors::{Denial, Error};
use member::shared::key_waits::On;
use mvcc::{KeyValue, OpResult, RangeRequest, Reject, Span};
use tokio::sync::mpsc;

use crate::client::Client;
use crate::{data_loss, find, page, pages};

/// The number of results per read. Each may be a megabyte in size.
const PAGE: usize = 32;
/// The maximum number of results buffered for a slow client.
pub(crate) const RESULTS_MAX: usize = 2 * PAGE;

/// The progress of a job.
pub(crate) async fn progress(client: &Client, name: &str) -> Result<pb::ProgressResponse, Error> {
    let record = find(client, name).await?;
    let mut reads = count::request(&record.lane_keys());
    reads.success.push(txn::get(keys::job(&record.name)));
    let (revision, mut result) = client.txn(reads).await?;
    let last = result.responses.pop().map(|response| response.result);
    let record = match last {
        Some(OpResult::Range(range)) => range.kvs.first().and_then(|kv| JobRecord::read(kv).ok()).unwrap_or(record),
        _ => record,
    };
    Ok(report(&record, revision, count::read(&result)))
}

/// Waits until a job has ended, and returns its final progress.
pub(crate) async fn end(client: &Client, name: &str) -> Result<pb::ProgressResponse, Error> {
    // Registered before the job is read, so that no change is missed.
    let wait = client.wait_for(On::Key(keys::job(name)))?;
    loop {
        let record = find(client, name).await?;
        refuse_queue(&record, "wait for the result of one of its tasks")?;
        if record.job.state == JobState::Ended {
            return progress(client, name).await;
        }
        wait.changed().await;
    }
}

/// Fails a request that only a job with a last task can serve.
pub(crate) fn refuse_queue(record: &JobRecord, advice: &str) -> Result<(), Error> {
    if record.job.is_queue() {
        return Err(Error::precondition(format!("{:?} is a queue, which never ends: {advice}", record.name)));
    }
    Ok(())
}

/// The progress of the jobs that the caller may read.
pub(crate) async fn list_visible(client: &Client) -> Result<Vec<pb::ProgressResponse>, Error> {
    if !client.may_not_read(txn::span_of(&keys::ROOT.into())) {
        return list(client).await;
    }
    let mut names = Vec::new();
    pages(&client.privileged(), reaper::list(), &mut |_, kv| {
        if !client.may_not_read(Span::Key(kv.key.clone())) {
            let record = JobRecord::read(&kv).map_err(|damaged| data_loss(&damaged))?;
            let is_hidden = record.lane_keys().iter().any(|lane| client.may_not_read(txn::span_of(&lane.all())));
            names.extend((!is_hidden).then_some(record.name));
        }
        Ok(())
    })
    .await?;
    let mut visible = Vec::new();
    for name in names {
        match progress(client, &name).await {
            Ok(report) => visible.push(report),
            Err(Error::Rejected(Reject::PermissionDenied) | Error::Denied(Denial::NotFound(_))) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(visible)
}

/// The progress of all jobs.
pub(crate) async fn list(client: &Client) -> Result<Vec<pb::ProgressResponse>, Error> {
    // An ended job has its counts in its definition. Of any other, only the name is of use.
    let mut listed = Vec::new();
    let mut bytes_left = member::memory::response_bytes_max();
    pages(client, reaper::list(), &mut |revision, kv| {
        let record = JobRecord::read(&kv).map_err(|damaged| data_loss(&damaged))?;
        let bytes = size_of::<Listed>() + record.name.len() + record.job.reason.as_ref().map_or(0, String::len);
        bytes_left = bytes_left.checked_sub(bytes).ok_or(Denial::ResponseTooLarge)?;
        listed.push(match (record.job.state, record.job.report) {
            (JobState::Ended, Some(counts)) => Listed::Ended(report(&record, revision, counts)),
            _ => Listed::Unfinished(record.name),
        });
        Ok(())
    })
    .await?;
    let mut all = Vec::with_capacity(listed.len());
    for job in listed {
        let report = match job {
            Listed::Ended(report) => Ok(report),
            Listed::Unfinished(name) => progress(client, &name).await,
        };
        match report {
            Ok(report) => all.push(report),
            // The job was removed meanwhile.
            Err(Error::Denied(Denial::NotFound(_))) => {}
            Err(status) => return Err(status),
        }
    }
    Ok(all)
}

enum Listed {
    Ended(pb::ProgressResponse),
    Unfinished(String),
}

fn report(record: &JobRecord, revision: Revision, counts: Counts) -> pb::ProgressResponse {
    pb::ProgressResponse {
        revision: revision.0,
        state: state(record),
        initial: counts.ready + counts.blocked,
        running: counts.running,
        delayed: counts.delayed,
        committed: counts.committed,
        failed: counts.failed,
        cancelled: counts.cancelled,
        repeated_after_error: counts.repeated_after_error,
        repeated_after_loss: counts.repeated_after_loss,
        job: record.name.clone(),
        reason: record.job.reason.clone().unwrap_or_default(),
    }
}

/// The state of a job as it is stored.
pub(crate) fn state(record: &JobRecord) -> String {
    let text = serde_json::to_value(record.job.state).ok().and_then(|state| Some(state.as_str()?.to_owned()));
    text.expect("a job state serializes as a string")
}

/// Streams the results of a job's tasks, or their errors if `failed`, until the client disconnects.
pub(crate) async fn send_results(
    client: &Client,
    record: &JobRecord,
    failed: bool,
    results: &mpsc::Sender<Result<pb::ResultsResponse, tonic::Status>>,
) -> Result<(), Error> {
    refuse_queue(record, "read the result of a task by its ID, or list the queue's failed tasks")?;
    let mut revision = Revision(0);
    // Reading lane by lane yields the tasks in order.
    for lane in record.lane_keys() {
        let group = if failed { Group::Failed } else { Group::Committed };
        let mut request = RangeRequest { revision, ..txn::first_of(lane.group(group), PAGE) };
        loop {
            let (read, page) = page(client, request.clone()).await?;
            if revision == Revision(0) {
                revision = read;
            }
            let last = page.kvs.last().map(|kv| kv.key.clone()).filter(|_| page.more);
            for result in page_of_results(client, &lane, page.kvs, failed).await? {
                if results.send(Ok(result)).await.is_err() {
                    return Ok(());
                }
            }
            let Some(last) = last else { break };
            request = RangeRequest { key: [&last[..], &[0]].concat().into(), revision, ..request };
        }
    }
    Ok(())
}

async fn page_of_results(
    client: &Client,
    lane: &LaneKeys,
    kvs: Vec<KeyValue>,
    failed: bool,
) -> Result<Vec<pb::ResultsResponse>, Error> {
    let index = |kv: &KeyValue| match lane.read(&kv.key) {
        Some(Entry::State(_, index)) => Some(index),
        _ => None,
    };
    let found: Vec<(u32, KeyValue)> = kvs.into_iter().filter_map(|kv| Some((index(&kv)?, kv))).collect();
    if found.is_empty() {
        return Ok(Vec::new());
    }
    // Tasks never change, so they can be read at the latest revision.
    let tasks = found.iter().map(|(index, _)| txn::get(lane.task(*index))).collect();
    let (_, tasks) = client.txn(txn::always(tasks)).await?;
    let mut results = Vec::with_capacity(found.len());
    for ((index, kv), response) in found.into_iter().zip(tasks.responses) {
        let task = match response.result {
            OpResult::Range(range) => range.kvs.first().map(|kv| Task::decode(kv, &TaskHistory::default())),
            OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Txn(_) => None,
        };
        let task = task.transpose().map_err(|damaged| data_loss(&damaged))?.unwrap_or_default();
        let mut report = pb::ResultsResponse {
            task: index,
            payload: task.payload,
            target: task.target.unwrap_or_default(),
            ..Default::default()
        };
        if failed {
            report.error = decode::<TaskHistory>(&kv).map_err(|damaged| data_loss(&damaged))?.error;
        } else {
            report.result = split_body::<Committed>(&kv).map_err(|damaged| data_loss(&damaged))?.1;
        }
        results.push(report);
    }
    Ok(results)
}
