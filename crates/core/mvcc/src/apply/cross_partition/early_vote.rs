//! Evaluates a queued part before the earlier records have finished.
//!
//! Invariant: a vote chooses the same branches, and rejects the same operations, as an evaluation after all earlier
//! writes would. If that is uncertain, there is no vote yet. Without earlier writes there always is one.

use std::collections::BTreeSet;

use base::planted::{Defect, planted};
use base::{ClusterVersion, Fault, Revision, Threshold};
use txn::VoteKind;

use super::earlier_writes::EarlierWrites;
use super::evaluation::{Compared, Evaluation, evaluate_ops};
use super::part::{Part, failure_of, success_of};
use crate::apply::txn::needs_existing;
use crate::model::command::{Compare, Op};
use crate::model::outcome::KeyValue;
use crate::model::reject::Reject;
use crate::model::span::Span;
use crate::read::range::stored_bytes;
use crate::store::engine::View;
use crate::store::state::State;

/// The vote of a queued part.
pub(crate) struct EarlyVote {
    pub(crate) evaluation: Evaluation,
    pub(crate) kind: VoteKind,
    /// The part without the operations that its compares rule out, if there are any. Nothing needs to wait for those.
    pub(crate) narrowed: Option<Part>,
}

impl EarlyVote {
    pub(crate) fn refusing(part: &Part, reject: Reject) -> Self {
        Self { evaluation: Evaluation::refusing(part, reject), kind: VoteKind::Abort, narrowed: None }
    }
}

/// Which of the earlier conflicting records must change before a blocked record can advance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Wait {
    /// Any of them.
    Any,
    /// The one at this revision.
    Record(Revision),
    /// One that may write a compared key or the commit record, or the one at this revision.
    Compares(Option<Revision>),
}

/// The vote, if it is certain. `state` is the state just before the transaction, and `view` lacks only `earlier`.
pub(crate) fn early_vote(
    view: &dyn View,
    state: &State,
    version: ClusterVersion,
    part: &Part,
    earlier: &EarlierWrites<'_>,
    fails_early: bool,
) -> Result<Result<EarlyVote, Wait>, Fault> {
    if part.is_unauthorized {
        return Ok(Ok(EarlyVote::refusing(part, Reject::OldAuthRevision)));
    }
    // A record may be examined many times, so it scans no range while it has to wait anyway.
    if !part.compares.iter().all(|(_, _, compare)| is_of_key(compare)) {
        let Some((_, dead)) = compare(view, part, earlier, is_of_key)? else { return Ok(Err(Wait::Compares(None))) };
        if let Some(writer) = deciding_writer(part, earlier, &dead)? {
            return Ok(Err(Wait::Compares(Some(writer))));
        }
    }
    let Some((compared, dead)) = compare(view, part, earlier, |_| true)? else { return Ok(Err(Wait::Compares(None))) };
    if fails_early && dead.contains(&success_of(0)) {
        let evaluation = Evaluation { nested_in: part.nested_in.clone(), compared, ..Evaluation::default() };
        return Ok(Ok(EarlyVote { evaluation, kind: VoteKind::Abort, narrowed: None }));
    }
    let narrowed = part.ops.iter().any(|(list, _)| dead.contains(list)).then(|| {
        let mut narrowed = part.clone();
        narrowed.ops.retain(|(list, _)| !dead.contains(list));
        narrowed
    });
    let part = narrowed.as_ref().unwrap_or(part);
    if let Some(writer) = deciding_writer(part, earlier, &dead)? {
        return Ok(Err(Wait::Compares(Some(writer))));
    }
    let pending_bytes = pending_bytes(part, earlier)?;
    let mut evaluation = Evaluation { compared, ..evaluate_ops(view, state, version, part)? };
    if pending_bytes == 0 || planted(Defect::EarlyPairsReturned) {
        return Ok(Ok(EarlyVote { evaluation, kind: VoteKind::Complete, narrowed }));
    }
    if !fits_with(&evaluation, pending_bytes) {
        return Ok(Err(Wait::Any));
    }
    evaluation.pairs.clear();
    Ok(Ok(EarlyVote { evaluation, kind: VoteKind::Incomplete, narrowed }))
}

/// The lists that cannot run, whatever the other partitions find.
type DeadLists = BTreeSet<u32>;

const fn is_of_key(compare: &Compare) -> bool {
    compare.range_end.is_empty()
}

/// The selected compares whose results are certain; `None` if another one matters.
fn compare(
    view: &dyn View,
    part: &Part,
    earlier: &EarlierWrites<'_>,
    is_selected: fn(&Compare) -> bool,
) -> Result<Option<(Vec<Compared>, DeadLists)>, Fault> {
    let mut compared = Vec::with_capacity(part.compares.len());
    let mut uncertain = Vec::new();
    let mut dead = DeadLists::new();
    for (number, level, compare) in part.compares.iter().filter(|(_, _, compare)| is_selected(compare)) {
        let Some((found, holds)) = earlier.evaluate(view, compare)? else {
            uncertain.push(success_of(*level));
            continue;
        };
        // A range that is empty here may pass because of its keys in other partitions.
        if !holds && (found || is_of_key(compare)) {
            dead.insert(success_of(*level));
        }
        compared.push(Compared { number: *number, level: *level, found, holds });
    }
    for (level, within) in (1..).zip(&part.nested_in) {
        if dead.contains(within) {
            dead.extend([success_of(level), failure_of(level)]);
        }
    }
    Ok(uncertain.iter().all(|list| dead.contains(list)).then_some((compared, dead)))
}

/// The keys that an operation reads, and whether their state decides if it is rejected, as it does for the size of a
/// range.
fn read_by(op: &Op) -> Option<(Span, bool)> {
    let (span, is_decisive) = match op {
        Op::Put(put) if put.prev_kv || needs_existing(put) => (Span::Key(put.key.clone()), needs_existing(put)),
        Op::Range(range) => (Span::new(&range.key, &range.range_end), range.revision.0 > 0),
        Op::DeleteRange(delete) => (Span::new(&delete.key, &delete.range_end), false),
        Op::Put(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => return None,
    };
    let is_decisive = is_decisive || !matches!(span, Span::Key(_));
    Some((span, is_decisive))
}

/// The last earlier record whose writes may decide whether an operation is rejected.
fn deciding_writer(part: &Part, earlier: &EarlierWrites<'_>, dead: &DeadLists) -> Result<Option<Revision>, Fault> {
    let mut last = None;
    for (_, op) in part.ops.iter().filter(|(list, _)| !dead.contains(list)) {
        if let Some((span, true)) = read_by(op) {
            last = last.max(earlier.last_writer(&span)?);
        }
    }
    Ok(last)
}

/// The most bytes of the pairs that the response needs and earlier writes may change. No such write is decisive.
fn pending_bytes(part: &Part, earlier: &EarlierWrites<'_>) -> Result<usize, Fault> {
    let mut bytes = 0;
    for (_, op) in &part.ops {
        let Some((Span::Key(key), false)) = read_by(op) else { continue };
        let writes = earlier.within(&Span::Key(key.clone()))?;
        if let Some(value_bytes) = writes.iter().map(|write| write.put.map_or(0, |put| put.value.len())).max() {
            bytes += value_bytes + stored_bytes(&KeyValue { key, ..KeyValue::default() });
        }
    }
    Ok(bytes)
}

/// Whether an evaluation is within its limits, and stays so with further pairs.
fn fits_with(evaluation: &Evaluation, pending_bytes: usize) -> bool {
    let is_size = |reject| matches!(reject, Reject::TooMuchToRead | Reject::TooMuchToDelete);
    let pairs = evaluation.pairs.iter().chain(evaluation.past.iter().map(|(_, kv)| kv));
    !evaluation.refused.iter().any(|refused| is_size(refused.reject))
        && pairs.map(stored_bytes).sum::<usize>() + pending_bytes <= Threshold::FoundBytes.get()
}
