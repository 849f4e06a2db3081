//! Writes the tasks of a job that a schedule has created.
//!
//! Invariant: all tasks of a job come from one list, whichever leaders write them. A job that can never be loaded is
//! cancelled with the reason, because it would otherwise block its schedule.
//!
//! This runs as root on definitions that users write. Its only read outside `sinew-jobs/`, of the keys from which a
//! schedule creates tasks, must pass [`check_listing`].

use base::Revision;
use bytes::Bytes;
use jobs::job::{List, Loaded};
use jobs::{Clock, JobRecord, JobState, Task, input, job, keys, schedule, txn};
use member::clock;
use member::errors::{Denial, Error};
use mvcc::{KeyValue, RangeRequest, Reject, Right, User};
use tracing::{info, warn};

use crate::client::Client;
use crate::{get, lookup, range};

/// The maximum size of a scheduled task. The task file was checked when the schedule was created.
const TASK_BYTES_MAX: usize = 1_000_000;
/// With authentication enabled, schedules may list the keys that this role may read.
const SCHEDULES_ROLE: &str = "sinew-schedules";

/// Loads a scheduled job, resuming where an earlier leader stopped.
pub(crate) async fn load(client: &Client, name: &str, time: Clock) -> Result<(), Error> {
    let Some(mut record) = lookup(client, name).await? else { return Ok(()) };
    let (JobState::Loading, Some(schedule)) = (record.job.state, record.job.schedule.clone()) else { return Ok(()) };
    let step = match write(client, &record, &schedule).await {
        Ok(list) => {
            info!(job = name, tasks = list.count(), "a schedule created a job");
            record.job = record.job.with(&list);
            job::loaded(&record, time.now_ms(clock::now()))
        }
        Err(error) => {
            let reason = cancel_reason(&error).ok_or(error)?;
            warn!(job = name, reason, "a scheduled job cannot be loaded, and is cancelled");
            let progress = get(client, record.lane_of(0).load()).await?;
            record.job.tasks = Loaded::read(progress.as_ref(), 0).map_or(0, |loaded| loaded.next);
            job::cancel(&record, &reason, false, time.now_ms(clock::now()))
        }
    };
    client.txn(step).await.map(drop)
}

/// Why the job is cancelled after this error; `None` if a retry may succeed.
fn cancel_reason(error: &Error) -> Option<String> {
    match error {
        Error::Denied(Denial::Precondition(reason)) => Some(reason.to_string()),
        Error::Denied(Denial::Invalid(_)) | Error::Rejected(Reject::KeyTooLong | Reject::TooManyOperations) => {
            Some(format!("its tasks cannot be written ({error})"))
        }
        Error::Denied(Denial::ResponseTooLarge) | Error::Rejected(Reject::TooMuchToRead) => {
            Some("its prefix has more keys than fit into one response: use schedules with longer prefixes".to_owned())
        }
        _ => None,
    }
}

/// Writes the tasks that are not stored yet, and returns the summary of all.
async fn write(client: &Client, record: &JobRecord, schedule: &str) -> Result<List, Error> {
    // At the job's create revision, every leader finds the same tasks.
    let (tasks, is_original) = match tasks(client, schedule, record.created).await {
        Err(Error::Rejected(Reject::Compacted)) => (tasks(client, schedule, Revision(0)).await?, false),
        original => (original?, true),
    };
    let list = List::of(&tasks);
    let hash = list.hash();
    // The job was created before its tasks were counted, so it has one lane.
    let lane = record.lane_of(0);
    loop {
        let progress = get(client, lane.load()).await?;
        let loaded = Loaded::read(progress.as_ref(), 0).map_err(|damaged| Error::precondition(damaged.to_string()))?;
        // Release 0.5 stores no hash, and always writes the original list.
        let is_same_list = loaded.hash.as_ref().map_or(is_original, |stored| *stored == hash);
        if progress.is_none() {
            let usage = client.usage(record).await?;
            list.check_space(0, usage.stored_bytes, usage.quota_bytes).map_err(Error::precondition)?;
        } else if !is_same_list {
            return Err(Error::precondition("its loading was interrupted, and its list of tasks has been compacted"));
        }
        let rest = tasks.get(loaded.next as usize..).unwrap_or_default();
        if rest.is_empty() {
            return Ok(list);
        }
        if lookup(client, &record.name).await?.is_none_or(|current| current.changed != record.changed) {
            return Err(Error::conflict("it was changed while its tasks were written"));
        }
        client.txn(job::load(&lane, &loaded, &rest[..job::chunk(rest)], Some(&hash))).await?;
    }
}

/// Whether a schedule may list the keys below `prefix`. A schedule is an ordinary key, so its author is unknown.
fn check_listing(client: &Client, prefix: &str) -> Result<(), String> {
    keys::check_prefix(prefix)?;
    let auth = client.auth();
    let schedules = User { roles: [SCHEDULES_ROLE.to_owned()].into(), ..User::default() };
    let first = Bytes::from(prefix.to_owned());
    match !auth.is_enabled() || auth.may(&schedules, Right::Read, &txn::span_of(&first)) {
        true => Ok(()),
        false => Err(format!("the role {SCHEDULES_ROLE} may not read the keys with the prefix {prefix:?}")),
    }
}

/// The tasks of a schedule at a revision, or at the latest one for 0.
async fn tasks(client: &Client, schedule: &str, at: Revision) -> Result<Vec<Task>, Error> {
    let request = RangeRequest { key: keys::schedule(schedule), revision: at, ..RangeRequest::default() };
    let (planned, _) = schedule::read(&range(client, request).await?);
    let Some(planned) = planned.into_iter().next() else {
        return Err(Error::precondition("its schedule was removed or is damaged"));
    };
    let Some(prefix) = &planned.schedule.from_keys else {
        let tasks = input::read(&planned.tasks, TASK_BYTES_MAX);
        return tasks.map_err(|errors| {
            let first = errors.first().map_or("", String::as_str);
            Error::precondition(format!("the tasks of its schedule are invalid: {first}"))
        });
    };
    check_listing(client, prefix).map_err(Error::precondition)?;
    let request = RangeRequest { keys_only: true, revision: at, ..txn::first_of(prefix.clone().into(), 0) };
    let keys = range(client, request).await?;
    let target = |kv: KeyValue| String::from_utf8(kv.key.to_vec()).ok();
    // A task cannot target a key that is not valid UTF-8.
    Ok(keys.into_iter().filter_map(target).map(|key| Task { target: Some(key), ..Task::default() }).collect())
}
