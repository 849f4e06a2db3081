//! Finds one task of a queue by its ID, and cancels or retries it.
//!
//! Invariant: the status of an idle task was written in the same revision as the key of its state, so it has all that a
//! guarded step needs.

use base::Revision;
use bytes::Bytes;
use mvcc::{Txn, TxnResult};

use crate::keys::{self, Group, LaneKeys, State};
use crate::record::{Damaged, JobRecord, Status, TaskHistory, damaged, split_body};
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

    /// The step that cancels it, unless it has finished. `read_at` is the revision of this status.
    #[must_use]
    pub fn cancel(&self, read_at: Revision) -> Option<Txn> {
        match &self.phase {
            Phase::Idle(idle) if !self.is_finished() => {
                Some(task::shift(&self.lane, idle, &State::Cancelled, &idle.past.at(read_at.0.unsigned_abs())))
            }
            Phase::Running(run) => Some(task::put_back(&self.lane, run, &State::Cancelled, &run.holder.past)),
            Phase::Idle(_) | Phase::Committed => None,
        }
    }

    /// The step that makes it ready with all its attempts, if it is failed, cancelled or delayed.
    #[must_use]
    pub fn retry(&self, now_ms: u64) -> Option<Txn> {
        let Phase::Idle(idle) = &self.phase else { return None };
        if self.state(now_ms) == Group::Ready {
            return None;
        }
        let past = TaskHistory { errors: 0, losses: 0, ..idle.past.at(now_ms) };
        Some(task::shift(&self.lane, idle, &State::Ready { priority: 0 }, &past))
    }
}

/// The key that changes whenever the task finishes or is deleted.
#[must_use]
pub fn key(record: &JobRecord, id: &str) -> Bytes {
    record.lane_of(keys::number_of(id)).status(id)
}

/// Reads a task.
#[must_use]
pub fn request(record: &JobRecord, id: &str) -> Txn {
    let index = keys::number_of(id);
    let lane = record.lane_of(index);
    txn::always([lane.status(id), lane.payload(id), lane.state(&State::Running, index)].map(txn::get).into())
}

/// Parses the response to [`request`]. Returns `None` if the queue has no such task.
///
/// # Errors
/// A value is malformed.
pub fn read(record: &JobRecord, id: &str, result: &TxnResult) -> Result<Option<TaskStatus>, Damaged> {
    let index = keys::number_of(id);
    let mut found = task::ranges(result);
    let Some(stored) = found.next().flatten() else { return Ok(None) };
    let payload = found.next().flatten().map_or_default(|kv| kv.value.clone());
    let run = found.next().flatten().map(|kv| Run::read(index, kv)).transpose()?;
    let (Status { state, past }, result) = split_body::<Status>(stored)?;
    let phase = match run {
        Some(run) if run.holder.past.id() == Some(id) => Phase::Running(Box::new(run)),
        _ if state == Group::Committed => Phase::Committed,
        _ => {
            let queued = past.queued.clone().filter(|queued| queued.id == id);
            let idle = queued.and_then(|queued| IdleTask::queued(state, queued, stored.mod_revision, past.clone()));
            Phase::Idle(Box::new(idle.ok_or_else(|| damaged(&stored.key, &"it names no state of this task"))?))
        }
    };
    Ok(Some(TaskStatus { payload, result, past, lane: record.lane_of(index), phase }))
}
