//! Deletes the committed and cancelled tasks of a queue. [`crate::retention`] decides when, and up to which revision.
//!
//! Invariant: the keys of a task are deleted together, and only if its state is still the one that was read. So a task
//! survives that has been retried, or added again, in the meantime. A failed task never expires.

use base::Revision;
use base::limits::DELETE_BYTES_MAX;
use base::planted::{Defect, planted};
use bytes::Bytes;
use mvcc::{KeyValue, Op, RangeRequest, Txn, TxnResult};

use super::shared_claim;
use crate::batch::{GROUP_PARTS, grouped};
use crate::compact;
use crate::keys::{Group, LaneKeys};
use crate::record::JobRecord;
use crate::txn;

/// The most keys that one request can delete, if each is a payload or a result. A read of keys shows no sizes.
pub(crate) const DELETED_KEYS_MAX: usize = DELETE_BYTES_MAX / (1024 * 1024);
/// The tasks that one step deletes. To keep up, they are several times as many as a pool commits in one request.
pub(super) const PAGE_TASKS: usize = 512;
/// The lists of compact tasks that one step deletes.
const PAGE_LISTS: usize = 64;
const _: () = assert!(PAGE_LISTS * shared_claim::COMMITTED_MAX * 4 * compact::BYTES_MAX <= DELETE_BYTES_MAX);
const _: () = assert!(2 * GROUP_PARTS <= DELETED_KEYS_MAX, "each part of a divided step must fit");

/// One pass over the expired tasks of a queue. Each page continues after the last one, because a read from the start
/// would step over the tombstones of all earlier pages.
#[derive(Debug, Clone)]
pub struct Sweep {
    horizon: Revision,
    /// The ranges that are left, the current one last.
    ranges: Vec<(LaneKeys, RangeRequest)>,
    has_kept: bool,
}

impl Sweep {
    /// Starts to delete the tasks that had finished at the revision `horizon`.
    #[must_use]
    pub fn new(record: &JobRecord, horizon: Revision) -> Self {
        let mut ranges = Vec::new();
        for lane in record.lane_keys() {
            let lists = lane.committed_lists();
            ranges.push((lane.clone(), txn::uncounted(lists.clone(), txn::end_of(&lists), PAGE_LISTS)));
            let failed = planted(Defect::FailedTasksExpire).then_some(Group::Failed);
            for group in [Group::Cancelled, Group::Committed].into_iter().chain(failed) {
                let prefix = lane.group(group);
                let end = txn::end_of(&prefix);
                let read = RangeRequest { keys_only: true, ..txn::uncounted(prefix, end, PAGE_TASKS) };
                ranges.push((lane.clone(), read));
            }
        }
        Self { horizon, ranges, has_kept: false }
    }

    /// Reads the next page; `None` if the sweep is complete.
    #[must_use]
    pub fn request(&self) -> Option<Txn> {
        self.ranges.last().map(|(_, read)| txn::always(vec![Op::Range(read.clone())]))
    }

    /// Takes the response to [`Self::request`], and returns the step that deletes its expired tasks.
    pub fn step(&mut self, result: TxnResult) -> Option<Txn> {
        let (lane, read) = self.ranges.pop()?;
        let found = txn::ranges(result).next()?;
        let expired = found.kvs.iter().filter(|kv| kv.mod_revision <= self.horizon);
        let has_lists = read.key.starts_with(&lane.committed_lists());
        let parts: Vec<Txn> =
            expired.map(|kv| if has_lists { delete_listed(&lane, kv) } else { delete(&lane, kv) }).collect();
        self.has_kept |= parts.len() < found.kvs.len();
        if let Some(last) = found.kvs.last()
            && found.more
            && !self.is_beyond_horizon(&lane, last)
        {
            let key = Bytes::from([&last.key[..], &[0]].concat());
            self.ranges.push((lane, RangeRequest { key, ..read }));
        }
        (!parts.is_empty()).then(|| grouped(parts))
    }

    /// Whether it has found a finished task that has not expired.
    pub(crate) fn has_kept(&self) -> bool {
        self.has_kept
    }

    /// Whether this task and all later ones are too recent. They are ordered by the start of their last run, so an
    /// expired task may follow one that has run for longer.
    fn is_beyond_horizon(&self, lane: &LaneKeys, kv: &KeyValue) -> bool {
        let is_later = match lane.read_queued(&kv.key) {
            Some((_, position, _)) => position > self.horizon.0.unsigned_abs(),
            None => kv.key.starts_with(&lane.committed_lists()) && kv.key > lane.committed_list(self.horizon, "~"),
        };
        kv.mod_revision > self.horizon && is_later
    }
}

/// Divides a step of a sweep that was refused for its size. The parts fit whatever the payloads and results are.
#[must_use]
pub fn divided(step: Txn) -> Vec<Txn> {
    step.success.into_iter().map(|group| txn::always(vec![group])).collect()
}

/// Deletes the task with this state, or only the key if it names no task.
pub(crate) fn delete(lane: &LaneKeys, state: &KeyValue) -> Txn {
    let mut success = vec![txn::delete(state.key.clone())];
    if let Some((_, _, id)) = lane.read_queued(&state.key) {
        success.extend([lane.payload(&id), lane.status(&id), lane.compact(&id)].map(txn::delete));
    }
    Txn { compares: vec![txn::is_changed_at(state.key.clone(), state.mod_revision)], success, failure: Vec::new() }
}

/// Deletes a list of compact tasks, and those of them that were committed with it.
fn delete_listed(lane: &LaneKeys, list: &KeyValue) -> Txn {
    let delete = |key: Bytes| {
        let compares = vec![txn::is_changed_at(key.clone(), list.mod_revision)];
        Op::Txn(Txn { compares, success: vec![txn::delete(key)], failure: Vec::new() })
    };
    let tasks = shared_claim::listed(list).map(|id| lane.compact(id));
    txn::always(tasks.chain([list.key.clone()]).map(delete).collect())
}
