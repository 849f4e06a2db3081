//! What the earlier records of a queue may write, and the compares whose result none of that can change.
//!
//! A transaction writes constants at a known revision, so every state that a key may reach is known in advance.
//!
//! Invariant: the states considered include all that can occur, whichever records abort and whichever branches run.
//! Considering others too only delays a vote.

use std::collections::BTreeMap;
use std::ops::Bound;

use base::planted::{Defect, planted};
use base::{Fault, Revision};
use bytes::Bytes;
use txn::Footprint;

use super::evaluation::Chosen;
use super::part::{Part, locked};
use crate::model::command::{Compare, CompareTarget, Op, Put};
use crate::model::outcome::KeyValue;
use crate::model::span::Span;
use crate::read::compare::{self, key_passes, order_passes};
use crate::read::scan;
use crate::store::engine::View;
use crate::store::rows;

/// The writes of the records that precede one in the queue.
#[derive(Default)]
pub(crate) struct EarlierWrites<'a> {
    /// In the order of their execution.
    writes: Vec<Write<'a>>,
    /// The indices of the writes to each single key.
    keys: BTreeMap<&'a Bytes, Vec<usize>>,
    /// Those of the deletes of ranges.
    ranges: Vec<(txn::Span, usize)>,
}

/// A put, or else a delete.
#[derive(Clone, Copy)]
pub(super) struct Write<'a> {
    pub(super) put: Option<&'a Put>,
    revision: Revision,
    is_certain: bool,
}

impl<'a> EarlierWrites<'a> {
    /// Adds the next record. `chosen` is set if it has committed.
    pub(crate) fn add(&mut self, revision: Revision, part: &'a Part, keys: &'a Footprint, chosen: Option<&Chosen>) {
        if !part.ends.is_empty() {
            // It deletes only those of its keys that are attached by then.
            for span in &keys.exclusive {
                match span {
                    txn::Span::Key(key) => self.keys.entry(key).or_default().push(self.writes.len()),
                    txn::Span::Range(..) => self.ranges.push((span.clone(), self.writes.len())),
                }
            }
            self.writes.push(Write { put: None, revision, is_certain: false });
        }
        let is_certain = chosen.is_some() || planted(Defect::VoteExpectsNoAbort);
        for (_, op) in part.ops.iter().filter(|(list, _)| chosen.is_none_or(|chosen| chosen.contains(*list))) {
            let index = self.writes.len();
            match op {
                Op::Put(put) => self.keys.entry(&put.key).or_default().push(index),
                Op::DeleteRange(delete) => match Span::new(&delete.key, &delete.range_end) {
                    Span::Key(_) => self.keys.entry(&delete.key).or_default().push(index),
                    range => self.ranges.push((locked(range), index)),
                },
                Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => continue,
            }
            let put = if let Op::Put(put) = op { Some(put) } else { None };
            self.writes.push(Write { put, revision, is_certain });
        }
    }

    /// The writes to keys of a span, in order.
    pub(super) fn within(&self, span: &Span) -> Vec<Write<'a>> {
        let keys = locked(span.clone());
        if self.writes.is_empty() || keys.is_empty() {
            return Vec::new();
        }
        let of_ranges = self.ranges.iter().filter(|(range, _)| range.overlaps(&keys)).map(|(_, index)| index);
        let mut indices: Vec<_> = self.keys_within(span).flat_map(|(_, indices)| indices).chain(of_ranges).collect();
        indices.sort_unstable();
        indices.into_iter().map(|index| self.writes[*index]).collect()
    }

    /// The span must not be empty.
    fn keys_within(&self, span: &Span) -> impl Iterator<Item = (&&'a Bytes, &Vec<usize>)> {
        self.keys.range::<Bytes, _>((Bound::Included(span.start()), span.end()))
    }

    /// Like [`compare::evaluate`] after these writes; `None` if the result depends on them.
    pub(super) fn evaluate(&self, view: &dyn View, compare: &Compare) -> Result<Option<(bool, bool)>, Fault> {
        let span = Span::new(&compare.key, &compare.range_end);
        let writes = self.within(&span);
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
        for (key, indices) in self.keys_within(&span) {
            let states = States::after(view, compare, key, indices.iter().map(|index| &self.writes[*index]))?;
            if (States { may_be_absent: false, ..states }).result(compare) != Some(true) {
                return Ok(None);
            }
        }
        Ok(Some((true, true)))
    }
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
