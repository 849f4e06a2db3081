//! What the response to a cross-partition transaction needs of the state before it.
//!
//! Each partition reads that for its part, and sends it with its vote if it is small. Otherwise the member that serves
//! the client reads it for the whole transaction, at the preceding revision.
//!
//! Invariant: the pairs include all that the response shows, and all that one operation writes and a later one reads.
//! Every other key matters only to a count, which no operation can change.

use std::collections::BTreeMap;

use base::{Fault, Revision};
use bytes::Bytes;
use txn::SpanIndex;

use super::part::locked;
use crate::apply::txn::{check_range, needs_existing, read_op};
use crate::model::command::{Op, RangeRequest, SortOrder, SortTarget};
use crate::model::outcome::{KeyValue, OpResult, RangeResult};
use crate::model::response_budget::Budget;
use crate::model::span::Span;
use crate::read::range::has_filters;
use crate::store::engine::View;
use crate::store::state::State;

/// The revision of the reads that see the state just before the transaction.
pub(super) const LATEST: Revision = Revision(0);

/// The results of the [needed reads](needed_reads).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Reads {
    /// The keys of a transaction that is a single delete. Only cluster version 6 and earlier ones count them here.
    pub(crate) counted: u64,
    /// The pairs in the latest state.
    pub(crate) pairs: Vec<KeyValue>,
    /// The pairs at the past revisions that were requested.
    pub(crate) past: Vec<(Revision, KeyValue)>,
    /// The keys of each range that are not among these pairs, where there are any.
    pub(crate) omitted: Vec<(Counted, u64)>,
}

/// A range at a revision, as an operation names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Counted {
    pub(super) revision: Revision,
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
}

impl Counted {
    pub(super) fn new(revision: Revision, key: &Bytes, range_end: &Bytes) -> Self {
        Self { revision: revision.max(LATEST), key: key.clone(), range_end: range_end.clone() }
    }
}

/// The reads that the response to these operations needs. Operations that do not run only add to them.
pub(crate) fn needed_reads<'a>(ops: impl Iterator<Item = &'a Op> + Clone) -> Vec<RangeRequest> {
    let index = |span_of: fn(&Op) -> Option<txn::Span>| -> SpanIndex<usize> {
        ops.clone().enumerate().filter_map(|(position, op)| Some((span_of(op)?, position))).collect()
    };
    let observers = index(observed_span);
    let range_deletes = index(deleted_range);
    let mut requests = Vec::new();
    let mut written_keys = 0;
    for (position, op) in ops.enumerate() {
        let is_observed = |span: &txn::Span| observers.overlapping(span).last().is_some_and(|last| *last > position);
        match op {
            Op::Range(range) if range.revision > LATEST => requests.push(covering(range, Some(0))),
            Op::Range(range) => {
                let deleting = range_deletes.overlapping(&span_of(&range.key, &range.range_end));
                let follows_delete = deleting.first().is_some_and(|first| *first < position);
                requests.push(covering(range, (!follows_delete).then_some(written_keys)));
            }
            Op::Put(put) => {
                written_keys += 1;
                let is_observed = is_observed(&txn::Span::Key(put.key.clone()));
                if put.prev_kv || is_observed {
                    let keys_only = !(put.prev_kv || needs_existing(put));
                    requests.push(RangeRequest { key: put.key.clone(), keys_only, ..RangeRequest::default() });
                }
            }
            Op::DeleteRange(delete) => {
                written_keys += 1;
                requests.push(RangeRequest {
                    key: delete.key.clone(),
                    range_end: delete.range_end.clone(),
                    keys_only: !delete.prev_kv,
                    count_only: !delete.prev_kv && !is_observed(&span_of(&delete.key, &delete.range_end)),
                    ..RangeRequest::default()
                });
            }
            Op::Txn(_) | Op::Record(_) | Op::Empty => {}
        }
    }
    requests
}

impl Reads {
    /// Runs the needed reads in a partition. Returns `None` if they exceed `budget`, or if one cannot run.
    pub(crate) fn of_partition(
        view: &dyn View,
        state: &State,
        requests: &[RangeRequest],
        budget: &mut Budget,
    ) -> Result<Option<Self>, Fault> {
        let mut results = Vec::with_capacity(requests.len());
        for request in requests {
            if check_range(state, request).is_err() {
                return Ok(None);
            }
            match read_op(view, state, request, budget)?.result {
                OpResult::Range(result) if budget.is_open() => results.push(result),
                _ => return Ok(None),
            }
        }
        Ok(Some(Self::of_results(requests, results)))
    }

    /// Combines the results of the needed reads.
    pub(super) fn of_results(requests: &[RangeRequest], results: Vec<RangeResult>) -> Self {
        let mut pairs = BTreeMap::new();
        let mut counts = BTreeMap::new();
        for (request, result) in requests.iter().zip(results) {
            for kv in result.kvs {
                let place = (request.revision, kv.key.clone());
                // A pair with its value replaces one without.
                if !request.keys_only || !pairs.contains_key(&place) {
                    pairs.insert(place, kv);
                }
            }
            counts.insert(Counted::new(request.revision, &request.key, &request.range_end), result.count);
        }
        let mut sorted: Vec<_> = pairs.into_iter().map(|((revision, _), kv)| (revision, kv)).collect();
        let mut omitted = Vec::new();
        for (counted, count) in counts {
            let keys = count.unsigned_abs().saturating_sub(count_within(&sorted, &counted));
            if keys > 0 {
                omitted.push((counted, keys));
            }
        }
        let past = sorted.split_off(sorted.partition_point(|(revision, _)| *revision == LATEST));
        Self { counted: 0, pairs: sorted.into_iter().map(|(_, kv)| kv).collect(), past, omitted }
    }
}

/// The number of sorted pairs that are in a range.
fn count_within(sorted: &[(Revision, KeyValue)], range: &Counted) -> u64 {
    let span = Span::new(&range.key, &range.range_end);
    let first = sorted.partition_point(|(revision, kv)| (*revision, &kv.key) < (range.revision, span.start()));
    sorted[first..].partition_point(|(revision, kv)| *revision == range.revision && span.contains(&kv.key)) as u64
}

/// The read that finds every pair that `range` may show after writes to this many keys; `None` if that is unknown.
fn covering(range: &RangeRequest, written_keys: Option<i64>) -> RangeRequest {
    let mut read = RangeRequest { revision: range.revision.max(LATEST), serializable: false, ..range.clone() };
    read.keys_only &= range.sort_target != SortTarget::Value;
    // Such a range takes its first keys, and sorts them afterwards.
    if range.sort_order == SortOrder::None && !has_filters(range) {
        read.sort_target = SortTarget::Key;
    }
    // One further pair shows whether there are more. A sort by value needs all values, because other reads may
    // contribute pairs without theirs.
    read.limit = match written_keys {
        Some(written_keys) if range.limit > 0 && read.sort_target != SortTarget::Value => {
            range.limit.saturating_add(written_keys + 1)
        }
        Some(_) | None => 0,
    };
    read
}

/// The keys whose state just before an operation shows in its result.
fn observed_span(op: &Op) -> Option<txn::Span> {
    match op {
        Op::Range(range) if range.revision <= LATEST => Some(span_of(&range.key, &range.range_end)),
        Op::Put(put) if put.prev_kv => Some(txn::Span::Key(put.key.clone())),
        Op::DeleteRange(delete) => Some(span_of(&delete.key, &delete.range_end)),
        Op::Range(_) | Op::Put(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => None,
    }
}

fn deleted_range(op: &Op) -> Option<txn::Span> {
    match op {
        Op::DeleteRange(delete) if !delete.range_end.is_empty() => Some(span_of(&delete.key, &delete.range_end)),
        _ => None,
    }
}

fn span_of(key: &Bytes, range_end: &Bytes) -> txn::Span {
    locked(Span::new(key, range_end))
}
