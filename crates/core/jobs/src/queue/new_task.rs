//! A task that enters a queue, and the keys that store it.

use bytes::Bytes;
use mvcc::{KeyValue, Op};
use serde::{Deserialize, Serialize};

use crate::compact::{self, Compact};
use crate::keys::{self, LaneKeys, Queued, State};
use crate::layout::Layout;
use crate::record::{Damaged, Status, TaskHistory, split_body, with_body};
use crate::{task, txn};

/// A task without a run. The value of [`LaneKeys::replacement`] has its fields, followed by the payload.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct NewTask {
    pub(super) added_ms: u64,
    pub(super) due_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) key: Option<String>,
    #[serde(skip)]
    pub(super) payload: Bytes,
}

impl NewTask {
    /// Parses the value of [`LaneKeys::replacement`].
    pub(super) fn read(kv: &KeyValue) -> Result<Self, Damaged> {
        let (task, payload) = split_body::<Self>(kv)?;
        Ok(Self { payload, key: task.key.filter(|key| keys::is_id(key)), ..task })
    }

    /// The task that these operations of [`Self::store`] or [`Self::store_replacement`] write.
    pub(super) fn stored_by(lane: &LaneKeys, id: &str, ops: &[Op]) -> Option<Self> {
        let written = |key: Bytes| {
            ops.iter().find_map(|op| match op {
                Op::Put(put) if put.key == key => Some(KeyValue { value: put.value.clone(), ..KeyValue::default() }),
                _ => None,
            })
        };
        if let Some(kv) = written(lane.replacement(id)) {
            return Self::read(&kv).ok();
        }
        if let Some(kv) = written(lane.compact(id)) {
            let Compact { added_ms, position, payload, .. } = Compact::read(&kv).ok()?;
            return Some(Self { added_ms, due_ms: position, key: None, payload });
        }
        let (Status { state, past }, _) = split_body(&written(lane.status(id))?).ok()?;
        let due_ms = past.queued?.position;
        // Version 6 shows only whether it has a delay.
        let latest_ms = due_ms.saturating_sub(u64::from(state == keys::Group::Delayed));
        let added_ms = if past.added_ms == 0 { latest_ms } else { past.added_ms };
        Some(Self { added_ms, due_ms, key: past.key, payload: written(lane.payload(id))?.value })
    }

    /// The same, but not due before this time.
    pub(super) fn postponed(&self, until_ms: u64) -> Self {
        Self { due_ms: self.due_ms.max(until_ms), ..self.clone() }
    }

    pub(super) const fn state(&self) -> State {
        if self.due_ms > self.added_ms {
            State::Delayed { until_ms: self.due_ms }
        } else {
            State::Ready { priority: 0 }
        }
    }

    pub(super) fn past(&self, id: &str) -> TaskHistory {
        let queued = Some(Queued { id: id.to_owned(), position: self.due_ms });
        TaskHistory { added_ms: self.added_ms, key: self.key.clone(), queued, ..TaskHistory::default() }
    }

    /// Writes it in the smallest form, under an ID that has no keys.
    pub(super) fn store(&self, lane: &LaneKeys, id: &str, layout: Layout) -> Vec<Op> {
        if layout == Layout::Version6 {
            return self.store_general(lane, id, &self.state(), &TaskHistory { added_ms: 0, ..self.past(id) });
        }
        if self.payload.len() > compact::BYTES_MAX || self.key.is_some() {
            return self.store_general(lane, id, &self.state(), &self.past(id));
        }
        let state = self.state().group();
        let task = Compact {
            state,
            position: self.due_ms,
            added_ms: self.added_ms,
            started_ms: 0,
            worker: String::new(),
            payload: self.payload.clone(),
            result: Bytes::new(),
        };
        vec![task.put(lane, id), txn::put(lane.queued(state, self.due_ms, id), Bytes::new())]
    }

    /// Writes its payload, with this state and history.
    pub(super) fn store_general(&self, lane: &LaneKeys, id: &str, state: &State, past: &TaskHistory) -> Vec<Op> {
        let mut ops = vec![txn::put(lane.payload(id), self.payload.clone())];
        ops.extend(task::enter(lane, keys::number_of(id), state, past));
        ops
    }

    /// Leaves it to the reaper, which puts it in the place of the task with this ID once that is not running.
    pub(super) fn store_replacement(&self, lane: &LaneKeys, id: &str) -> Op {
        txn::put(lane.replacement(id), with_body(self, &self.payload))
    }
}
