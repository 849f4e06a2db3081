//! `queue status`, `list`, `result`, `tasks` and `failed`: prints backlogs and tasks.
//!
//! Invariant: only `result` prints stored bytes unchanged. Other text from producers and workers is escaped.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use api::sinew::v1 as pb;
use connect::{Failure, Format, Settings, grouped, terminal};
use jobs::cron::utc;
use jobs::keys::Group;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::service::Service;
use crate::job::status::short_duration;
use crate::quote::{counted, printable};
use crate::streams::Streams;

/// How much of a payload or a result `status` shows.
const EXCERPT_BYTES_MAX: usize = 200;
/// How many different errors it shows for a queue.
const ERRORS_SHOWN: usize = 3;

/// Runs `queue status` for a queue.
pub(super) async fn backlog(queue: &str, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let service = Service::new(settings);
    let backlog = service.backlog(queue).await?;
    // Only a member of 0.6 lacks the workers, and it cannot list tasks either.
    let has_errors = backlog.retrying + backlog.failed > 0 && backlog.workers.is_some();
    writeln!(streams.out, "{}", backlog_line(backlog, settings))?;
    if has_errors && settings.style.format != Format::Json {
        frequent_errors(&service, queue, streams).await?;
    }
    Ok(())
}

/// Prints the most frequent errors of the newest tasks that are retrying or have failed.
async fn frequent_errors(service: &Service, queue: &str, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let mut tasks = Vec::new();
    for state in ["retrying", "failed"] {
        let request = pb::ListTasksRequest {
            queue: queue.to_owned(),
            state: state.to_owned(),
            newest_first: true,
            ..Default::default()
        };
        tasks.extend(service.read(request).await?.tasks);
    }
    let mut by_error: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for task in &tasks {
        by_error.entry(first_line(task)).or_default().push(&task.id);
    }
    let mut errors: Vec<_> = by_error.into_iter().collect();
    errors.sort_by_key(|(_, ids)| Reverse(ids.len()));
    if !errors.is_empty() {
        writeln!(streams.out, "Most frequent errors of the last {}:", counted(tasks.len() as u64, "task"))?;
    }
    for (error, ids) in errors.iter().take(ERRORS_SHOWN) {
        writeln!(streams.out, "  {:>3}  {} (for example in {})", ids.len(), printable(error), printable(ids[0]))?;
    }
    let others: usize = errors.iter().skip(ERRORS_SHOWN).map(|(_, ids)| ids.len()).sum();
    if others > 0 {
        writeln!(streams.out, "  {others:>3}  others; see `sinew queue tasks`")?;
    }
    Ok(())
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
    let replaced = if task.replaced { "it runs again after this run" } else { "" };
    let details = [
        ("Key", task.key.clone()),
        ("Added", time(task.added_unix_ms)),
        ("Due", time(task.due_unix_ms)),
        ("Started", time(task.started_unix_ms)),
        ("Worker", task.worker.clone()),
        ("Replaced", replaced.to_owned()),
    ];
    for (title, text) in details.iter().filter(|(_, text)| !text.is_empty()) {
        writeln!(streams.out, "{title:<8} {}", printable(text))?;
    }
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

/// Runs `queue tasks` for a state, or for all if it is empty.
pub(super) async fn tasks(
    queue: &str,
    state: &str,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    if settings.style.format != Format::Json {
        writeln!(streams.err, "ID\tSTATE\tFAILURES\tADDED\tDUE\tSTARTED\tWORKER\tERROR")?;
    }
    let fields = |task: &pb::QueueTask| {
        let state = if task.retrying { "retrying" } else { &task.state };
        let times = [task.added_unix_ms, task.due_unix_ms, task.started_unix_ms].map(time);
        let head = [task.id.clone(), state.to_owned(), task.failures.to_string()];
        let all = head.into_iter().chain(times).chain([task.worker.clone(), first_line(task).to_owned()]);
        all.map(|field| if field.is_empty() { "-".to_owned() } else { field }).collect()
    };
    print_tasks(queue, state, &fields, settings, streams).await
}

/// Runs `queue failed`.
pub(super) async fn failed(queue: &str, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let fields = |task: &pb::QueueTask| vec![task.id.clone(), first_line(task).to_owned()];
    print_tasks(queue, Group::Failed.name(), &fields, settings, streams).await
}

async fn print_tasks(
    queue: &str,
    state: &str,
    fields: &dyn Fn(&pb::QueueTask) -> Vec<String>,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let service = Service::new(settings);
    let mut request = pb::ListTasksRequest { queue: queue.to_owned(), state: state.to_owned(), ..Default::default() };
    loop {
        let page = service.read(request.clone()).await?;
        for task in &page.tasks {
            if settings.style.format == Format::Json {
                writeln!(streams.out, "{}", task_json(queue, task))?;
            } else {
                writeln!(
                    streams.out,
                    "{}",
                    Vec::from_iter(fields(task).iter().map(|field| printable(field))).join("\t")
                )?;
            }
        }
        if page.next_page_token.is_empty() {
            return Ok(());
        }
        request.page_token = page.next_page_token;
    }
}

fn backlog_line(backlog: pb::QueueBacklog, settings: &Settings) -> String {
    let pb::QueueBacklog { queue, state, ready, delayed, retrying, running, failed, oldest_age_ms, workers } = backlog;
    if settings.style.format == Format::Json {
        let line = json!({
            "queue": queue, "state": state, "ready": ready, "delayed": delayed, "retrying": retrying,
            "running": running, "failed": failed, "oldest_age_ms": oldest_age_ms, "workers": workers,
        });
        return line.to_string();
    }
    let age = short_duration(Duration::from_millis(oldest_age_ms));
    let oldest = if ready == 0 { String::new() } else { format!(" (the oldest for {age})") };
    let retrying = if retrying == 0 { String::new() } else { format!(" ({} retrying)", grouped(retrying)) };
    let workers = workers.map_or_default(|workers| format!(", {}", counted(workers, "worker")));
    let [ready, delayed, running, failed] = [ready, delayed, running, failed].map(grouped);
    format!(
        "{queue}: {state}, {ready} ready{oldest}, {delayed} delayed{retrying}, {running} running, {failed} failed{workers}"
    )
}

/// A time to the second, or an empty text if it is unknown.
fn time(unix_ms: u64) -> String {
    if unix_ms == 0 { String::new() } else { utc(unix_ms - unix_ms % 1000) }
}

fn first_line(task: &pb::QueueTask) -> &str {
    task.error.lines().next().unwrap_or_default()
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
        "retrying": task.retrying,
        "replaced": task.replaced,
        "key": task.key,
        "added_unix_ms": task.added_unix_ms,
        "due_unix_ms": task.due_unix_ms,
        "started_unix_ms": task.started_unix_ms,
        "worker": task.worker,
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
