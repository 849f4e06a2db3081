//! Finds one task of a queue by its ID, and cancels, retries or replaces it.
//!
//! Invariant: the status of an idle task was written in the same revision as the key of its state, so it has all that a
//! guarded step needs. A task with a replacement is that replacement, unless it is running.

use base::Revision;
use bytes::Bytes;
use mvcc::{Compare, KeyValue, Op, Txn, TxnResult};

use super::new_task::NewTask;
use super::shared_claim;
use crate::compact::Compact;
use crate::keys::{self, Group, LaneKeys, State};
use crate::query::Query;
use crate::record::{Damaged, Holder, JobRecord, Status, TaskHistory, damaged, split_body};
use crate::task::{self, Claim, IdleTask, Run};
use crate::txn;

/// A task of a queue, as read at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskStatus {
    /// Its ID.
    pub id: String,
    /// As it was added.
    pub payload: Bytes,
    /// Empty unless it is committed.
    pub result: Bytes,
    /// Its runs.
    pub past: TaskHistory,
    /// When it was read.
    pub revision: Revision,
    lane: LaneKeys,
    phase: Phase,
    replacement: Option<NewTask>,
    /// Its status, its compact form and its replacement are as they were read.
    is_unchanged: Vec<Compare>,
}

/// What the keys of a task show, apart from its replacement.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    Idle(Box<IdleTask>),
    Running(Box<Run>),
    /// With the key of that state. For a compact task, this is the prefix of the lists that may name it.
    Committed(Bytes),
    Expired,
}

impl TaskStatus {
    /// Its state. A task that is due is ready, even if it is stored as delayed or waits for its key.
    #[must_use]
    pub fn state(&self, now_ms: u64) -> Group {
        let stored = match (self.pending(), &self.phase) {
            (Some(replacement), _) => &replacement.state(),
            (None, Phase::Idle(idle)) => &idle.state,
            (None, Phase::Running(_)) => &State::Running,
            (None, Phase::Committed(_) | Phase::Expired) => &State::Committed,
        };
        match stored {
            State::Delayed { until_ms } if *until_ms <= now_ms => Group::Ready,
            State::Blocked { .. } => Group::Ready,
            other => other.group(),
        }
    }

    /// Whether it is committed, failed or cancelled.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        !Group::OPEN.contains(&self.state(0))
    }

    /// Whether it is delayed, and has used up an attempt.
    #[must_use]
    pub fn is_retrying(&self, now_ms: u64) -> bool {
        self.state(now_ms) == Group::Delayed && self.past.tries() > 0
    }

    /// Whether it is running, and will run again with another payload.
    #[must_use]
    pub const fn is_replaced(&self) -> bool {
        self.replacement.is_some() && matches!(self.phase, Phase::Running(_))
    }

    /// When it is or was due, or 0 if it has finished.
    #[must_use]
    pub fn due_ms(&self) -> u64 {
        if self.is_finished() { 0 } else { self.past.queued.as_ref().map_or(0, |queued| queued.position) }
    }

    /// The step that cancels it, unless it is committed or cancelled.
    #[must_use]
    pub fn cancel(&self) -> Option<Txn> {
        (!matches!(self.state(0), Group::Committed | Group::Cancelled)).then(|| self.cancellation(false))
    }

    /// The step that makes it ready with all its attempts, if it is failed, cancelled or delayed.
    #[must_use]
    pub fn retry(&self, now_ms: u64) -> Option<Txn> {
        match (self.pending(), &self.phase) {
            _ if self.state(now_ms) == Group::Ready => None,
            (Some(replacement), _) => {
                let new = NewTask { added_ms: now_ms, due_ms: now_ms, ..replacement.clone() };
                Some(self.restart_after(0, &new))
            }
            (None, Phase::Idle(idle)) => Some(retry(&self.lane, idle, now_ms)),
            (None, Phase::Running(_) | Phase::Committed(_) | Phase::Expired) => None,
        }
    }

    /// The step that puts its replacement in its place, if it has one and is not running.
    #[must_use]
    pub fn replace(&self) -> Option<Txn> {
        self.restart(self.pending()?)
    }

    /// Makes its steps small enough for a full store.
    pub fn abridge(&mut self) {
        self.past.abridge();
        if let Phase::Idle(idle) = &mut self.phase {
            idle.past.abridge();
        }
    }

    /// Whether it is stored under this key of a listing, which may be outdated.
    #[must_use]
    pub fn is_listed_at(&self, key: &Bytes) -> bool {
        let lane = &self.lane;
        match &self.phase {
            Phase::Idle(idle) => idle.key(lane) == *key || idle.index_key(lane).as_ref() == Some(key),
            Phase::Running(run) if matches!(run.claim, Claim::Shared { .. }) => key.starts_with(&lane.shared_claims()),
            Phase::Running(run) => run.key(lane) == *key,
            Phase::Committed(prefix) => key.starts_with(prefix),
            Phase::Expired => false,
        }
    }

    /// The payload with which it was last added or replaced.
    pub(super) fn newest_payload(&self) -> &Bytes {
        self.replacement.as_ref().map_or(&self.payload, |replacement| &replacement.payload)
    }

    /// The step after which it is cancelled and its ID is free, unless it is committed.
    pub(super) fn cancel_freeing_id(&self) -> Txn {
        if self.past.frees_id || self.state(0) == Group::Committed {
            return Txn { compares: self.guard(), ..Txn::default() };
        }
        self.cancellation(true)
    }

    /// The step that puts a new task in its place, unless it is running.
    pub(super) fn restart(&self, new: &NewTask) -> Option<Txn> {
        if matches!(self.phase, Phase::Running(_)) {
            return None;
        }
        Some(self.restart_after(self.deferred_until_ms(), new))
    }

    fn restart_after(&self, deferred_until_ms: u64, new: &NewTask) -> Txn {
        let new = new.postponed(deferred_until_ms);
        // A task that is replaced periodically would otherwise hide why it never commits.
        let error = match &self.phase {
            Phase::Idle(idle) if idle.state != State::Cancelled => idle.past.error.clone(),
            Phase::Idle(_) | Phase::Running(_) | Phase::Committed(_) | Phase::Expired => String::new(),
        };
        let past = TaskHistory { error, deferred_until_ms, ..new.past(&self.id) };
        self.rewrite(self.store(&new, &new.state(), &past))
    }

    /// The end of the deferral for which it waits, or 0.
    fn deferred_until_ms(&self) -> u64 {
        match &self.phase {
            Phase::Idle(idle) if matches!(idle.state, State::Delayed { .. }) => idle.past.deferred_until_ms,
            Phase::Idle(_) | Phase::Running(_) | Phase::Committed(_) | Phase::Expired => 0,
        }
    }

    /// The replacement that the reaper has yet to put in its place.
    fn pending(&self) -> Option<&NewTask> {
        if matches!(self.phase, Phase::Running(_)) { None } else { self.replacement.as_ref() }
    }

    fn cancellation(&self, frees_id: bool) -> Txn {
        let past = TaskHistory { frees_id, ..self.past.at(self.revision.0.unsigned_abs()) };
        self.rewrite(match self.pending() {
            Some(replacement) => self.store(replacement, &State::Cancelled, &past),
            None => task::enter(&self.lane, keys::number_of(&self.id), &State::Cancelled, &past),
        })
    }

    fn store(&self, new: &NewTask, state: &State, past: &TaskHistory) -> Vec<Op> {
        let mut ops = new.store_general(&self.lane, &self.id, state, past);
        ops.push(txn::delete(self.lane.compact(&self.id)));
        ops
    }

    /// Deletes its state and its replacement, and runs `ops`.
    fn rewrite(&self, ops: Vec<Op>) -> Txn {
        let lane = &self.lane;
        let mut success = match &self.phase {
            Phase::Idle(idle) => idle.leave(lane),
            Phase::Running(run) => run.leave(lane),
            Phase::Committed(key) => vec![txn::delete(key.clone())],
            Phase::Expired => Vec::new(),
        };
        if self.replacement.is_some() {
            success.push(txn::delete(lane.replacement(&self.id)));
        }
        // The new state may have the same position, and a transaction cannot both delete and write a key.
        let is_written = |key: &Bytes| ops.iter().any(|op| matches!(op, Op::Put(put) if put.key == *key));
        success.retain(|op| !matches!(op, Op::DeleteRange(delete) if is_written(&delete.key)));
        success.extend(ops);
        Txn { compares: self.guard(), success, failure: Vec::new() }
    }

    fn guard(&self) -> Vec<Compare> {
        let mut compares = self.is_unchanged.clone();
        match &self.phase {
            Phase::Idle(idle) => compares.push(idle.is_unchanged(&self.lane)),
            Phase::Running(run) => compares.extend(run.is_held(&self.lane)),
            Phase::Committed(_) | Phase::Expired => {}
        }
        compares
    }
}

/// Cancels a task that was read at the revision `read_at`. One that has a replacement counts as ready, whatever its
/// state is, so it is left alone unless `cancels_ready`.
pub(super) fn cancel(lane: &LaneKeys, idle: &IdleTask, read_at: Revision, cancels_ready: bool) -> Txn {
    let mut step = task::shift(lane, idle, &State::Cancelled, &idle.past.at(read_at.0.unsigned_abs()));
    let replacement = idle.past.id().map(|id| lane.replacement(id));
    if cancels_ready {
        step.success.extend(replacement.map(txn::delete));
    } else {
        step.compares.extend(replacement.map(txn::is_absent));
    }
    step
}

/// Makes a task ready with all its attempts, behind those that wait already.
pub(crate) fn retry(lane: &LaneKeys, idle: &IdleTask, now_ms: u64) -> Txn {
    task::shift(lane, idle, &State::Ready { priority: 0 }, &idle.past.at(now_ms).retried())
}

/// The keys of which one exists as long as the task does, and one changes whenever it finishes or is deleted.
#[must_use]
pub fn keys(record: &JobRecord, id: &str) -> [Bytes; 2] {
    let lane = record.lane_of(keys::number_of(id));
    [lane.status(id), lane.compact(id)]
}

/// Reads a task. It finds `None` if the queue has no such task.
#[derive(Debug, Clone)]
pub struct Lookup {
    lane: LaneKeys,
    id: String,
    /// The key with which a compact task was added. Without it, the task is in a shared claim.
    first_state: Option<Bytes>,
}

/// The keys of a task, in the order of a [`Lookup`].
struct Found<'a> {
    status: Option<&'a KeyValue>,
    payload: Option<&'a KeyValue>,
    compact: Option<&'a KeyValue>,
    run: Option<&'a KeyValue>,
    replacement: Option<&'a KeyValue>,
    first_state: Option<&'a KeyValue>,
}

impl Lookup {
    /// Looks for the task with this ID.
    #[must_use]
    pub fn new(record: &JobRecord, id: &str) -> Self {
        Self { lane: record.lane_of(keys::number_of(id)), id: id.to_owned(), first_state: None }
    }

    /// Returns `None` if it needs a key that was not read.
    fn read(&mut self, revision: Revision, found: &Found<'_>) -> Result<Option<Option<TaskStatus>>, Damaged> {
        let Self { lane, id, .. } = &*self;
        let guarded = [
            (lane.status(id), found.status),
            (lane.compact(id), found.compact),
            (lane.replacement(id), found.replacement),
        ];
        let changed = |kv: Option<&KeyValue>| kv.map_or(Revision(0), |kv| kv.mod_revision);
        let mut task = TaskStatus {
            id: id.clone(),
            payload: found.payload.map_or_default(|kv| kv.value.clone()),
            result: Bytes::new(),
            past: TaskHistory::default(),
            revision,
            lane: lane.clone(),
            phase: Phase::Expired,
            replacement: found.replacement.map(NewTask::read).transpose()?,
            is_unchanged: guarded.map(|(key, kv)| txn::is_changed_at(key, changed(kv))).into(),
        };
        let compact = found.compact.map(Compact::read).transpose()?;
        let mut state = None;
        if let Some(compact) = &compact {
            state = Some(compact.state);
            task.past = compact.past(id);
            task.payload = compact.payload.clone();
            task.result = compact.result.clone();
        }
        if let Some(stored) = found.status {
            let (status, result) = split_body::<Status>(stored)?;
            state = Some(status.state);
            task.past = status.past;
            task.result = result;
        }
        if let Some(state) = state {
            let Some(phase) = self.phase(revision, found, state, &task.past)? else { return Ok(None) };
            task.phase = phase;
        } else if task.replacement.is_none() {
            return Ok(Some(None));
        }
        if let Phase::Running(run) = &task.phase {
            task.past = run.holder.past.clone();
        }
        if let Some(compact) = compact {
            task.past.added_ms = compact.added_ms;
        }
        task.replacement = task.replacement.as_ref().map(|new| new.postponed(task.deferred_until_ms()));
        if let Some(replacement) = task.pending().cloned() {
            task.past = replacement.past(&task.id);
            task.payload = replacement.payload;
            task.result = Bytes::new();
        }
        Ok(Some(Some(task)))
    }

    /// Returns `None` if it needs a key that was not read.
    fn phase(
        &mut self,
        revision: Revision,
        found: &Found<'_>,
        state: Group,
        past: &TaskHistory,
    ) -> Result<Option<Phase>, Damaged> {
        let Self { lane, id, first_state } = self;
        let run = found.run.map(|kv| Run::read(keys::number_of(id), kv)).transpose()?;
        if let Some(run) = run.filter(|run| run.holder.past.id() == Some(id)) {
            return Ok(Some(Phase::Running(Box::new(run))));
        }
        let malformed = || damaged(&lane.status(id), &"it names no state of this task");
        let queued = past.queued.clone().filter(|queued| queued.id == *id).ok_or_else(malformed)?;
        if state == Group::Committed {
            return Ok(Some(Phase::Committed(match found.status {
                Some(_) => lane.queued(state, queued.position, id),
                None => lane.committed_list(Revision(queued.position.cast_signed()), ""),
            })));
        }
        let changed = found.status.or(found.compact).map_or(Revision(0), |kv| kv.mod_revision);
        let idle = IdleTask::queued(state, queued, changed, past.clone()).ok_or_else(malformed)?;
        if found.status.is_none() {
            let key = idle.key(lane);
            if first_state.replace(key.clone()) != Some(key) {
                return Ok(None);
            }
            if found.first_state.is_none() {
                // Only the claim has the token. A step that cancels the run can do with any later revision.
                let holder = Holder { past: idle.past, ..Holder::default() };
                return Ok(Some(Phase::Running(Box::new(shared_claim::run(revision, changed, holder)))));
            }
        }
        Ok(Some(Phase::Idle(Box::new(idle))))
    }
}

impl Query for Lookup {
    type Output = Result<Option<TaskStatus>, Damaged>;

    fn request(&self) -> Txn {
        let Self { lane, id, first_state } = self;
        let running = lane.state(&State::Running, keys::number_of(id));
        let keys = [lane.status(id), lane.payload(id), lane.compact(id), running, lane.replacement(id)];
        txn::always(keys.into_iter().chain(first_state.clone()).map(txn::get).collect())
    }

    fn on_response(&mut self, revision: Revision, result: TxnResult) -> Option<Self::Output> {
        let mut ranges = task::ranges(&result);
        let mut next = || ranges.next().flatten();
        let found = Found {
            status: next(),
            payload: next(),
            compact: next(),
            run: next(),
            replacement: next(),
            first_state: next(),
        };
        self.read(revision, &found).transpose()
    }
}
