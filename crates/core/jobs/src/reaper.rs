//! Housekeeping that no worker does: reclaims the runs of lost workers, completes cancellations and retries, ends jobs,
//! starts jobs whose dependencies have ended, and completes removals. A queue never ends, so it is not counted.
//!
//! Invariant: a reaper is stateless. The store rejects each of its steps if the data that it read is stale, so any
//! number of reapers may run, and each may stop at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use base::Prng;
use bytes::Bytes;
use mvcc::{DeleteRange, KeyValue, Op, OpResult, RangeRequest, Txn, TxnResult};

use crate::attempts::{self, End};
use crate::batch::{self, GROUPED_MAX, grouped};
use crate::clock::AHEAD_MS_MAX;
use crate::count::{self, Counts};
use crate::job;
use crate::keys::{Entry, Group, LaneKeys, State};
use crate::layout::Layout;
use crate::queue::{expiry, shared_claim, status};
use crate::record::{Damaged, JobRecord, JobState, TaskHistory};
use crate::task::{self, IdleTask, Run};
use crate::txn;

/// How long a cancelled task may take to stop.
const STOP_MS: u64 = 10_000;
/// Added to a run's timeout, because its worker normally enforces the timeout and clocks differ.
const TIMEOUT_GRACE_MS: u64 = 30_000;
/// Claims examined per round, in each of the [`claim_reads`].
const RUNS: usize = 500;
/// Failed tasks of a queue that one scan reads. Each may have a traceback.
const RETRIED: usize = 512;
/// Sessions of a lane.
const SESSIONS_MAX: usize = 10_000;
/// Longer than the name of any session.
const SESSION_BYTES_MAX: usize = 128;
/// Keys of a removed job that one scan reads.
const REMOVED: usize = 1000;

/// Jobs by name, as they were read.
pub type Jobs = BTreeMap<String, JobRecord>;

/// Reads the definitions of all jobs.
#[must_use]
pub fn list() -> RangeRequest {
    txn::first_of(crate::keys::jobs(), 0)
}

/// Parses the response to [`list`] into jobs and unreadable definitions.
#[must_use]
pub fn listed(kvs: &[KeyValue]) -> (Jobs, Vec<Damaged>) {
    let (mut jobs, mut damaged) = (Jobs::new(), Vec::new());
    for kv in kvs {
        match JobRecord::read(kv) {
            Ok(record) => drop(jobs.insert(record.name.clone(), record)),
            Err(error) => damaged.push(error),
        }
    }
    (jobs, damaged)
}

/// Whether the job may need housekeeping, and so is worth a [`scan`].
#[must_use]
pub fn may_need_work(record: &JobRecord) -> bool {
    match record.job.state {
        JobState::Ended | JobState::Loading => false,
        JobState::Waiting
        | JobState::Open
        | JobState::Paused
        | JobState::Cancelling
        | JobState::Retrying
        | JobState::Removing => true,
    }
}

/// Whether a step is due in any case. Any other step follows a change of the job's definition or of its
/// [`dependencies`], or needs a task that runs or has run since the last [`scan`].
#[must_use]
pub fn is_due(record: &JobRecord, now_ms: u64) -> bool {
    match record.job.state {
        JobState::Open | JobState::Paused | JobState::Waiting => is_late(record, now_ms),
        JobState::Ended | JobState::Loading => false,
        JobState::Cancelling | JobState::Retrying | JobState::Removing => true,
    }
}

/// The names of the other jobs on which the next [`steps`] depend.
#[must_use]
pub fn dependencies(record: &JobRecord) -> &[String] {
    if record.job.state == JobState::Waiting { record.job.rules.after.as_slice() } else { &[] }
}

fn is_late(record: &JobRecord, now_ms: u64) -> bool {
    record.job.rules.deadline_ms.is_some_and(|deadline| deadline <= now_ms)
}

/// Reads what the next steps depend on, lane by lane.
#[must_use]
pub fn scan(record: &JobRecord, prng: &mut Prng) -> Txn {
    txn::always(record.lanes().iter().map(|(lane, tasks)| Op::Txn(scan_lane(record, lane, tasks, prng))).collect())
}

fn scan_lane(record: &JobRecord, lane: &LaneKeys, tasks: &Range<u32>, prng: &mut Prng) -> Txn {
    let moved: &[Group] = match record.job.state {
        JobState::Cancelling => &[Group::Ready, Group::Blocked, Group::Delayed],
        JobState::Retrying if record.job.retries_cancelled => &[Group::Failed, Group::Cancelled],
        JobState::Retrying => &[Group::Failed],
        _ => &[],
    };
    // Sometimes start at a random task: there may be more runs than one scan returns.
    let skipped = prng.below(2) * prng.below(u64::from(tasks.end.saturating_sub(tasks.start).max(1)));
    let from = tasks.start.saturating_add(u32::try_from(skipped).unwrap_or(0));
    let split = lane.state(&State::Running, from);
    let running = lane.group(Group::Running);
    let is_queue = record.job.is_queue();
    let first = if is_queue { txn::uncounted } else { txn::first };
    let first_of = |prefix: Bytes, limit: usize| RangeRequest { skips_count: is_queue, ..txn::first_of(prefix, limit) };
    let moved_max = if is_queue { RETRIED.div_ceil(record.job.more_lanes.len() + 1) } else { GROUPED_MAX };
    let mut reads: Vec<_> = count::ops(lane).take(count_reads(record)).collect();
    reads.push(Op::Range(first(split.clone(), txn::end_of(&running), RUNS)));
    reads.push(Op::Range(first(running, split, RUNS)));
    if is_queue {
        let split = lane.shared_claim(prng.next_u64());
        reads.push(Op::Range(first(split.clone(), txn::end_of(&lane.shared_claims()), RUNS)));
        reads.push(Op::Range(first(lane.shared_claims(), split, RUNS)));
    }
    reads.push(Op::Range(RangeRequest { keys_only: true, ..first_of(lane.sessions(), SESSIONS_MAX) }));
    reads.extend(moved.iter().map(|&group| Op::Range(first_of(lane.group(group), moved_max))));
    if record.job.state == JobState::Removing {
        reads.push(Op::Range(RangeRequest { keys_only: true, ..first_of(lane.all(), REMOVED) }));
    }
    txn::always(reads)
}

/// The number of counts with which the scan of a lane begins.
fn count_reads(record: &JobRecord) -> usize {
    if record.job.is_queue() { 0 } else { count::READS }
}

/// The number of reads that follow them: for each kind of claim, those from some key on, and those before it.
fn claim_reads(record: &JobRecord) -> usize {
    if record.job.is_queue() { 4 } else { 2 }
}

/// Whether the response to a [`scan`] shows a running task.
#[must_use]
pub fn has_runs(record: &JobRecord, result: &TxnResult) -> bool {
    result.responses.iter().any(|response| {
        let OpResult::Txn(lane) = &response.result else { return false };
        task::ranges(lane).skip(count_reads(record)).take(claim_reads(record)).any(|first| first.is_some())
    })
}

/// What was read of one lane.
struct LaneScan {
    lane: LaneKeys,
    /// All zero for a queue.
    counts: Counts,
    runs: Vec<Run>,
    /// The key of each shared claim, with the runs that it lists.
    shared: Vec<(Bytes, Vec<Run>)>,
    /// A run that cannot be parsed.
    damaged: Option<Damaged>,
    sessions: BTreeSet<String>,
    /// Tasks to move, or keys to delete.
    rest: Vec<KeyValue>,
    space: Space,
    layout: Layout,
}

/// Whether the store accepts large writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Space {
    /// It does.
    Ample,
    /// It has just refused one, so each step changes one task, and abridges its error.
    Short,
}

impl LaneScan {
    fn fitted(&self, mut past: TaskHistory) -> TaskHistory {
        if self.space == Space::Short {
            past.abridge();
        }
        past
    }
}

fn read(record: &JobRecord, lane: LaneKeys, result: TxnResult, space: Space, layout: Layout) -> LaneScan {
    let counts = if record.job.is_queue() { Counts::default() } else { count::read_lane(&result) };
    let mut ranges = txn::ranges(result).skip(count_reads(record)).map(|range| range.kvs);
    let mut runs = Vec::new();
    let mut shared = Vec::new();
    let mut damaged = None;
    for kv in ranges.by_ref().take(claim_reads(record)).flatten() {
        if kv.key.starts_with(&lane.shared_claims()) {
            match shared_claim::read(&kv) {
                Ok(listed) => shared.push((kv.key, listed)),
                Err(error) => damaged = Some(error),
            }
            continue;
        }
        let parsed = if record.job.is_queue() {
            read_queue_run(&lane, &kv)
        } else {
            let Some(Entry::State(State::Running, index)) = lane.read(&kv.key) else { continue };
            Run::read(index, &kv)
        };
        match parsed {
            Ok(run) => runs.push(run),
            Err(error) => damaged = Some(error),
        }
    }
    let sessions = ranges.next().unwrap_or_default();
    let sessions = sessions.iter().filter_map(|kv| lane.read_session(&kv.key)).collect();
    LaneScan { lane, counts, runs, shared, damaged, sessions, rest: ranges.flatten().collect(), space, layout }
}

/// Parses a run of a queue. Producers can write its key, and a step that the store refuses would block the other runs.
fn read_queue_run(lane: &LaneKeys, kv: &KeyValue) -> Result<Run, Damaged> {
    let malformed = || crate::record::damaged(&kv.key, &"it is not the run of a task in this queue");
    let Some(Entry::State(State::Running, index)) = lane.read(&kv.key) else { return Err(malformed()) };
    let run = Run::read(index, kv)?;
    let past = &run.holder.past;
    let names_task = past.id().is_some_and(|id| crate::keys::is_id(id) && crate::keys::number_of(id) == index);
    let is_sound = names_task
        && past.key.as_deref().is_none_or(crate::keys::is_id)
        && run.holder.session.len() <= SESSION_BYTES_MAX;
    if is_sound { Ok(run) } else { Err(malformed()) }
}

fn is_sound_claim(lane: &LaneKeys, kv: &KeyValue) -> bool {
    if kv.key.starts_with(&lane.shared_claims()) {
        shared_claim::read(kv).is_ok()
    } else {
        read_queue_run(lane, kv).is_ok()
    }
}

/// The runs in the response to the [`scan`] of a queue that need a [`repair`].
#[must_use]
pub fn malformed_runs(record: &JobRecord, result: &TxnResult) -> Vec<(LaneKeys, KeyValue)> {
    let mut found = Vec::new();
    if !record.job.is_queue() {
        return found;
    }
    for (lane, response) in record.lane_keys().into_iter().zip(&result.responses) {
        let OpResult::Txn(scanned) = &response.result else { continue };
        for outcome in scanned.responses.iter().take(claim_reads(record)) {
            let OpResult::Range(range) = &outcome.result else { continue };
            let malformed = range.kvs.iter().filter(|kv| !is_sound_claim(&lane, kv));
            found.extend(malformed.map(|kv| (lane.clone(), kv.clone())));
        }
    }
    found
}

/// Restores a malformed run from `first`, its key at its create revision: only the claim tells the task's ID. Deletes
/// the key if no claim has created it, or if that revision is compacted.
#[must_use]
pub fn repair(lane: &LaneKeys, malformed: &KeyValue, first: Option<&KeyValue>) -> Txn {
    let key = &malformed.key;
    let op = match first.filter(|kv| is_sound_claim(lane, kv)) {
        Some(claim) => txn::put(key.clone(), claim.value.clone()),
        None => txn::delete(key.clone()),
    };
    let is_unchanged = txn::is_changed_at(key.clone(), malformed.mod_revision);
    Txn { compares: vec![is_unchanged], success: vec![op], failure: Vec::new() }
}

/// The steps to take. If there are any, scan again at once. `jobs` holds the [`dependencies`] that exist.
///
/// # Errors
/// A value is damaged. A damaged run is reported only if there is no step, so that it does not block other tasks.
pub fn steps(
    record: &JobRecord,
    jobs: &Jobs,
    result: TxnResult,
    space: Space,
    layout: Layout,
    now_ms: u64,
    prng: &mut Prng,
) -> Result<Vec<Txn>, Damaged> {
    let lanes = record.lane_keys().into_iter().zip(batch::results(result));
    let lanes: Vec<LaneScan> = lanes.map(|(lane, result)| read(record, lane, result, space, layout)).collect();
    let is_queue = record.job.is_queue();
    let mut counts = Counts::default();
    for scanned in &lanes {
        counts.add(&scanned.counts);
    }
    let due = match record.job.state {
        JobState::Loading | JobState::Ended => Vec::new(),
        JobState::Waiting | JobState::Open | JobState::Paused if is_late(record, now_ms) => {
            vec![job::cancel(record, "its deadline has passed", false, now_ms)]
        }
        JobState::Waiting => begin(record, jobs, now_ms).into_iter().collect(),
        JobState::Open | JobState::Paused | JobState::Cancelling if !is_queue && counts.left() == 0 => {
            vec![job::end(record, counts, now_ms)]
        }
        JobState::Open | JobState::Paused => {
            lanes.iter().flat_map(|scanned| lost_runs(record, scanned, now_ms, prng)).collect()
        }
        JobState::Cancelling => {
            let mut steps = moves(record, &lanes, &|_| State::Cancelled)?;
            steps.extend(lanes.iter().flat_map(|scanned| cancelled_runs(record, scanned, now_ms, prng)));
            steps
        }
        JobState::Retrying if lanes.iter().all(|scanned| scanned.rest.is_empty()) => vec![job::retried(record, now_ms)],
        JobState::Retrying if is_queue => lanes.iter().flat_map(|scanned| requeue(record, scanned, now_ms)).collect(),
        JobState::Retrying => moves(record, &lanes, &|past| State::Ready { priority: past.priority })?,
        JobState::Removing => {
            let chunks = lanes.iter().flat_map(|scanned| scanned.rest.chunks(expiry::DELETED_KEYS_MAX));
            let found: Vec<_> = chunks.filter_map(|kvs| Some((&kvs.first()?.key, &kvs.last()?.key))).collect();
            match found.is_empty() {
                true => vec![job::removed(record, layout)],
                false => found.iter().map(|(first, last)| delete_between(record, first, last)).collect(),
            }
        }
    };
    match lanes.into_iter().find_map(|scanned| scanned.damaged) {
        Some(damaged) if due.is_empty() => Err(damaged),
        _ if space == Space::Short => Ok(due.into_iter().flat_map(batch::divided).collect()),
        _ => Ok(due),
    }
}

/// Opens a job whose dependencies have ended, or cancels it if they cannot be met.
fn begin(record: &JobRecord, jobs: &Jobs, now_ms: u64) -> Option<Txn> {
    let rules = &record.job.rules;
    let mut compares = Vec::new();
    for name in &rules.after {
        let Some(other) = jobs.get(name) else {
            if rules.after_any {
                compares.push(txn::is_absent(crate::keys::job(name)));
                continue;
            }
            let reason = format!("it was to begin after {name}, which is gone");
            return Some(job::cancel(record, &reason, false, now_ms));
        };
        if other.job.is_queue() {
            let reason = format!("it was to begin after {name}, which is a queue and never ends");
            return Some(job::cancel(record, &reason, false, now_ms));
        }
        let report = other.job.report.filter(|_| other.job.state == JobState::Ended);
        match report {
            None => return None,
            Some(counts) if !rules.after_any && counts.committed < counts.total() => {
                let reason = format!("it was to begin after {name}, of which not all tasks were committed");
                return Some(job::cancel(record, &reason, false, now_ms));
            }
            Some(_) => compares.push(txn::is_changed_at(crate::keys::job(name), other.changed)),
        }
    }
    let mut open = job::open(record, now_ms);
    open.compares.extend(compares);
    Some(open)
}

/// Reclaims the runs that are lost or timed out.
fn lost_runs(record: &JobRecord, scanned: &LaneScan, now_ms: u64, prng: &mut Prng) -> Vec<Txn> {
    let timeout_ms = record.job.rules.timeout_ms.saturating_add(TIMEOUT_GRACE_MS);
    let mut reclaim = |run: &Run| {
        let is_lost = !scanned.sessions.contains(&run.holder.session);
        if !is_lost && now_ms.saturating_sub(run.holder.since_ms) < timeout_ms {
            return None;
        }
        let end = if is_lost && run.holder.is_draining { End::Interrupted } else { End::Lost };
        let (to, past) = attempts::after(&record.job, scanned.layout, &run.holder.past, &end, now_ms, prng.next_u64());
        Some(match is_lost {
            true => task::take_back(&scanned.lane, run, &to, &past),
            false => {
                task::put_back(&scanned.lane, run, &to, &TaskHistory { error: "no result in time".into(), ..past })
            }
        })
    };
    let mut requests = batch::requests(scanned.runs.iter().filter_map(&mut reclaim).collect());
    for (key, runs) in &scanned.shared {
        let Some(mut parts) = runs.iter().map(&mut reclaim).collect::<Option<Vec<Txn>>>() else { continue };
        let mut close = txn::always(vec![txn::delete(key.clone())]);
        // If this guard fails, so do those of the runs.
        let lost = runs.first().map(|run| &run.holder.session).filter(|session| !scanned.sessions.contains(*session));
        close.compares.extend(lost.map(|session| txn::is_absent(scanned.lane.session(session))));
        parts.push(close);
        requests.push(txn::always(parts.into_iter().map(Op::Txn).collect()));
    }
    requests
}

/// Reclaims the running tasks of a cancelled job from workers that are lost or do not stop.
fn cancelled_runs(record: &JobRecord, scanned: &LaneScan, now_ms: u64, prng: &mut Prng) -> Vec<Txn> {
    let since_ms = record.job.since_ms;
    let grace_period = since_ms.saturating_sub(AHEAD_MS_MAX)..since_ms.saturating_add(STOP_MS);
    if record.job.lets_finish || grace_period.contains(&now_ms) {
        // Lost ones become delayed, and are cancelled in the next round.
        return lost_runs(record, scanned, now_ms, prng);
    }
    let lane = &scanned.lane;
    let part = |run: &Run| {
        let mut part = task::put_back(lane, run, &State::Cancelled, &scanned.fitted(run.holder.past.clone()));
        part.compares.push(txn::is_absent(lane.open()));
        part
    };
    batch::requests(scanned.runs.iter().map(part).collect())
}

/// Moves idle tasks in bulk, provided that the job has not changed since it was read.
fn moves(record: &JobRecord, lanes: &[LaneScan], to: &dyn Fn(&TaskHistory) -> State) -> Result<Vec<Txn>, Damaged> {
    let is_unchanged = txn::is_changed_at(crate::keys::job(&record.name), record.changed);
    let request = |parts: &[Txn]| Txn { compares: vec![is_unchanged.clone()], ..grouped(parts.to_vec()) };
    let mut requests = Vec::new();
    for scanned @ LaneScan { lane, rest, .. } in lanes {
        let mut parts = Vec::new();
        for kv in rest {
            let Some(idle) = IdleTask::read(lane, kv)? else { continue };
            let to = to(&idle.past);
            let past = if to == State::Cancelled { idle.past.clone() } else { idle.past.retried() };
            parts.push(task::shift(lane, &idle, &to, &scanned.fitted(past)));
        }
        // A part has three keys, and a value that may include a long error.
        let part_bytes = rest.iter().map(|kv| 3 * kv.key.len() + kv.value.len()).max().unwrap_or(1);
        let parts_max = (batch::BYTES_MAX / part_bytes).clamp(1, GROUPED_MAX);
        requests.extend(parts.chunks(parts_max).map(request));
    }
    Ok(requests)
}

/// Makes the failed tasks of a queue ready, behind those that wait already.
fn requeue(record: &JobRecord, scanned: &LaneScan, now_ms: u64) -> Vec<Txn> {
    let lane = &scanned.lane;
    let part = |kv: &KeyValue| match IdleTask::read_queued(lane, kv) {
        Some(idle) => status::retry(lane, &IdleTask { past: scanned.fitted(idle.past.clone()), ..idle }, now_ms),
        // This key names no task, and would keep the queue closed.
        None => expiry::delete(lane, kv),
    };
    let mut requests = batch::requests(scanned.rest.iter().map(part).collect());
    for request in &mut requests {
        request.compares.push(txn::is_changed_at(crate::keys::job(&record.name), record.changed));
    }
    requests
}

fn delete_between(record: &JobRecord, first: &Bytes, last: &Bytes) -> Txn {
    let range_end = Bytes::from([&last[..], &[0]].concat());
    let key = crate::keys::job(&record.name);
    Txn {
        compares: vec![txn::is_changed_at(key, record.changed)],
        success: vec![Op::DeleteRange(DeleteRange { key: first.clone(), range_end, prev_kv: false })],
        failure: Vec::new(),
    }
}
