//! Which workers a queue has, and which of them runs a task. A claim cannot tell, because it precedes that choice.
//!
//! Invariant: each host lists its workers in one key, which ends with its session in the first lane. It lists only runs
//! that have lasted for an interval, so short tasks cause no write.

use std::collections::{BTreeMap, BTreeSet};

use mvcc::{KeyValue, Op, RangeRequest, Txn, TxnResult};
use serde::{Deserialize, Serialize};

use super::shared_claim;
use super::status::TaskStatus;
use crate::keys::{self, LaneKeys};
use crate::record::{JobRecord, decode, encode};
use crate::task::{RunId, WORKER_NAME_BYTES_MAX};
use crate::txn;

/// How often the runs of a host are listed.
const INTERVAL_MS: u64 = 1000;

/// An item of the list in [`LaneKeys::workers`].
#[derive(Debug, Serialize, Deserialize)]
struct Worker {
    name: String,
    /// The numbers of its tasks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tasks: Vec<u32>,
}

/// Decides when a host writes its list.
#[derive(Debug, Default)]
pub struct Presence {
    /// By the IDs that they have in the host's [`Roster`](crate::Roster).
    names: BTreeMap<u64, String>,
    /// The runs at the end of the last interval.
    earlier: BTreeSet<RunId>,
    /// The last write, unless it has failed.
    written: Option<Txn>,
    is_writing: bool,
    next_ms: u64,
}

impl Presence {
    /// Adds a worker, under the name that it has sent.
    pub fn join(&mut self, id: u64, name: &str) {
        let name = name[..name.floor_char_boundary(WORKER_NAME_BYTES_MAX)].replace(char::is_control, "?");
        self.names.insert(id, name);
        self.next_ms = 0;
    }

    /// Removes a worker.
    pub fn leave(&mut self, id: u64) {
        if self.names.remove(&id).is_some() {
            self.next_ms = 0;
        }
    }

    /// The name of a worker.
    #[must_use]
    pub fn name(&self, id: u64) -> &str {
        self.names.get(&id).map_or("", String::as_str)
    }

    /// The write that is due for the first lanes of the host's queues and their sessions, if any. Call
    /// [`Self::on_written`] afterwards.
    pub fn poll(&mut self, lanes: &[(&LaneKeys, &str)], runs: &BTreeMap<RunId, u64>, now_ms: u64) -> Option<Txn> {
        if now_ms < self.wake_ms() {
            return None;
        }
        self.next_ms = now_ms + INTERVAL_MS;
        let mut workers: BTreeMap<u64, Worker> =
            self.names.iter().map(|(id, name)| (*id, Worker { name: name.clone(), tasks: Vec::new() })).collect();
        for (run, id) in runs.iter().filter(|(run, _)| self.earlier.contains(run)) {
            workers.entry(*id).and_modify(|worker| worker.tasks.push(run.0));
        }
        self.earlier = runs.keys().copied().collect();
        let value = encode(&Vec::from_iter(workers.into_values()));
        let put = |(lane, session): &(&LaneKeys, &str)| {
            Some(txn::put_leased(lane.workers(session), value.clone(), keys::lease_of(session)?))
        };
        let step = Some(txn::always(lanes.iter().filter_map(put).collect()));
        if self.written == step {
            return None;
        }
        self.written.clone_from(&step);
        self.is_writing = true;
        step
    }

    /// Takes the outcome of a write.
    pub fn on_written(&mut self, has_succeeded: bool) {
        self.is_writing = false;
        if !has_succeeded {
            self.written = None;
        }
    }

    /// When to call [`Self::poll`] again.
    #[must_use]
    pub const fn wake_ms(&self) -> u64 {
        if self.is_writing { u64::MAX } else { self.next_ms }
    }
}

/// Reads the lists of a queue with this first lane.
pub(super) fn read(lane: &LaneKeys) -> RangeRequest {
    let prefix = lane.workers("");
    txn::uncounted(prefix.clone(), txn::end_of(&prefix), 0)
}

/// The number of workers in the response to [`read`].
pub(super) fn count(lists: &[KeyValue]) -> u64 {
    listed(lists).count() as u64
}

/// A malformed list is replaced by the next one of its session, or ends with that.
fn listed(lists: &[KeyValue]) -> impl Iterator<Item = Worker> {
    lists.iter().filter_map(|kv| decode::<Vec<Worker>>(kv).ok()).flatten()
}

/// What the keys of running tasks do not show.
#[derive(Debug)]
pub struct Activity {
    workers: Vec<Worker>,
    /// When the runs of shared claims began, by the numbers of their tasks.
    started_ms: BTreeMap<u32, u64>,
}

impl Activity {
    /// Reads it.
    #[must_use]
    pub fn request(record: &JobRecord) -> Txn {
        let claims = record.lane_keys().into_iter().map(|lane| txn::first_of(lane.shared_claims(), 0));
        txn::always(std::iter::once(read(&record.lane_of(0))).chain(claims).map(Op::Range).collect())
    }

    /// Parses the response to [`Self::request`].
    #[must_use]
    pub fn read(result: TxnResult) -> Self {
        let mut ranges = txn::ranges(result).map(|range| range.kvs);
        let workers = listed(&ranges.next().unwrap_or_default()).collect();
        let runs = ranges.flatten().filter_map(|kv| shared_claim::read(&kv).ok()).flatten();
        Self { workers, started_ms: runs.map(|run| (run.index, run.holder.since_ms)).collect() }
    }

    /// Adds the start and the worker to a task that is running.
    pub fn complete(&self, task: &mut TaskStatus) {
        let number = keys::number_of(&task.id);
        if task.past.started_ms == 0 {
            task.past.started_ms = self.started_ms.get(&number).copied().unwrap_or(0);
        }
        let worker = match &self.workers[..] {
            [only] => Some(only),
            all => all.iter().find(|worker| worker.tasks.contains(&number)),
        };
        if let Some(worker) = worker {
            task.past.worker.clone_from(&worker.name);
        }
    }
}
