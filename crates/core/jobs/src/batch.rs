//! Combines several transactions into one request, and therefore one log entry.
//!
//! Invariant: each part has its own guard and gets the result that it would get alone. The store evaluates all guards
//! against the state before the request, so two parts never share a batch if one writes a key that the other writes or
//! compares. A guard that several parts have in common appears once, around them: if it fails, they all fail.

use std::collections::BTreeSet;

use bytes::Bytes;
use mvcc::{Compare, Op, OpResult, Txn, TxnResult};

use crate::action;
use crate::txn;

/// Maximum parts per request. Together with the operations of the largest part, they stay within `OPS_MAX`.
pub const PARTS_MAX: usize = 110;
/// etcd's limit on the operations or compares of a transaction, including those of enclosing transactions.
const OPS_MAX: usize = base::limits::TXN_OPS_MAX;
/// Maximum size of a request; etcd accepts 1.5 MiB.
pub const BYTES_MAX: usize = 1024 * 1024;
/// A generous estimate of an operation's size, excluding keys and values.
const OP_BYTES: usize = 32;

/// Transactions that can be sent as one request.
#[derive(Debug, Default)]
pub struct Batch {
    parts: Vec<Op>,
    /// The parts that share the guard `common`.
    shared: Vec<Op>,
    common: Vec<Compare>,
    /// The operations that the caller will append to the request.
    reserved: usize,
    /// The largest [`width`] of any part.
    widest: usize,
    written: BTreeSet<Bytes>,
    compared: BTreeSet<Bytes>,
    bytes: usize,
    /// Set by a part that must be sent alone.
    is_closed: bool,
}

/// The keys of one transaction.
#[derive(Default)]
struct Footprint {
    written: Vec<Bytes>,
    compared: Vec<Bytes>,
    bytes: usize,
    /// It touches a range, or has a step whose keys change if the request is repeated.
    is_unbounded: bool,
}

impl Footprint {
    fn add(&mut self, txn: &Txn) {
        self.is_unbounded |= action::may_change_task(txn);
        for compare in &txn.compares {
            self.bytes += OP_BYTES + compare.key.len() + compare.range_end.len();
            self.is_unbounded |= !compare.range_end.is_empty();
            self.compared.push(compare.key.clone());
        }
        for op in txn.success.iter().chain(&txn.failure) {
            self.bytes += OP_BYTES;
            match op {
                Op::Put(put) => {
                    self.bytes += put.key.len() + put.value.len();
                    self.written.push(put.key.clone());
                }
                Op::DeleteRange(delete) => {
                    self.bytes += delete.key.len() + delete.range_end.len();
                    self.is_unbounded |= !delete.range_end.is_empty();
                    self.written.push(delete.key.clone());
                }
                Op::Range(range) => self.bytes += range.key.len() + range.range_end.len(),
                Op::Txn(inner) => self.add(inner),
                Op::Record(_) | Op::Empty => {}
            }
        }
    }
}

impl Batch {
    /// Adds a part.
    ///
    /// # Errors
    /// Returns the part if it must wait for the next batch.
    pub fn add(&mut self, part: Txn) -> Result<(), Txn> {
        let mut footprint = Footprint::default();
        footprint.add(&part);
        let widest = self.widest.max(width(&part));
        // Assumes a shared guard, which adds a nesting level and its compares.
        let is_wide = self.len() + self.reserved + 3 + widest > OPS_MAX;
        let is_full = is_wide || self.bytes + footprint.bytes > BYTES_MAX || self.is_closed;
        let meets = footprint.written.iter().any(|key| self.written.contains(key) || self.compared.contains(key))
            || footprint.compared.iter().any(|key| self.written.contains(key));
        if !self.is_empty() && (is_full || meets || footprint.is_unbounded) {
            return Err(part);
        }
        self.widest = widest;
        self.bytes += footprint.bytes;
        self.written.extend(footprint.written);
        self.compared.extend(footprint.compared);
        self.is_closed = footprint.is_unbounded;
        self.parts.push(Op::Txn(part));
        Ok(())
    }

    /// Adds a part that shares the compares `common` with all other parts added by this method. These parts come last
    /// in the request.
    ///
    /// # Errors
    /// Returns the part if it must wait for the next batch.
    pub fn add_shared(&mut self, common: &[Compare], part: Txn) -> Result<(), Txn> {
        debug_assert!(self.common.is_empty() || self.common == common, "shared parts must have the same guard");
        if self.shared.is_empty() && common.iter().any(|compare| self.written.contains(&compare.key)) {
            return Err(part);
        }
        self.add(part)?;
        self.shared.extend(self.parts.pop());
        if self.common.is_empty() {
            self.common = common.to_vec();
            self.compared.extend(common.iter().map(|compare| compare.key.clone()));
        }
        Ok(())
    }

    /// Leaves space for an operation that the caller appends to the request. Call it before adding the part that needs
    /// the operation.
    pub const fn reserve(&mut self) {
        self.reserved += 1;
    }

    fn len(&self) -> usize {
        self.parts.len() + self.shared.len()
    }

    /// Whether nothing was added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The request.
    #[must_use]
    pub fn into_txn(mut self) -> Txn {
        if !self.shared.is_empty() {
            self.parts.push(Op::Txn(Txn { compares: self.common, success: self.shared, failure: Vec::new() }));
        }
        txn::always(self.parts)
    }
}

/// As few requests as hold these parts.
#[must_use]
#[expect(clippy::missing_panics_doc, reason = "an empty batch accepts any part")]
pub fn requests(parts: Vec<Txn>) -> Vec<Txn> {
    let mut requests = Vec::new();
    let mut batch = Batch::default();
    for part in parts {
        if let Err(part) = batch.add(part) {
            requests.push(std::mem::take(&mut batch).into_txn());
            batch.add(part).expect("an empty batch accepts any part");
        }
    }
    if !batch.is_empty() {
        requests.push(batch.into_txn());
    }
    requests
}

/// One request for each part of a batch, in order, because a full store accepts only small ones. Each has the guards
/// that enclose its part, so no part may change those.
#[must_use]
pub fn divided(request: Txn) -> Vec<Txn> {
    if !request.success.iter().all(|op| matches!(op, Op::Txn(_))) {
        return vec![request];
    }
    let mut parts = Vec::new();
    for op in request.success {
        let Op::Txn(part) = op else { continue };
        for mut part in divided(part) {
            part.compares.extend(request.compares.iter().cloned());
            parts.push(part);
        }
    }
    parts
}

/// The number of operations or compares on the longest path through a transaction, as etcd counts them.
fn width(txn: &Txn) -> usize {
    let inner = txn.success.iter().chain(&txn.failure).map(|op| if let Op::Txn(inner) = op { width(inner) } else { 0 });
    txn.compares.len().max(txn.success.len()).max(txn.failure.len()) + inner.max().unwrap_or(0)
}

/// Splits the result of a batch into those of its parts: first `own` with their own guard, then `shared` with the
/// common guard.
#[must_use]
pub fn split_results(result: TxnResult, own: usize, shared: usize) -> Vec<TxnResult> {
    let mut all = results(result);
    let together = if shared > 0 && all.len() > own { all.pop() } else { None };
    let found = together.filter(|together| together.succeeded).map_or_default(results);
    // If the shared guard failed, so did all of its parts.
    let failed = std::iter::repeat_with(TxnResult::default).take(shared - found.len().min(shared));
    all.extend(found);
    all.extend(failed);
    all
}

/// The results of the nested transactions, in order.
#[must_use]
pub fn results(result: TxnResult) -> Vec<TxnResult> {
    let nested = |result| match result {
        OpResult::Txn(response) => Some(response),
        OpResult::Range(_) | OpResult::Put(_) | OpResult::DeleteRange(_) => None,
    };
    result.responses.into_iter().filter_map(|response| nested(response.result)).collect()
}

/// Nests small parts in groups within one request, to move many uncontended tasks at once. Each part must have at most
/// [`SMALL_OPS_MAX`] operations, and no two may write or compare the same key.
#[must_use]
pub fn grouped(parts: Vec<Txn>) -> Txn {
    let mut groups = Vec::new();
    let mut parts = parts.into_iter().map(Op::Txn).peekable();
    while parts.peek().is_some() {
        groups.push(Op::Txn(txn::always(parts.by_ref().take(GROUP_PARTS).collect())));
    }
    txn::always(groups)
}

/// Parts of one group of [`grouped`].
pub(crate) const GROUP_PARTS: usize = 50;
/// Parts of one request of [`grouped`].
pub const GROUPED_MAX: usize = 1000;
/// Maximum operations per part of [`grouped`].
pub const SMALL_OPS_MAX: usize = 8;
const _: () = assert!(GROUPED_MAX / GROUP_PARTS + GROUP_PARTS + SMALL_OPS_MAX <= base::limits::TXN_OPS_MAX);

#[cfg(test)]
mod tests {
    use super::*;

    fn part(compared: &'static str, written: &'static str) -> Txn {
        Txn {
            compares: vec![txn::exists(compared.into())],
            success: vec![txn::put(written.into(), "v".into())],
            failure: Vec::new(),
        }
    }

    #[test]
    fn parts_that_touch_the_same_key_are_in_separate_batches() {
        let mut batch = Batch::default();
        assert_eq!(batch.add(part("a", "b")), Ok(()));
        assert_eq!(batch.add(part("a", "c")), Ok(()), "two may compare the same key");
        for wrong in [part("x", "b"), part("x", "a"), part("b", "x")] {
            assert_eq!(batch.add(wrong.clone()), Err(wrong));
        }
        let mut range = part("d", "e");
        range.compares.push(txn::is_empty("f/".into()));
        assert_eq!(batch.add(range.clone()), Err(range.clone()));
        assert_eq!(batch.into_txn().success.len(), 2);
        let mut alone = Batch::default();
        assert_eq!(alone.add(range), Ok(()));
        assert!(alone.add(part("x", "y")).is_err());
    }

    #[test]
    fn results_of_shared_parts_keep_their_order() {
        let common = [txn::exists("open".into())];
        for own in [0, 1, 40] {
            let mut batch = Batch::default();
            let name = |at: usize| -> &'static str { format!("k{at:03}").leak() };
            assert!((0..own).all(|at| batch.add(part(name(at), name(500 + at))).is_ok()));
            let shared = (own..300).take_while(|&at| batch.add_shared(&common, part(name(at), name(500 + at))).is_ok());
            let shared = shared.count();
            assert!(own + shared > 100, "{own} and {shared}");
            let txn = batch.into_txn();
            assert_eq!(mvcc::Command::Txn(txn.clone()).validate(&mvcc::Limits::default()), Ok(()));
            assert_eq!(txn.success.len(), own + 1, "the shared guard appears once");
            // Mimics the store: each part succeeds unless the shared guard fails.
            let outcome = |result| mvcc::OpOutcome { revision: base::Revision(1), result: OpResult::Txn(result) };
            let response = |succeeded, count| TxnResult {
                succeeded,
                responses: vec![outcome(TxnResult { succeeded: true, responses: Vec::new() }); count],
            };
            for holds in [true, false] {
                let mut result = response(true, own);
                result.responses.push(outcome(response(holds, if holds { shared } else { 0 })));
                let reported: Vec<bool> =
                    split_results(result, own, shared).iter().map(|response| response.succeeded).collect();
                let expected = (0..own + shared).map(|at| at < own || holds);
                assert_eq!(reported, expected.collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn a_batch_is_bounded() {
        let mut batch = Batch::default();
        let number = |at: usize| Bytes::from(format!("k{at}"));
        let put = |at, bytes| txn::always(vec![txn::put(number(at), vec![0; bytes].into())]);
        let found = (0..200).filter(|&at| batch.add(put(at, 1)).is_ok()).count();
        assert_eq!(found, OPS_MAX - 3);
        assert_eq!(mvcc::Command::Txn(batch.into_txn()).validate(&mvcc::Limits::default()), Ok(()));
        let mut large = Batch::default();
        assert_eq!((0..100).filter(|&at| large.add(put(at, BYTES_MAX / 4)).is_ok()).count(), 3);
        let mut larger = Batch::default();
        assert!(larger.add(put(0, 2 * BYTES_MAX)).is_ok(), "the store rejects oversized parts");
    }
}
