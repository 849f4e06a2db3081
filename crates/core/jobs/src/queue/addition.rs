//! Adds a task to a queue, as a part of any transaction.
//!
//! Invariant: if the enclosing transaction commits, the queue has a task with the ID and the payload. An addition
//! writes only the keys of that ID, so producers do not conflict.

use bytes::Bytes;
use mvcc::{CompareTarget, KeyValue, Op, Put, RangeRequest, Txn, TxnResult};

use super::definition::{self, DURATION_MS_MAX, Refusal};
use crate::compact::{self, Compact};
use crate::keys::{self, Group, ID_BYTES_MAX, LaneKeys, State};
use crate::record::{JobRecord, Queued, TaskHistory};
use crate::{task, txn};

/// Maximum size of a payload.
pub const PAYLOAD_BYTES_MAX: usize = 1_000_000;

/// A task to add.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addition {
    /// While the queue keeps a task with this ID, nothing is added.
    pub id: String,
    /// The input for the worker.
    pub payload: Bytes,
    /// How long after its addition it is due.
    pub delay_ms: u64,
}

/// The forms in which a cluster may store new tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// Only the general one, which members of 0.6 can read.
    General,
    /// Small tasks are [compact].
    Compact,
}

impl Addition {
    /// The transaction to nest in the producer's. If the ID is taken, or the queue has been removed or has other lanes
    /// since `record` was read, the store rejects the whole request with [`mvcc::Reject::KeyNotFound`]: see [`Step`].
    ///
    /// # Errors
    /// The task is invalid, or the job accepts none.
    pub fn step(&self, record: &JobRecord, layout: Layout, now_ms: u64) -> Result<Txn, Refusal> {
        self.check()?;
        definition::check(record)?;
        let id = &self.id;
        let index = keys::number_of(id);
        let lane = record.lane_of(index);
        let position = now_ms.saturating_add(self.delay_ms);
        let state =
            if self.delay_ms == 0 { State::Ready { priority: 0 } } else { State::Delayed { until_ms: position } };
        let payload = self.payload.clone();
        let success = if layout == Layout::Compact && payload.len() <= compact::BYTES_MAX {
            let task = Compact { state: state.group(), position, payload, result: Bytes::new() };
            vec![task.put(&lane, id), txn::put(lane.queued(state.group(), position, id), Bytes::new())]
        } else {
            let past = TaskHistory { queued: Some(Queued { id: id.clone(), position }), ..TaskHistory::default() };
            [vec![txn::put(lane.payload(id), payload)], task::enter(&lane, index, &state, &past)].concat()
        };
        // A new queue of the same name is as good, if it has the same lanes.
        let accepts = txn::has_value(lane.lane_count(), definition::lane_count(&record.job));
        let compares = vec![accepts, txn::is_absent(lane.payload(id)), txn::is_absent(lane.compact(id))];
        // A false compare cannot undo the enclosing transaction, but keeping the value of a missing key does.
        let reject = Op::Put(Put { key: lane.absent(id), ignore_value: true, ..Put::default() });
        Ok(Txn { compares, success, failure: vec![reject] })
    }

    fn check(&self) -> Result<(), Refusal> {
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
        Ok(())
    }
}

/// An [`Addition::step`] within a request that the store has rejected. Comparing payloads only then keeps them out of
/// the guards of all other additions.
#[derive(Debug)]
pub struct Step<'a> {
    txn: &'a mut Txn,
    lane: LaneKeys,
    id: String,
}

/// What a [`Step`] has met.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// The task exists already. The step now does nothing, so that the request can be sent again.
    SameTask,
    /// Its ID belongs to a task with another payload.
    OtherTask(Refusal),
    /// The queue has been removed, or has other lanes: see [`Step::rebuild`].
    OtherQueue,
}

impl<'a> Step<'a> {
    /// The additions among these operations, at any depth.
    pub fn all(ops: &'a mut [Op]) -> Vec<Self> {
        let mut steps = Vec::new();
        for op in ops {
            let Op::Txn(txn) = op else { continue };
            let rejected = match &txn.failure[..] {
                [Op::Put(put)] if put.ignore_value => LaneKeys::read_absent(&put.key),
                _ => None,
            };
            match rejected {
                Some((lane, id)) => steps.push(Self { txn, lane, id }),
                None => steps.extend(Self::all(&mut txn.success)),
            }
        }
        steps
    }

    /// Reads what the step depends on. A payload in the general form is only compared, because it may be large.
    #[must_use]
    pub fn request(&self) -> Txn {
        let Self { lane, id, .. } = self;
        let general = Op::Range(RangeRequest { key: lane.payload(id), keys_only: true, ..RangeRequest::default() });
        Txn {
            compares: vec![txn::has_value(lane.payload(id), self.payload())],
            success: vec![txn::get(lane.lane_count())],
            failure: vec![txn::get(lane.lane_count()), general, txn::get(lane.compact(id))],
        }
    }

    /// Takes the response to [`Self::request`].
    pub fn on_response(&mut self, result: &TxnResult) -> Option<Obstacle> {
        let mut found = task::ranges(result);
        let lanes = found.next().flatten().map(|kv| CompareTarget::Value(kv.value.clone()));
        if lanes.as_ref() != self.txn.compares.first().map(|accepts| &accepts.target) {
            return Some(Obstacle::OtherQueue);
        }
        if !result.succeeded {
            let stored = found.flatten().last()?;
            let is_compact = stored.key == self.lane.compact(&self.id);
            if !is_compact || !Compact::read(stored).is_ok_and(|task| task.payload == self.payload()) {
                return Some(Obstacle::OtherTask(taken(self.lane.job(), &self.id)));
            }
        }
        *self.txn = nothing(&self.lane, &self.id);
        Some(Obstacle::SameTask)
    }

    /// The name of its queue.
    #[must_use]
    pub fn queue(&self) -> &str {
        self.lane.job()
    }

    /// Adds the same task, due at the same time, to the queue as it is now.
    ///
    /// # Errors
    /// The job of that name accepts no task.
    pub fn rebuild(self, record: &JobRecord, layout: Layout) -> Result<(), Refusal> {
        let state = |op: &Op| if let Op::Put(put) = op { self.lane.read_queued(&put.key) } else { None };
        let (group, due_ms, _) = self.txn.success.iter().find_map(state).unwrap_or((Group::Ready, 0, String::new()));
        let delay_ms = u64::from(group == Group::Delayed);
        let addition = Addition { payload: self.payload(), id: self.id, delay_ms };
        *self.txn = addition.step(record, layout, due_ms.saturating_sub(delay_ms))?;
        Ok(())
    }

    fn payload(&self) -> Bytes {
        let Some(Op::Put(Put { key, value, .. })) = self.txn.success.first() else { return Bytes::new() };
        if *key == self.lane.payload(&self.id) {
            return value.clone();
        }
        Compact::read(&KeyValue { value: value.clone(), ..KeyValue::default() }).map_or_default(|task| task.payload)
    }
}

/// Whether a client's put stands for an addition. As a put, it would be invalid.
#[must_use]
pub fn is_addition(put: &Put) -> bool {
    put.ignore_value && !put.value.is_empty() && put.key.starts_with(keys::ROOT.as_bytes())
}

/// Replaces a further addition of the same task in one request.
#[must_use]
pub fn repeated(record: &JobRecord, id: &str) -> Txn {
    nothing(&record.lane_of(keys::number_of(id)), id)
}

/// Writes nothing, and does not succeed.
fn nothing(lane: &LaneKeys, id: &str) -> Txn {
    Txn { compares: vec![txn::exists(lane.absent(id))], ..Txn::default() }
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
