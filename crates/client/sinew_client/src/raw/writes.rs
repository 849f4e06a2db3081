//! The buffered writes of a transaction, and the operations that they become.
//!
//! Invariant: no put is inside a range that the same request deletes, because the server would refuse that.

use std::collections::BTreeMap;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp};
use api::sinew::v1::TaskAddition;
use api::sinew::v1::task_addition::Action;
use bytes::Bytes;

use super::additions;
use super::records::done;
use super::requests::op;
use super::spans::{Span, Spans};

#[derive(Debug, Default)]
pub(super) struct Writes {
    /// The ranges that are deleted first.
    pub(super) cleared: Spans,
    /// The values to write then; `None` deletes the key.
    pub(super) keys: BTreeMap<Bytes, Option<PutRequest>>,
    /// What happens to tasks, by their queues and IDs. Reads and deletes ignore them.
    additions: BTreeMap<(String, String), Vec<TaskAddition>>,
    /// The records of the application's IDs, each with its lease. Reads and deletes ignore them too.
    pub(super) ids: BTreeMap<Bytes, i64>,
}

impl Writes {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.cleared.all().is_empty() && self.additions.is_empty() && self.ids.is_empty()
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key) || self.cleared.contains(key)
    }

    pub(super) fn put_of(&self, key: &[u8]) -> Option<&PutRequest> {
        self.keys.get(key)?.as_ref()
    }

    pub(super) fn put(&mut self, mut put: PutRequest) {
        if put.ignore_lease && self.contains(&put.key) {
            let earlier = self.put_of(&put.key);
            put.lease = earlier.map_or(0, |earlier| earlier.lease);
            put.ignore_lease = earlier.is_some_and(|earlier| earlier.ignore_lease);
        }
        self.keys.insert(put.key.clone(), Some(put));
    }

    /// Combines the operations for one ID as if they were in successive transactions. Those that no single operation
    /// can stand for remain apart, which the server refuses.
    pub(super) fn add_task(&mut self, task: TaskAddition) {
        let earlier = self.additions.entry((task.queue.clone(), task.id.clone())).or_default();
        match (earlier.first().map(TaskAddition::action), task.action()) {
            // A replacement would neither stop a run nor spare a committed task.
            (Some(Action::Cancel), Action::Add | Action::Replace) => {}
            (_, Action::Replace | Action::Cancel) => earlier.clear(),
            (_, Action::Add) if earlier.iter().any(|other| other.payload == task.payload) => return,
            (_, Action::Add) => {}
        }
        earlier.push(task);
    }

    pub(super) fn delete(&mut self, key: Bytes) {
        if self.cleared.contains(&key) {
            self.keys.remove(&key);
        } else {
            self.keys.insert(key, None);
        }
    }

    pub(super) fn clear(&mut self, span: Span) {
        self.keys.retain(|key, _| !span.contains(key));
        self.cleared.add(span);
    }

    pub(super) fn operations(&self) -> Vec<RequestOp> {
        let mut operations: Vec<_> = self.cleared.all().iter().map(|span| delete(&span.start, &span.end)).collect();
        let keys = self.keys.iter().filter(|(key, _)| !self.ids.contains_key(*key));
        operations.extend(keys.map(|(key, put)| match put {
            Some(put) => op(Request::RequestPut(put.clone())),
            None => delete(key, &Bytes::new()),
        }));
        operations.extend(self.additions.values().flatten().map(|task| op(Request::RequestPut(additions::put(task)))));
        for (key, &lease) in &self.ids {
            let put = PutRequest { key: key.clone(), value: done().into(), lease, ..Default::default() };
            operations.push(op(Request::RequestPut(put)));
        }
        exclude_puts(&mut operations);
        operations
    }
}

/// The range that an operation deletes, unless it writes a single key.
pub(super) fn deleted_span(operation: &RequestOp) -> Option<Span> {
    match &operation.request {
        Some(Request::RequestDeleteRange(delete)) if !delete.range_end.is_empty() => {
            Some(Span::new(delete.key.clone(), delete.range_end.clone()))
        }
        _ => None,
    }
}

/// Splits the deleted ranges at the keys that are put.
pub(super) fn exclude_puts(operations: &mut Vec<RequestOp>) {
    if operations.iter().all(|operation| deleted_span(operation).is_none()) {
        return;
    }
    let mut puts = Spans::default();
    for operation in &*operations {
        if let Some(Request::RequestPut(put)) = &operation.request {
            puts.add(Span::of_key(&put.key));
        }
    }
    for operation in std::mem::take(operations) {
        match deleted_span(&operation) {
            Some(span) => operations.extend(puts.gaps(&span).iter().map(|gap| delete(&gap.start, &gap.end))),
            None => operations.push(operation),
        }
    }
}

pub(super) fn delete(key: &Bytes, range_end: &Bytes) -> RequestOp {
    op(Request::RequestDeleteRange(DeleteRangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        prev_kv: false,
    }))
}
