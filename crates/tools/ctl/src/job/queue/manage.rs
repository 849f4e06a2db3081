//! `queue create`, `pause`, `resume`, `retry --failed` and `remove`: operations on a whole queue.
//!
//! Invariant: a change is an ordinary transaction, as for a job, so that `--fence` guards it. The leader completes it.

use std::time::Duration;

use api::sinew::v1 as pb;
use clap::Args;
use connect::{Failure, Format, Settings};
use jiff::SignedDuration;
use jobs::Control;
use serde_json::json;
use tokio::time::sleep;

use super::service::{Service, duration_ms};
use crate::job::cluster_time::now_ms;
use crate::job::connection::Connection;
use crate::job::lifecycle;
use crate::streams::Streams;

/// How often a queue is read while the leader completes a change.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `queue create`.
#[derive(Debug, Args)]
#[command(after_help = "An existing queue keeps the settings that are not given. Prints all settings.")]
pub(super) struct CreateArgs {
    /// Name of the queue
    queue: String,
    /// Maximum number of attempts per task [default: 25]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1000))]
    tries: Option<u32>,
    /// Delay before the first retry; doubles with each retry, up to 6 hours [default: 1s]
    #[arg(long, value_name = "DURATION", value_parser = positive_ms)]
    pause: Option<u64>,
    /// Time limit for one attempt [default: 15m]
    #[arg(long, value_name = "DURATION", value_parser = positive_ms)]
    timeout: Option<u64>,
    /// How long to retain a committed or cancelled task [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = positive_ms)]
    keep: Option<u64>,
    /// Refuse new tasks while about this many are ready, delayed or failed [default: 1000000]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    capacity: Option<u64>,
    /// Number of lanes, which can be stored in different partitions; can change only while the queue has no task
    /// [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=16))]
    lanes: Option<u32>,
    /// Maximum number of tasks that run at a time, across all workers; 0 means any number [default: 0]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(0..=10_000))]
    limit: Option<u32>,
}

/// Runs `queue create`.
pub(super) async fn create(
    arguments: &CreateArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let queue = &arguments.queue;
    let requested = pb::QueueSettings {
        tries: arguments.tries.unwrap_or_default(),
        pause_ms: arguments.pause.unwrap_or_default(),
        timeout_ms: arguments.timeout.unwrap_or_default(),
        keep_ms: arguments.keep.unwrap_or_default(),
        capacity: arguments.capacity.unwrap_or_default(),
        lanes: arguments.lanes.unwrap_or_default(),
        limit: arguments.limit,
    };
    let current = Service::new(settings).open(queue, requested).await?;
    let pb::QueueSettings { tries, pause_ms, timeout_ms, keep_ms, capacity, lanes, limit } = current;
    let limit = limit.unwrap_or(0);
    if settings.style.format == Format::Json {
        let line = json!({
            "queue": queue, "tries": tries, "pause_ms": pause_ms, "timeout_ms": timeout_ms, "keep_ms": keep_ms,
            "capacity": capacity, "lanes": lanes, "limit": limit,
        });
        return Ok(writeln!(streams.out, "{line}")?);
    }
    let [pause, timeout, keep] =
        [pause_ms, timeout_ms, keep_ms].map(|ms| SignedDuration::from_millis(ms.cast_signed()));
    let times = format!("pause {pause:#}, timeout {timeout:#}, keep {keep:#}");
    let limit = if limit > 0 { format!(", limit {limit}") } else { String::new() };
    Ok(writeln!(streams.out, "{queue}: tries {tries}, {times}, capacity {capacity}, lanes {lanes}{limit}")?)
}

/// Applies `control`, waits until it is complete, and prints the state of the queue.
pub(super) async fn change(
    queue: &str,
    control: &Control,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let service = Service::new(settings);
    // This refuses a job, and a server without queues.
    service.backlog(queue).await?;
    let connection = Connection::new(settings);
    lifecycle::change(&connection, queue, |known| control.step(known, now_ms()).map_err(Failure::Request)).await?;
    let unconfirmed = |failure: Failure| {
        failure.map_text(|text| text + "; the change was accepted, and the cluster will complete it")
    };
    let state = loop {
        match service.find(queue).await.map_err(unconfirmed)? {
            Some(found) if matches!(found.state.as_str(), "retrying" | "removing") => sleep(POLL_INTERVAL).await,
            // After a removal, a restarted worker may have created the queue again.
            Some(found) if !matches!(control, Control::Remove) => break found.state,
            _ => break "removed".to_owned(),
        }
    };
    if settings.style.format == Format::Json {
        writeln!(streams.out, "{}", json!({"queue": queue, "state": state}))?;
    } else if matches!(control, Control::Retry { .. }) {
        writeln!(streams.out, "{queue}: its failed tasks are ready again, and it is {state}")?;
    } else {
        writeln!(streams.out, "{queue}: {state}")?;
    }
    Ok(())
}

pub(super) fn positive_ms(text: &str) -> Result<u64, String> {
    match duration_ms(text)? {
        0 => Err("must be greater than zero".to_owned()),
        ms => Ok(ms),
    }
}
