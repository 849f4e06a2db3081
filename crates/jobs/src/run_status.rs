//! The stored status of runs, for a member that does not hold them: their worker has reconnected, or reports late.
//!
//! Invariant: a worker learns that its result does not count only after the run has ended in the store.

use std::collections::BTreeMap;

use base::Revision;
use base::planted::{Defect, planted};
use mvcc::{KeyValue, OpOutcome, OpResult, Txn, TxnResult};

use crate::keys::{Entry, LaneKeys, State};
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

/// Reads the running and the committed runs of these tasks.
pub fn request(record: &JobRecord, tasks: impl Iterator<Item = u32>) -> Txn {
    let reads =
        |task| [State::Running, State::Committed].map(|state| txn::get(record.lane_of(task).state(&state, task)));
    txn::always(tasks.flat_map(reads).collect())
}

/// Parses the response to [`request`]. All other runs of those tasks are lost.
#[must_use]
pub fn read(record: &JobRecord, result: TxnResult) -> RunStatuses {
    let run_status = |response: OpOutcome| match response.result {
        OpResult::Range(found) => decode(record, found.kvs.first()?),
        OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Txn(_) => None,
    };
    result.responses.into_iter().filter_map(run_status).collect()
}

/// Decodes a state key into the run that it describes and the status of that run.
fn decode(record: &JobRecord, kv: &KeyValue) -> Option<((u32, Revision), RunStatus)> {
    let Entry::State(state, index) = record.lane_keys().iter().find_map(|lane| lane.read(&kv.key))? else {
        return None;
    };
    if state == State::Running {
        let run = Run::read(index, kv).ok()?;
        return Some(((index, run.token), RunStatus::Running(record.lane_of(index), Box::new(run))));
    }
    let (head, _) = split_body::<Committed>(kv).ok()?;
    Some(((index, Revision(head.token)), RunStatus::Committed))
}
