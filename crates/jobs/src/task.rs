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

use crate::keys::{Entry, LaneKeys, Repeated, State};
use crate::record::{Committed, Damaged, Holder, Slots, Task, TaskHistory, decode, encode, split_body, with_body};
use crate::txn;

/// Maximum changes, and maximum conditions, that a task may commit with its result.
pub const CHANGES_MAX: usize = 60;
/// Maximum size of a result.
pub const RESULT_BYTES_MAX: usize = 1_000_000;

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
        let Some(Entry::State(state, index)) = lane.read(&kv.key) else { return Ok(None) };
        if matches!(state, State::Running | State::Committed) {
            return Ok(None);
        }
        Ok(Some(Self { index, state, changed: kv.mod_revision, past: decode(kv)? }))
    }

    fn is_unchanged(&self, lane: &LaneKeys) -> Compare {
        txn::is_changed_at(lane.state(&self.state, self.index), self.changed)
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
    txn.failure = vec![txn::get(lane.state(&State::Running, idle.index)), txn::get(lane.task(idle.index))];
    txn
}

/// Takes a task, if [`may_claim`] holds: `q`, `b` or `w` becomes `r`.
#[must_use]
pub fn claim(lane: &LaneKeys, idle: &IdleTask, holder: &Holder) -> Txn {
    let running = lane.state(&State::Running, idle.index);
    let mut compares = vec![idle.is_unchanged(lane)];
    let mut success = vec![txn::delete(lane.state(&idle.state, idle.index)), txn::put(running, encode(holder))];
    let name = format!("{}/{:08x}", lane.job(), idle.index);
    let job_slot = holder.slots.job.map(|number| lane.job_slot(number));
    let key_slot = holder.slots.key.zip(idle.past.key.as_ref()).map(|(number, key)| lane.key_slot(key, number));
    for slot in job_slot.into_iter().chain(key_slot) {
        compares.push(txn::is_absent(slot.clone()));
        success.push(txn::put(slot, Bytes::from(name.clone())));
    }
    success.push(txn::get(lane.task(idle.index)));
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
    let mut found = ranges(result);
    if result.succeeded {
        let Some(stored) = found.next().flatten() else { return Err(missing(idle.index)) };
        let task = Task::decode(stored, &idle.past)?;
        return Ok(Some(Run { index: idle.index, token: revision, changed: revision, holder: holder.clone(), task }));
    }
    let (running, stored) = (found.next().flatten(), found.next().flatten());
    let Some(running) = running else { return Ok(None) };
    let mut run = Run::read(idle.index, running)?;
    // The same session and time mean that this very claim succeeded, and only its response was lost.
    if run.holder != *holder {
        return Ok(None);
    }
    run.task = Task::decode(stored.ok_or_else(|| missing(idle.index))?, &idle.past)?;
    Ok(Some(run))
}

fn missing(index: u32) -> Damaged {
    Damaged { key: format!("task {index:08x}"), reason: "it is missing".to_owned() }
}

/// The first key-value pair of each read in a response.
fn ranges(result: &TxnResult) -> impl Iterator<Item = Option<&KeyValue>> {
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
    /// Puts and deletes of the user's keys.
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
    let committed = lane.state(&State::Committed, run.index);
    let head = Committed { token: run.token.0, tries: run.holder.past.tries() };
    let mut ops = run.leave(lane);
    ops.push(txn::put(committed.clone(), with_body(&head, result)));
    ops.extend(changes.ops.iter().cloned());
    ops.extend(run.next_in_line(lane));
    let success = if changes.conditions.is_empty() {
        ops
    } else {
        vec![Op::Txn(Txn { compares: changes.conditions.clone(), success: ops, failure: Vec::new() })]
    };
    Txn { compares: vec![run.is_held(lane)], success, failure: vec![txn::get(committed)] }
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
    success.push(txn::put(lane.state(to, run.index), encode(past)));
    if matches!(to, State::Delayed { .. }) {
        let reason = if past.losses > run.holder.past.losses { Repeated::AfterLoss } else { Repeated::AfterError };
        success.push(txn::put(lane.repeated(reason, run.index, run.token), Bytes::new()));
    }
    success.extend(run.next_in_line(lane));
    Txn { compares: vec![run.is_held(lane)], success, failure: Vec::new() }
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
    let ops =
        vec![txn::delete(lane.state(&idle.state, idle.index)), txn::put(lane.state(to, idle.index), encode(past))];
    Txn { compares: vec![idle.is_unchanged(lane)], success: ops, failure: Vec::new() }
}

/// Sets a task aside until its key has a free slot.
#[must_use]
pub fn set_aside(lane: &LaneKeys, idle: &IdleTask, key: &str) -> Txn {
    shift(lane, idle, &State::Blocked { key: key.to_owned(), priority: idle.past.priority }, &idle.past)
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
