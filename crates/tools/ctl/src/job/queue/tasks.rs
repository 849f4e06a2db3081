//! `queue add`, `cancel` and `retry`: the writes of a single task.

use std::ffi::OsString;
use std::io::Read;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{RequestOp, TxnRequest};
use api::sinew::v1 as pb;
use clap::Args;
use connect::{Failure, Format, Settings};
use jobs::keys::Group;
use jobs::queue::addition::PAYLOAD_BYTES_MAX;
use serde_json::json;
use sinew_client::raw::additions;

use super::service::{Service, duration_ms};
use crate::streams::Streams;

const CHECK_TASK: &str = "check the task with `sinew queue status QUEUE ID`";

/// Arguments of `queue add`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  sinew queue add mail ann@example.com
  sinew queue add mail ann@example.com --id reminder-ann --delay 24h
  sinew queue add thumbnails < photo.jpg")]
pub(super) struct AddArgs {
    /// Name of the queue, which must exist
    queue: String,
    /// Input for the worker [default: standard input]
    payload: Option<OsString>,
    /// ID of the task; nothing is added while the queue retains a task with this ID [default: a new ID]
    #[arg(long)]
    id: Option<String>,
    /// Do not start the task before this time has passed
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    delay: Option<u64>,
}

/// Runs `queue add`.
pub(super) async fn add(arguments: &AddArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let queue = &arguments.queue;
    let payload = match &arguments.payload {
        Some(payload) => payload.as_encoded_bytes().to_vec(),
        None => read_payload(streams.input)?,
    };
    let id = arguments.id.clone().unwrap_or_else(additions::new_id);
    let delay_ms = arguments.delay.unwrap_or_default();
    let addition = pb::TaskAddition { queue: queue.clone(), id: id.clone(), payload: payload.into(), delay_ms };
    let success = vec![RequestOp { request: Some(Request::RequestPut(additions::put(&addition))) }];
    let advice = format!("repeat the command with --id {id:?}, which cannot add the task twice");
    let mut response = Service::new(settings).write(TxnRequest { success, ..Default::default() }, &advice).await?;
    let Some(Response::ResponseTxn(step)) = response.responses.pop().and_then(|op| op.response) else {
        return Err(Failure::Request(format!("the response to the addition has the wrong type: {advice}")));
    };
    if settings.style.format == Format::Json {
        return Ok(writeln!(streams.out, "{}", json!({"queue": queue, "id": id, "added": step.succeeded}))?);
    }
    if !step.succeeded {
        writeln!(streams.err, "{queue} already has a task with this ID; nothing was added")?;
    }
    Ok(writeln!(streams.out, "{id}")?)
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

fn read_payload(input: &mut dyn Read) -> Result<Vec<u8>, Failure> {
    let mut payload = Vec::new();
    input.take(PAYLOAD_BYTES_MAX as u64 + 1).read_to_end(&mut payload)?;
    if payload.len() > PAYLOAD_BYTES_MAX {
        return Err(Failure::Usage(format!(
            "the payload has more than {PAYLOAD_BYTES_MAX} bytes; store it elsewhere and add a reference"
        )));
    }
    Ok(payload)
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
