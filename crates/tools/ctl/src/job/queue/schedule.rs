//! `queue schedule`: the schedules that add tasks to a queue.

use std::ffi::OsString;

use api::sinew::v1 as pb;
use clap::{ArgGroup, Args};
use connect::{Failure, Format, Settings};
use jiff::SignedDuration;
use jobs::cron::utc;
use serde_json::json;

use super::manage::positive_ms;
use super::service::Service;
use super::tasks::payload_of;
use crate::quote::counted;
use crate::streams::Streams;

/// Arguments of `queue schedule`.
#[derive(Debug, Args)]
#[command(after_help = "\
Without --cron, --every or --remove, it lists the schedules. Each time adds at most one task, with the
ID NAME-TIME. Of the times that an outage has missed, only the last one gets a task.

Examples:
  sinew queue schedule reports daily --cron '30 2 * * *' --zone Europe/Berlin
  sinew queue schedule reports sweep '{\"kind\": \"sweep\"}' --every 10s
  sinew queue schedule reports daily --remove")]
#[command(group(ArgGroup::new("times").args(["cron", "every"]).requires("name").conflicts_with("remove")))]
pub(super) struct ScheduleArgs {
    /// Name of the queue, which must exist
    queue: String,
    /// Name of the schedule
    name: Option<String>,
    /// Input for the worker, or - for standard input [default: empty]
    #[arg(requires = "times")]
    payload: Option<OsString>,
    /// Cron expression, as for `sinew job schedule`
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// Time zone of the cron expression [default: UTC]
    #[arg(long, requires = "cron")]
    zone: Option<String>,
    /// Interval in whole seconds, counted from 1970
    #[arg(long, value_name = "DURATION", value_parser = positive_ms)]
    every: Option<u64>,
    /// Remove the schedule; its tasks stay
    #[arg(long, requires = "name")]
    remove: bool,
}

/// Runs `queue schedule`.
pub(super) async fn run(
    arguments: &ScheduleArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let service = Service::new(settings);
    let is_json = settings.style.format == Format::Json;
    let queue = arguments.queue.clone();
    let missing = |name| Failure::Request(format!("the queue {:?} has no schedule {name:?}", arguments.queue));
    let schedules = match &arguments.name {
        Some(name) if arguments.remove => {
            let request = pb::RemoveScheduleRequest { queue: queue.clone(), name: name.clone() };
            return match service.write(request, "repeat the command").await?.removed {
                true if is_json => {
                    Ok(writeln!(streams.out, "{}", json!({"queue": queue, "schedule": name, "removed": true}))?)
                }
                true => Ok(writeln!(streams.out, "{name}: removed")?),
                false => Err(missing(name)),
            };
        }
        Some(name) if arguments.cron.is_some() || arguments.every.is_some() => {
            let request = pb::SetScheduleRequest {
                queue,
                name: name.clone(),
                payload: payload_of(Some(arguments.payload.as_deref().unwrap_or_default()), streams)?,
                cron: arguments.cron.clone().unwrap_or_default(),
                zone: arguments.zone.clone().unwrap_or_default(),
                every_ms: arguments.every.unwrap_or_default(),
            };
            vec![service.read(request).await?]
        }
        only => {
            let mut all = service.read(pb::ListSchedulesRequest { queue }).await?.schedules;
            all.retain(|schedule| only.as_ref().is_none_or(|name| *name == schedule.name));
            match only {
                Some(name) if all.is_empty() => return Err(missing(name)),
                None if all.is_empty() && !is_json => writeln!(streams.err, "{} has no schedules", arguments.queue)?,
                _ => {}
            }
            all
        }
    };
    for schedule in schedules {
        writeln!(streams.out, "{}", line(&arguments.queue, schedule, is_json))?;
    }
    Ok(())
}

fn line(queue: &str, schedule: pb::QueueSchedule, is_json: bool) -> String {
    let pb::QueueSchedule { name, cron, zone, every_ms, next_unix_ms, skipped } = schedule;
    let next = utc(next_unix_ms);
    if is_json {
        let line = json!({
            "queue": queue, "schedule": name, "cron": cron, "zone": zone, "every_ms": every_ms, "next": next,
            "skipped": skipped,
        });
        return line.to_string();
    }
    let times = match every_ms {
        0 => format!("{cron} in {zone}"),
        _ => format!("every {:#}", SignedDuration::from_millis(every_ms.cast_signed())),
    };
    format!("{name}: {times}; next at {next}, {} skipped", counted(skipped, "time"))
}
