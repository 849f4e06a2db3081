//! What the earlier records of a queue may write, and the compares whose result none of that can change.
//!
//! A transaction writes constants at a known revision, so every state that a key may reach is known in advance.
//!
//! Invariant: the states considered include all that can occur, whichever records abort and whichever branches run.
//! Considering others too only delays a vote.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{Fault, Revision};
use bytes::Bytes;
use txn::{Footprint, Locks, SpanIndex};

use super::evaluation::Chosen;
use super::part::{Part, locked};
use crate::model::command::{Compare, CompareTarget, Op, Put};
use crate::model::outcome::KeyValue;
use crate::model::span::Span;
use crate::read::compare::{self, key_passes, order_passes};
use crate::read::scan;
use crate::store::engine::View;
use crate::store::rows;

/// What one record of the queue may write.
#[derive(Debug, Clone)]
pub(crate) struct RecordWrites {
    revision: Revision,
    part: Arc<Part>,
    is_certain: bool,
    /// The position of each write among the operations. An end of leases has none, and comes first.
    positions: SpanIndex<Option<usize>>,
}

/// The writes of the records that precede one in the queue. They are looked up for each span, so that the cost of a
/// vote does not depend on their other keys.
pub(crate) struct EarlierWrites<'a> {
    /// The footprints of all records.
    pub(crate) keys: &'a Locks<Revision>,
    pub(crate) records: &'a dyn Records,
    /// The revision of that record.
    pub(crate) below: Revision,
}

/// The records of a queue.
pub(crate) trait Records {
    /// The writes of the record at `revision`, which exists.
    fn writes(&self, revision: Revision) -> Result<&RecordWrites, Fault>;
}

/// A put, or else a delete.
#[derive(Clone, Copy)]
pub(super) struct Write<'a> {
    pub(super) put: Option<&'a Put>,
    revision: Revision,
    is_certain: bool,
}

impl RecordWrites {
    /// `chosen` is set if the record has committed.
    pub(crate) fn new(revision: Revision, part: &Arc<Part>, keys: &Footprint, chosen: Option<&Chosen>) -> Self {
        // An end deletes only those of its keys that are attached by then.
        let ended = if part.ends.is_empty() { &[][..] } else { &keys.exclusive };
        let written = |(position, (list, op)): (usize, &(u32, Op))| {
            let span = match op {
                Op::Put(put) => txn::Span::Key(put.key.clone()),
                Op::DeleteRange(delete) => locked(Span::new(&delete.key, &delete.range_end)),
                Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => return None,
            };
            chosen.is_none_or(|chosen| chosen.contains(*list)).then_some((span, Some(position)))
        };
        let written = part.ops.iter().enumerate().filter_map(written);
        let positions = ended.iter().map(|span| (span.clone(), None)).chain(written).collect();
        let is_certain = chosen.is_some() || planted(Defect::VoteExpectsNoAbort);
        Self { revision, part: Arc::clone(part), is_certain, positions }
    }

    /// The writes to keys of a span, in order.
    fn within(&self, span: &txn::Span) -> impl Iterator<Item = Write<'_>> + use<'_> {
        self.positions.overlapping(span).into_iter().map(|position| {
            let op = position.map(|position| &self.part.ops[position].1);
            let put = if let Some(Op::Put(put)) = op { Some(put) } else { None };
            Write { put, revision: self.revision, is_certain: self.is_certain && op.is_some() }
        })
    }
}

impl<'a> EarlierWrites<'a> {
    /// The writes to keys of a span, in order.
    pub(super) fn within(&self, span: &Span) -> Result<Vec<Write<'a>>, Fault> {
        let read = reading(span);
        let writers: BTreeSet<Revision> = self.keys.conflicts(&read, Bound::Excluded(self.below)).collect();
        let mut writes = Vec::new();
        for writer in writers {
            writes.extend(self.records.writes(writer)?.within(&read.shared[0]));
        }
        Ok(writes)
    }

    /// The last record that may write a key of a span.
    pub(super) fn last_writer(&self, span: &Span) -> Result<Option<Revision>, Fault> {
        let read = reading(span);
        let mut below = self.below;
        while let Some(writer) = self.keys.last_conflict(&read, below) {
            if self.records.writes(writer)?.within(&read.shared[0]).next().is_some() {
                return Ok(Some(writer));
            }
            below = writer;
        }
        Ok(None)
    }

    /// Like [`compare::evaluate`] after these writes; `None` if the result depends on them.
    pub(super) fn evaluate(&self, view: &dyn View, compare: &Compare) -> Result<Option<(bool, bool)>, Fault> {
        let span = Span::new(&compare.key, &compare.range_end);
        let writes = self.within(&span)?;
        if writes.is_empty() {
            return compare::evaluate(view, compare).map(Some);
        }
        if let Span::Key(key) = &span {
            // Whether a key is found matters only for a range, which other partitions share.
            return Ok(States::after(view, compare, key, &writes)?.result(compare).map(|holds| (true, holds)));
        }
        // A range that holds continues to, if it loses no key and all new versions pass.
        if writes.iter().any(|write| write.put.is_none()) || compare::evaluate(view, compare)? != (true, true) {
            return Ok(None);
        }
        let mut by_key: BTreeMap<&Bytes, Vec<&Write>> = BTreeMap::new();
        for (put, write) in writes.iter().filter_map(|write| Some((write.put?, write))) {
            by_key.entry(&put.key).or_default().push(write);
        }
        for (key, writes) in by_key {
            let states = States::after(view, compare, key, writes)?;
            if (States { may_be_absent: false, ..states }).result(compare) != Some(true) {
                return Ok(None);
            }
        }
        Ok(Some((true, true)))
    }
}

/// The footprint that conflicts with the writers of a span.
fn reading(span: &Span) -> Footprint {
    let span = if planted(Defect::RangeLocksFirstKey) { Span::Key(span.start().clone()) } else { span.clone() };
    Footprint { shared: vec![locked(span)], exclusive: Vec::new() }
}

/// The states that a key may have, as far as one compare distinguishes them.
#[derive(Clone, Copy)]
struct States {
    may_be_absent: bool,
    /// If it may exist, the lowest and the highest value of the compare's target; see [`target_of`].
    present: Option<(i64, i64)>,
}

impl States {
    const ABSENT: Self = Self { may_be_absent: true, present: None };

    const fn exactly(target: i64) -> Self {
        Self { may_be_absent: false, present: Some((target, target)) }
    }

    fn after<'a>(
        view: &dyn View,
        compare: &Compare,
        key: &Bytes,
        writes: impl IntoIterator<Item = &'a Write<'a>>,
    ) -> Result<Self, Fault> {
        let mut states = match scan::point(view, key, None)? {
            Some(row) => Self::exactly(target_of(&compare.target, &rows::read_version(key.clone(), &row)?)),
            None => Self::ABSENT,
        };
        for write in writes {
            let written = write.put.map_or(Self::ABSENT, |put| states.after_put(&compare.target, put, write.revision));
            states = if write.is_certain { written } else { states.or(written) };
        }
        Ok(states)
    }

    fn after_put(self, target: &CompareTarget, put: &Put, revision: Revision) -> Self {
        let kept = Self { may_be_absent: false, ..self };
        let (replaced, created) = match target {
            // Such a put is rejected if the key is absent.
            CompareTarget::Value(_) if put.ignore_value => return kept,
            CompareTarget::Lease(_) if put.ignore_lease => return kept,
            CompareTarget::Value(operand) => return Self::exactly(put.value.cmp(operand) as i64),
            CompareTarget::Lease(_) => return Self::exactly(put.lease.0),
            CompareTarget::ModRevision(_) => return Self::exactly(revision.0),
            CompareTarget::CreateRevision(_) => (kept, revision.0),
            CompareTarget::Version(_) => {
                let present = self.present.map(|(low, high)| (low.saturating_add(1), high.saturating_add(1)));
                (Self { present, ..kept }, 1)
            }
        };
        if self.may_be_absent { replaced.or(Self::exactly(created)) } else { replaced }
    }

    fn or(self, other: Self) -> Self {
        let both = self.present.into_iter().chain(other.present);
        let present = both.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)));
        Self { may_be_absent: self.may_be_absent || other.may_be_absent, present }
    }

    /// The result of the compare, if it is the same in all states.
    fn result(self, compare: &Compare) -> Option<bool> {
        let operand = match compare.target {
            CompareTarget::Value(_) => 0,
            CompareTarget::Lease(lease) => lease.0,
            CompareTarget::ModRevision(revision) | CompareTarget::CreateRevision(revision) => revision.0,
            CompareTarget::Version(version) => version,
        };
        let targets = self.present.into_iter().flat_map(|(low, high)| [low, operand.clamp(low, high), high]);
        let if_present = targets.map(|target| order_passes(compare.result, target.cmp(&operand)));
        let mut results = if_present.chain(self.may_be_absent.then(|| key_passes(compare, None)));
        let first = results.next()?;
        results.all(|result| result == first).then_some(first)
    }
}

/// What a compare examines of a pair, as a number. For a value, that is its order relative to the operand.
fn target_of(target: &CompareTarget, kv: &KeyValue) -> i64 {
    match target {
        CompareTarget::Value(operand) => kv.value.cmp(operand) as i64,
        CompareTarget::Lease(_) => kv.lease.0,
        CompareTarget::ModRevision(_) => kv.mod_revision.0,
        CompareTarget::CreateRevision(_) => kv.create_revision.0,
        CompareTarget::Version(_) => kv.version,
    }
}
