//! Evaluates one partition's part of a cross-partition transaction, and chooses the branches from all evaluations.
//!
//! Invariant: the branches that run depend only on the evaluations of all parts, so every node that has them makes the
//! same choice. A transaction that cannot run is rejected before any partition writes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use base::codec::put_varint;
use base::{ClusterVersion, DecodeError, Fault, LeaseId, Reader, Revision, Threshold, limits};
use bytes::Bytes;
use txn::SpanIndex;

use super::part::{Part, failure_of, locked, success_of};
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

/// What one partition read and compared.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Evaluation {
    /// As in the [`Part`].
    pub(crate) nested_in: Vec<u32>,
    pub(crate) compared: Vec<Compared>,
    pub(crate) refused: Vec<Refused>,
    /// Keys that were only to be counted before they are deleted.
    pub(crate) counted: u64,
    /// The pairs in the latest state.
    pub(crate) pairs: Vec<KeyValue>,
    /// The pairs at the past revisions that were requested.
    pub(crate) past: Vec<(Revision, KeyValue)>,
}

/// A list that cannot run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Refused {
    pub(super) list: u32,
    /// Only if this one runs before it.
    pub(super) after: Option<u32>,
    pub(super) reject: Reject,
}

/// The result of a compare in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Compared {
    pub(crate) number: u32,
    pub(crate) level: u32,
    /// There are keys to compare.
    pub(crate) found: bool,
    /// All of them pass; or a missing key would, if there are none.
    pub(crate) holds: bool,
}

/// The lists of operations that run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Chosen(pub(super) BTreeSet<u32>);

impl Chosen {
    pub(crate) fn contains(&self, list: u32) -> bool {
        self.0.contains(&list)
    }

    /// Encodes it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.0.len());
        self.0.iter().for_each(|list| put_varint(&mut out, u64::from(*list)));
        out.into()
    }

    /// Reads all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let mut chosen = BTreeSet::new();
        while reader.remaining() > 0 {
            let list = reader.varint("list of operations")?;
            chosen.insert(u32::try_from(list).map_err(|_| reader.error("list of operations"))?);
        }
        Ok(Self(chosen))
    }
}

/// Chooses the lists of operations that run, from the evaluations of all parts.
///
/// # Errors
/// A chosen list cannot run, so nothing must be written.
pub fn choose_branches<'a>(evaluations: impl IntoIterator<Item = &'a Evaluation>) -> Result<Chosen, Reject> {
    let evaluations: Vec<&Evaluation> = evaluations.into_iter().collect();
    // A range over several partitions passes if all its keys pass, whichever partition holds them.
    let mut compares: BTreeMap<u32, Compared> = BTreeMap::new();
    for next in evaluations.iter().flat_map(|evaluation| &evaluation.compared) {
        let joined = compares.entry(next.number).or_insert(*next);
        (joined.found, joined.holds) = match (joined.found, next.found) {
            (true, false) => (true, joined.holds),
            (false, true) => (true, next.holds),
            (found, _) => (found, joined.holds && next.holds),
        };
    }
    let failed: BTreeSet<u32> =
        compares.values().filter(|compare| !compare.holds).map(|compare| compare.level).collect();
    let list_of = |level: u32| if failed.contains(&level) { failure_of(level) } else { success_of(level) };
    let mut chosen = BTreeSet::from([list_of(0)]);
    let nested_in = evaluations.first().map_or(&[][..], |evaluation| &evaluation.nested_in);
    for (level, within) in (1..).zip(nested_in) {
        if chosen.contains(within) {
            chosen.insert(list_of(level));
        }
    }
    let refused = evaluations.iter().flat_map(|evaluation| &evaluation.refused);
    let applies = |refused: &&Refused| {
        chosen.contains(&refused.list) && refused.after.is_none_or(|after| chosen.contains(&after))
    };
    // A part that was not evaluated has compared nothing, so the other rejects may concern the wrong lists.
    let was_evaluated = |refused: &&Refused| {
        !matches!(refused.reject, Reject::OldAuthRevision | Reject::Moved | Reject::RecordExpired | Reject::RecordUsed)
    };
    match refused.filter(applies).min_by_key(was_evaluated) {
        Some(refused) => Err(refused.reject),
        None => Ok(Chosen(chosen)),
    }
}

impl Evaluation {
    /// The part cannot run, whichever lists are chosen.
    pub(crate) fn refusing(part: &Part, reject: Reject) -> Self {
        let lists = [success_of(0), failure_of(0)];
        let refused = lists.map(|list| Refused { list, after: None, reject }).into();
        Self { nested_in: part.nested_in.clone(), refused, ..Self::default() }
    }

    /// That of a partition whose keys have moved to others.
    #[must_use]
    pub fn moved() -> Self {
        Self::refusing(&Part::default(), Reject::Moved)
    }

    /// That of a partition whose leader may lack the space for the transaction.
    #[must_use]
    pub fn no_space() -> Self {
        Self::refusing(&Part::default(), Reject::NoSpace)
    }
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
    Ok(Evaluation { pairs: evaluator.pairs.into_values().collect(), counted: evaluator.found.counted, ..early })
}

/// Reads everything that the operations of a part touch. `state` is the state just before the transaction.
pub(crate) fn evaluate_ops(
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
            Err(ReadError::Reject(reject)) => {
                evaluator.found.refused.push(Refused { list: *list, after: None, reject })
            }
            Err(ReadError::Fault(fault)) => return Err(fault),
        }
    }
    let Evaluator { pairs, found, .. } = evaluator;
    Ok(Evaluation { pairs: pairs.into_values().collect(), ..found })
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
    found: Evaluation,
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
            found: Evaluation { nested_in: part.nested_in.clone(), ..Evaluation::default() },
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
            let deletes = self.deletes.get_or_insert_with(|| deletes_of(self.part));
            let mut earlier = deletes.overlapping(&txn::Span::Key(put.key.clone()));
            earlier.retain(|position| self.deleted.contains(position));
            let refused = |at: usize| Refused { list, after: Some(self.part.ops[at].0), reject: Reject::KeyNotFound };
            self.found.refused.extend(earlier.into_iter().map(refused));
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

fn deletes_of(part: &Part) -> SpanIndex<usize> {
    let delete = |(position, (_, op)): (usize, &(u32, Op))| match op {
        Op::DeleteRange(delete) => Some((locked(Span::new(&delete.key, &delete.range_end)), position)),
        _ => None,
    };
    part.ops.iter().enumerate().filter_map(delete).collect()
}

fn pair(key: Bytes, row: &Bytes, with_value: bool) -> Result<KeyValue, Fault> {
    let kv = rows::read_version(key, row)?;
    Ok(if with_value { kv } else { KeyValue { value: Bytes::new(), ..kv } })
}

/// The leases that a put may name.
pub(crate) fn lease_of(op: &Op) -> Option<LeaseId> {
    match op {
        Op::Put(put) if put.lease.0 != 0 => Some(put.lease),
        _ => None,
    }
}
