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
use crate::store::omitted_values::omit_values;
use crate::store::rows;

/// The last writers of a compared span that are examined on their own. Two can cause both results of a compare.
const RECENT_WRITERS: usize = 2;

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

/// The changes of earlier records after which an uncertain compare may be certain. No other change can decide it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Triggers {
    /// Any change of one of these records.
    pub(crate) records: BTreeSet<Revision>,
    /// Any change of a record that may write one of these keys.
    pub(crate) changed: Vec<txn::Span>,
    /// The commit or the write of such a record.
    pub(crate) committed: Vec<txn::Span>,
}

/// A put, or else a delete.
#[derive(Clone, Copy)]
pub(crate) struct Write<'a> {
    pub(crate) put: Option<&'a Put>,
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
    pub(crate) fn within(&self, span: &Span) -> Result<Vec<Write<'a>>, Fault> {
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
        Ok(self.last_writes(span, 1)?.last().map(|write| write.revision))
    }

    /// The writes of the last `records` that write keys of a span, in order.
    fn last_writes(&self, span: &Span, mut records: usize) -> Result<Vec<Write<'a>>, Fault> {
        let read = reading(span);
        let mut writes = Vec::new();
        let mut below = self.below;
        while records > 0
            && let Some(writer) = self.keys.last_conflict(&read, below)
        {
            let later = writes.len();
            writes.splice(..0, self.records.writes(writer)?.within(&read.shared[0]));
            records -= usize::from(writes.len() > later);
            below = writer;
        }
        Ok(writes)
    }

    /// Like [`compare::evaluate`] after these writes. If the result depends on them, returns `None`, and adds what may
    /// change that to `triggers`.
    ///
    /// Further uncertain writes only add states. So a result that a part of the writes leaves open stays open while
    /// that part is unchanged, and the end of one record wakes few others.
    pub(super) fn evaluate(
        &self,
        view: &dyn View,
        compare: &Compare,
        triggers: &mut Triggers,
    ) -> Result<Option<(bool, bool)>, Fault> {
        let span = Span::new(&compare.key, &compare.range_end);
        let recent = self.last_writes(&span, RECENT_WRITERS)?;
        let Some(first_recent) = recent.first().map(|write| write.revision) else {
            return compare::evaluate(view, compare).map(Some);
        };
        if !is_open_in_any_state(compare, &span, &recent) {
            let mut writes = self.within(&span)?;
            if let Some(result) = evaluate_after(view, compare, &span, &writes)? {
                return Ok(Some(result));
            }
            writes.retain(|write| write.is_certain || write.revision >= first_recent);
            match evaluate_after(view, compare, &span, &writes)? {
                Some(_) => triggers.changed.push(locked(span)),
                None => triggers.committed.push(locked(span)),
            }
        }
        triggers.records.extend(recent.iter().map(|write| write.revision));
        Ok(None)
    }
}

/// The result of a compare after some writes to its span; `None` if it depends on which of them happen.
fn evaluate_after(
    view: &dyn View,
    compare: &Compare,
    span: &Span,
    writes: &[Write<'_>],
) -> Result<Option<(bool, bool)>, Fault> {
    if let Span::Key(key) = span {
        let states = States::current(view, compare, key)?.after(compare, writes);
        // Whether a key is found matters only for a range, which other partitions share.
        return Ok(states.result(compare).map(|holds| (true, holds)));
    }
    // A range that holds continues to, if it loses no key and all new versions pass.
    if writes.iter().any(|write| write.put.is_none()) || compare::evaluate(view, compare)? != (true, true) {
        return Ok(None);
    }
    let mut by_key: BTreeMap<&Bytes, Vec<Write<'_>>> = BTreeMap::new();
    for (put, write) in writes.iter().filter_map(|write| Some((write.put?, write))) {
        by_key.entry(&put.key).or_default().push(*write);
    }
    for (key, writes) in by_key {
        let states = States::current(view, compare, key)?.after(compare, &writes);
        if (States { may_be_absent: false, ..states }).result(compare) != Some(true) {
            return Ok(None);
        }
    }
    Ok(Some((true, true)))
}

/// Whether the last writes to the span of a compare leave its result open, whatever precedes them.
fn is_open_in_any_state(compare: &Compare, span: &Span, writes: &[Write<'_>]) -> bool {
    let may_be = |holds: bool, writes: &[Write<'_>]| {
        States::NONE.after(compare, writes).results(compare).any(|result| result == holds)
    };
    match span {
        Span::Key(_) => may_be(true, writes) && may_be(false, writes),
        Span::Range(..) | Span::From(_) => {
            writes.iter().any(|write| write.put.is_none()) || may_be(false, &writes[writes.len() - 1..])
        }
    }
}

/// The footprint that conflicts with the writers of a span.
fn reading(span: &Span) -> Footprint {
    let span = if planted(Defect::RangeLocksFirstKey) { Span::Key(span.start().clone()) } else { span.clone() };
    Footprint::reading([locked(span)])
}

/// The states that a key may have, as far as one compare distinguishes them.
#[derive(Clone, Copy)]
struct States {
    may_be_absent: bool,
    /// If it may exist, the lowest and the highest value of the compare's target; see [`target_of`].
    present: Option<(i64, i64)>,
}

impl States {
    const NONE: Self = Self { may_be_absent: false, present: None };
    const ABSENT: Self = Self { may_be_absent: true, present: None };

    const fn exactly(target: i64) -> Self {
        Self { may_be_absent: false, present: Some((target, target)) }
    }

    fn current(view: &dyn View, compare: &Compare, key: &Bytes) -> Result<Self, Fault> {
        omit_values(!compare::needs_value(compare), || match scan::point(view, key, None)? {
            Some(row) => Ok(Self::exactly(target_of(&compare.target, &rows::read_version(key.clone(), &row)?))),
            None => Ok(Self::ABSENT),
        })
    }

    fn after(mut self, compare: &Compare, writes: &[Write<'_>]) -> Self {
        for write in writes {
            let written = write.put.map_or(Self::ABSENT, |put| self.after_put(&compare.target, put, write.revision));
            self = if write.is_certain { written } else { self.or(written) };
        }
        self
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
        let mut results = self.results(compare);
        let first = results.next()?;
        results.all(|result| result == first).then_some(first)
    }

    /// Every result that the compare has in one of the states, possibly several times.
    fn results(self, compare: &Compare) -> impl Iterator<Item = bool> {
        let operand = match compare.target {
            CompareTarget::Value(_) => 0,
            CompareTarget::Lease(lease) => lease.0,
            CompareTarget::ModRevision(revision) | CompareTarget::CreateRevision(revision) => revision.0,
            CompareTarget::Version(version) => version,
        };
        let targets = self.present.into_iter().flat_map(move |(low, high)| [low, operand.clamp(low, high), high]);
        let if_present = targets.map(move |target| order_passes(compare.result, target.cmp(&operand)));
        if_present.chain(self.may_be_absent.then(|| key_passes(compare, None)))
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
