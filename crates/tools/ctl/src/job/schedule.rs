//! `job schedule`: jobs that the server starts at scheduled times.

use clap::{ArgGroup, Args, ValueEnum};
use connect::{Failure, Format, Settings};
use jobs::cron::{self, Cron};
use jobs::job::List;
use jobs::schedule::{self, Missed, Overlap, Planned, Schedule};
use jobs::times::Times;
use jobs::{keys, txn};
use mvcc::RangeRequest;

use super::connection::Connection;
use super::definition_flags::{RulesArgs, SourceArgs, tasks_from_keys};
use super::{now_ms, submit};
use crate::streams::Streams;

/// The maximum size of a schedule's tasks, which are copied into each job.
const TASKS_BYTES_MAX: usize = 256 * 1024;
/// The number of upcoming times to print.
const TIMES_SHOWN: usize = 5;

/// Arguments of `job schedule`.
#[derive(Debug, Args)]
#[command(after_help = "Without NAME, lists the schedules. The server starts at most one job for each scheduled time.

Examples:
  sinew job schedule nightly --cron '30 2 * * *' --zone Europe/Berlin -f tasks.jsonl
  sinew job schedule hourly --cron @hourly --from-keys /machines/ --overlap wait
  sinew job work nightly -- ./backup
  sinew job schedule nightly --remove")]
#[command(group(ArgGroup::new("definition").multiple(true).requires("cron").conflicts_with("remove").args([
    "zone", "missed", "overlap", "file", "from_keys", "tries", "pause", "timeout", "deadline", "limit", "key_limit",
    "share", "keep", "after", "after_any", "task_bytes",
])))]
pub(crate) struct ScheduleArgs {
    /// Name of the schedule; its jobs are named NAME-TIME
    name: Option<String>,
    /// Cron expression (minute, hour, day, month, weekday), or @hourly, @daily, @weekly or @monthly
    #[arg(long, value_name = "EXPRESSION", requires = "name", requires = "source")]
    cron: Option<String>,
    /// Time zone of the cron expression
    #[arg(long, default_value = "UTC")]
    zone: String,
    /// How to handle scheduled times that were missed while no server was running
    #[arg(long, value_enum, default_value_t = MissedArg::Last)]
    missed: MissedArg,
    /// What to do if the previous job is still running [default: skip, or wait if --missed is all]
    #[arg(long, value_enum)]
    overlap: Option<OverlapArg>,
    /// Remove the schedule, but keep its jobs
    #[arg(long, requires = "name", conflicts_with = "cron")]
    remove: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    rules: RulesArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum MissedArg {
    /// Start one job, for the latest missed time
    Last,
    /// Start a job for each missed time, up to 100
    All,
    /// Skip all missed times
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OverlapArg {
    /// Skip the new job
    Skip,
    /// Start the new job when the previous one has ended
    Wait,
    /// Cancel the previous job, then start the new one
    Replace,
    /// Run both jobs
    Allow,
}

/// Runs `job schedule`.
pub(super) async fn run(
    arguments: &ScheduleArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let connection = Connection::new(settings);
    let is_json = settings.style.format == Format::Json;
    let Some(name) = &arguments.name else { return list(&connection, None, is_json, streams).await };
    keys::check_name(name).map_err(Failure::Usage)?;
    if arguments.remove {
        let (_, result) = connection.send_with_retry(&schedule::remove(name)).await?;
        return match result.succeeded {
            true if is_json => Ok(writeln!(streams.out, "{}", serde_json::json!({"schedule": name, "removed": true}))?),
            true => Ok(writeln!(streams.out, "{name}: removed")?),
            false => Err(Failure::Request(format!("there is no schedule {name:?}"))),
        };
    }
    let Some(plan) = &arguments.cron else { return list(&connection, Some(name), is_json, streams).await };
    if name.len() + cron::stamp(0).len() >= keys::NAME_MAX {
        return Err(Failure::Usage(format!("{name:?} is too long: the names of its jobs also include the time")));
    }
    let plan = cron::normalize(plan).map_err(Failure::Usage)?;
    Cron::read(&plan, &arguments.zone).map_err(Failure::Usage)?;
    let overlap = arguments.overlap()?;
    let (tasks, text) = match &arguments.source.file {
        Some(file) => {
            let bytes = SourceArgs::bytes(file, streams)?;
            let tasks = arguments.rules.read(&bytes, &file.display().to_string())?;
            (tasks, jobs::input::text(&bytes).map_err(Failure::Usage)?)
        }
        None => (
            tasks_from_keys(&connection, arguments.source.from_keys.as_deref().unwrap_or_default()).await?,
            String::new(),
        ),
    };
    if text.len() > TASKS_BYTES_MAX {
        let kib = TASKS_BYTES_MAX / 1024;
        return Err(Failure::Usage(format!(
            "a schedule can have at most {kib} KiB of tasks; use --from-keys for more"
        )));
    }
    let schedule = Schedule {
        cron: plan,
        zone: arguments.zone.clone(),
        every_ms: None,
        missed: match arguments.missed {
            MissedArg::Last => Missed::Last,
            MissedArg::All => Missed::All,
            MissedArg::None => Missed::None,
        },
        overlap,
        // The deadline is relative to the creation of each job.
        rules: arguments.rules.rules(0)?,
        from_keys: arguments.source.from_keys.clone(),
    };
    if matches!(overlap, Overlap::Wait | Overlap::Replace)
        && !schedule.rules.after.is_empty()
        && !schedule.rules.after_any
    {
        let reason = "--after requires --overlap skip or allow; with wait or replace, use --after-any";
        return Err(Failure::Usage(reason.to_owned()));
    }
    if !super::cluster_time::synchronize(&connection).await? {
        let reason = "this server does not support schedules, which require Sinew; nothing was written";
        return Err(Failure::Request(reason.to_owned()));
    }
    if let Some(other) = connection.get(keys::job(name)).await? {
        let is_queue = jobs::JobRecord::read(&other).is_ok_and(|other| other.job.is_queue());
        return Err(Failure::Request(keys::name_taken(name, if is_queue { "queue" } else { "job" })));
    }
    submit::check(&connection, &schedule.rules, &List::of(&tasks)).await?;
    connection.send_with_retry(&schedule::save(name, &schedule, text.as_bytes())).await?;
    list(&connection, Some(name), is_json, streams).await
}

impl ScheduleArgs {
    fn overlap(&self) -> Result<Overlap, Failure> {
        match (self.overlap, self.missed == MissedArg::All) {
            (Some(OverlapArg::Skip | OverlapArg::Replace), true) => Err(Failure::Usage(
                "--missed all starts a job for every scheduled time; use --overlap wait or allow".to_owned(),
            )),
            (Some(OverlapArg::Wait), _) | (None, true) => Ok(Overlap::Wait),
            (Some(OverlapArg::Skip) | None, false) => Ok(Overlap::Skip),
            (Some(OverlapArg::Replace), false) => Ok(Overlap::Replace),
            (Some(OverlapArg::Allow), _) => Ok(Overlap::Allow),
        }
    }
}

/// Shows schedules with their next times.
async fn list(
    connection: &Connection,
    only: Option<&String>,
    is_json: bool,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let mut kvs = Vec::new();
    let request = RangeRequest { limit: 100, ..txn::first_of(keys::schedules(), 0) };
    connection
        .pages(request, |kv| {
            kvs.push(kv);
            Ok(())
        })
        .await?;
    let (planned, damaged) = schedule::read(&kvs);
    for damaged in damaged {
        writeln!(streams.err, "{damaged}")?;
    }
    let mut shown: Vec<_> = planned.iter().filter(|planned| only.is_none_or(|only| *only == planned.name)).collect();
    shown.retain(|planned| jobs::queue::periodic::split_name(&planned.name).is_none());
    shown.sort_by(|one, other| one.name.cmp(&other.name));
    match (only, shown.is_empty()) {
        (Some(name), true) => return Err(Failure::Request(format!("there is no schedule {name:?}"))),
        (None, true) if !is_json => writeln!(streams.err, "there are no schedules")?,
        _ => {}
    }
    shown.into_iter().try_for_each(|planned| show(planned, is_json, streams))
}

fn show(planned: &Planned, is_json: bool, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let Schedule { cron: plan, zone, .. } = &planned.schedule;
    let cron = Cron::read(plan, zone).map_err(Failure::Request)?;
    let all = Times::Cron(cron.clone());
    let times = std::iter::successors(planned.upcoming(&all, now_ms()), |&time| planned.last.next(&all, time));
    let times = times.take(TIMES_SHOWN);
    if is_json {
        let line = serde_json::json!({
            "schedule": planned.name,
            "cron": plan,
            "zone": zone,
            "missed": planned.schedule.missed,
            "overlap": planned.schedule.overlap,
            "skipped": planned.last.skipped,
            "running": planned.running,
            "next": times.map(cron::utc).collect::<Vec<_>>(),
        });
        return Ok(writeln!(streams.out, "{line}")?);
    }
    writeln!(streams.out, "{}: {plan} in {zone}; {} times left out so far", planned.name, planned.last.skipped)?;
    if let Some(job) = &planned.running {
        writeln!(streams.out, "  running  {job}")?;
    }
    for time in times {
        writeln!(streams.out, "  {}  {}", cron::utc(time), cron.local(time))?;
    }
    Ok(())
}
