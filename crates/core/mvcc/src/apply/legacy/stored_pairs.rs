//! Votes that contain every pair that their part touches, up to a limit, and are stored with them.
//!
//! Invariant: a part is refused for the size of its reads exactly if it would be after all earlier writes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use base::planted::{Defect, planted};
use base::{ClusterVersion, Fault, Threshold, limits};
use bytes::Bytes;
use txn::{SpanIndex, VoteKind};

use crate::apply::cross_partition::evaluation::Refused;
use crate::apply::cross_partition::{Chosen, EarlierWrites, Evaluation, Part, Reads};
use crate::apply::txn::{check_put, check_range, needs_existing};
use crate::apply::writer::charged_bytes;
use crate::model::command::{DeleteRange, Op, Put, RangeRequest, SortTarget};
use crate::model::outcome::KeyValue;
use crate::model::reject::{ReadError, Reject};
use crate::model::span::Span;
use crate::read::range::stored_bytes;
use crate::read::scan;
use crate::read::stream::RangeStream;
use crate::store::engine::View;
use crate::store::rows;
use crate::store::state::State;

/// The evaluation of the operations of a queued part; `None` if earlier writes may decide whether it reads too much.
/// None of them writes a key of one of its ranges.
pub(crate) fn vote(
    view: &dyn View,
    state: &State,
    version: ClusterVersion,
    part: &Part,
    earlier: &EarlierWrites<'_>,
) -> Result<Option<(Evaluation, VoteKind)>, Fault> {
    let pending_bytes = pending_bytes(part, earlier)?;
    let mut evaluation = evaluate_ops(view, state, version, part)?;
    if pending_bytes == 0 || planted(Defect::EarlyPairsReturned) {
        return Ok(Some((evaluation, VoteKind::Complete)));
    }
    let is_size = |refused: &Refused| matches!(refused.reject, Reject::TooMuchToRead | Reject::TooMuchToDelete);
    let reads = evaluation.reads.get_or_insert_default();
    let read_bytes: usize = reads.pairs.iter().chain(reads.past.iter().map(|(_, kv)| kv)).map(stored_bytes).sum();
    if evaluation.refused.iter().any(is_size) || read_bytes + pending_bytes > Threshold::FoundBytes.get() {
        return Ok(None);
    }
    reads.pairs.clear();
    Ok(Some((evaluation, VoteKind::Incomplete)))
}

/// The most bytes of the single pairs that the response needs and earlier writes may change.
fn pending_bytes(part: &Part, earlier: &EarlierWrites<'_>) -> Result<usize, Fault> {
    let mut bytes = 0;
    for (_, op) in &part.ops {
        let span = match op {
            Op::Put(put) if put.prev_kv && !needs_existing(put) => Span::Key(put.key.clone()),
            Op::Range(range) if range.revision.0 <= 0 => Span::new(&range.key, &range.range_end),
            Op::DeleteRange(delete) => Span::new(&delete.key, &delete.range_end),
            Op::Put(_) | Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => continue,
        };
        let Span::Key(key) = &span else { continue };
        let writes = earlier.within(&span)?;
        if let Some(value_bytes) = writes.iter().map(|write| write.put.map_or(0, |put| put.value.len())).max() {
            bytes += value_bytes + stored_bytes(&KeyValue { key: key.clone(), ..KeyValue::default() });
        }
    }
    Ok(bytes)
}

/// Adds the pairs to the evaluation of an early vote, just before the part writes. The vote has checked everything that
/// could reject it, including their size.
pub(crate) fn complete(
    view: &dyn View,
    state: &State,
    version: ClusterVersion,
    part: &Part,
    chosen: &Chosen,
    early: Evaluation,
) -> Result<Evaluation, Fault> {
    let mut evaluator = Evaluator {
        bytes_left: usize::MAX,
        delete_bytes_left: usize::MAX,
        ..Evaluator::new(view, state, version, part)
    };
    for (position, (_, op)) in part.ops.iter().enumerate().filter(|(_, (list, _))| chosen.contains(*list)) {
        let seen = match op {
            Op::Range(range) if range.revision.0 <= 0 => {
                evaluator.take(&Span::new(&range.key, &range.range_end), evaluator.values_needed(range))
            }
            Op::Put(put) => evaluator.take(&Span::Key(put.key.clone()), usize::from(put.prev_kv)),
            Op::DeleteRange(delete) => evaluator.delete(position, delete),
            Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => Ok(()),
        };
        match seen {
            Ok(()) => {}
            Err(ReadError::Fault(fault)) => return Err(fault),
            Err(ReadError::Reject(reject)) => unreachable!("a read without a limit was rejected: {reject}"),
        }
    }
    let past = early.reads.map_or_default(|reads| reads.past);
    let reads = Reads { pairs: evaluator.pairs.into_values().collect(), past, ..evaluator.found };
    Ok(Evaluation { reads: Some(reads), ..early })
}

/// Reads everything that the operations of a part touch. `state` is the state just before the transaction.
pub(super) fn evaluate_ops(
    view: &dyn View,
    state: &State,
    version: ClusterVersion,
    part: &Part,
) -> Result<Evaluation, Fault> {
    let mut evaluator = Evaluator::new(view, state, version, part);
    for (position, (list, op)) in part.ops.iter().enumerate() {
        let seen = match op {
            Op::Range(range) => evaluator.range(range),
            Op::Put(put) => evaluator.put(*list, put),
            Op::DeleteRange(delete) => evaluator.delete(position, delete),
            Op::Record(_) => Ok(()),
            Op::Txn(_) | Op::Empty => Err(Reject::KeyNotFound.into()),
        };
        match seen {
            Ok(()) => {}
            Err(ReadError::Reject(reject)) => evaluator.refused.push(Refused { list: *list, after: None, reject }),
            Err(ReadError::Fault(fault)) => return Err(fault),
        }
    }
    let Evaluator { pairs, found, refused, .. } = evaluator;
    let reads = Some(Reads { pairs: pairs.into_values().collect(), ..found });
    Ok(Evaluation { nested_in: part.nested_in.clone(), compared: Vec::new(), refused, reads })
}

struct Evaluator<'a> {
    view: &'a dyn View,
    state: &'a State,
    version: ClusterVersion,
    part: &'a Part,
    /// The positions of the earlier operations that delete keys, if their lists run.
    deleted: BTreeSet<usize>,
    /// The positions of all deletes of the part, once a put has needed them.
    deletes: Option<SpanIndex<usize>>,
    bytes_left: usize,
    delete_bytes_left: usize,
    pairs: BTreeMap<Bytes, KeyValue>,
    refused: Vec<Refused>,
    found: Reads,
}

impl<'a> Evaluator<'a> {
    fn new(view: &'a dyn View, state: &'a State, version: ClusterVersion, part: &'a Part) -> Self {
        Self {
            view,
            state,
            version,
            part,
            deleted: BTreeSet::new(),
            deletes: None,
            bytes_left: Threshold::FoundBytes.get(),
            delete_bytes_left: limits::DELETE_BYTES_MAX,
            pairs: BTreeMap::new(),
            refused: Vec::new(),
            found: Reads::default(),
        }
    }

    fn range(&mut self, range: &RangeRequest) -> Result<(), ReadError> {
        check_range(self.state, range)?;
        let span = Span::new(&range.key, &range.range_end);
        if range.revision.0 <= 0 {
            return self.take(&span, self.values_needed(range));
        }
        let (mut past, pairs_max) = (Vec::new(), Threshold::PastPairs.get());
        scan::visit(self.view, &span, Some(range.revision.0), &mut |key, row| {
            past.push((range.revision, rows::read_version(key, &row)?));
            Ok(if past.len() > pairs_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        let bytes: usize = past.iter().map(|(_, kv)| stored_bytes(kv)).sum();
        if Threshold::PastPairs.is_exceeded_by(past.len() + self.found.past.len()) || bytes > self.bytes_left {
            return Err(Reject::TooMuchToRead.into());
        }
        self.bytes_left -= bytes;
        self.found.past.append(&mut past);
        Ok(())
    }

    fn put(&mut self, list: u32, put: &Put) -> Result<(), ReadError> {
        check_put(self.view, put)?;
        if needs_existing(put) && !self.deleted.is_empty() {
            // Only reachable through the gaps in the check for duplicate keys.
            let deletes = self.deletes.get_or_insert_with(|| self.part.deletes());
            let mut earlier = deletes.overlapping(&txn::Span::Key(put.key.clone()));
            earlier.retain(|position| self.deleted.contains(position));
            let refused = |at: usize| Refused { list, after: Some(self.part.ops[at].0), reject: Reject::KeyNotFound };
            self.refused.extend(earlier.into_iter().map(refused));
        }
        self.take(&Span::Key(put.key.clone()), usize::from(put.prev_kv))
    }

    fn delete(&mut self, position: usize, delete: &DeleteRange) -> Result<(), ReadError> {
        let span = Span::new(&delete.key, &delete.range_end);
        let version = self.version;
        let (bytes_left, mut fits, mut count) = (&mut self.delete_bytes_left, true, 0);
        scan::visit(self.view, &span, None, &mut |key, row| {
            let bytes = charged_bytes(version, delete, &key, &row);
            fits = bytes <= *bytes_left || count == 0;
            *bytes_left = bytes_left.saturating_sub(bytes);
            count += 1;
            Ok(if fits { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        if !fits {
            return Err(Reject::TooMuchToDelete.into());
        }
        if self.part.counts_only {
            self.found.counted += count;
            return Ok(());
        }
        self.deleted.insert(position);
        self.take(&span, if delete.prev_kv { usize::MAX } else { 0 })
    }

    /// Collects the latest pairs of a span, the first `values` of them with their values. A span that does not fit is
    /// not charged, since it may belong to a list that does not run.
    fn take(&mut self, span: &Span, values: usize) -> Result<(), ReadError> {
        let (mut taken, mut bytes, mut seen) = (Vec::new(), 0, 0);
        scan::visit(self.view, span, None, &mut |key, row| {
            let kv = pair(key, &row, seen < values)?;
            seen += 1;
            let more = stored_bytes(&kv).saturating_sub(self.pairs.get(&kv.key).map_or(0, stored_bytes));
            if more > 0 {
                bytes += more;
                taken.push((kv.key.clone(), kv));
            }
            Ok(if bytes <= self.bytes_left { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        Threshold::FoundBytes.record(bytes > self.bytes_left);
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(Reject::TooMuchToRead)?;
        self.pairs.extend(taken);
        Ok(())
    }

    /// Of how many pairs, in the order of their keys, a range may show the values or be sorted by them.
    fn values_needed(&self, range: &RangeRequest) -> usize {
        if range.count_only || range.keys_only && range.sort_target != SortTarget::Value {
            return 0;
        }
        // A delete before it may take the first keys away.
        let shows_first = range.limit > 0 && RangeStream::supports(range) && self.deleted.is_empty();
        usize::try_from(range.limit).ok().filter(|_| shows_first).unwrap_or(usize::MAX)
    }
}

fn pair(key: Bytes, row: &Bytes, with_value: bool) -> Result<KeyValue, Fault> {
    let kv = rows::read_version(key, row)?;
    Ok(if with_value { kv } else { KeyValue { value: Bytes::new(), ..kv } })
}
