//! Finds the tasks of a queue that have been due for longest, at a cost that depends on neither its backlog nor its
//! past. A read from the start of the lane would step over the engine's tombstones of all claimed tasks.
//!
//! Invariant: every waiting task is at or after a cursor, is covered by the scan in flight, or has a change that the
//! host has yet to report. The exception are tasks whose last run was lost, which the pool remembers. In case a report
//! is lost, the cursors return to the start periodically.

use std::collections::BTreeSet;

use base::limits::TXN_OPS_MAX;
use base::{Prng, Revision};
use bytes::Bytes;
use mvcc::{Op, RangeRequest, RangeResult, Txn, TxnResult};

use super::lines::{LineScan, Lines};
use super::shared_claim;
use crate::candidates::{SLOTS_MAX, ScanResult};
use crate::keys::{self, Group, LaneKeys};
use crate::record::{Damaged, JobRecord};
use crate::task::{IdleTask, Run};
use crate::txn;

/// The most tasks that one scan returns.
pub(crate) const TASKS_MAX: usize = 256;
/// The keys that are read to find the next due time. One would suffice if none could be malformed.
const UPCOMING_MAX: usize = 4;
/// The most runs that one scan checks. Further ones take turns.
const CHECKED_RUNS_MAX: usize = 100;
/// The most reads of a scan besides those of runs and lines.
const OTHER_READS_MAX: usize = 6;
/// A lost claim widens the choice by this many tasks, and a successful one narrows it by one.
const SPREAD_STEP: usize = 8;
const SPREAD_MAX: usize = 64;

/// Where one worker pool looks for tasks in its lane.
#[derive(Debug)]
pub(crate) struct Window {
    lane: LaneKeys,
    /// The cursors.
    ready_from: Bytes,
    delayed_from: Bytes,
    rewinds: Period,
    checks: Period,
    /// The number of the run with which the next check begins.
    checked_from: u32,
    /// Among how many of the first tasks the next claim chooses.
    spread: usize,
    lines: Lines,
    /// Whether the last claim was for a task without a key. Both kinds take turns.
    is_turn_of_lines: bool,
}

/// One scan of a queue in one lane.
#[derive(Debug)]
pub(crate) struct QueueScan {
    ready_from: Bytes,
    delayed_from: Bytes,
    /// The end of the search for the next due time.
    upcoming_end: Bytes,
    unix_ms: u64,
    /// The number, token and status key of each run to check.
    runs: Vec<(u32, Revision, Bytes)>,
    has_limit: bool,
    lines: LineScan,
}

#[derive(Debug)]
struct Period {
    interval_ms: u64,
    next_ms: u64,
}

impl Period {
    fn take_due(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.next_ms;
        if is_due {
            self.next_ms = now_ms.saturating_add(self.interval_ms);
        }
        is_due
    }
}

impl Window {
    pub(crate) fn new(lane: LaneKeys, check_interval_ms: u64, rewind_interval_ms: u64) -> Self {
        Self {
            ready_from: lane.group(Group::Ready),
            delayed_from: lane.group(Group::Delayed),
            lane,
            rewinds: Period { interval_ms: rewind_interval_ms, next_ms: 0 },
            checks: Period { interval_ms: check_interval_ms, next_ms: 0 },
            checked_from: 0,
            spread: 1,
            lines: Lines::default(),
            is_turn_of_lines: false,
        }
    }

    /// Makes the next scan begin at the start. This must follow a scan that has failed.
    pub(crate) fn rewind(&mut self) {
        self.rewinds.next_ms = 0;
    }

    /// Makes the next scan cover these keys. Returns the numbers of the tasks that have begun or ceased to wait.
    pub(crate) fn on_changes(&mut self, changed: &BTreeSet<Bytes>) -> BTreeSet<u32> {
        let mut numbers = BTreeSet::new();
        for (group, cursor) in [(Group::Ready, &mut self.ready_from), (Group::Delayed, &mut self.delayed_from)] {
            for key in changed.range(self.lane.group(group)..end(&self.lane, group)) {
                lower(cursor, key);
                numbers.extend(self.lane.read_queued(key).map(|(_, _, id)| keys::number_of(&id)));
            }
        }
        let lines = self.lane.key_slots();
        for key in changed.range(lines.clone()..txn::end_of(&lines)) {
            numbers.extend(self.lines.on_change(&self.lane, key));
        }
        numbers
    }

    /// Begins a scan. `held` are the pool's runs, in the order of their numbers.
    pub(crate) fn scan(
        &mut self,
        held: &mut dyn Iterator<Item = &Run>,
        has_limit: bool,
        now_ms: u64,
        unix_ms: u64,
    ) -> QueueScan {
        if self.rewinds.take_due(now_ms) {
            self.lines.rewind();
            self.ready_from = self.lane.group(Group::Ready);
            self.delayed_from = self.lane.group(Group::Delayed);
        }
        let runs = if self.checks.take_due(now_ms) { self.runs_to_check(held) } else { Vec::new() };
        // An idle pool scans once in each interval, so it finds later tasks in time. A search without an end would step
        // over the tombstones of all tasks that were cancelled long before they were due.
        let lookahead_ms = self.rewinds.interval_ms.saturating_mul(2);
        let upcoming_end = self.lane.queued(Group::Delayed, unix_ms.saturating_add(lookahead_ms), "");
        // The response, and the changes until then, lower the cursors again.
        let ready_from = std::mem::replace(&mut self.ready_from, self.lane.queued(Group::Ready, unix_ms, ""));
        let delayed_from = std::mem::replace(&mut self.delayed_from, upcoming_end.clone());
        let lines = self.lines.scan(&self.lane, TXN_OPS_MAX - OTHER_READS_MAX - runs.len());
        QueueScan { ready_from, delayed_from, upcoming_end, unix_ms, runs, has_limit, lines }
    }

    fn runs_to_check(&mut self, held: &mut dyn Iterator<Item = &Run>) -> Vec<(u32, Revision, Bytes)> {
        let from = std::mem::take(&mut self.checked_from);
        let mut runs = Vec::new();
        for run in held.filter(|run| run.index >= from) {
            if runs.len() == CHECKED_RUNS_MAX {
                self.checked_from = run.index;
                break;
            }
            runs.extend(run.holder.past.id().map(|id| (run.index, run.token, self.lane.status(id))));
        }
        runs
    }

    /// Parses the response to a scan. It fails only for a damaged definition.
    pub(crate) fn read(&mut self, scan: &QueueScan, result: TxnResult) -> Result<ScanResult, Damaged> {
        let lane = &self.lane;
        let mut ranges = txn::ranges(result);
        let mut next = || ranges.next().unwrap_or_default();
        let job = next().kvs.first().map(JobRecord::read).transpose()?;
        let mut scanned = ScanResult { job, is_open: !next().kvs.is_empty(), ..ScanResult::default() };
        for cursor in [&mut self.ready_from, &mut self.delayed_from] {
            let found = next();
            let tasks = scanned.idle(lane, &found.kvs);
            // The pool keeps the suspects. They start one at a time, and would otherwise hide the tasks behind them.
            let first = tasks.iter().find(|idle| !idle.is_suspect()).map(|idle| idle.key(lane));
            if let Some(key) = first.or_else(|| last_if_more(&found)) {
                lower(cursor, &key);
            }
            scanned.tasks.extend(tasks);
            scanned.has_more |= found.more;
        }
        let suspects: Vec<_> = scanned.tasks.extract_if(.., |idle| idle.is_suspect()).collect();
        scanned.tasks.sort_by_key(|idle| idle.past.queued.as_ref().map(|queued| queued.position));
        // Beyond this length, one of the two ranges may have earlier tasks that were not read.
        scanned.has_more |= scanned.tasks.len() > TASKS_MAX;
        scanned.tasks.truncate(TASKS_MAX);
        scanned.tasks.extend(suspects);
        let upcoming = next();
        let first = upcoming.kvs.iter().find(|kv| lane.read_queued(&kv.key).is_some()).map(|kv| kv.key.clone());
        if let Some(key) = first.or_else(|| last_if_more(&upcoming)) {
            lower(&mut self.delayed_from, &key);
        }
        scanned.next_due_ms = upcoming.kvs.iter().find_map(|kv| lane.read_queued(&kv.key)).map(|(_, due_ms, _)| due_ms);
        for (index, token, _) in &scan.runs {
            // A missing run would prove nothing, because the scan may be older than its claim.
            if let Some(status) = next().kvs.first().filter(|status| status.mod_revision > *token) {
                scanned.changed_runs.push((*index, *token, status.mod_revision));
            }
        }
        if scan.has_limit {
            scanned.read_job_slots(lane, &next().kvs);
        }
        self.lines.read(lane, &scan.lines, &mut next);
        scanned.has_more |= self.lines.has_more();
        scanned.tasks = self.in_turns(scanned.tasks, self.lines.heads());
        if scanned.tasks.is_empty() {
            self.spread = 1;
        }
        Ok(scanned)
    }

    /// Alternates between the two kinds of tasks, so that no key can keep the others from running.
    fn in_turns(&self, others: Vec<IdleTask>, heads: Vec<IdleTask>) -> Vec<IdleTask> {
        if heads.is_empty() {
            return others;
        }
        let (first, second) = if self.is_turn_of_lines { (heads, others) } else { (others, heads) };
        let mut second = second.into_iter();
        let mut tasks = Vec::new();
        for idle in first {
            tasks.push(idle);
            tasks.extend(second.next());
        }
        tasks.extend(second);
        tasks
    }

    /// Which of so many tasks to claim: the first, unless other pools compete for it.
    pub(crate) fn choose(&self, tasks: usize, prng: &mut Prng) -> usize {
        prng.below(tasks.clamp(1, self.spread) as u64) as usize
    }

    /// The most tasks of a shared claim. It fails if another pool takes any of them, so competing pools share less.
    pub(crate) fn shared_max(&self) -> usize {
        shared_claim::TASKS_MAX.div_ceil(self.spread)
    }

    /// Takes the outcome of a claim for tasks with this key, or without one.
    pub(crate) fn on_claim(&mut self, key: Option<&str>, has_succeeded: bool) {
        self.is_turn_of_lines = key.is_none();
        if let Some(key) = key {
            self.lines.invalidate(key);
        }
        let spread = if has_succeeded { self.spread - 1 } else { self.spread + SPREAD_STEP };
        self.spread = spread.clamp(1, SPREAD_MAX);
    }
}

impl QueueScan {
    /// What to read.
    pub(crate) fn request(&self, lane: &LaneKeys) -> Txn {
        let get = |key: Bytes| RangeRequest { key, ..RangeRequest::default() };
        let names = |request: RangeRequest| RangeRequest { keys_only: true, ..request };
        let future = lane.queued(Group::Delayed, self.unix_ms.saturating_add(1), "");
        let due_from = self.delayed_from.clone().min(lane.queued(Group::Delayed, self.unix_ms, ""));
        let upcoming_from = self.delayed_from.clone().max(future.clone()).min(self.upcoming_end.clone());
        let mut reads = vec![
            get(keys::job(lane.job())),
            get(lane.open()),
            txn::uncounted(self.ready_from.clone(), end(lane, Group::Ready), TASKS_MAX),
            txn::uncounted(due_from, future, TASKS_MAX),
            names(txn::uncounted(upcoming_from, self.upcoming_end.clone(), UPCOMING_MAX)),
        ];
        reads.extend(self.runs.iter().map(|(_, _, status)| names(get(status.clone()))));
        if self.has_limit {
            reads.push(names(txn::uncounted(lane.job_slots(), txn::end_of(&lane.job_slots()), SLOTS_MAX)));
        }
        reads.extend(self.lines.reads(lane));
        txn::always(reads.into_iter().map(|read| Op::Range(RangeRequest { serializable: true, ..read })).collect())
    }
}

/// Where the next scan begins if this one has found no task, so that malformed keys cannot hide all tasks.
fn last_if_more(found: &RangeResult) -> Option<Bytes> {
    if found.more { found.kvs.last().map(|kv| kv.key.clone()) } else { None }
}

fn lower(cursor: &mut Bytes, key: &Bytes) {
    if *key < *cursor {
        cursor.clone_from(key);
    }
}

fn end(lane: &LaneKeys, group: Group) -> Bytes {
    txn::end_of(&lane.group(group))
}
