//! Adds, replaces or cancels a task of a queue, as a part of any transaction.
//!
//! Invariant: a step writes only the keys of its ID, and compares those that it has assumed. If it was wrong, the store
//! rejects the whole request, and the member repeats that with a corrected [`Step`]. So producers do not conflict.

use bytes::Bytes;
use mvcc::{Compare, Op, Put, Txn};

use super::definition::{self, DURATION_MS_MAX, Refusal, require_version_7};
use super::new_task::NewTask;
use super::status::TaskStatus;
pub use crate::action::Action;
use crate::action::request_of;
use crate::keys::{self, ID_BYTES_MAX, LaneKeys};
use crate::layout::Layout;
use crate::record::JobRecord;
use crate::txn;

/// Maximum size of a payload.
pub const PAYLOAD_BYTES_MAX: usize = 1_000_000;

/// What a transaction does with one ID.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Addition {
    /// The ID of the task.
    pub id: String,
    /// The input for the worker.
    pub payload: Bytes,
    /// How long after its addition it is due.
    pub delay_ms: u64,
    /// Tasks with the same key run one at a time.
    pub key: Option<String>,
    /// What happens to a task that has the ID.
    pub action: Action,
}

/// What a member knows about the task that has an ID.
#[derive(Debug, Clone, Copy)]
pub enum Known<'a> {
    /// There is none, or it was not read.
    Nothing,
    /// It was read.
    Task(&'a TaskStatus),
    /// Other requests keep changing it, so a replacement is left to the reaper.
    Contended(&'a TaskStatus),
}

impl Addition {
    /// The transaction to nest in the producer's, assuming that the ID is free.
    ///
    /// # Errors
    /// The task is invalid, or the job accepts none.
    pub fn step(&self, record: &JobRecord, layout: Layout, now_ms: u64) -> Result<Txn, Refusal> {
        self.step_for(Known::Nothing, record, layout, now_ms)
    }

    /// The transaction to nest in the producer's. If the task has changed, or the queue has been removed or has other
    /// lanes since `record` was read, the store rejects the whole request with [`mvcc::Reject::KeyNotFound`].
    ///
    /// # Errors
    /// The task is invalid, its ID is taken, or the job accepts none.
    pub fn step_for(&self, known: Known<'_>, record: &JobRecord, layout: Layout, now_ms: u64) -> Result<Txn, Refusal> {
        self.check(record, layout)?;
        let id = &self.id;
        let lane = record.lane_of(keys::number_of(id));
        let new = NewTask {
            added_ms: now_ms,
            due_ms: now_ms.saturating_add(self.delay_ms),
            key: self.key.clone(),
            payload: self.payload.clone(),
        };
        let guarded = |compares, success| Txn { compares, success, failure: Vec::new() };
        let deferred = || txn::always(vec![new.store_replacement(&lane, id)]);
        let mut step = match (self.action, known) {
            (Action::Cancel, Known::Nothing) => guarded(self.is_free(&lane), Vec::new()),
            (Action::Cancel, Known::Task(task) | Known::Contended(task)) => task.cancel_freeing_id(),
            (Action::Add | Action::Replace, Known::Nothing) => {
                guarded(self.is_free(&lane), new.store(&lane, id, layout))
            }
            (Action::Replace, Known::Contended(_)) => deferred(),
            (Action::Replace, Known::Task(task)) => task.restart(&new).unwrap_or_else(deferred),
            (Action::Add, Known::Task(task) | Known::Contended(task)) => match task.restart(&new) {
                Some(step) if task.past.frees_id => step,
                _ if *task.newest_payload() == self.payload => return Ok(repeated(record, id)),
                _ => return Err(taken(&record.name, id)),
            },
        };
        // A new queue of the same name is as good, if it has the same lanes.
        step.compares.insert(0, txn::has_value(lane.lane_count(), definition::lane_count(&record.job)));
        // A false compare cannot undo the enclosing transaction, but keeping the value of a missing key does.
        step.failure =
            vec![Op::Put(Put { key: lane.absent(self.action.name(), id), ignore_value: true, ..Put::default() })];
        Ok(step)
    }

    /// The oldest layout that has all that it uses.
    #[must_use]
    pub fn needs(&self) -> Layout {
        if self.key.is_some() || self.action != Action::Add { Layout::Version7 } else { Layout::Version6 }
    }

    fn is_free(&self, lane: &LaneKeys) -> Vec<Compare> {
        let mut keys = vec![lane.payload(&self.id), lane.compact(&self.id)];
        // A replacement without a task would undo these. An addition just counts as the earlier of the two.
        if self.action != Action::Add {
            keys.push(lane.replacement(&self.id));
        }
        keys.into_iter().map(txn::is_absent).collect()
    }

    fn check(&self, record: &JobRecord, layout: Layout) -> Result<(), Refusal> {
        check_id(&self.id)?;
        if self.payload.len() > PAYLOAD_BYTES_MAX {
            return Err(Refusal::Invalid(format!(
                "a payload has at most {PAYLOAD_BYTES_MAX} bytes, and this one has {}: store the data elsewhere",
                self.payload.len()
            )));
        }
        if self.delay_ms > DURATION_MS_MAX {
            return Err(Refusal::Invalid(format!("a delay is at most ten years, not {} ms", self.delay_ms)));
        }
        if self.key.as_ref().is_some_and(|key| !keys::is_id(key)) {
            let reason = format!("the key of a task must have 1 to {ID_BYTES_MAX} bytes, and no control characters");
            return Err(Refusal::Invalid(reason));
        }
        definition::check(record)?;
        if self.needs() == Layout::Version7 {
            require_version_7(layout, "a key, a replacement or a cancellation in a transaction")?;
        }
        if self.key.is_some() && !record.job.more_lanes.is_empty() {
            let name = &record.name;
            return Err(Refusal::Precondition(format!("tasks with keys need a queue with one lane, unlike {name:?}")));
        }
        Ok(())
    }
}

/// An [`Addition::step`] within a request.
#[derive(Debug)]
pub struct Step<'a> {
    txn: &'a mut Txn,
    lane: LaneKeys,
    action: Action,
    /// The ID of its task.
    pub id: String,
}

impl<'a> Step<'a> {
    /// The steps among these operations, at any depth.
    pub fn all(ops: &'a mut [Op]) -> Vec<Self> {
        let mut steps = Vec::new();
        for op in ops {
            let Op::Txn(txn) = op else { continue };
            match request_of(txn) {
                Some((lane, action, id)) => steps.push(Self { txn, lane, action, id }),
                None => steps.extend(Self::all(&mut txn.success)),
            }
        }
        steps
    }

    /// The name of its queue.
    #[must_use]
    pub fn queue(&self) -> &str {
        self.lane.job()
    }

    /// Does the same, with the same due time, to the queue and the task as they are now. Returns whether that differs.
    ///
    /// # Errors
    /// The ID is taken, or the job of that name accepts no task.
    pub fn correct(self, known: Known<'_>, record: &JobRecord, layout: Layout) -> Result<bool, Refusal> {
        let task = if self.action == Action::Cancel {
            None
        } else {
            NewTask::stored_by(&self.lane, &self.id, &self.txn.success)
        };
        let NewTask { added_ms, due_ms, key, payload } = task.unwrap_or_default();
        let delay_ms = due_ms.saturating_sub(added_ms);
        let addition = Addition { id: self.id, payload, delay_ms, key, action: self.action };
        let corrected = addition.step_for(known, record, layout, added_ms)?;
        // A cancellation records the revision of its read, which always differs.
        let is_other = corrected.compares != self.txn.compares;
        *self.txn = corrected;
        Ok(is_other)
    }
}

/// Lets a run commit whose changes cancel its own task, by cancelling only what would replace it.
pub(crate) fn spare_own_task(ops: &mut [Op], lane: &LaneKeys, id: &str) {
    for step in Step::all(ops) {
        if step.action == Action::Cancel && step.lane == *lane && step.id == id {
            *step.txn = txn::always(vec![txn::delete(lane.replacement(id))]);
        }
    }
}

/// Whether a client's put stands for an addition. As a put, it would be invalid.
#[must_use]
pub fn is_addition(put: &Put) -> bool {
    put.ignore_value && !put.value.is_empty() && put.key.starts_with(keys::ROOT.as_bytes())
}

/// The step for a task that exists already. It writes nothing, and does not succeed.
#[must_use]
pub fn repeated(record: &JobRecord, id: &str) -> Txn {
    let absent = record.lane_of(keys::number_of(id)).absent(Action::Add.name(), id);
    Txn { compares: vec![txn::exists(absent)], ..Txn::default() }
}

/// The refusal of a payload for an ID that has another.
#[must_use]
pub fn taken(queue: &str, id: &str) -> Refusal {
    Refusal::IdTaken(format!(
        "the ID {id:?} of the queue {queue:?} belongs to a task with another payload, and nothing was written: use \
         another ID, or make the payload the same in every request"
    ))
}

/// Validates the ID of a task.
///
/// # Errors
/// It is empty or too long, or has a control character.
pub fn check_id(id: &str) -> Result<(), Refusal> {
    if keys::is_id(id) {
        return Ok(());
    }
    Err(Refusal::Invalid(format!("the ID of a task must have 1 to {ID_BYTES_MAX} bytes, and no control characters")))
}

/// Checks that one more task may join the `waiting` ones, which are ready, delayed or failed.
///
/// # Errors
/// The queue is full.
pub fn check_capacity(record: &JobRecord, waiting: u64) -> Result<(), Refusal> {
    if waiting < record.job.capacity {
        return Ok(());
    }
    Err(Refusal::Full(format!(
        "the queue {:?} is full: retry later, add workers, cancel failed tasks, or raise its capacity of {} tasks",
        record.name, record.job.capacity
    )))
}
