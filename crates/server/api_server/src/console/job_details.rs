//! The schedules of jobs, and the errors of failed tasks. Both are keys, which are read on behalf of the user.

use std::sync::Arc;

use jobs::keys::{self, Group};
use jobs::schedule::{self, Planned};
use jobs::{Damaged, IdleTask, JobRecord, txn};
use member::clock;
use member::errors::Error;
use member::request::{Context, Reader};
use mvcc::RangeRequest;
use serde::Deserialize;
use serde_json::{Value, json};

const SCHEDULES_MAX: usize = 50;
const KEYS_PER_SCHEDULE_MAX: usize = 3;
const FAILURES_MAX: usize = 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FailuresRequest {
    job: String,
}

/// Reads the keys of jobs.
pub(super) struct JobDetails {
    pub(super) reader: Arc<Reader>,
}

impl JobDetails {
    pub(super) async fn schedules(&self, context: &Context) -> Result<Value, Error> {
        let request = txn::first_of(keys::schedules(), SCHEDULES_MAX * KEYS_PER_SCHEDULE_MAX);
        let found = self.reader.range(context, request).await?.response.result;
        let (planned, damage) = schedule::read(&found.kvs);
        if let Some(damage) = damage.into_iter().next() {
            return Err(damaged(damage));
        }
        let schedules: Value = planned.iter().take(SCHEDULES_MAX).map(describe).collect();
        Ok(json!({ "schedules": schedules, "more": found.more || planned.len() > SCHEDULES_MAX }))
    }

    pub(super) async fn failures(&self, context: &Context, request: FailuresRequest) -> Result<Value, Error> {
        let definition = RangeRequest { key: keys::job(&request.job), ..RangeRequest::default() };
        let found = self.reader.range(context, definition).await?.response.result.kvs.pop();
        let found = found.ok_or_else(|| Error::not_found(format!("there is no job {:?}", request.job)))?;
        let mut failures = Vec::new();
        for lane in JobRecord::read(&found).map_err(damaged)?.lane_keys() {
            let failed = txn::first_of(lane.group(Group::Failed), FAILURES_MAX - failures.len());
            for pair in self.reader.range(context, failed).await?.response.result.kvs {
                let Some(IdleTask { index, past, .. }) = IdleTask::read(&lane, &pair).map_err(damaged)? else {
                    continue;
                };
                // A task of a queue is known by its ID, and one of a job by its number.
                let task = past.id().map_or_else(|| Value::from(index), Value::from);
                failures.push(json!({ "task": task, "attempts": past.tries(), "error": past.error }));
            }
            if failures.len() == FAILURES_MAX {
                break;
            }
        }
        Ok(json!({ "failures": failures }))
    }
}

fn describe(Planned { name, schedule, last, running, .. }: &Planned) -> Value {
    let cron = schedule.times().ok();
    json!({
        "name": name,
        "cron": schedule.cron,
        "zone": schedule.zone,
        "next_unix_ms": cron.and_then(|cron| cron.next(clock::unix_ms())),
        "skipped": last.skipped,
        "running": running,
    })
}

fn damaged(damage: Damaged) -> Error {
    Error::damaged(damage.to_string())
}
