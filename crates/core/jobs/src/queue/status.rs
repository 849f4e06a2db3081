//! Finds one task of a queue by its ID, and cancels or retries it.
//!
//! Invariant: the status of an idle task was written in the same revision as the key of its state, so it has all that a
//! guarded step needs.

use base::Revision;
use bytes::Bytes;
use mvcc::{KeyValue, Txn, TxnResult};

use super::shared_claim;
use crate::compact::Compact;
use crate::keys::{self, Group, LaneKeys, State};
use crate::query::Query;
use crate::record::{Damaged, Holder, JobRecord, Queued, Status, TaskHistory, damaged, split_body};
use crate::task::{self, IdleTask, Run};
use crate::txn;

/// A task of a queue, as read at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskStatus {
    /// As it was added.
    pub payload: Bytes,
    /// Empty unless it is committed.
    pub result: Bytes,
    /// Its failed runs.
    pub past: TaskHistory,
    /// When it was read.
    pub revision: Revision,
    lane: LaneKeys,
    phase: Phase,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Phase {
    Idle(Box<IdleTask>),
    Running(Box<Run>),
    Committed,
}

impl TaskStatus {
    /// Its state. A delayed task that is due is ready.
    #[must_use]
    pub fn state(&self, now_ms: u64) -> Group {
        match &self.phase {
            Phase::Idle(idle) if matches!(idle.state, State::Delayed { until_ms } if until_ms <= now_ms) => {
                Group::Ready
            }
            Phase::Idle(idle) => idle.state.group(),
            Phase::Running(_) => Group::Running,
            Phase::Committed => Group::Committed,
        }
    }

    /// Whether it is committed, failed or cancelled.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        !Group::OPEN.contains(&self.state(0))
    }

    /// The step that cancels it, unless it is committed or cancelled.
    #[must_use]
    pub fn cancel(&self) -> Option<Txn> {
        match &self.phase {
            Phase::Idle(idle) if idle.state != State::Cancelled => Some(cancel(&self.lane, idle, self.revision)),
            Phase::Running(run) => Some(task::put_back(&self.lane, run, &State::Cancelled, &run.holder.past)),
            Phase::Idle(_) | Phase::Committed => None,
        }
    }

    /// The step that makes it ready with all its attempts, if it is failed, cancelled or delayed.
    #[must_use]
    pub fn retry(&self, now_ms: u64) -> Option<Txn> {
        let Phase::Idle(idle) = &self.phase else { return None };
        (self.state(now_ms) != Group::Ready).then(|| retry(&self.lane, idle, now_ms))
    }

    /// Makes its steps small enough for a full store.
    pub fn abridge_error(&mut self) {
        match &mut self.phase {
            Phase::Idle(idle) => idle.past.abridge_error(),
            Phase::Running(run) => run.holder.past.abridge_error(),
            Phase::Committed => {}
        }
    }
}

/// Cancels a task that was read at the revision `read_at`.
pub(super) fn cancel(lane: &LaneKeys, idle: &IdleTask, read_at: Revision) -> Txn {
    task::shift(lane, idle, &State::Cancelled, &idle.past.at(read_at.0.unsigned_abs()))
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

impl Lookup {
    /// Looks for the task with this ID.
    #[must_use]
    pub fn new(record: &JobRecord, id: &str) -> Self {
        Self { lane: record.lane_of(keys::number_of(id)), id: id.to_owned(), first_state: None }
    }

    /// Returns `None` if it needs a key that was not read.
    fn read(&mut self, revision: Revision, result: &TxnResult) -> Result<Option<Option<TaskStatus>>, Damaged> {
        let mut found = task::ranges(result);
        let mut next = || found.next().flatten();
        let stored_status = next();
        let general_payload = next().map_or_default(|kv| kv.value.clone());
        let stored_compact = next();
        let run = next().map(|kv| Run::read(keys::number_of(&self.id), kv)).transpose()?;
        let is_waiting = next().is_some();

        let compact = stored_compact.map(Compact::read).transpose()?;
        let payload = compact.as_ref().map_or(general_payload, |task| task.payload.clone());
        let (stored, (Status { state, past }, result)) = match (stored_status, stored_compact.zip(compact)) {
            (Some(stored), _) => (stored, split_body(stored)?),
            (None, Some((stored, task))) => {
                let queued = Some(Queued { id: self.id.clone(), position: task.position });
                let past = TaskHistory { queued, ..TaskHistory::default() };
                (stored, (Status { state: task.state, past }, task.result))
            }
            (None, None) => return Ok(Some(None)),
        };
        let phase = match run {
            Some(run) if run.holder.past.id() == Some(&self.id) => Phase::Running(Box::new(run)),
            _ if state == Group::Committed => Phase::Committed,
            _ => {
                let idle = self.idle(stored, state, &past)?;
                let key = idle.key(&self.lane);
                if stored_status.is_none() && self.first_state.replace(key.clone()) != Some(key) {
                    return Ok(None);
                }
                if stored_status.is_some() || is_waiting {
                    Phase::Idle(Box::new(idle))
                } else {
                    // Only the claim has the token. A step that cancels the run can do with any later revision.
                    let holder = Holder { past: idle.past, ..Holder::default() };
                    Phase::Running(Box::new(shared_claim::run(revision, idle.changed, holder)))
                }
            }
        };
        Ok(Some(Some(TaskStatus { payload, result, past, revision, lane: self.lane.clone(), phase })))
    }

    fn idle(&self, stored: &KeyValue, state: Group, past: &TaskHistory) -> Result<IdleTask, Damaged> {
        let queued = past.queued.clone().filter(|queued| queued.id == self.id);
        let idle = queued.and_then(|queued| IdleTask::queued(state, queued, stored.mod_revision, past.clone()));
        idle.ok_or_else(|| damaged(&stored.key, &"it names no state of this task"))
    }
}

impl Query for Lookup {
    type Output = Result<Option<TaskStatus>, Damaged>;

    fn request(&self) -> Txn {
        let Self { lane, id, first_state } = self;
        let running = lane.state(&State::Running, keys::number_of(id));
        let keys = [lane.status(id), lane.payload(id), lane.compact(id), running];
        txn::always(keys.into_iter().chain(first_state.clone()).map(txn::get).collect())
    }

    fn on_response(&mut self, revision: Revision, result: TxnResult) -> Option<Self::Output> {
        self.read(revision, &result).transpose()
    }
}
