//! The state transitions of a task, each as one guarded transaction.
//!
//! Invariant: one transaction compares and deletes the key of the old state and writes that of the new state. So a task
//! is in exactly one state at every revision, and only one of two concurrent transitions succeeds. A result is written
//! only if the run's token, the create revision of `r/I`, still matches. The same step deletes that key, so a result
//! counts once.

use base::Revision;
use base::planted::{Defect, planted};
use bytes::Bytes;
use mvcc::{Compare, KeyValue, Op, OpResult, Txn, TxnResult};

use crate::keys::{Entry, Group, LaneKeys, Repeated, State};
use crate::record::{
    Committed, Damaged, Holder, Queued, Slots, Status, Task, TaskHistory, decode, encode, split_body, with_body,
};
use crate::txn;

/// Maximum changes, and maximum conditions, that a task may commit with its result.
pub const CHANGES_MAX: usize = 60;
/// Maximum size of a result.
pub const RESULT_BYTES_MAX: usize = 1_000_000;
/// Error texts are truncated to this size.
const ERROR_BYTES_MAX: usize = 4096;
/// Their size as JSON. The 512 values of a queue's scan must fit into the smallest limit on a response, 4 MiB.
const ESCAPED_ERROR_BYTES_MAX: usize = 6144;

/// A task that no worker holds, as read from the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdleTask {
    /// The task's index.
    pub index: u32,
    /// Its state.
    pub state: State,
    /// When that was written.
    pub changed: Revision,
    /// Its earlier runs.
    pub past: TaskHistory,
}

impl IdleTask {
    /// Parses a state key. Returns `None` for other keys, and for running and committed tasks.
    ///
    /// # Errors
    /// The value is malformed.
    pub fn read(lane: &LaneKeys, kv: &KeyValue) -> Result<Option<Self>, Damaged> {
        if lane.is_queue() {
            return Ok(Self::read_queued(lane, kv));
        }
        let Some(Entry::State(state, index)) = lane.read(&kv.key) else { return Ok(None) };
        if matches!(state, State::Running | State::Committed) {
            return Ok(None);
        }
        Ok(Some(Self { index, state, changed: kv.mod_revision, past: decode(kv)? }))
    }

    /// The key suffices to run the task, so a damaged value only becomes its last error.
    pub(crate) fn read_queued(lane: &LaneKeys, kv: &KeyValue) -> Option<Self> {
        let (group, position, id) = lane.read_queued(&kv.key)?;
        let mut past = decode::<TaskHistory>(kv)
            .unwrap_or_else(|damaged| TaskHistory { error: damaged.to_string(), ..TaskHistory::default() });
        // The error may quote the whole value, and a claim that is too large would stop every worker of the queue.
        past.error = shortened(&past.error);
        Self::queued(group, Queued { id, position }, kv.mod_revision, past)
    }

    /// A task of a queue, if that state is an idle one.
    pub(crate) fn queued(group: Group, queued: Queued, changed: Revision, past: TaskHistory) -> Option<Self> {
        let state = match group {
            Group::Ready => State::Ready { priority: 0 },
            Group::Delayed => State::Delayed { until_ms: queued.position },
            Group::Failed => State::Failed,
            Group::Cancelled => State::Cancelled,
            Group::Blocked | Group::Running | Group::Committed => return None,
        };
        let index = crate::keys::number_of(&queued.id);
        Some(Self { index, state, changed, past: TaskHistory { key: None, priority: 0, queued: Some(queued), ..past } })
    }

    /// The key of its state.
    #[must_use]
    pub fn key(&self, lane: &LaneKeys) -> Bytes {
        match &self.past.queued {
            Some(queued) => lane.queued(self.state.group(), queued.position, &queued.id),
            None => lane.state(&self.state, self.index),
        }
    }

    fn read_task(&self, lane: &LaneKeys) -> Op {
        txn::get(self.past.id().map_or_else(|| lane.task(self.index), |id| lane.payload(id)))
    }

    fn is_unchanged(&self, lane: &LaneKeys) -> Compare {
        txn::is_changed_at(self.key(lane), self.changed)
    }
}

/// One run of a task: what its worker holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// Which task.
    pub index: u32,
    /// The fencing token, which increases with every run of this task.
    pub token: Revision,
    /// When the holder was written. Each adoption changes this, and keeps the token.
    pub changed: Revision,
    /// As stored.
    pub holder: Holder,
    /// The task. Empty if the run was read only to be reclaimed.
    pub task: Task,
}

impl Run {
    /// Reads `r/I`, without the task itself.
    ///
    /// # Errors
    /// The value is malformed.
    pub fn read(index: u32, kv: &KeyValue) -> Result<Self, Damaged> {
        Ok(Self {
            index,
            token: kv.create_revision,
            changed: kv.mod_revision,
            holder: decode(kv)?,
            task: Task::default(),
        })
    }

    /// The key that exists as long as the task is held.
    #[must_use]
    pub fn key(&self, lane: &LaneKeys) -> Bytes {
        lane.state(&State::Running, self.index)
    }

    /// The name of its task, which is the same in every run.
    #[must_use]
    pub fn name(&self, job: &str) -> String {
        format!("{job}/{}", label(self.index, &self.holder.past))
    }

    /// The key that its commit creates.
    pub(crate) fn committed_key(&self, lane: &LaneKeys) -> Bytes {
        match self.holder.past.id() {
            Some(id) => lane.queued(Group::Committed, self.token.0.unsigned_abs(), id),
            None => lane.state(&State::Committed, self.index),
        }
    }

    fn is_held(&self, lane: &LaneKeys) -> Compare {
        txn::is_created_at(self.key(lane), self.token)
    }

    fn is_unchanged(&self, lane: &LaneKeys) -> Compare {
        txn::is_changed_at(self.key(lane), self.changed)
    }

    /// Deletes the running state and releases its slots.
    fn leave(&self, lane: &LaneKeys) -> Vec<Op> {
        let Slots { job, key } = self.holder.slots;
        let mut ops = vec![txn::delete(self.key(lane))];
        ops.extend(job.map(|number| txn::delete(lane.job_slot(number))));
        if let (Some(name), Some(number)) = (&self.holder.past.key, key) {
            ops.push(txn::delete(lane.key_slot(name, number)));
        }
        ops
    }

    /// Reads the next task that waits for this one's key.
    fn next_in_line(&self, lane: &LaneKeys) -> Option<Op> {
        let key = self.holder.past.key.as_ref().filter(|_| self.holder.slots.key.is_some())?;
        Some(Op::Range(txn::first_of(lane.blocked_by(key), 1)))
    }
}

/// The guard shared by all claims of a session: the job is open, and the session is alive.
#[must_use]
pub fn may_claim(lane: &LaneKeys, session: &str) -> [Compare; 2] {
    [txn::exists(lane.open()), txn::exists(lane.session(session))]
}

/// Retries a claim that may already have been applied. On failure, the response shows who holds the task.
#[must_use]
pub fn claim_again(lane: &LaneKeys, idle: &IdleTask, holder: &Holder) -> Txn {
    let mut txn = claim(lane, idle, holder);
    txn.compares.extend(may_claim(lane, &holder.session));
    txn.failure = vec![txn::get(lane.state(&State::Running, idle.index)), idle.read_task(lane)];
    txn
}

/// Takes a task, if [`may_claim`] holds: `q`, `b` or `w` becomes `r`.
#[must_use]
pub fn claim(lane: &LaneKeys, idle: &IdleTask, holder: &Holder) -> Txn {
    let running = lane.state(&State::Running, idle.index);
    let mut compares = vec![idle.is_unchanged(lane)];
    if idle.past.queued.is_some() {
        // Another task may have the same number.
        compares.push(txn::is_absent(running.clone()));
    }
    let mut success = vec![txn::delete(idle.key(lane)), txn::put(running, encode(holder))];
    let name = format!("{}/{:08x}", lane.job(), idle.index);
    let job_slot = holder.slots.job.map(|number| lane.job_slot(number));
    let key_slot = holder.slots.key.zip(idle.past.key.as_ref()).map(|(number, key)| lane.key_slot(key, number));
    for slot in job_slot.into_iter().chain(key_slot) {
        compares.push(txn::is_absent(slot.clone()));
        success.push(txn::put(slot, Bytes::from(name.clone())));
    }
    success.push(idle.read_task(lane));
    Txn { compares, success, failure: Vec::new() }
}

/// The run that a claim started, or `None` if another worker was first.
///
/// # Errors
/// Damaged values.
pub fn claimed(
    idle: &IdleTask,
    holder: &Holder,
    revision: Revision,
    result: &TxnResult,
) -> Result<Option<Run>, Damaged> {
    let Some(mut run) = claimed_run(idle, holder, revision, result)? else { return Ok(None) };
    let Some(stored) = ranges(result).last().flatten() else {
        return Err(Damaged {
            key: format!("task {}", label(idle.index, &idle.past)),
            reason: "it is missing".to_owned(),
        });
    };
    run.task = Task::decode(stored, &idle.past)?;
    Ok(Some(run))
}

/// Like [`claimed`], without the task itself.
pub(crate) fn claimed_run(
    idle: &IdleTask,
    holder: &Holder,
    revision: Revision,
    result: &TxnResult,
) -> Result<Option<Run>, Damaged> {
    if result.succeeded {
        let holder = holder.clone();
        return Ok(Some(Run { index: idle.index, token: revision, changed: revision, holder, task: Task::default() }));
    }
    let stored = ranges(result).next().flatten().map(|running| Run::read(idle.index, running)).transpose()?;
    // The same session and time mean that this very claim succeeded, and only its response was lost.
    Ok(stored.filter(|run| run.holder == *holder))
}

/// How users know a task within its job: by its ID, or else by its number.
pub(crate) fn label(index: u32, past: &TaskHistory) -> String {
    past.id().map_or_else(|| format!("{index:08x}"), str::to_owned)
}

/// The first key-value pair of each read in a response.
pub(crate) fn ranges(result: &TxnResult) -> impl Iterator<Item = Option<&KeyValue>> {
    result.responses.iter().filter_map(|response| match &response.result {
        OpResult::Range(range) => Some(range.kvs.first()),
        OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Txn(_) => None,
    })
}

/// What a task changes besides its own state, and under which conditions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Changes {
    /// All must hold, or nothing is written.
    pub conditions: Vec<Compare>,
    /// Puts and deletes of the user's keys. The steps that add tasks to queues are appended after the check.
    pub ops: Vec<Op>,
}

impl Changes {
    /// Checks that the changes may be committed with a result.
    ///
    /// # Errors
    /// There are too many, or one is invalid or touches the keys of jobs.
    pub fn check(&self) -> Result<(), String> {
        if self.ops.len().max(self.conditions.len()) > CHANGES_MAX {
            return Err(format!(
                "a task may change {CHANGES_MAX} keys at most, under at most {CHANGES_MAX} conditions"
            ));
        }
        for op in &self.ops {
            let (key, end) = match op {
                Op::Put(put) => (&put.key, Bytes::new()),
                Op::DeleteRange(delete) => (&delete.key, delete.range_end.clone()),
                Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => {
                    return Err("the changes of a task are puts and deletes, nothing else".to_owned());
                }
            };
            let root = Bytes::from_static(crate::keys::ROOT.as_bytes());
            let is_inside = key.starts_with(&root);
            let is_around = !end.is_empty() && *key < txn::end_of(&root) && (end > root || end == [0][..]);
            if is_inside || is_around {
                return Err(format!("a task must not change keys below {}", crate::keys::ROOT));
            }
        }
        let alone = mvcc::Command::Txn(Txn {
            compares: self.conditions.clone(),
            success: self.ops.clone(),
            failure: Vec::new(),
        });
        alone.validate(&mvcc::Limits::default()).map_err(|reject| reject.to_string())
    }
}

/// Writes the result of a run, and its changes: `r` becomes `c`.
#[must_use]
pub fn commit(lane: &LaneKeys, run: &Run, result: &[u8], changes: &Changes) -> Txn {
    let committed = run.committed_key(lane);
    let head = Committed { token: run.token.0, tries: run.holder.past.tries() };
    let mut ops = run.leave(lane);
    let mut compares = vec![run.is_held(lane)];
    if let Some(id) = run.holder.past.id() {
        let status = Status { state: Group::Committed, past: run.holder.past.at(run.token.0.unsigned_abs()) };
        ops.push(txn::put(committed.clone(), with_body(&head, &[])));
        ops.push(txn::put(lane.status(id), with_body(&status, result)));
        // Adding its own ID has no effect, but the store would refuse two puts of the status.
        let is_new = txn::is_absent(lane.payload(id));
        let adds_itself = |op: &Op| matches!(op, Op::Txn(addition) if addition.compares.contains(&is_new));
        ops.extend(changes.ops.iter().filter(|op| !adds_itself(op)).cloned());
        if planted(Defect::CommitWithoutToken) {
            compares.clear();
        }
    } else {
        ops.push(txn::put(committed.clone(), with_body(&head, result)));
        ops.extend(changes.ops.iter().cloned());
    }
    ops.extend(run.next_in_line(lane));
    let success = if changes.conditions.is_empty() {
        ops
    } else {
        // These show which of several conditions has failed.
        let alone = |condition: &Compare| Op::Txn(Txn { compares: vec![condition.clone()], ..Txn::default() });
        let failure =
            if changes.conditions.len() > 1 { changes.conditions.iter().map(alone).collect() } else { Vec::new() };
        vec![Op::Txn(Txn { compares: changes.conditions.clone(), success: ops, failure })]
    };
    Txn { compares, success, failure: vec![txn::get(committed)] }
}

/// The outcome of a report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It counts. The next task in line for the key, if there is one.
    Done(Option<IdleTask>),
    /// The task is no longer this worker's; nothing was written.
    Lost,
    /// A condition did not hold, or a change is not allowed; the result was not written.
    Refused,
}

/// Parses the response to [`commit`].
///
/// # Errors
/// Damaged values.
pub fn committed(lane: &LaneKeys, run: &Run, result: &TxnResult) -> Result<Outcome, Damaged> {
    if !result.succeeded {
        // If the stored result has this token, an earlier attempt wrote it and its response was lost.
        let Some(Some(stored)) = ranges(result).next() else { return Ok(Outcome::Lost) };
        let (head, _) = split_body::<Committed>(stored)?;
        return Ok(if head.token == run.token.0 { Outcome::Done(None) } else { Outcome::Lost });
    }
    match result.responses.first().map(|response| &response.result) {
        Some(OpResult::Txn(inner)) if !inner.succeeded => Ok(Outcome::Refused),
        Some(OpResult::Txn(inner)) => next_in_line(lane, inner).map(Outcome::Done),
        _ => next_in_line(lane, result).map(Outcome::Done),
    }
}

/// The error of a run whose [`commit`] has the outcome [`Outcome::Refused`].
#[must_use]
pub fn conflict(changes: &Changes, result: &TxnResult) -> String {
    let checks = match result.responses.first().map(|response| &response.result) {
        Some(OpResult::Txn(inner)) => &inner.responses[..],
        _ => &[],
    };
    let failed = checks.iter().position(|check| matches!(&check.result, OpResult::Txn(alone) if !alone.succeeded));
    let subject = match changes.conditions.get(failed.unwrap_or(0)) {
        Some(Compare { key, range_end, .. }) if range_end.is_empty() => format!("the key {}", key.escape_ascii()),
        Some(Compare { key, range_end, .. }) => {
            format!("a key from {} to {}", key.escape_ascii(), range_end.escape_ascii())
        }
        None => "a compared key".to_owned(),
    };
    format!("a condition of its changes did not hold: {subject} was modified concurrently")
}

fn next_in_line(lane: &LaneKeys, result: &TxnResult) -> Result<Option<IdleTask>, Damaged> {
    match ranges(result).last().flatten() {
        Some(kv) => IdleTask::read(lane, kv),
        None => Ok(None),
    }
}

/// Ends a run without a result: `r` becomes `w` or `f`, or `q` if the task is only released.
#[must_use]
pub fn put_back(lane: &LaneKeys, run: &Run, to: &State, past: &TaskHistory) -> Txn {
    let mut success = run.leave(lane);
    if Group::OPEN.contains(&to.group()) {
        success.extend(enter(lane, run.index, to, past));
    } else {
        success.extend(enter(lane, run.index, to, &past.at(run.token.0.unsigned_abs())));
    }
    if matches!(to, State::Delayed { .. }) && past.queued.is_none() {
        let reason = if past.losses > run.holder.past.losses { Repeated::AfterLoss } else { Repeated::AfterError };
        success.push(txn::put(lane.repeated(reason, run.index, run.token), Bytes::new()));
    }
    success.extend(run.next_in_line(lane));
    Txn { compares: vec![run.is_held(lane)], success, failure: Vec::new() }
}

/// Writes the state of a task that becomes idle. In a queue, it takes the position in `past`, unless it is delayed.
pub(crate) fn enter(lane: &LaneKeys, index: u32, to: &State, past: &TaskHistory) -> Vec<Op> {
    let Some(queued) = &past.queued else { return vec![txn::put(lane.state(to, index), encode(past))] };
    let position = if let State::Delayed { until_ms } = to { *until_ms } else { queued.position };
    let status = Status { state: to.group(), past: past.at(position) };
    let mut ops = vec![txn::put(lane.status(&queued.id), with_body(&status, &[]))];
    if planted(Defect::RetryNotQueued) && status.state == Group::Delayed && past.tries() > 0 {
        return ops;
    }
    let value = encode(&TaskHistory { queued: None, ..status.past });
    ops.push(txn::put(lane.queued(to.group(), position, &queued.id), value));
    ops
}

/// Parses the response to [`put_back`].
///
/// # Errors
/// Damaged values.
pub fn was_put_back(lane: &LaneKeys, result: &TxnResult) -> Result<Outcome, Damaged> {
    // If an earlier attempt succeeded, the task may have moved on. Either way, this worker does not hold it.
    if result.succeeded { next_in_line(lane, result).map(Outcome::Done) } else { Ok(Outcome::Lost) }
}

/// Reclaims a run whose session has expired, unless it has been adopted since it was read.
#[must_use]
pub fn take_back(lane: &LaneKeys, run: &Run, to: &State, past: &TaskHistory) -> Txn {
    let mut txn = put_back(lane, run, to, past);
    txn.compares.push(run.is_unchanged(lane));
    txn.compares.push(txn::is_absent(lane.session(&run.holder.session)));
    txn
}

/// Puts back a run, unless it has been adopted since it was read. On failure, see [`stored_run`].
#[must_use]
pub fn abandon(lane: &LaneKeys, run: &Run, to: &State, past: &TaskHistory) -> Txn {
    let mut txn = put_back(lane, run, to, past);
    txn.compares.push(run.is_unchanged(lane));
    txn.failure.push(txn::get(run.key(lane)));
    txn
}

/// Moves a run to a session, unless it has been adopted since it was read. On failure, see [`stored_run`] and
/// [`has_session`].
#[must_use]
pub fn adopt(lane: &LaneKeys, run: &Run, session: &str) -> Txn {
    let holder = Holder { session: session.to_owned(), ..run.holder.clone() };
    let mut compares = vec![run.is_held(lane), txn::exists(lane.session(session))];
    if !planted(Defect::StaleAdoption) {
        compares.push(run.is_unchanged(lane));
    }
    Txn {
        compares,
        success: vec![txn::put(run.key(lane), encode(&holder))],
        failure: vec![txn::get(lane.session(session)), txn::get(run.key(lane))],
    }
}

/// Whether the session of a failed [`adopt`] still exists.
#[must_use]
pub fn has_session(result: &TxnResult) -> bool {
    ranges(result).next().flatten().is_some()
}

/// The run as a failed [`adopt`] or [`abandon`] has read it, or `None` if it has ended.
///
/// # Errors
/// The value is malformed.
pub fn stored_run(run: &Run, result: &TxnResult) -> Result<Option<Run>, Damaged> {
    let stored = ranges(result).last().flatten().filter(|kv| kv.create_revision == run.token);
    stored.map(|kv| Run::read(run.index, kv)).transpose()
}

/// Changes the state of an idle task.
#[must_use]
pub fn shift(lane: &LaneKeys, idle: &IdleTask, to: &State, past: &TaskHistory) -> Txn {
    let mut ops = vec![txn::delete(idle.key(lane))];
    ops.extend(enter(lane, idle.index, to, past));
    Txn { compares: vec![idle.is_unchanged(lane)], success: ops, failure: Vec::new() }
}

/// Sets a task aside until its key has a free slot.
#[must_use]
pub fn set_aside(lane: &LaneKeys, idle: &IdleTask, key: &str) -> Txn {
    shift(lane, idle, &State::Blocked { key: key.to_owned(), priority: idle.past.priority }, &idle.past)
}

/// Truncates an error text at a character boundary.
pub(crate) fn shortened(error: &str) -> String {
    let mut kept = &error[..error.floor_char_boundary(ERROR_BYTES_MAX)];
    while encode(&kept).len() > ESCAPED_ERROR_BYTES_MAX {
        kept = &kept[..kept.floor_char_boundary(kept.len() / 2)];
    }
    kept.to_owned()
}

/// The error of a run whose worker is gone.
pub const LOST: &str = "its worker was lost; it may have run";

/// The state after a failed or lost run: delayed for a retry, or failed.
#[must_use]
pub fn after_failure(past: &TaskHistory, tries: u32, pause_ms: u64, now_ms: u64, random: u64) -> State {
    if past.tries() >= tries {
        return State::Failed;
    }
    let doublings = past.tries().saturating_sub(1).min(20);
    let pause = pause_ms.saturating_mul(1 << doublings).min(PAUSE_MS_MAX.max(pause_ms));
    // Half of the backoff is jitter, so that tasks that failed together are not retried together.
    State::Delayed { until_ms: now_ms + pause / 2 + random % (pause / 2 + 1) }
}

/// The maximum backoff, unless the initial one is longer.
pub(crate) const PAUSE_MS_MAX: u64 = 5 * 60 * 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_bounded_also_as_json() {
        assert_eq!(shortened(&"  File \"a.py\", line 1\n".repeat(500)).len(), ERROR_BYTES_MAX);
        assert!(encode(&shortened(&"\0é".repeat(5000))).len() <= ESCAPED_ERROR_BYTES_MAX);
    }

    #[test]
    fn the_retry_backoff_doubles_and_attempts_are_bounded() {
        let past = |errors| TaskHistory { errors, ..TaskHistory::default() };
        let until = |errors, random| match after_failure(&past(errors), 100, 1000, 0, random) {
            State::Delayed { until_ms } => until_ms,
            other => panic!("{other:?}"),
        };
        assert_eq!((until(1, 0), until(1, 500)), (500, 1000));
        assert_eq!((until(2, 0), until(3, 0)), (1000, 2000));
        assert_eq!((until(40, 0), until(99, PAUSE_MS_MAX / 2)), (PAUSE_MS_MAX / 2, PAUSE_MS_MAX));
        assert_eq!(after_failure(&past(5), 5, 1000, 0, 0), State::Failed);
        assert_eq!(after_failure(&TaskHistory { losses: 1, ..past(0) }, 1, 1000, 0, 0), State::Failed);
    }

    #[test]
    fn changes_to_job_keys_duplicates_and_oversized_lists_are_refused() {
        let changes = |ops| Changes { conditions: Vec::new(), ops };
        let delete = |key: &'static str, range_end: &'static [u8]| {
            Op::DeleteRange(mvcc::DeleteRange { key: key.into(), range_end: range_end.into(), prev_kv: false })
        };
        assert_eq!(changes(vec![txn::put("m/1".into(), "2".into()), delete("a", b"b")]).check(), Ok(()));
        for wrong in [
            txn::put("sinew-jobs/-/job/a".into(), "2".into()),
            delete("a", b"z"),
            delete("a", &[0]),
            delete("sinew-jobs/0", b""),
            txn::get("a".into()),
            txn::put("".into(), "".into()),
        ] {
            assert!(changes(vec![wrong.clone()]).check().is_err(), "{wrong:?}");
        }
        let twice = vec![txn::put("a".into(), "1".into()), txn::put("a".into(), "2".into())];
        assert!(changes(twice).check().is_err());
        assert!(changes(vec![txn::put("a".into(), "1".into()); CHANGES_MAX + 1]).check().is_err());
    }
}
