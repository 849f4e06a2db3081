//! `queue add`, `cancel` and `retry`: the writes of tasks.

use std::ffi::{OsStr, OsString};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{RequestOp, TxnRequest};
use api::sinew::v1 as pb;
use api::sinew::v1::change_tasks_request::Action;
use api::sinew::v1::task_addition;
use bytes::Bytes;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use connect::{Failure, Format, Settings};
use jobs::keys::Group;
use jobs::queue::addition::PAYLOAD_BYTES_MAX;
use serde_json::json;
use sinew_client::raw::additions;

use super::service::{Service, duration_ms};
use crate::job::definition_flags::{SourceArgs, read_tasks};
use crate::streams::Streams;

const CHECK_TASK: &str = "check the task with `sinew queue status QUEUE ID`";
/// The most tasks of a file that one transaction adds. Every server accepts this many.
const BATCH_TASKS_MAX: usize = 50;

/// Arguments of `queue add`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  sinew queue add mail ann@example.com
  sinew queue add mail ann@example.com --id reminder-ann --delay 24h
  sinew queue add sync vm-7 --id vm-7 --replace --task-key tenant-1
  sinew queue add thumbnails < photo.jpg
  sinew queue add orders -f orders.jsonl")]
pub(super) struct AddArgs {
    /// Name of the queue, which must exist
    queue: String,
    /// Input for the worker, or - for standard input [default: -]
    payload: Option<OsString>,
    /// Add a task for each line of this file, or of standard input for -, in the format of `job submit`. Each ID has
    /// the task's number appended
    #[arg(long, short = 'f', conflicts_with = "payload")]
    file: Option<PathBuf>,
    /// ID of the task; while the queue retains a task with this ID, the same payload adds nothing, and another is
    /// an error [default: a new ID]
    #[arg(long)]
    id: Option<String>,
    /// Do not start the task before this time has passed
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    delay: Option<u64>,
    /// Run only one task with this key at a time
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    task_key: Option<String>,
    /// Take the place of the task with this ID, in any state; if that is running, after its run
    #[arg(long, requires = "id")]
    replace: bool,
}

/// Runs `queue add`.
pub(super) async fn add(arguments: &AddArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let id = arguments.id.clone().unwrap_or_else(additions::new_id);
    let task = |id: String, payload: Bytes, key: Option<String>| pb::TaskAddition {
        queue: arguments.queue.clone(),
        id,
        payload,
        delay_ms: arguments.delay.unwrap_or_default(),
        key: key.or_else(|| arguments.task_key.clone()).unwrap_or_default(),
        action: if arguments.replace { task_addition::Action::Replace } else { task_addition::Action::Add }.into(),
    };
    let tasks: Vec<pb::TaskAddition> = match &arguments.file {
        Some(file) => {
            let numbered = read_file(file, streams)?.into_iter().enumerate();
            numbered.map(|(number, line)| task(format!("{id}-{number:08}"), line.payload, line.key)).collect()
        }
        None => vec![task(id.clone(), payload_of(arguments.payload.as_deref(), streams)?, None)],
    };
    let queue = &arguments.queue;
    let service = Service::new(settings);
    let advice = match arguments.replace {
        true => "repeat the command, after which a task may run once more".to_owned(),
        false => format!("repeat the command with --id {id:?}, which cannot add a task twice"),
    };
    let mut rest = &tasks[..];
    while !rest.is_empty() {
        let has_added = rest.len() < tasks.len();
        let batch = rest.split_off(..batch_length(rest)).expect("a batch is a part of the tasks");
        let added = add_batch(&service, batch, &advice).await.map_err(|failure| match has_added {
            true => failure.map_text(|text| format!("{text}; the listed tasks were added: to add the rest, {advice}")),
            false => failure,
        })?;
        for (pb::TaskAddition { id, .. }, is_added) in batch.iter().zip(added) {
            if settings.style.format == Format::Json {
                writeln!(streams.out, "{}", json!({"queue": queue, "id": id, "added": is_added}))?;
                continue;
            }
            if !is_added {
                writeln!(streams.err, "{queue} already has a task with this ID; nothing was added")?;
            }
            writeln!(streams.out, "{id}")?;
        }
    }
    Ok(())
}

/// How many of these tasks fit into one request.
fn batch_length(tasks: &[pb::TaskAddition]) -> usize {
    let mut bytes = 0;
    let fitting = tasks.iter().take(BATCH_TASKS_MAX).take_while(|task| {
        bytes += task.payload.len();
        bytes <= PAYLOAD_BYTES_MAX
    });
    fitting.count().max(1)
}

/// Adds tasks in one transaction, and returns whether each was new.
async fn add_batch(service: &Service, tasks: &[pb::TaskAddition], advice: &str) -> Result<Vec<bool>, Failure> {
    let put = |task| RequestOp { request: Some(Request::RequestPut(additions::put(task))) };
    let request = TxnRequest { success: tasks.iter().map(put).collect(), ..Default::default() };
    let steps = service.write(request, advice).await?.responses.into_iter().filter_map(|op| match op.response {
        Some(Response::ResponseTxn(step)) => Some(step.succeeded),
        _ => None,
    });
    let added: Vec<bool> = steps.collect();
    if added.len() != tasks.len() {
        return Err(Failure::Request(format!("the response to the addition has the wrong type: {advice}")));
    }
    Ok(added)
}

/// Runs `queue cancel`.
pub(super) async fn cancel(
    queue: &str,
    id: &str,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let request = pb::CancelTaskRequest { queue: queue.to_owned(), id: id.to_owned() };
    let state = Service::new(settings).write(request, CHECK_TASK).await?.state;
    if state != Group::Cancelled.name() {
        return Err(Failure::Request(format!("the task {id:?} has {state}, so it cannot be cancelled")));
    }
    show_state(queue, id, &state, settings, streams)
}

/// Runs `queue retry` for one task.
pub(super) async fn retry(
    queue: &str,
    id: &str,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let request = pb::RetryTaskRequest { queue: queue.to_owned(), id: id.to_owned() };
    let state = Service::new(settings).write(request, CHECK_TASK).await?.state;
    if state != Group::Ready.name() {
        return Err(Failure::Request(format!("the task {id:?} is {state}, so it cannot be retried")));
    }
    show_state(queue, id, &state, settings, streams)
}

/// Runs `queue cancel` or `queue retry` for the tasks in a state, or in any if it is empty.
pub(super) async fn change_all(
    queue: &str,
    action: Action,
    state: &str,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let changed = Service::new(settings).change_all(queue, action, state).await?;
    let state = if action == Action::Cancel { Group::Cancelled } else { Group::Ready }.name();
    if settings.style.format == Format::Json {
        return Ok(writeln!(streams.out, "{}", json!({"queue": queue, "changed": changed, "state": state}))?);
    }
    Ok(writeln!(streams.out, "{queue}: {changed} now {state}")?)
}

/// A payload from the command line, or from standard input if it is missing or `-`.
pub(super) fn payload_of(argument: Option<&OsStr>, streams: &mut Streams<'_>) -> Result<Bytes, Failure> {
    if let Some(payload) = argument.filter(|payload| *payload != "-") {
        return Ok(Bytes::copy_from_slice(payload.as_encoded_bytes()));
    }
    let mut payload = Vec::new();
    streams.input.take(PAYLOAD_BYTES_MAX as u64 + 1).read_to_end(&mut payload)?;
    if payload.len() > PAYLOAD_BYTES_MAX {
        return Err(Failure::Usage(format!(
            "the payload has more than {PAYLOAD_BYTES_MAX} bytes; store it elsewhere and add a reference"
        )));
    }
    Ok(payload.into())
}

fn read_file(file: &Path, streams: &mut Streams<'_>) -> Result<Vec<jobs::Task>, Failure> {
    let from = file.display().to_string();
    let tasks = read_tasks(&SourceArgs::bytes(file, streams)?, PAYLOAD_BYTES_MAX, &from)?;
    if let Some(at) = tasks.iter().position(|task| task.target.is_some() || task.priority != 0) {
        return Err(Failure::Usage(format!(
            "task {} of {from} has a target or a priority, which only jobs support, and nothing was added: \
             put those fields into its \"payload\"",
            at + 1
        )));
    }
    Ok(tasks)
}

fn show_state(
    queue: &str,
    id: &str,
    state: &str,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    if settings.style.format == Format::Json {
        return Ok(writeln!(streams.out, "{}", json!({"queue": queue, "id": id, "state": state}))?);
    }
    Ok(writeln!(streams.out, "{id}: {state}")?)
}
