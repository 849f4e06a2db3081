//! The state transitions of a task, each as one guarded transaction.
//!
//! Invariant: one transaction compares and deletes the key of the old state and writes that of the new state. So a task
//! is in exactly one state at every revision, and only one of two concurrent transitions succeeds. A result is written
//! only if the run's [`Claim`] still holds. The same step ends the claim, so a result counts once.

use base::Revision;
use base::planted::{Defect, planted};
use bytes::Bytes;
use mvcc::{Compare, KeyValue, Op, OpResult, Txn, TxnResult};

use crate::changes::Changes;
use crate::compact::{self, Compact};
use crate::keys::{Entry, Group, LaneKeys, Queued, Repeated, State};
use crate::record::{
    Committed, Damaged, Holder, JobRecord, Slots, Status, Task, TaskHistory, decode, encode, split_body, with_body,
};
use crate::txn;

/// The longest name of a worker.
pub(crate) const WORKER_NAME_BYTES_MAX: usize = 80;

/// Maximum size of a result.
pub const RESULT_BYTES_MAX: usize = 1_000_000;
/// The most conditions of which the one is named that has failed. That repeats each of them in the request.
const NAMED_CONDITIONS_MAX: usize = 60;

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
    /// Whether it is a [compact] task that has had no step since its addition.
    pub is_as_added: bool,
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
        Ok(Some(Self { index, state, changed: kv.mod_revision, past: decode(kv)?, is_as_added: false }))
    }

    /// Parses the state of a task in a queue.
    pub(crate) fn read_queued(lane: &LaneKeys, kv: &KeyValue) -> Option<Self> {
        let (group, position, id) = lane.read_queued(&kv.key)?;
        if kv.value.is_empty() {
            let idle = Self::queued(group, Queued { id, position }, kv.mod_revision, TaskHistory::default())?;
            return Some(Self { is_as_added: true, ..idle });
        }
        Self::queued(group, Queued { id, position }, kv.mod_revision, queued_history(kv))
    }

    /// Parses a task in the line of its key.
    pub(crate) fn read_in_line(lane: &LaneKeys, kv: &KeyValue) -> Option<Self> {
        let (key, queued) = lane.read_in_line(&kv.key)?;
        Self::queued(Group::Blocked, queued?, kv.mod_revision, TaskHistory { key: Some(key), ..queued_history(kv) })
    }

    /// A task of a queue, if that state is an idle one.
    pub(crate) fn queued(group: Group, queued: Queued, changed: Revision, past: TaskHistory) -> Option<Self> {
        let key = past.key.filter(|key| crate::keys::is_id(key));
        let state = match group {
            Group::Ready => State::Ready { priority: 0 },
            Group::Blocked => State::Blocked { key: key.clone()?, priority: 0 },
            Group::Delayed => State::Delayed { until_ms: queued.position },
            Group::Failed => State::Failed,
            Group::Cancelled => State::Cancelled,
            Group::Running | Group::Committed => return None,
        };
        let index = crate::keys::number_of(&queued.id);
        let past = TaskHistory { key, priority: 0, queued: Some(queued), ..past };
        Some(Self { index, state, changed, past, is_as_added: false })
    }

    /// The key of its state.
    #[must_use]
    pub fn key(&self, lane: &LaneKeys) -> Bytes {
        match &self.past.queued {
            Some(queued) => lane.queued(self.state.group(), queued.position, &queued.id),
            None => lane.state(&self.state, self.index),
        }
    }

    /// The second key that its state may have in a queue: its place in a line, or the mark of a retry.
    pub(crate) fn index_key(&self, lane: &LaneKeys) -> Option<Bytes> {
        let Queued { id, position } = self.past.queued.as_ref()?;
        match &self.state {
            State::Blocked { key, .. } => Some(lane.in_line(key, *position, id)),
            State::Delayed { .. } if self.past.tries() > 0 => Some(lane.retrying(*position, id)),
            _ => None,
        }
    }

    /// Whether it is due in a queue, and must join the line of its key before it can be claimed.
    pub(crate) fn must_join_line(&self) -> bool {
        self.past.queued.is_some() && self.past.key.is_some() && self.state.group() != Group::Blocked
    }

    /// Whether its next step is a claim, although its last run may have crashed a worker.
    pub(crate) fn is_suspect(&self) -> bool {
        self.past.was_lost && !self.must_join_line()
    }

    /// Deletes its state.
    pub(crate) fn leave(&self, lane: &LaneKeys) -> Vec<Op> {
        std::iter::once(self.key(lane)).chain(self.index_key(lane)).map(txn::delete).collect()
    }

    /// Reads the keys that may have the task as it was submitted.
    fn read_task(&self, lane: &LaneKeys) -> Vec<Op> {
        match self.past.id() {
            Some(id) => vec![txn::get(lane.payload(id)), txn::get(lane.compact(id))],
            None => vec![txn::get(lane.task(self.index))],
        }
    }

    /// Parses the response to a step that ends with [`Self::read_task`].
    fn decode_task(&self, result: &TxnResult) -> Result<Task, Damaged> {
        let found: Vec<_> = ranges(result).collect();
        let payload = match (self.past.id(), &found[..]) {
            (None, [.., Some(task)]) => return Task::decode(task, &self.past),
            (Some(_), [.., Some(general), _]) => general.value.clone(),
            (Some(_), [.., Some(compact)]) => Compact::read(compact)?.payload,
            _ => return Err(missing(self)),
        };
        Ok(Task { payload, ..Task::default() })
    }

    pub(crate) fn is_unchanged(&self, lane: &LaneKeys) -> Compare {
        // Pools read such a task from its line.
        let in_line = if self.state.group() == Group::Blocked { self.index_key(lane) } else { None };
        txn::is_changed_at(in_line.unwrap_or_else(|| self.key(lane)), self.changed)
    }
}

/// The key of a queue's task suffices to run it, so a damaged value only becomes its last error.
fn queued_history(kv: &KeyValue) -> TaskHistory {
    let mut past = decode::<TaskHistory>(kv)
        .unwrap_or_else(|damaged| TaskHistory { error: damaged.to_string(), ..TaskHistory::default() });
    // The error may quote the whole value, and a claim that is too large would stop every worker of the queue.
    past.bound_error();
    past.worker.truncate(past.worker.floor_char_boundary(WORKER_NAME_BYTES_MAX));
    past
}

/// What shows in the store that a run holds its task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// The key `r/I`.
    Own {
        /// The create revision of that key.
        created: Revision,
    },
    /// The keys of a compact task have not changed since its addition. An adoption gives the run a key of its own.
    Shared {
        /// The revision of the addition.
        added: Revision,
    },
}

/// A run, by its task and its token.
pub type RunId = (u32, Revision);

/// One run of a task: what its worker holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// Which task.
    pub index: u32,
    /// The fencing token, which increases with every run of this task.
    pub token: Revision,
    /// How it holds its task.
    pub claim: Claim,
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
        let holder: Holder = decode(kv)?;
        let created = kv.create_revision;
        let token = holder.token.map_or(created, Revision);
        Ok(Self {
            index,
            token,
            claim: Claim::Own { created },
            changed: kv.mod_revision,
            holder,
            task: Task::default(),
        })
    }

    /// The key of its own claim.
    #[must_use]
    pub fn key(&self, lane: &LaneKeys) -> Bytes {
        lane.state(&State::Running, self.index)
    }

    /// The name of its task, which is the same in every run, and differs from those of earlier jobs.
    #[must_use]
    pub fn name(&self, record: &JobRecord) -> String {
        let name = [&record.name, "/", &label(self.index, &self.holder.past)].concat();
        if record.job.has_used_name { format!("{name}.{}", record.created) } else { name }
    }

    /// The key that its commit creates.
    pub(crate) fn committed_key(&self, lane: &LaneKeys) -> Bytes {
        match self.holder.past.id() {
            Some(id) => lane.queued(Group::Committed, self.token.0.unsigned_abs(), id),
            None => lane.state(&State::Committed, self.index),
        }
    }

    pub(crate) fn is_held(&self, lane: &LaneKeys) -> Vec<Compare> {
        match self.claim {
            Claim::Own { created } => vec![txn::is_created_at(self.key(lane), created)],
            Claim::Shared { added } => compact::is_as_added(lane, self.holder.past.id().unwrap_or_default(), added),
        }
    }

    /// No pool has adopted it since it was read. For a shared claim, [`Self::is_held`] shows that.
    fn is_unchanged(&self, lane: &LaneKeys) -> Option<Compare> {
        matches!(self.claim, Claim::Own { .. }).then(|| txn::is_changed_at(self.key(lane), self.changed))
    }

    /// Deletes the running state and releases its slots.
    pub(crate) fn leave(&self, lane: &LaneKeys) -> Vec<Op> {
        if matches!(self.claim, Claim::Shared { .. }) {
            return Vec::new();
        }
        let Slots { job, key } = self.holder.slots;
        let mut ops = vec![txn::delete(self.key(lane))];
        ops.extend(job.map(|number| txn::delete(lane.job_slot(number))));
        if let (Some(name), Some(number)) = (&self.holder.past.key, key) {
            ops.push(txn::delete(lane.key_slot(name, number)));
        }
        ops
    }

    /// Reads the next task of a job that waits for this one's key.
    fn next_in_line(&self, lane: &LaneKeys) -> Option<Op> {
        if self.holder.slots.key.is_none() || lane.is_queue() {
            return None;
        }
        let key = self.holder.past.key.as_ref()?;
        Some(Op::Range(txn::first_of(lane.blocked_by(key), 1)))
    }
}

/// The guard shared by all claims of a session: the job is open, its limit is the one that
/// [`Job::open_value`](crate::Job::open_value) stands for, and the session is alive.
#[must_use]
pub fn may_claim(lane: &LaneKeys, session: &str, open_value: &Bytes) -> [Compare; 2] {
    [txn::has_value(lane.open(), open_value.clone()), txn::exists(lane.session(session))]
}

/// Retries a claim that may already have been applied. On failure, the response shows who holds the task.
#[must_use]
pub fn claim_again(lane: &LaneKeys, idle: &IdleTask, holder: &Holder, open_value: &Bytes) -> Txn {
    let mut txn = claim(lane, idle, holder);
    txn.compares.extend(may_claim(lane, &holder.session, open_value));
    txn.failure = vec![txn::get(lane.state(&State::Running, idle.index))];
    txn.failure.extend(idle.read_task(lane));
    txn
}

/// Takes a task, if [`may_claim`] holds: `q`, `b` or `w` becomes `r`.
#[must_use]
pub fn claim(lane: &LaneKeys, idle: &IdleTask, holder: &Holder) -> Txn {
    let running = lane.state(&State::Running, idle.index);
    let mut compares = vec![idle.is_unchanged(lane)];
    if let Some(id) = idle.past.id() {
        // Another task may have the same number.
        compares.push(txn::is_absent(running.clone()));
        compares.push(txn::is_absent(lane.replacement(id)));
    }
    let mut success = idle.leave(lane);
    success.push(txn::put(running, encode(holder)));
    let name = format!("{}/{:08x}", lane.job(), idle.index);
    let job_slot = holder.slots.job.map(|number| lane.job_slot(number));
    let key_slot = holder.slots.key.zip(idle.past.key.as_ref()).map(|(number, key)| lane.key_slot(key, number));
    for slot in job_slot.into_iter().chain(key_slot) {
        compares.push(txn::is_absent(slot.clone()));
        success.push(txn::put(slot, Bytes::from(name.clone())));
    }
    success.extend(idle.read_task(lane));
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
    run.task = idle.decode_task(result)?;
    Ok(Some(run))
}

/// The error for a task that has a state, but no payload.
pub(crate) fn missing(idle: &IdleTask) -> Damaged {
    Damaged { key: format!("task {}", label(idle.index, &idle.past)), reason: "it is missing".to_owned() }
}

/// Like [`claimed`], without the task itself.
pub(crate) fn claimed_run(
    idle: &IdleTask,
    holder: &Holder,
    revision: Revision,
    result: &TxnResult,
) -> Result<Option<Run>, Damaged> {
    if result.succeeded {
        return Ok(Some(Run {
            index: idle.index,
            token: revision,
            claim: Claim::Own { created: revision },
            changed: revision,
            holder: holder.clone(),
            task: Task::default(),
        }));
    }
    let stored = ranges(result).next().flatten().map(|running| Run::read(idle.index, running)).transpose()?;
    // Unless this pool has adopted the run, an earlier attempt has succeeded, and only its response was lost.
    Ok(stored.filter(|run| run.holder.session == holder.session && run.holder.past.queued == holder.past.queued))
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

/// Writes the result of a run, and its changes: `r` becomes `c`.
#[must_use]
pub fn commit(lane: &LaneKeys, run: &Run, result: &[u8], changes: &Changes) -> Txn {
    let committed = run.committed_key(lane);
    let head = Committed { token: run.token.0, tries: run.holder.past.tries() };
    let mut ops = run.leave(lane);
    match run.holder.past.id() {
        Some(id) => {
            let status = Status { state: Group::Committed, past: run.holder.past.at(run.token.0.unsigned_abs()) };
            ops.push(txn::put(committed, with_body(&head, &[])));
            ops.push(txn::put(lane.status(id), with_body(&status, result)));
        }
        None => ops.push(txn::put(committed, with_body(&head, result))),
    }
    Txn { failure: read_outcome(lane, run), ..with_changes(lane, run, ops, changes) }
}

/// Runs `ops` and the changes, if the run holds its task and the conditions hold.
pub(crate) fn with_changes(lane: &LaneKeys, run: &Run, mut ops: Vec<Op>, changes: &Changes) -> Txn {
    ops.extend(changes.ops.iter().cloned());
    ops.extend(run.next_in_line(lane));
    let conditions = &changes.conditions;
    let success = if conditions.is_empty() {
        ops
    } else {
        // These show which of several conditions has failed.
        let alone = |condition: &Compare| Op::Txn(Txn { compares: vec![condition.clone()], ..Txn::default() });
        let is_named = (2..=NAMED_CONDITIONS_MAX).contains(&conditions.len());
        let failure = if is_named { conditions.iter().map(alone).collect() } else { Vec::new() };
        vec![Op::Txn(Txn { compares: conditions.clone(), success: ops, failure })]
    };
    let is_unguarded = planted(Defect::CommitWithoutToken) && lane.is_queue();
    Txn { compares: if is_unguarded { Vec::new() } else { run.is_held(lane) }, success, failure: Vec::new() }
}

/// Reads what has become of a run whose claim no longer holds, for [`is_committed`] and [`stored_run`].
pub(crate) fn read_outcome(lane: &LaneKeys, run: &Run) -> Vec<Op> {
    let mut reads = vec![txn::get(run.committed_key(lane))];
    if let (Claim::Shared { .. }, Some(id)) = (run.claim, run.holder.past.id()) {
        reads.extend([txn::get(lane.compact(id)), txn::get(run.key(lane))]);
    }
    reads
}

/// Whether a response with [`read_outcome`] shows a result with the run's token.
pub(crate) fn is_committed(lane: &LaneKeys, run: &Run, result: &TxnResult) -> Result<bool, Damaged> {
    let find = |key: Bytes| ranges(result).flatten().find(|kv| kv.key == key);
    if let Some(stored) = find(run.committed_key(lane)) {
        return Ok(split_body::<Committed>(stored)?.0.token == run.token.0);
    }
    let task = run.holder.past.id().and_then(|id| find(lane.compact(id))).map(Compact::read).transpose()?;
    Ok(task.is_some_and(|task| task.state == Group::Committed && task.position == run.token.0.unsigned_abs()))
}

/// The outcome of a report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It counts. The next task in line for the key, if there is one.
    Done(Option<IdleTask>),
    /// The task is no longer this worker's; nothing was written.
    Lost,
    /// A condition did not hold; the result was not written.
    Conflict,
    /// A change is not allowed; the result was not written.
    Refused,
}

/// Parses the response to [`commit`].
///
/// # Errors
/// Damaged values.
pub fn committed(lane: &LaneKeys, run: &Run, result: &TxnResult) -> Result<Outcome, Damaged> {
    if !result.succeeded {
        // If the stored result has this token, an earlier attempt wrote it and its response was lost.
        return Ok(if is_committed(lane, run, result)? { Outcome::Done(None) } else { Outcome::Lost });
    }
    match result.responses.first().map(|response| &response.result) {
        Some(OpResult::Txn(inner)) if !inner.succeeded => Ok(Outcome::Conflict),
        Some(OpResult::Txn(inner)) => next_in_line(lane, inner).map(Outcome::Done),
        _ => next_in_line(lane, result).map(Outcome::Done),
    }
}

/// The error of a run whose [`commit`] has the outcome [`Outcome::Conflict`].
#[must_use]
pub fn conflict(changes: &Changes, result: &TxnResult) -> String {
    let checks = match result.responses.first().map(|response| &response.result) {
        Some(OpResult::Txn(inner)) => &inner.responses[..],
        _ => &[],
    };
    let failed = checks.iter().position(|check| matches!(&check.result, OpResult::Txn(alone) if !alone.succeeded));
    let only = (changes.conditions.len() == 1).then_some(0);
    let subject = match failed.or(only).and_then(|at| changes.conditions.get(at)) {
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
    if matches!(to, State::Delayed { .. })
        && past.queued.is_none()
        && let Some(reason) = repetition(&run.holder.past, past)
    {
        success.push(txn::put(lane.repeated(reason, run.index, run.token), Bytes::new()));
    }
    success.extend(run.next_in_line(lane));
    Txn { compares: run.is_held(lane), success, failure: Vec::new() }
}

/// Why a run is repeated, from the histories of its task before and after it.
fn repetition(before: &TaskHistory, after: &TaskHistory) -> Option<Repeated> {
    if after.losses > before.losses {
        Some(Repeated::AfterLoss)
    } else if after.errors > before.errors {
        Some(Repeated::AfterError)
    } else {
        (after.conflicts > before.conflicts).then_some(Repeated::AfterConflict)
    }
}

/// Writes the state of a task that becomes idle. In a queue, it takes the position in `past`, unless it is delayed, and
/// a ready task with a key joins the line of that key.
pub(crate) fn enter(lane: &LaneKeys, index: u32, to: &State, past: &TaskHistory) -> Vec<Op> {
    let Some(Queued { id, position }) = &past.queued else {
        return vec![txn::put(lane.state(to, index), encode(past))];
    };
    let position = if let State::Delayed { until_ms } = to { *until_ms } else { *position };
    let state = if to.group() == Group::Ready && past.key.is_some() { Group::Blocked } else { to.group() };
    let status = Status { state, past: past.at(position) };
    let mut ops = vec![txn::put(lane.status(id), with_body(&status, &[]))];
    let is_retry = state == Group::Delayed && past.tries() > 0;
    if planted(Defect::RetryNotQueued) && is_retry {
        return ops;
    }
    let value = encode(&TaskHistory { queued: None, ..status.past });
    ops.push(txn::put(lane.queued(state, position, id), value.clone()));
    if let (Group::Blocked, Some(key)) = (state, &past.key) {
        ops.push(txn::put(lane.in_line(key, position, id), value));
    }
    // Only a run at version 7 has a start.
    if is_retry && past.started_ms > 0 {
        ops.push(txn::put(lane.retrying(position, id), Bytes::new()));
    }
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
    txn.compares.extend(run.is_unchanged(lane));
    txn.compares.push(txn::is_absent(lane.session(&run.holder.session)));
    txn
}

/// Puts back a run, unless it has been adopted since it was read. On failure, see [`stored_run`].
#[must_use]
pub fn abandon(lane: &LaneKeys, run: &Run, to: &State, past: &TaskHistory) -> Txn {
    let mut txn = put_back(lane, run, to, past);
    txn.compares.extend(run.is_unchanged(lane));
    txn.failure.push(txn::get(run.key(lane)));
    txn
}

/// Moves a run to a session, unless it has been adopted since it was read. On failure, see [`stored_run`] and
/// [`has_session`].
#[must_use]
pub fn adopt(lane: &LaneKeys, run: &Run, session: &str) -> Txn {
    let mut holder = Holder { session: session.to_owned(), ..run.holder.clone() };
    let mut compares = run.is_held(lane);
    compares.push(txn::exists(lane.session(session)));
    if !planted(Defect::StaleAdoption) {
        compares.extend(run.is_unchanged(lane));
    }
    let mut success = Vec::new();
    if let (Claim::Shared { .. }, Some(id)) = (run.claim, run.holder.past.id()) {
        // Another task may have the same number.
        compares.push(txn::is_absent(run.key(lane)));
        holder.token = Some(run.token.0);
        let status = Status { state: Group::Ready, past: run.holder.past.clone() };
        success.push(txn::put(lane.status(id), with_body(&status, &[])));
    }
    success.push(txn::put(run.key(lane), encode(&holder)));
    Txn { compares, success, failure: vec![txn::get(lane.session(session)), txn::get(run.key(lane))] }
}

/// Whether the session of a failed [`adopt`] still exists.
#[must_use]
pub fn has_session(result: &TxnResult) -> bool {
    ranges(result).next().flatten().is_some()
}

/// The run as a failed step has read it, or `None` if it has no key of its own, as after its end.
///
/// # Errors
/// The value is malformed.
pub fn stored_run(lane: &LaneKeys, run: &Run, result: &TxnResult) -> Result<Option<Run>, Damaged> {
    Ok(run_with_number(lane, run, result)?.filter(|stored| stored.token == run.token))
}

/// Whichever run with the same number a failed step has read.
pub(crate) fn run_with_number(lane: &LaneKeys, run: &Run, result: &TxnResult) -> Result<Option<Run>, Damaged> {
    let key = run.key(lane);
    ranges(result).flatten().find(|kv| kv.key == key).map(|kv| Run::read(run.index, kv)).transpose()
}

/// Changes the state of an idle task.
#[must_use]
pub fn shift(lane: &LaneKeys, idle: &IdleTask, to: &State, past: &TaskHistory) -> Txn {
    let mut ops = idle.leave(lane);
    ops.extend(enter(lane, idle.index, to, past));
    Txn { compares: vec![idle.is_unchanged(lane)], success: ops, failure: Vec::new() }
}

/// Sets a task aside until its key has a free slot.
#[must_use]
pub fn set_aside(lane: &LaneKeys, idle: &IdleTask, key: &str) -> Txn {
    shift(lane, idle, &State::Blocked { key: key.to_owned(), priority: idle.past.priority }, &idle.past)
}
