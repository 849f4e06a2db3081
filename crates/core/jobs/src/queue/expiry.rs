//! Deletes the finished tasks of a queue. [`crate::retention`] decides when, and up to which revision.
//!
//! Invariant: the three keys of a task are deleted together, and only if its state is still the one that was read. So a
//! task survives that has been retried, or added again, in the meantime.

use base::Revision;
use base::limits::DELETE_BYTES_MAX;
use bytes::Bytes;
use mvcc::{KeyValue, Op, RangeRequest, Txn, TxnResult};

use crate::batch::{GROUP_PARTS, grouped};
use crate::keys::{Group, LaneKeys};
use crate::record::JobRecord;
use crate::txn;

/// The most keys that one request can delete, if each is a payload or a result. A read of keys shows no sizes.
pub(crate) const DELETED_KEYS_MAX: usize = DELETE_BYTES_MAX / (1024 * 1024);
/// The tasks that one step deletes. To keep up, they are several times as many as a pool commits in one request.
pub(super) const PAGE_TASKS: usize = 512;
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
            for group in [Group::Cancelled, Group::Failed, Group::Committed] {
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
        let found = txn::ranges(result).next()?.kvs;
        let expired = found.iter().filter(|kv| kv.mod_revision <= self.horizon);
        let parts: Vec<Txn> = expired.map(|kv| delete(&lane, kv)).collect();
        self.has_kept |= parts.len() < found.len();
        if let Some(last) = found.get(PAGE_TASKS - 1)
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
        let position = lane.read_queued(&kv.key).map_or(0, |(_, position, _)| position);
        kv.mod_revision > self.horizon && position > self.horizon.0.unsigned_abs()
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
        success.push(txn::delete(lane.payload(&id)));
        success.push(txn::delete(lane.status(&id)));
    }
    Txn { compares: vec![txn::is_changed_at(state.key.clone(), state.mod_revision)], success, failure: Vec::new() }
}
