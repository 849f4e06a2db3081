//! The queue behind locks and elections: the requests that a contender sends to the store, and what the responses mean.
//! It is etcd's recipe on the same keys, so clients that implement the recipe themselves join the same queue.
//!
//! ```text
//! NAME/LEASE (hex)      one key for each contender, attached to its lease; the smallest create revision is first
//! ```
//!
//! Invariant: a contender is told that it holds the lock only if one read showed, at one revision, that its key exists
//! and no older one does. Keys are deleted with their leases, so that read also proves that the lease is alive. The
//! create revision is the fencing token: it grows from holder to holder, and a write can be made conditional on it. All
//! decisions are made here; hosts only send the requests and wait.

use base::planted::{Defect, planted};
use base::{LeaseId, Revision};
use bytes::Bytes;
use mvcc::{
    Compare, CompareResult, CompareTarget, DeleteRange, KeyValue, Op, OpResult, Put, RangeRequest, RangeResponse,
    ReadError, SortOrder, SortTarget, Txn, TxnResult, View,
};

/// A contender's entry in the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueEntry {
    /// The prefix of the queue's keys.
    pub prefix: Bytes,
    /// The contender's key.
    pub key: Bytes,
    /// Its create revision: the token.
    pub created: Revision,
    /// Whether this call created the key. It already existed if the lease was in the queue.
    is_new: bool,
    /// The revision at which the contender joined, if it was first in the queue then.
    pub first_at: Option<Revision>,
}

/// A contender's position in the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueuePosition {
    /// The contender was first at this revision.
    First(Revision),
    /// The key is gone: its lease ended, or a client deleted it.
    Gone,
    /// This key, with this create revision, is directly ahead. Check again when it is deleted.
    Behind(Bytes, Revision),
}

/// The prefix of a queue's keys.
#[must_use]
pub fn prefix_of(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The end of the range of keys that begin with a prefix that ends in "/".
fn end_of(prefix: &Bytes) -> Bytes {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

fn key_of(prefix: &Bytes, lease: LeaseId) -> Bytes {
    [&prefix[..], format!("{:x}", lease.0).as_bytes()].concat().into()
}

/// Reads the contender that has waited longest.
#[must_use]
pub fn first(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: end_of(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend,
        sort_target: SortTarget::Create,
        ..RangeRequest::default()
    }
}

/// Reads the contender directly before the one created at `created`.
fn before(prefix: &Bytes, created: Revision) -> RangeRequest {
    let max_create_revision = Revision(created.0 - 1);
    RangeRequest { sort_order: SortOrder::Descend, max_create_revision, ..first(prefix) }
}

/// Reads one contender's key.
#[must_use]
pub fn get(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

/// Holds while the key is the one created at this revision; 0 for "not there".
#[must_use]
pub fn is_created_at(key: &Bytes, created: Revision) -> Compare {
    Compare {
        key: key.clone(),
        range_end: Bytes::new(),
        result: CompareResult::Equal,
        target: CompareTarget::CreateRevision(created),
    }
}

/// The first pair of the response to one operation.
fn pair(result: &TxnResult, at: usize) -> Option<&KeyValue> {
    match &result.responses.get(at)?.result {
        OpResult::Range(range) => range.kvs.first(),
        OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Txn(_) => None,
    }
}

/// Puts a contender at the end of the queue. If its lease is already there, it keeps that position and rewrites the
/// key, so that the earlier call can no longer [abandon](QueueEntry::abandon) it.
#[must_use]
pub fn join(name: &[u8], lease: LeaseId, value: Bytes) -> Txn {
    let prefix = prefix_of(name);
    let key = key_of(&prefix, lease);
    let put = Put { key: key.clone(), value, lease, ..Put::default() };
    Txn {
        compares: vec![is_created_at(&key, Revision(0))],
        success: vec![Op::Put(put.clone()), Op::Range(first(&prefix))],
        failure: vec![Op::Range(get(&key)), Op::Range(first(&prefix)), Op::Put(put)],
    }
}

/// Deletes a contender's key, if it is still the one that was created then.
#[must_use]
pub fn leave(key: &Bytes, created: Revision) -> Txn {
    let delete = DeleteRange { key: key.clone(), ..DeleteRange::default() };
    Txn { compares: vec![is_created_at(key, created)], success: vec![Op::DeleteRange(delete)], failure: Vec::new() }
}

/// Whether the key that was created at this revision is not there (any more). A node that is behind may not have seen
/// it yet, which is not the same.
pub fn is_gone(view: &dyn View, key: &Bytes, created: Revision) -> Result<bool, ReadError> {
    Ok(shows_gone(&mvcc::range(view, &get(key))?, created))
}

/// Like [`is_gone`], from the response to [`get`].
#[must_use]
pub fn shows_gone(found: &RangeResponse, created: Revision) -> bool {
    let is_there = found.result.kvs.first().is_some_and(|kv| kv.create_revision == created);
    !is_there && found.revision >= created
}

impl QueueEntry {
    /// Reads the response to [`join`].
    #[must_use]
    pub fn joined(name: &[u8], lease: LeaseId, revision: Revision, result: &TxnResult) -> Self {
        let prefix = prefix_of(name);
        let key = key_of(&prefix, lease);
        let found = if result.succeeded { None } else { pair(result, 0) };
        let created = found.map_or(revision, |kv| kv.create_revision);
        let is_first = pair(result, 1).is_none_or(|kv| kv.create_revision == created);
        let first_at = is_first.then_some(revision);
        Self { prefix, key, created, is_new: result.succeeded, first_at }
    }

    /// The transaction that leaves the queue after the call has ended without the lock. It may run arbitrarily late, so
    /// it spares a key that another call with the same lease has created or adopted: that call may have got the lock.
    #[must_use]
    pub fn abandon(&self) -> Option<Txn> {
        let mut txn = leave(&self.key, self.created);
        if !planted(Defect::AdoptedEntryDeleted) {
            txn.compares[0].target = CompareTarget::ModRevision(self.created);
        }
        self.is_new.then_some(txn)
    }

    /// The transaction that reads this entry and the one ahead of it.
    #[must_use]
    pub fn position_query(&self) -> Txn {
        let ops = vec![Op::Range(get(&self.key)), Op::Range(before(&self.prefix, self.created))];
        Txn { success: ops, ..Txn::default() }
    }

    /// Reads the response to [`Self::position_query`]. `waited` is false for the first query.
    #[must_use]
    pub fn position(&self, waited: bool, revision: Revision, result: &TxnResult) -> QueuePosition {
        if waited && planted(Defect::LockWithoutRecheck) {
            return QueuePosition::First(revision);
        }
        if pair(result, 0).is_none_or(|kv| kv.create_revision != self.created) {
            return QueuePosition::Gone;
        }
        match pair(result, 1) {
            Some(before) => QueuePosition::Behind(before.key.clone(), before.create_revision),
            None => QueuePosition::First(revision),
        }
    }
}
