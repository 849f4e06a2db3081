//! The schedules of queues, which add a task at each planned time.
//!
//! Invariant: schedule `S` of the queue `Q` is the [schedule] `Q:S`, so only its key decides where its
//! tasks go. A task is added in the transaction that marks its time as handled.

use std::num::NonZeroU64;

use mvcc::{Op, Txn};

use super::addition::Addition;
use super::definition::{self, DURATION_MS_MAX, Refusal, require_version_7};
use crate::cron::{self, Cron};
use crate::layout::Layout;
use crate::record::JobRecord;
use crate::schedule::{self, Planned, Schedule};
use crate::{keys, txn};

/// The most schedules of one queue.
pub const SCHEDULES_MAX: usize = 256;
/// The largest payload of a schedule.
const PAYLOAD_BYTES_MAX: usize = 64 * 1024;
const SECOND_MS: u64 = 1000;

/// The name under which a schedule of a queue is stored.
///
/// # Errors
/// The schedule's name is invalid.
pub fn stored_name(queue: &str, name: &str) -> Result<String, Refusal> {
    keys::check_name(name).map_err(Refusal::Invalid)?;
    Ok(format!("{queue}:{name}"))
}

/// The queue of a stored schedule and its name there, unless it starts jobs.
#[must_use]
pub fn split_name(stored: &str) -> Option<(&str, &str)> {
    stored.split_once(':')
}

/// A schedule with either a cron expression and its zone, which is UTC if it is empty, or an interval.
///
/// # Errors
/// It has both or neither, or one is invalid.
pub fn define(cron: &str, zone: &str, every_ms: u64) -> Result<Schedule, Refusal> {
    let invalid = |reason: &str| Err(Refusal::Invalid(reason.to_owned()));
    match NonZeroU64::new(every_ms) {
        Some(_) if !cron.is_empty() || !zone.is_empty() => invalid("an interval excludes a cron expression and a zone"),
        Some(_) if !every_ms.is_multiple_of(SECOND_MS) || every_ms > DURATION_MS_MAX => {
            invalid("the interval of a schedule is a whole number of seconds, and at most ten years")
        }
        Some(_) => Ok(Schedule { every_ms: NonZeroU64::new(every_ms), ..Schedule::default() }),
        None if cron.is_empty() => invalid("a schedule needs a cron expression or an interval"),
        None => {
            let cron = cron::normalize(cron).map_err(Refusal::Invalid)?;
            let zone = if zone.is_empty() { "UTC" } else { zone };
            Cron::read(&cron, zone).map_err(Refusal::Invalid)?;
            Ok(Schedule { cron, zone: zone.to_owned(), ..Schedule::default() })
        }
    }
}

/// Creates or changes a schedule, unless the definition of the queue has changed: that may be its removal.
///
/// # Errors
/// The name or the payload is invalid, or the job accepts no task.
pub fn save(
    record: &JobRecord,
    name: &str,
    schedule: &Schedule,
    payload: &[u8],
    layout: Layout,
) -> Result<Txn, Refusal> {
    definition::check(record)?;
    require_version_7(layout, "the schedule of a queue")?;
    if payload.len() > PAYLOAD_BYTES_MAX {
        let reason = format!("the payload of a schedule has at most {PAYLOAD_BYTES_MAX} bytes, not {}", payload.len());
        return Err(Refusal::Invalid(reason));
    }
    let save = schedule::save(&stored_name(&record.name, name)?, schedule, payload);
    Ok(Txn { compares: vec![is_unchanged(record)], ..txn::always(vec![Op::Txn(save)]) })
}

/// The next step of a schedule of this queue, if a planned time is due. Of several, only the last one gets a task.
///
/// # Errors
/// The schedule is invalid, or the job accepts no task.
pub fn tick(planned: &Planned, record: &JobRecord, now_ms: u64) -> Result<Option<Txn>, String> {
    let name = split_name(&planned.name).map_or("", |(_, name)| name);
    planned.step(false, now_ms, &|due| {
        let mut step = planned.handle(due, !due.counts);
        if due.counts {
            let id = format!("{name}-{}", cron::utc(due.time_ms).replace(['-', ':'], ""));
            let task = Addition { id, payload: planned.tasks.clone(), ..Addition::default() };
            let add = task.step(record, Layout::Version7, now_ms).map_err(|refusal| refusal.to_string())?;
            step.compares.push(is_unchanged(record));
            // A task that has the ID already stands for this time.
            step.success.push(Op::Txn(Txn { failure: Vec::new(), ..add }));
        }
        Ok(step)
    })
}

fn is_unchanged(record: &JobRecord) -> mvcc::Compare {
    txn::is_changed_at(keys::job(&record.name), record.changed)
}
