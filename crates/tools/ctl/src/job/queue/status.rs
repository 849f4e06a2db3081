//! `queue status`, `list`, `result` and `failed`: prints backlogs and tasks.
//!
//! Invariant: only `result` prints stored bytes unchanged. Other text from producers and workers is escaped.

use std::time::Duration;

use api::sinew::v1 as pb;
use bytes::Bytes;
use connect::{Failure, Format, Settings, grouped, terminal};
use jobs::keys::Group;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::service::Service;
use crate::job::status::short_duration;
use crate::quote::{counted, printable};
use crate::streams::Streams;

/// How much of a payload or a result `status` shows.
const EXCERPT_BYTES_MAX: usize = 200;

/// Runs `queue status` for a queue.
pub(super) async fn backlog(queue: &str, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let backlog = Service::new(settings).backlog(queue).await?;
    Ok(writeln!(streams.out, "{}", backlog_line(backlog, settings))?)
}

/// Runs `queue list`.
pub(super) async fn list(settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let queues = Service::new(settings).read(pb::BacklogRequest::default()).await?.queues;
    if queues.is_empty() && settings.style.format != Format::Json {
        writeln!(streams.err, "there are no queues; create one with `sinew queue create`")?;
    }
    for backlog in queues {
        writeln!(streams.out, "{}", backlog_line(backlog, settings))?;
    }
    Ok(())
}

/// Runs `queue status` for a task.
pub(super) async fn task(queue: &str, id: &str, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let task = Service::new(settings).task(queue, id).await?;
    if settings.style.format == Format::Json {
        return Ok(writeln!(streams.out, "{}", task_json(queue, &task))?);
    }
    let failures = counted(task.failures.into(), "failed attempt");
    let conflicts =
        if task.conflicts > 0 { format!(", {}", counted(task.conflicts.into(), "conflict")) } else { String::new() };
    writeln!(streams.out, "{id}: {}, {failures}{conflicts}", task.state)?;
    writeln!(streams.out, "Payload  {}", excerpt(&task.payload))?;
    if !task.result.is_empty() {
        writeln!(streams.out, "Result   {}", excerpt(&task.result))?;
    }
    if !task.error.is_empty() {
        writeln!(streams.out, "Error    {}", error_lines(&task))?;
    }
    Ok(())
}

/// Runs `queue result`.
pub(super) async fn result(
    queue: &str,
    id: &str,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let service = Service::new(settings);
    // Without this request, a wrong endpoint would look like a slow task.
    service.task(queue, id).await?;
    let limit = settings.long_command_timeout.unwrap_or(Duration::MAX);
    let waited = timeout(limit, service.finished_task(queue, id)).await;
    let task =
        waited.map_err(|_| Failure::Request(format!("no result within {limit:?}; the task may still run")))??;
    if settings.style.format == Format::Json {
        writeln!(streams.out, "{}", task_json(queue, &task))?;
    } else {
        streams.out.write_all(&task.result)?;
        if task.result.last().is_some_and(|last| *last != b'\n') && terminal::stdout().is_terminal() {
            writeln!(streams.out)?;
        }
    }
    streams.out.flush()?;
    if task.state == Group::Committed.name() {
        Ok(())
    } else if task.state == Group::Failed.name() {
        Err(Failure::Request(format!("the task {id:?} has failed: {}", error_lines(&task))))
    } else {
        Err(Failure::Request(format!("the task {id:?} was {}", task.state)))
    }
}

/// Runs `queue failed`.
pub(super) async fn failed(queue: &str, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let service = Service::new(settings);
    let mut page_token = Bytes::new();
    loop {
        let page = service.read(pb::ListFailedRequest { queue: queue.to_owned(), page_token }).await?;
        for task in &page.tasks {
            if settings.style.format == Format::Json {
                writeln!(streams.out, "{}", task_json(queue, task))?;
            } else {
                let error = task.error.lines().next().unwrap_or_default();
                writeln!(streams.out, "{}\t{}", printable(&task.id), printable(error))?;
            }
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(());
        }
    }
}

fn backlog_line(backlog: pb::QueueBacklog, settings: &Settings) -> String {
    let pb::QueueBacklog { queue, state, ready, delayed, running, failed, oldest_age_ms } = backlog;
    if settings.style.format == Format::Json {
        let line = json!({
            "queue": queue, "state": state, "ready": ready, "delayed": delayed, "running": running, "failed": failed,
            "oldest_age_ms": oldest_age_ms,
        });
        return line.to_string();
    }
    let age = short_duration(Duration::from_millis(oldest_age_ms));
    let oldest = if ready == 0 { String::new() } else { format!(" (the oldest for {age})") };
    let [ready, delayed, running, failed] = [ready, delayed, running, failed].map(grouped);
    format!("{queue}: {state}, {ready} ready{oldest}, {delayed} delayed, {running} running, {failed} failed")
}

fn task_json(queue: &str, task: &pb::QueueTask) -> Value {
    let (error, traceback) = task.error.split_once('\n').unwrap_or((task.error.as_str(), ""));
    json!({
        "queue": queue,
        "id": task.id,
        "state": task.state,
        "payload": String::from_utf8_lossy(&task.payload),
        "result": String::from_utf8_lossy(&task.result),
        "error": error,
        "traceback": traceback,
        "failures": task.failures,
        "conflicts": task.conflicts,
    })
}

/// The last error of a task, followed by its indented traceback.
fn error_lines(task: &pb::QueueTask) -> String {
    task.error.lines().map(printable).collect::<Vec<_>>().join("\n  ")
}

fn excerpt(bytes: &[u8]) -> String {
    let start = &bytes[..bytes.len().min(EXCERPT_BYTES_MAX)];
    let text = printable(&String::from_utf8_lossy(start));
    if start.len() < bytes.len() { format!("{text}... ({} bytes)", bytes.len()) } else { text }
}
