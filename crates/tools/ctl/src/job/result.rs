//! `job result`: the results of a job's tasks, or their errors.

use base::Revision;
use clap::Args;
use connect::{Failure, Format, Settings};
use jobs::keys::{Entry, Group};
use jobs::record::{Committed, Damaged, TaskHistory, decode, split_body};
use jobs::{Task, txn};
use mvcc::{KeyValue, RangeRequest};

use super::connection::Connection;
use super::lifecycle;
use super::status::label;
use crate::quote::printable;
use crate::streams::Streams;

/// The number of results per range request. Each can be up to a megabyte.
const PAGE: usize = 200;

/// Arguments of `job result`.
#[derive(Debug, Args)]
#[command(after_help = "Prints the results in task order. With -w json, prints one object per task,
containing the task number, the fencing token and the result (a string).")]
pub(crate) struct ResultArgs {
    /// Name of the job
    job: String,
    /// Print the failed tasks and their errors instead
    #[arg(long)]
    failed: bool,
}

fn readable<T>(read: Result<T, Damaged>) -> Result<T, Failure> {
    read.map_err(|damaged| Failure::Request(damaged.to_string()))
}

/// Runs `job result`.
pub(super) async fn run(arguments: &ResultArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let connection = Connection::new(settings);
    let known = lifecycle::job(&connection, &arguments.job).await?;
    let mut revision = Revision(0);
    // Lanes partition the tasks in order.
    for place in known.lane_keys() {
        revision = lane(&connection, &place, revision, arguments.failed, settings, streams).await?;
    }
    Ok(streams.out.flush()?)
}

/// Prints the results of one lane at `revision`, or at the latest revision if that is 0. Returns the revision used.
async fn lane(
    connection: &Connection,
    place: &jobs::LaneKeys,
    revision: Revision,
    failed: bool,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<Revision, Failure> {
    let is_json = settings.style.format == Format::Json;
    let group = if failed { Group::Failed } else { Group::Committed };
    let mut request = RangeRequest { revision, ..txn::first_of(place.group(group), PAGE) };
    loop {
        let (revision, page) = connection.range(request.clone()).await?;
        // All at the revision of the first page.
        let revision = if request.revision.0 == 0 { revision } else { request.revision };
        let tasks = if failed || is_json { tasks(connection, place, &page.kvs).await? } else { Vec::new() };
        for (at, kv) in page.kvs.iter().enumerate() {
            let Some(Entry::State(_, index)) = place.read(&kv.key) else { continue };
            let label = tasks.get(at).map_or_default(|task| label(task, index));
            if failed {
                let past: TaskHistory = readable(decode(kv))?;
                if is_json {
                    let line = serde_json::json!({"task": index, "about": label, "error": past.error,
                        "errors": past.errors, "losses": past.losses});
                    writeln!(streams.out, "{line}")?;
                } else {
                    writeln!(streams.out, "{}\t{}", printable(&label), printable(&past.error))?;
                }
                continue;
            }
            let (head, result) = readable(split_body::<Committed>(kv))?;
            if is_json {
                let text = String::from_utf8_lossy(&result);
                let line = serde_json::json!({"task": index, "about": label, "token": head.token, "result": text});
                writeln!(streams.out, "{line}")?;
            } else if !result.is_empty() {
                streams.out.write_all(&result)?;
                if !result.ends_with(b"\n") {
                    writeln!(streams.out)?;
                }
            }
        }
        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(revision) };
        let key = bytes::Bytes::from([&last.key[..], &[0]].concat());
        request = RangeRequest { key, revision, ..request };
    }
}

/// The tasks that these states belong to.
async fn tasks(connection: &Connection, place: &jobs::LaneKeys, kvs: &[KeyValue]) -> Result<Vec<Task>, Failure> {
    let mut tasks = Vec::new();
    for part in kvs.chunks(100) {
        let keys = part.iter().filter_map(|kv| match place.read(&kv.key) {
            Some(Entry::State(_, index)) => Some(txn::get(place.task(index))),
            _ => None,
        });
        let (_, result) = connection.send_with_retry(&txn::always(keys.collect())).await?;
        for response in result.responses {
            let mvcc::OpResult::Range(range) = response.result else { continue };
            let task = range.kvs.first().map(|kv| Task::decode(kv, &TaskHistory::default())).transpose();
            tasks.push(readable(task)?.unwrap_or_default());
        }
    }
    Ok(tasks)
}
