//! Adds a task to a queue, as a part of any transaction.
//!
//! Invariant: if the enclosing transaction commits, the queue has a task with the ID. An addition writes only the keys
//! of that ID, so producers do not conflict.

use bytes::Bytes;
use mvcc::{Op, Put, Txn};

use super::definition::{self, DURATION_MS_MAX, Refusal};
use crate::keys::{self, ID_BYTES_MAX, State};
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

impl Addition {
    /// The transaction to nest in the producer's. It succeeds if the ID is new. If the queue has been removed since
    /// `record` was read, the store rejects the whole request with [`mvcc::Reject::KeyNotFound`].
    ///
    /// # Errors
    /// The task is invalid, or the job accepts none.
    pub fn step(&self, record: &JobRecord, now_ms: u64) -> Result<Txn, Refusal> {
        self.check()?;
        definition::check(record)?;
        let index = keys::number_of(&self.id);
        let lane = record.lane_of(index);
        let state = match self.delay_ms {
            0 => State::Ready { priority: 0 },
            delay_ms => State::Delayed { until_ms: now_ms.saturating_add(delay_ms) },
        };
        let queued = Some(Queued { id: self.id.clone(), position: now_ms });
        let mut success = task::enter(&lane, index, &state, &TaskHistory { queued, ..TaskHistory::default() });
        success.push(txn::put(lane.payload(&self.id), self.payload.clone()));

        // A new queue of the same name is as good, if it has the same lanes.
        let accepts = txn::has_value(lane.lane_count(), definition::lane_count(&record.job));
        // A false compare cannot undo the enclosing transaction, but keeping the value of a missing key does.
        let reject = Op::Put(Put { key: lane.absent(&self.id), ignore_value: true, ..Put::default() });
        let otherwise = Txn { compares: vec![accepts.clone()], success: Vec::new(), failure: vec![reject] };
        let compares = vec![accepts, txn::is_absent(lane.payload(&self.id))];
        Ok(Txn { compares, success, failure: vec![Op::Txn(otherwise)] })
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

/// Whether a client's put stands for an addition. As a put, it would be invalid.
#[must_use]
pub fn is_addition(put: &Put) -> bool {
    put.ignore_value && !put.value.is_empty() && put.key.starts_with(keys::ROOT.as_bytes())
}

/// Replaces a further addition of one ID in the same request. It writes nothing, and does not succeed.
#[must_use]
pub fn repeated(record: &JobRecord, id: &str) -> Txn {
    Txn { compares: vec![txn::exists(record.lane_of(keys::number_of(id)).absent(id))], ..Txn::default() }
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

/// Checks that one more task may join the `waiting` ones, which are ready or delayed.
///
/// # Errors
/// The queue is full.
pub fn check_capacity(record: &JobRecord, waiting: u64) -> Result<(), Refusal> {
    if waiting < record.job.capacity {
        return Ok(());
    }
    Err(Refusal::Full(format!(
        "the queue {:?} is full: retry later, add workers, or raise its capacity of {} waiting tasks",
        record.name, record.job.capacity
    )))
}
