//! `job submit`: stores a list of tasks. No task runs until all of them are stored.
//!
//! Invariant: repeating the command resumes an interrupted submission. A different list or different rules under the
//! same name are rejected.

use api::etcdserverpb::StatusResponse;
use clap::Args;
use connect::{Failure, Format, Settings};
use jobs::job::{List, Loaded};
use jobs::{Job, JobRecord, JobState, LaneKeys, Rules, StoreResponse, Task, job, keys, lanes};

use super::connection::Connection;
use super::definition_flags::{RulesArgs, SourceArgs, tasks_from_keys};
use super::{lifecycle, now_ms};
use crate::streams::Streams;

/// Arguments of `job submit`.
#[derive(Debug, Args)]
#[command(after_help = "Each line of FILE is one task, written as a JSON object with these fields:
  target    key in the store that the task processes
  payload   input for the task
  key       optional label, used by --key-limit
  priority  optional number from 0 (highest) to 9 (lowest)

A task needs a target or a payload. As a shorthand, you can write \"text\" instead of {\"payload\":
\"text\"}. FILE can be encoded in UTF-8 or UTF-16, and can have Windows line endings. FILE can also
be a single-column CSV file with one task in each row.

Examples:
  sinew job submit words -f tasks.jsonl
  sinew job submit rollout --from-keys /machines/ --limit 10
  printf '\"a\"\\n\"b\"\\n' | sinew job submit letters -f -")]
pub(crate) struct SubmitArgs {
    /// Name of the job [default: derived from the file name or prefix]
    name: Option<String>,
    #[command(flatten)]
    source: SourceArgs,
    /// Split the tasks of a file into this many lanes, which can be stored in different partitions
    #[arg(long, default_value_t = 1, value_name = "COUNT", conflicts_with = "from_keys",
        value_parser = clap::value_parser!(u8).range(1..=16))]
    lanes: u8,
    #[command(flatten)]
    rules: RulesArgs,
}

/// Runs `job submit`.
pub(super) async fn run(arguments: &SubmitArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let connection = Connection::new(settings);
    let name = arguments.name()?;
    let tasks = match (&arguments.source.file, &arguments.source.from_keys) {
        (Some(file), _) => {
            let bytes = SourceArgs::bytes(file, streams)?;
            arguments.rules.read(&bytes, &file.display().to_string())?
        }
        (None, Some(prefix)) => tasks_from_keys(&connection, prefix).await?,
        (None, None) => return Err(Failure::Usage("specify the tasks with -f FILE or --from-keys PREFIX".to_owned())),
    };
    if let (true, Some(prefix)) = (tasks.is_empty(), &arguments.source.from_keys) {
        return Err(Failure::Request(format!("no key starts with {prefix:?}, and nothing was submitted")));
    }
    let list = List::of(&tasks);
    // Reject invalid rules before contacting the server.
    arguments.rules.rules(0)?;
    super::cluster_time::synchronize(&connection).await?;
    let now_ms = now_ms();
    let rules = arguments.rules.rules(now_ms)?;
    check(&connection, &rules, &list).await?;
    // Each lane needs a part of the limit.
    let lanes_max = rules.limit.map_or(lanes::LANES_MAX, |limit| limit as usize);
    let lanes = match &arguments.source.from_keys {
        Some(prefix) => lanes::beside(&name, prefix, &tasks, lanes_max),
        None if arguments.lanes > 1 && list.has_keys => {
            let reason = "tasks with a \"key\" must be in one lane; omit --lanes or remove the keys";
            return Err(Failure::Usage(reason.to_owned()));
        }
        None => lanes::spread(&name, list.count(), usize::from(arguments.lanes).min(lanes_max)),
    };
    let job = Job::new(lanes, rules, now_ms).with(&list);
    let known = create(&connection, &name, &job).await?;
    let is_loading = known.job.state == JobState::Loading;
    if is_loading {
        load(&connection, &known, &tasks).await?;
    } else {
        writeln!(streams.err, "{name} was already submitted and is {}; nothing was added", known.job.state)?;
    }
    if settings.style.format == Format::Json {
        writeln!(streams.out, "{}", serde_json::json!({"job": name, "total": tasks.len(), "added": is_loading}))?;
    } else {
        writeln!(streams.out, "{name}: {} tasks", tasks.len())?;
    }
    Ok(())
}

impl SubmitArgs {
    fn name(&self) -> Result<String, Failure> {
        let found = self.name.clone().or_else(|| {
            let stem = self.source.file.as_ref().and_then(|file| file.file_stem()?.to_str().map(str::to_owned));
            let prefix = self.source.from_keys.as_ref();
            let last = prefix.and_then(|prefix| prefix.trim_end_matches('/').rsplit('/').next().map(str::to_owned));
            stem.filter(|stem| stem != "-").or(last)
        });
        let name = found.ok_or_else(|| Failure::Usage("the job needs a name: sinew job submit NAME ...".to_owned()))?;
        keys::check_name(&name).map_err(Failure::Usage)?;
        Ok(name)
    }
}

/// Rejects a job that depends on a nonexistent job, or that would use too much of the storage quota.
pub(super) async fn check(connection: &Connection, rules: &Rules, list: &List) -> Result<(), Failure> {
    for other in &rules.after {
        lifecycle::job(connection, other).await?;
    }
    let StatusResponse { db_size, db_size_quota, .. } = connection.client.status().await?;
    // Older versions of etcd do not report their quota.
    let [stored, quota] = [db_size, db_size_quota].map(|bytes| u64::try_from(bytes).unwrap_or(0));
    list.check_space(0, stored, quota).map_err(Failure::Request)
}

/// Creates the job, or finds the one that an earlier attempt created.
async fn create(connection: &Connection, name: &str, job: &Job) -> Result<JobRecord, Failure> {
    if connection.get(keys::schedule(name)).await?.is_some() {
        return Err(Failure::Request(keys::name_taken(name, "schedule")));
    }
    connection.send_with_retry(&job::create_distinct(name, job, super::cluster_time::layout())).await?;
    let known = lifecycle::job(connection, name).await?;
    let has_lanes = (&known.job.lane, &known.job.more_lanes) == (&job.lane, &job.more_lanes);
    let other = match known.job.list == job.list {
        true if has_lanes && known.job.has_rules_of(job) => return Ok(known),
        true => "rules",
        false => "tasks",
    };
    Err(Failure::Request(format!(
        "a job {name:?} with different {other} already exists and is {}; choose another name, or run `sinew job \
         remove {name}` after it has ended",
        known.job.state
    )))
}

/// Writes the missing tasks and starts the job.
pub(super) async fn load(connection: &Connection, known: &JobRecord, tasks: &[Task]) -> Result<(), Failure> {
    for (place, range) in known.lanes() {
        let mut at = loaded(connection, &place, range.start).await?;
        while let Some(rest) = tasks.get(at.next as usize..range.end as usize).filter(|rest| !rest.is_empty()) {
            let chunk = &rest[..job::chunk(rest)];
            match connection.send(&job::load(&place, &at, chunk, None)).await {
                StoreResponse::Done(revision, result) if result.succeeded => {
                    at.next += u32::try_from(chunk.len()).expect("a chunk is small");
                    at.changed = revision;
                }
                StoreResponse::Refused(reason) | StoreResponse::Full(reason) => return Err(Failure::Request(reason)),
                // Another client is loading the same job, or the response was lost.
                StoreResponse::Done(..) | StoreResponse::Unknown => {
                    at = loaded(connection, &place, range.start).await?
                }
            }
        }
    }
    lifecycle::change_if(connection, known.name.as_str(), JobState::Loading, |known| job::loaded(known, now_ms())).await
}

/// Reads the loading progress of a lane.
async fn loaded(connection: &Connection, place: &LaneKeys, from: u32) -> Result<Loaded, Failure> {
    let found = connection.get(place.load()).await?;
    Loaded::read(found.as_ref(), from).map_err(|damaged| Failure::Request(damaged.to_string()))
}
