//! Counts the tasks of a queue at one revision, from the store's counts of keys.
//!
//! A delayed task that is due counts as ready, although its key does not change.

use bytes::Bytes;
use mvcc::{Op, RangeRequest, RangeResult, Txn, TxnResult};

use crate::keys::{Group, LaneKeys};
use crate::record::JobRecord;
use crate::{batch, txn};

/// The tasks of a queue that need workers or an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Backlog {
    /// Due, and waiting for a worker.
    pub ready: u64,
    /// Not due yet.
    pub delayed: u64,
    /// Held by a worker.
    pub running: u64,
    /// Failed permanently, and still kept.
    pub failed: u64,
    /// For how long the oldest ready task has been due.
    pub oldest_age_ms: u64,
}

/// Reads the backlog, lane by lane.
#[must_use]
pub fn request(record: &JobRecord, now_ms: u64) -> Txn {
    txn::always(record.lane_keys().iter().map(|lane| Op::Txn(lane_request(lane, now_ms))).collect())
}

/// Parses the response to [`request`].
#[must_use]
pub fn read(record: &JobRecord, result: TxnResult, now_ms: u64) -> Backlog {
    let mut backlog = Backlog::default();
    for (lane, result) in record.lane_keys().iter().zip(batch::results(result)) {
        let mut ranges = txn::ranges(result);
        for ready in ranges.by_ref().take(2) {
            backlog.ready += ready.count.unsigned_abs();
            backlog.oldest_age_ms = backlog.oldest_age_ms.max(age_ms(lane, &ready, now_ms));
        }
        let mut count = || ranges.next().map_or(0, |range| range.count.unsigned_abs());
        backlog.delayed += count();
        backlog.running += count();
        backlog.failed += count();
    }
    backlog
}

fn lane_request(lane: &LaneKeys, now_ms: u64) -> Txn {
    let first = |from: Bytes, end: Bytes| Op::Range(RangeRequest { keys_only: true, ..txn::first(from, end, 1) });
    let whole = |group: Group| first(lane.group(group), txn::end_of(&lane.group(group)));
    let future = lane.queued(Group::Delayed, now_ms.saturating_add(1), "");
    txn::always(vec![
        whole(Group::Ready),
        first(lane.group(Group::Delayed), future.clone()),
        first(future, txn::end_of(&lane.group(Group::Delayed))),
        whole(Group::Running),
        whole(Group::Failed),
    ])
}

fn age_ms(lane: &LaneKeys, ready: &RangeResult, now_ms: u64) -> u64 {
    let oldest = ready.kvs.first().and_then(|kv| lane.read_queued(&kv.key));
    oldest.map_or(0, |(_, due_ms, _)| now_ms.saturating_sub(due_ms))
}
