//! The stored status of runs, for a member that does not hold them: their worker has reconnected, or reports late.
//!
//! Invariant: a worker learns that its result does not count only after the run has ended in the store.

use std::collections::BTreeMap;

use base::Revision;
use base::planted::{Defect, planted};
use mvcc::{KeyValue, Op, RangeRequest, Txn, TxnResult};

use crate::batch;
use crate::keys::{self, Group, LaneKeys, Queued, State};
use crate::query::Query;
use crate::queue::shared_claim;
use crate::record::{Committed, Holder, JobRecord, TaskHistory, split_body};
use crate::task::{self, Claim, Run};
use crate::txn;

/// The most runs of one [`Lookup`]. Each may have a result of a megabyte.
pub const RUNS_MAX: usize = 32;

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

/// Finds those of some runs that are running or committed in one job. The others are lost, or belong to another job.
#[derive(Debug)]
pub struct Lookup {
    /// The runs to read in the first request.
    named: Vec<(LaneKeys, u32, Revision)>,
    /// The runs of shared claims, whose IDs the first response has shown. The keys of their tasks decide.
    shared: Vec<(LaneKeys, Run)>,
    found: RunStatuses,
}

impl Lookup {
    /// Looks for up to [`RUNS_MAX`] runs, each a task and a token.
    pub fn new(record: &JobRecord, runs: impl Iterator<Item = (u32, Revision)>) -> Self {
        let named = runs.map(|(index, token)| (record.lane_of(index), index, token)).collect();
        Self { named, shared: Vec::new(), found: RunStatuses::new() }
    }

    fn read_named(&mut self, lane: LaneKeys, index: u32, token: Revision, result: TxnResult) {
        let mut ranges = txn::ranges(result).map(|range| range.kvs);
        let mut next = || ranges.next().unwrap_or_default();
        let stored = next().first().and_then(|kv| Run::read(index, kv).ok());
        if let Some(run) = stored.filter(|run| run.token == token) {
            self.found.insert((index, token), RunStatus::Running(lane, Box::new(run)));
            return;
        }
        let is_committed = |kv: &KeyValue| match lane.read_queued(&kv.key) {
            Some((_, _, id)) => keys::number_of(&id) == index,
            None => split_body::<Committed>(kv).is_ok_and(|(head, _)| head.token == token.0),
        };
        if next().iter().any(is_committed) {
            self.found.insert((index, token), RunStatus::Committed);
            return;
        }
        let claimed = next().into_iter().filter_map(|kv| shared_claim::read(&kv).ok()).flatten();
        let lists = next();
        // A run that only a list names is no longer held, so no revision of an addition matches it.
        let listed = lists.iter().flat_map(shared_claim::listed).map(|id| {
            let past =
                TaskHistory { queued: Some(Queued { id: id.to_owned(), position: 0 }), ..TaskHistory::default() };
            shared_claim::run(token, Revision(0), Holder { past, ..Holder::default() })
        });
        self.shared.extend(claimed.chain(listed).find(|run| run.index == index).map(|run| (lane, run)));
    }

    fn read_shared(&mut self, lane: LaneKeys, run: Run, result: &TxnResult) {
        let named = (run.index, run.token);
        let id = run.holder.past.id().unwrap_or_default();
        let find = |key| task::ranges(result).flatten().find(|kv| kv.key == key);
        let added = find(lane.compact(id)).map(|task| Claim::Shared { added: task.mod_revision });
        if task::is_committed(&lane, &run, result) == Ok(true) {
            self.found.insert(named, RunStatus::Committed);
        } else if let Ok(Some(stored)) = task::stored_run(&lane, &run, result) {
            self.found.insert(named, RunStatus::Running(lane, Box::new(stored)));
        } else if added == Some(run.claim) && find(lane.status(id)).is_none() {
            self.found.insert(named, RunStatus::Running(lane, Box::new(run)));
        }
    }
}

impl Query for Lookup {
    type Output = RunStatuses;

    fn request(&self) -> Txn {
        let named = self.named.iter().map(|(lane, index, token)| read_named(lane, *index, *token));
        let shared = self.shared.iter().map(|(lane, run)| {
            let key = lane.status(run.holder.past.id().unwrap_or_default());
            let status = Op::Range(RangeRequest { key, keys_only: true, ..RangeRequest::default() });
            [task::read_outcome(lane, run), vec![status]].concat()
        });
        txn::always(named.chain(shared).map(|reads| Op::Txn(txn::always(reads))).collect())
    }

    fn on_response(&mut self, _: Revision, result: TxnResult) -> Option<RunStatuses> {
        let mut results = batch::results(result).into_iter();
        for ((lane, run), result) in std::mem::take(&mut self.shared).into_iter().zip(results.by_ref()) {
            self.read_shared(lane, run, &result);
        }
        for ((lane, index, token), result) in std::mem::take(&mut self.named).into_iter().zip(results) {
            self.read_named(lane, index, token, result);
        }
        self.shared.is_empty().then(|| std::mem::take(&mut self.found))
    }
}

fn read_named(lane: &LaneKeys, index: u32, token: Revision) -> Vec<Op> {
    let running = txn::get(lane.state(&State::Running, index));
    if !lane.is_queue() {
        return vec![running, txn::get(lane.state(&State::Committed, index))];
    }
    // The ID is unknown, but only the claims of one batch share a token.
    let committed = txn::first_of(lane.queued(Group::Committed, token.0.unsigned_abs(), ""), 0);
    let committed = RangeRequest { keys_only: true, ..committed };
    // A bound of 0 would select all claims.
    let created = token.max(Revision(1));
    let claims = txn::first_of(lane.shared_claims(), 0);
    let claims = RangeRequest { min_create_revision: created, max_create_revision: created, ..claims };
    let lists = txn::first_of(lane.committed_list(token, ""), 0);
    vec![running, Op::Range(committed), Op::Range(claims), Op::Range(lists)]
}
