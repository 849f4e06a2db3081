//! Counts the tasks of a queue at one revision, from the store's counts of keys.
//!
//! A delayed task that is due counts as ready, although its key does not change. The runs of shared claims have no
//! keys to count, so further requests read their tasks.

use base::Revision;
use bytes::Bytes;
use mvcc::{Op, RangeRequest, RangeResult, Txn, TxnResult};

use super::{shared_claim, workers};
use crate::keys::{Group, LaneKeys};
use crate::query::Query;
use crate::record::JobRecord;
use crate::task::{self, Claim, Run};
use crate::{batch, txn};

/// The runs of shared claims that one request checks.
const CHECKED_MAX: usize = batch::GROUPED_MAX;

/// The tasks of a queue that need workers or an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Backlog {
    /// Due, and waiting for a worker, for its key, or for the run that it replaces.
    pub ready: u64,
    /// Not due yet.
    pub delayed: u64,
    /// Those of them that have used up an attempt.
    pub retrying: u64,
    /// Held by a worker.
    pub running: u64,
    /// Failed permanently.
    pub failed: u64,
    /// For how long the oldest ready task has been due.
    pub oldest_age_ms: u64,
    /// The workers that are connected. They are listed only from version 7 on.
    pub workers: u64,
}

impl Backlog {
    /// The tasks that count towards the capacity.
    #[must_use]
    pub const fn waiting(&self) -> u64 {
        self.ready + self.delayed + self.failed
    }
}

/// Reads a [`Backlog`].
#[derive(Debug, Clone)]
pub struct Count {
    lanes: Vec<LaneKeys>,
    now_ms: u64,
    counts_runs: bool,
    backlog: Backlog,
    /// That of the first response.
    revision: Option<Revision>,
    /// The runs that shared claims list, each with the number of its lane.
    unchecked: Vec<(usize, Run)>,
}

impl Count {
    /// Counts all tasks.
    #[must_use]
    pub fn new(record: &JobRecord, now_ms: u64) -> Self {
        let lanes = record.lane_keys();
        Self { lanes, now_ms, counts_runs: true, backlog: Backlog::default(), revision: None, unchecked: Vec::new() }
    }

    /// Takes only one request, and leaves [`Backlog::running`], [`Backlog::retrying`] and [`Backlog::workers`] at 0.
    #[must_use]
    pub fn without_runs(self) -> Self {
        Self { counts_runs: false, ..self }
    }

    fn lane_request(&self, lane: &LaneKeys) -> Txn {
        let first = |from: Bytes, end: Bytes| Op::Range(RangeRequest { keys_only: true, ..txn::first(from, end, 1) });
        let whole = |group: Group| first(lane.group(group), txn::end_of(&lane.group(group)));
        let future = lane.queued(Group::Delayed, self.now_ms.saturating_add(1), "");
        let mut reads = vec![
            whole(Group::Ready),
            whole(Group::Blocked),
            first(lane.replacement(""), txn::end_of(&lane.replacement(""))),
            first(lane.group(Group::Delayed), future.clone()),
            first(future, txn::end_of(&lane.group(Group::Delayed))),
            whole(Group::Failed),
        ];
        if self.counts_runs {
            let retrying = lane.retrying(self.now_ms.saturating_add(1), "");
            reads.push(first(retrying, txn::end_of(&lane.all_retrying())));
            reads.push(whole(Group::Running));
            reads.extend([workers::read(lane), txn::first_of(lane.shared_claims(), 0)].map(Op::Range));
        }
        txn::always(reads)
    }

    fn read_lane(&mut self, number: usize, result: TxnResult) {
        let backlog = &mut self.backlog;
        let mut ranges = txn::ranges(result);
        for ready in ranges.by_ref().take(4) {
            backlog.ready += ready.count.unsigned_abs();
            backlog.oldest_age_ms = backlog.oldest_age_ms.max(age_ms(&self.lanes[number], &ready, self.now_ms));
        }
        let mut count = || ranges.next().map_or(0, |range| range.count.unsigned_abs());
        backlog.delayed += count();
        backlog.failed += count();
        backlog.retrying += count();
        backlog.running += count();
        backlog.workers += ranges.next().map_or(0, |lists| workers::count(&lists.kvs));
        // The reaper reports a malformed claim.
        let claims = ranges.flat_map(|claims| claims.kvs).filter_map(|kv| shared_claim::read(&kv).ok());
        self.unchecked.extend(claims.flatten().map(|run| (number, run)));
    }

    fn next_checked(&self) -> usize {
        self.unchecked.len().saturating_sub(CHECKED_MAX)
    }
}

impl Query for Count {
    type Output = Backlog;

    fn request(&self) -> Txn {
        let Some(revision) = self.revision else {
            return txn::always(self.lanes.iter().map(|lane| Op::Txn(self.lane_request(lane))).collect());
        };
        let name = |key| Op::Range(RangeRequest { key, revision, keys_only: true, ..RangeRequest::default() });
        let check = |(number, run): &(usize, Run)| {
            let lane = &self.lanes[*number];
            let id = run.holder.past.id().unwrap_or_default();
            txn::always(vec![name(lane.compact(id)), name(lane.status(id))])
        };
        batch::grouped(self.unchecked[self.next_checked()..].iter().map(check).collect())
    }

    fn on_response(&mut self, revision: Revision, result: TxnResult) -> Option<Backlog> {
        let results = batch::results(result).into_iter();
        if self.revision.is_none() {
            self.revision = Some(revision);
            for (number, result) in results.enumerate().take(self.lanes.len()) {
                self.read_lane(number, result);
            }
        } else {
            let checked = self.unchecked.split_off(self.next_checked());
            for ((_, run), result) in checked.iter().zip(results.flat_map(batch::results)) {
                let found: Vec<_> = task::ranges(&result).collect();
                let is_running =
                    matches!(found[..], [Some(task), None] if run.claim == Claim::Shared { added: task.mod_revision });
                self.backlog.running += u64::from(is_running);
            }
        }
        self.unchecked.is_empty().then_some(self.backlog)
    }
}

fn age_ms(lane: &LaneKeys, ready: &RangeResult, now_ms: u64) -> u64 {
    let oldest = ready.kvs.first().and_then(|kv| lane.read_queued(&kv.key));
    oldest.map_or(0, |(_, due_ms, _)| now_ms.saturating_sub(due_ms))
}
