//! Sets, removes and lists the schedules of a queue. `schedules` runs them.
//!
//! Invariant: a schedule only adds tasks, so the permissions for those suffice. Its keys are outside the queue's
//! prefix, and the member reads and writes them as itself, after the caller has been admitted.

use api::sinew::v1 as pb;
use jobs::queue::periodic::{self, SCHEDULES_MAX};
use jobs::schedule::{self, Planned};
use jobs::{JobRecord, keys, txn};
use member::errors::Error;
use member::request::Fences;
use mvcc::{KeyValue, RangeRequest};

use crate::client::Client;
use crate::queue_access::refused;
use crate::{data_loss, pages, range};

/// Returns `None` if the queue has changed since it was read.
pub(crate) async fn set(
    client: &Client,
    fences: &Fences,
    record: &JobRecord,
    request: &pb::SetScheduleRequest,
    now_ms: u64,
) -> Result<Option<pb::QueueSchedule>, Error> {
    client.authorize(fences.needs()).await?;
    let member = client.privileged();
    let schedule = periodic::define(&request.cron, &request.zone, request.every_ms).map_err(refused)?;
    let step = periodic::save(record, &request.name, &schedule, &request.payload, client.layout()).map_err(refused)?;
    let name = periodic::stored_name(&record.name, &request.name).map_err(refused)?;
    let stored = range(&member, RangeRequest { keys_only: true, ..all_of(record) }).await?;
    // Each has its definition and its progress.
    if stored.len() >= 2 * SCHEDULES_MAX && stored.iter().all(|kv| kv.key != keys::schedule(&name)) {
        let reason = format!("a queue has at most {SCHEDULES_MAX} schedules: remove one, or use delayed tasks");
        return Err(Error::precondition(reason));
    }
    if !member.fenced_txn(step, fences).await?.1.succeeded {
        return Ok(None);
    }
    let (_, result) = member.txn(schedule::request(&name)).await?;
    let kvs: Vec<KeyValue> = txn::ranges(result).flat_map(|found| found.kvs).collect();
    Ok(describe_all(&kvs, now_ms)?.pop())
}

/// Returns whether the schedule existed.
pub(crate) async fn remove(client: &Client, fences: &Fences, record: &JobRecord, name: &str) -> Result<bool, Error> {
    let name = periodic::stored_name(&record.name, name).map_err(refused)?;
    client.authorize(fences.needs()).await?;
    Ok(client.privileged().fenced_txn(schedule::remove(&name), fences).await?.1.succeeded)
}

pub(crate) async fn list(client: &Client, record: &JobRecord, now_ms: u64) -> Result<Vec<pb::QueueSchedule>, Error> {
    let mut kvs = Vec::new();
    pages(&client.privileged(), all_of(record), &mut |_, kv| {
        kvs.push(kv);
        Ok(())
    })
    .await?;
    describe_all(&kvs, now_ms)
}

fn all_of(record: &JobRecord) -> RangeRequest {
    txn::first_of(keys::schedules_of(&record.name), 0)
}

fn describe_all(kvs: &[KeyValue], now_ms: u64) -> Result<Vec<pb::QueueSchedule>, Error> {
    let (planned, damaged) = schedule::read(kvs);
    match damaged.first() {
        Some(damaged) => Err(data_loss(damaged)),
        None => planned.into_iter().map(|planned| describe(planned, now_ms)).collect(),
    }
}

fn describe(planned: Planned, now_ms: u64) -> Result<pb::QueueSchedule, Error> {
    let times = planned.schedule.times().map_err(Error::damaged)?;
    Ok(pb::QueueSchedule {
        name: periodic::split_name(&planned.name).map_or_default(|(_, name)| name.to_owned()),
        every_ms: planned.schedule.every_ms.map_or(0, u64::from),
        next_unix_ms: planned.upcoming(&times, now_ms).unwrap_or(0),
        skipped: planned.last.skipped,
        cron: planned.schedule.cron,
        zone: planned.schedule.zone,
    })
}
