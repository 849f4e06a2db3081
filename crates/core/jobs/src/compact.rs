//! The compact form of a queue's small task, from cluster version 7 on: `i/ID` has its payload and its first state.
//!
//! Invariant: `i/ID` is written only by the addition, and by the commit of a first run. Every other step writes the
//! status `s/ID`, which from then on takes precedence, so that the task continues like one in the general form.

use base::Revision;
use bytes::Bytes;
use mvcc::{Compare, KeyValue, Op, Put};
use serde::{Deserialize, Serialize};

use crate::keys::{self, Group, LaneKeys, Queued};
use crate::record::{Damaged, TaskHistory, damaged, is_usual, split_body, with_body};
use crate::txn;

/// The largest payload and the largest result in this form. A commit copies the payload, which for a larger one would
/// cost more than the keys that it saves.
pub(crate) const BYTES_MAX: usize = 4096;
/// How the value of a committed task begins.
const COMMITTED: &[u8] = br#"{"state":"committed""#;

/// The value of `i/ID`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Compact {
    /// Ready or delayed as it was added, or committed.
    pub(crate) state: Group,
    /// When it is due, or the token of the run that has committed it.
    pub(crate) position: u64,
    /// See [`TaskHistory`].
    pub(crate) added_ms: u64,
    pub(crate) started_ms: u64,
    pub(crate) worker: String,
    pub(crate) payload: Bytes,
    pub(crate) result: Bytes,
}

/// The first line of the value. The payload and the result follow.
#[derive(Serialize, Deserialize)]
struct Head {
    state: Group,
    position: u64,
    /// Omitted if it is the position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    added_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "is_usual")]
    started_ms: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    worker: String,
    #[serde(default, skip_serializing_if = "is_usual")]
    result_bytes: usize,
}

impl Compact {
    pub(crate) fn read(kv: &KeyValue) -> Result<Self, Damaged> {
        let (Head { state, position, added_ms, started_ms, worker, result_bytes }, mut payload) = split_body(kv)?;
        let end = payload.len().checked_sub(result_bytes).ok_or_else(|| damaged(&kv.key, &"its result is cut off"))?;
        let result = payload.split_off(end);
        Ok(Self { state, position, added_ms: added_ms.unwrap_or(position), started_ms, worker, payload, result })
    }

    pub(crate) fn put(self, lane: &LaneKeys, id: &str) -> Op {
        let Self { state, position, added_ms, started_ms, worker, payload, result } = self;
        let added_ms = (added_ms != position).then_some(added_ms);
        let head = Head { state, position, added_ms, started_ms, worker, result_bytes: result.len() };
        txn::put(lane.compact(id), with_body(&head, &[&payload[..], &result].concat()))
    }

    /// Its history, unless it has a status.
    pub(crate) fn past(&self, id: &str) -> TaskHistory {
        TaskHistory {
            added_ms: self.added_ms,
            started_ms: self.started_ms,
            worker: self.worker.clone(),
            queued: Some(Queued { id: id.to_owned(), position: self.position }),
            ..TaskHistory::default()
        }
    }
}

/// The task that was added at this revision has had no step yet, other than a claim.
pub(crate) fn is_as_added(lane: &LaneKeys, id: &str, added: Revision) -> Vec<Compare> {
    vec![txn::is_changed_at(lane.compact(id), added), txn::is_absent(lane.status(id))]
}

/// Whether a put changes the state of a task in a queue, instead of adding one.
#[must_use]
pub fn is_state_change(put: &Put) -> bool {
    match keys::queue_key_kind(&put.key) {
        None | Some(b"t" | b"n") => false,
        Some(b"i") => put.value.starts_with(COMMITTED),
        Some(_) => true,
    }
}
