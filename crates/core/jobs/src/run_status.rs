//! The stored status of runs, for a member that does not hold them: their worker has reconnected, or reports late.
//!
//! Invariant: a worker learns that its result does not count only after the run has ended in the store.

use std::collections::BTreeMap;

use base::Revision;
use base::planted::{Defect, planted};
use mvcc::{KeyValue, Op, Txn, TxnResult};

use crate::batch::PARTS_MAX;
use crate::keys::{self, Entry, Group, LaneKeys, State};
use crate::record::{Committed, JobRecord, split_body};
use crate::task::Run;
use crate::txn;

/// The stored status of a run.
#[derive(Debug)]
pub enum RunStatus {
    /// It still holds its task.
    Running(LaneKeys, Box<Run>),
    /// Its result is written.
    Committed,
    /// It has ended without a result.
    Lost,
}

/// Runs by task and token.
pub type RunStatuses = BTreeMap<(u32, Revision), RunStatus>;

impl RunStatus {
    /// Whether the run's result counts. That is open while it runs: the worker may have sent the same result to another
    /// member, whose commit is still in flight.
    #[must_use]
    pub fn counts(&self) -> Option<bool> {
        match self {
            Self::Running(..) => planted(Defect::RefusalBeforeRelease).then_some(false),
            Self::Committed => Some(true),
            Self::Lost => Some(false),
        }
    }
}

/// Reads whether these runs, each a task and a token, are running or committed.
pub fn request(record: &JobRecord, runs: impl Iterator<Item = (u32, Revision)>) -> Txn {
    let mut reads = Vec::new();
    for (task, token) in runs {
        let lane = record.lane_of(task);
        reads.push(txn::get(lane.state(&State::Running, task)));
        if lane.is_queue() {
            // The ID is unknown, but only the claims of one batch share a token.
            let prefix = lane.queued(Group::Committed, token.0.unsigned_abs(), "");
            reads.push(Op::Range(txn::first_of(prefix, PARTS_MAX)));
        } else {
            reads.push(txn::get(lane.state(&State::Committed, task)));
        }
    }
    txn::always(reads)
}

/// Parses the response to [`request`]. It may include other runs. Requested runs that it lacks are lost.
#[must_use]
pub fn read(record: &JobRecord, result: TxnResult) -> RunStatuses {
    txn::ranges(result).flat_map(|found| found.kvs).filter_map(|kv| decode(record, &kv)).collect()
}

/// Decodes a state key into the run that it describes and the status of that run.
fn decode(record: &JobRecord, kv: &KeyValue) -> Option<((u32, Revision), RunStatus)> {
    let lanes = record.lane_keys();
    if let Some((_, token, id)) = lanes.iter().find_map(|lane| lane.read_queued(&kv.key)) {
        return Some(((keys::number_of(&id), Revision(token.cast_signed())), RunStatus::Committed));
    }
    let Entry::State(state, index) = lanes.iter().find_map(|lane| lane.read(&kv.key))? else {
        return None;
    };
    if state == State::Running {
        let run = Run::read(index, kv).ok()?;
        return Some(((index, run.token), RunStatus::Running(record.lane_of(index), Box::new(run))));
    }
    let (head, _) = split_body::<Committed>(kv).ok()?;
    Some(((index, Revision(head.token)), RunStatus::Committed))
}
