//! The flags that define a job, shared by `submit` and `schedule`.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::Revision;
use clap::Args;
use connect::Failure;
use connect::flags::{duration, list_item};
use jobs::{Rules, Task, keys, txn};
use mvcc::RangeRequest;

use super::connection::Connection;
use crate::streams::Streams;

/// The maximum size of a task file.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// The size of one read from a task file.
const CHUNK_BYTES: u64 = 1 << 20;
/// The number of keys per range request.
const PAGE: i64 = 10_000;

/// Where the tasks come from.
#[derive(Debug, Args)]
#[group(id = "source", required = false, multiple = false)]
pub(super) struct SourceArgs {
    /// Read tasks from this file, one JSON value per line; `-` for standard input
    #[arg(long, short = 'f', value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// Create one task for each key with this prefix
    #[arg(long, value_name = "PREFIX")]
    pub(super) from_keys: Option<String>,
}

/// The rules of a job.
#[derive(Debug, Args)]
pub(super) struct RulesArgs {
    /// Maximum number of attempts per task; use 1 if running a task twice is worse than not running it
    #[arg(long, default_value_t = 5, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1000))]
    tries: u32,
    /// Delay before the first retry; doubles with each retry, up to 5 minutes
    #[arg(long, default_value = "1s", value_name = "DURATION", value_parser = duration)]
    pause: Duration,
    /// Time limit for one attempt
    #[arg(long, default_value = "15m", value_name = "DURATION", value_parser = duration)]
    timeout: Duration,
    /// Cancel the job after this time
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    deadline: Option<Duration>,
    /// Maximum number of tasks that run concurrently
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: Option<u32>,
    /// Maximum number of concurrent tasks that have the same value in their "key" field
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    key_limit: u32,
    /// Weight of the job on workers that serve several jobs: share 20 gets twice the worker time of share 10
    #[arg(long, default_value_t = 10, value_name = "SHARE", value_parser = clap::value_parser!(u32).range(1..=100))]
    share: u32,
    /// How long to retain the job after it ends
    #[arg(long, default_value = "168h", value_name = "DURATION", value_parser = duration)]
    keep: Duration,
    /// Start after these jobs have ended with all their tasks committed
    #[arg(long, value_name = "JOB,...", value_delimiter = ',', value_parser = list_item())]
    #[arg(conflicts_with = "after_any")]
    after: Vec<String>,
    /// Start after all of these jobs have ended, even if they failed
    #[arg(long, value_name = "JOB,...", value_delimiter = ',', value_parser = list_item())]
    after_any: Vec<String>,
    /// Maximum size of a task's payload
    #[arg(long, default_value_t = 65_536, value_name = "BYTES", value_parser = connect::flags::size_in(1..=1_000_000_u32))]
    task_bytes: u32,
}

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX / 4).min(u64::MAX / 4)
}

impl RulesArgs {
    /// Validates the rules. The deadline is relative to `now_ms`, so it is a duration if that is 0.
    pub(super) fn rules(&self, now_ms: u64) -> Result<Rules, Failure> {
        if self.timeout.is_zero() || self.deadline.is_some_and(|deadline| deadline.is_zero()) {
            return Err(Failure::Usage("--timeout and --deadline must be greater than zero".to_owned()));
        }
        let after_any = !self.after_any.is_empty();
        let after = if after_any { &self.after_any } else { &self.after };
        let rules = Rules {
            tries: self.tries,
            pause_ms: ms(self.pause).max(1),
            timeout_ms: ms(self.timeout),
            deadline_ms: self.deadline.map(|deadline| now_ms + ms(deadline)),
            limit: self.limit,
            key_limit: self.key_limit,
            keep_ms: ms(self.keep),
            after: after.clone(),
            after_any,
            share: self.share,
        };
        rules.check().map_err(Failure::Usage)?;
        Ok(rules)
    }

    /// Parses a task file. `from` names it in error messages.
    pub(super) fn read(&self, bytes: &[u8], from: &str) -> Result<Vec<Task>, Failure> {
        read_tasks(bytes, self.task_bytes as usize, from)
    }
}

/// Parses a task file whose payloads may have `payload_max` bytes.
pub(super) fn read_tasks(bytes: &[u8], payload_max: usize, from: &str) -> Result<Vec<Task>, Failure> {
    let tasks = jobs::input::read(bytes, payload_max).map_err(|errors| {
        let errors = errors.join("\n  ");
        Failure::Usage(format!("{from} is not a valid task list, and nothing was submitted:\n  {errors}"))
    })?;
    if tasks.is_empty() {
        return Err(Failure::Usage(format!("{from} has no tasks, and nothing was submitted")));
    }
    Ok(tasks)
}

impl SourceArgs {
    /// Reads a task file, or standard input for `-`.
    pub(super) fn bytes(path: &Path, streams: &mut Streams<'_>) -> Result<Vec<u8>, Failure> {
        let cannot = |error: std::io::Error| Failure::Request(format!("cannot read {}: {error}", path.display()));
        let too_large =
            || Failure::Request(format!("{} is larger than 1 GiB; split it into several jobs", path.display()));
        let mut file;
        let input: &mut dyn Read = if path == Path::new("-") {
            &mut *streams.input
        } else {
            file = std::fs::File::open(path).map_err(cannot)?;
            if file.metadata().map_err(cannot)?.len() > FILE_BYTES_MAX {
                return Err(too_large());
            }
            &mut file
        };
        // One growing buffer would need three times the limit before it is exceeded.
        let mut chunks: Vec<Vec<u8>> = Vec::new();
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
            let count = (&mut *input).take(CHUNK_BYTES).read_to_end(&mut chunk).map_err(cannot)? as u64;
            if chunks.len() as u64 * CHUNK_BYTES + count > FILE_BYTES_MAX {
                return Err(too_large());
            }
            chunks.push(chunk);
            // A terminal reports the end of its input only once.
            if count < CHUNK_BYTES {
                return Ok(chunks.concat());
            }
        }
    }
}

/// Creates a task for each key with this prefix.
pub(super) async fn tasks_from_keys(connection: &Connection, prefix: &str) -> Result<Vec<Task>, Failure> {
    keys::check_prefix(prefix).map_err(Failure::Usage)?;
    let mut tasks = Vec::new();
    let request = RangeRequest { keys_only: true, limit: PAGE, ..txn::first_of(prefix.to_owned().into(), 0) };
    connection
        .pages(request, |kv| {
            let target = String::from_utf8(kv.key.to_vec()).map_err(|_| {
                let key = kv.key.escape_ascii();
                Failure::Request(format!(
                    "the key {key} is not UTF-8, so it cannot be the target of a task; nothing was submitted"
                ))
            })?;
            jobs::input::check_count(tasks.len() + 1).map_err(Failure::Usage)?;
            tasks.push(Task { target: Some(target), ..Task::default() });
            Ok(())
        })
        .await
        .map(|_: Revision| ())?;
    Ok(tasks)
}
