//! Shorthands for the compares and operations of a transaction.

use base::{LeaseId, Revision};
use bytes::Bytes;
pub use mvcc::end_of_prefix as end_of;
use mvcc::{
    Compare, CompareResult, CompareTarget, DeleteRange, Op, OpResult, Put, RangeRequest, RangeResult, Txn, TxnResult,
};

fn compare(key: Bytes, result: CompareResult, target: CompareTarget) -> Compare {
    Compare { key, range_end: Bytes::new(), result, target }
}

/// The key exists.
#[must_use]
pub fn exists(key: Bytes) -> Compare {
    compare(key, CompareResult::Greater, CompareTarget::CreateRevision(Revision(0)))
}

/// The key does not exist.
#[must_use]
pub fn is_absent(key: Bytes) -> Compare {
    compare(key, CompareResult::Equal, CompareTarget::CreateRevision(Revision(0)))
}

/// The key is the one that was created at this revision.
#[must_use]
pub fn is_created_at(key: Bytes, revision: Revision) -> Compare {
    compare(key, CompareResult::Equal, CompareTarget::CreateRevision(revision))
}

/// The key was last changed at this revision; 0 if it does not exist.
#[must_use]
pub fn is_changed_at(key: Bytes, revision: Revision) -> Compare {
    compare(key, CompareResult::Equal, CompareTarget::ModRevision(revision))
}

/// The key has this value.
#[must_use]
pub fn has_value(key: Bytes, value: Bytes) -> Compare {
    compare(key, CompareResult::Equal, CompareTarget::Value(value))
}

/// No key has this prefix.
#[must_use]
pub fn is_empty(prefix: Bytes) -> Compare {
    let range_end = end_of(&prefix);
    Compare { range_end, ..is_absent(prefix) }
}

/// Writes a key.
#[must_use]
pub fn put(key: Bytes, value: Bytes) -> Op {
    Op::Put(Put { key, value, ..Put::default() })
}

/// Writes a key attached to a lease.
#[must_use]
pub fn put_leased(key: Bytes, value: Bytes, lease: LeaseId) -> Op {
    Op::Put(Put { key, value, lease, ..Put::default() })
}

/// Deletes a key.
#[must_use]
pub fn delete(key: Bytes) -> Op {
    Op::DeleteRange(DeleteRange { key, ..DeleteRange::default() })
}

/// Deletes all keys with a prefix.
pub(crate) fn delete_prefix(prefix: Bytes) -> Op {
    Op::DeleteRange(DeleteRange { range_end: end_of(&prefix), key: prefix, prev_kv: false })
}

/// Reads a key.
#[must_use]
pub fn get(key: Bytes) -> Op {
    Op::Range(RangeRequest { key, ..RangeRequest::default() })
}

/// Reads the first `limit` keys of a range.
#[must_use]
pub fn first(key: Bytes, range_end: Bytes, limit: usize) -> RangeRequest {
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    RangeRequest { key, range_end, limit, ..RangeRequest::default() }
}

/// Reads the first `limit` keys with a prefix.
#[must_use]
pub fn first_of(prefix: Bytes, limit: usize) -> RangeRequest {
    let range_end = end_of(&prefix);
    first(prefix, range_end, limit)
}

/// Like [`first`], but does not count the rest of the range. Only for the read-only requests of queues.
#[must_use]
pub fn uncounted(key: Bytes, range_end: Bytes, limit: usize) -> RangeRequest {
    RangeRequest { skips_count: true, ..first(key, range_end, limit) }
}

/// The results of the reads in a response, in order.
pub fn ranges(result: TxnResult) -> impl Iterator<Item = RangeResult> {
    result.responses.into_iter().filter_map(|response| match response.result {
        OpResult::Range(range) => Some(range),
        OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Txn(_) => None,
    })
}

/// Operations without a condition.
#[must_use]
pub fn always(success: Vec<Op>) -> Txn {
    Txn { success, ..Txn::default() }
}

/// All keys with a prefix.
#[must_use]
pub fn span_of(prefix: &Bytes) -> mvcc::Span {
    mvcc::Span::new(prefix, &end_of(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_next_one() {
        assert_eq!(end_of(&Bytes::from("a/")), Bytes::from("a0"));
        assert_eq!(end_of(&Bytes::from_static(b"a\xff\xff")), Bytes::from("b"));
        assert_eq!(end_of(&Bytes::from_static(b"\xff")), Bytes::from_static(&[0]));
    }
}
