//! Task counts by state, computed by the store at a single revision.

use mvcc::{Op, OpResult, RangeRequest, Txn, TxnResult};
use serde::{Deserialize, Serialize};

use crate::keys::{Group, LaneKeys, Repeated};
use crate::txn;

/// Tasks by state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Ready, never tried.
    pub ready: u64,
    /// Waiting for a slot of their key.
    pub blocked: u64,
    /// Waiting for a retry.
    pub delayed: u64,
    /// With a worker.
    pub running: u64,
    /// Done.
    pub committed: u64,
    /// Failed permanently.
    pub failed: u64,
    /// Cancelled.
    pub cancelled: u64,
    /// Runs (not tasks) that were retried after an error.
    pub repeated_after_error: u64,
    /// Runs that were retried because their worker was lost.
    pub repeated_after_loss: u64,
    /// Runs that were repeated because a key that they had read was changed.
    pub repeated_after_conflict: u64,
}

impl Counts {
    /// Tasks that are not final.
    #[must_use]
    pub fn left(&self) -> u64 {
        self.ready + self.blocked + self.delayed + self.running
    }

    /// Tasks that are final.
    #[must_use]
    pub fn ended(&self) -> u64 {
        self.committed + self.failed + self.cancelled
    }

    /// All tasks.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.left() + self.ended()
    }

    /// Adds those of another lane.
    pub(crate) fn add(&mut self, other: &Self) {
        let mut other = *other;
        Group::ALL.into_iter().for_each(|group| *self.of(group) += *other.of(group));
        Repeated::ALL.into_iter().for_each(|reason| *self.of_repeated(reason) += *other.of_repeated(reason));
    }

    /// The counter for one state.
    pub fn of(&mut self, group: Group) -> &mut u64 {
        match group {
            Group::Ready => &mut self.ready,
            Group::Blocked => &mut self.blocked,
            Group::Delayed => &mut self.delayed,
            Group::Running => &mut self.running,
            Group::Committed => &mut self.committed,
            Group::Failed => &mut self.failed,
            Group::Cancelled => &mut self.cancelled,
        }
    }

    /// The counter for runs that were retried for one reason.
    pub fn of_repeated(&mut self, reason: Repeated) -> &mut u64 {
        match reason {
            Repeated::AfterError => &mut self.repeated_after_error,
            Repeated::AfterLoss => &mut self.repeated_after_loss,
            Repeated::AfterConflict => &mut self.repeated_after_conflict,
        }
    }
}

/// Reads that [`ops`] makes.
pub(crate) const READS: usize = Group::ALL.len() + Repeated::ALL.len();

/// Counts the keys of each state, and the runs that were repeated.
pub(crate) fn ops(lane: &LaneKeys) -> impl Iterator<Item = Op> {
    let states = Group::ALL.into_iter().map(|group| lane.group(group));
    let repeated = Repeated::ALL.into_iter().map(|reason| lane.all_repeated(reason));
    states.chain(repeated).map(|prefix| Op::Range(RangeRequest { count_only: true, ..txn::first_of(prefix, 0) }))
}

/// Reads the counts of a job, lane by lane.
#[must_use]
pub fn request(lanes: &[LaneKeys]) -> Txn {
    txn::always(lanes.iter().map(|lane| Op::Txn(txn::always(ops(lane).collect()))).collect())
}

/// Parses the response to [`request`], or to a request that starts with the same reads.
#[must_use]
pub fn read(result: &TxnResult) -> Counts {
    let mut counts = Counts::default();
    for response in &result.responses {
        if let OpResult::Txn(lane) = &response.result {
            counts.add(&read_lane(lane));
        }
    }
    counts
}

/// Parses the counts of one lane from a response that starts with the reads of [`ops`].
pub(crate) fn read_lane(result: &TxnResult) -> Counts {
    let mut counts = Counts::default();
    let mut found = result.responses.iter().map(|response| match &response.result {
        OpResult::Range(range) => u64::try_from(range.count).unwrap_or(0),
        OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Txn(_) => 0,
    });
    for group in Group::ALL {
        *counts.of(group) = found.next().unwrap_or(0);
    }
    for reason in Repeated::ALL {
        *counts.of_repeated(reason) = found.next().unwrap_or(0);
    }
    counts
}
