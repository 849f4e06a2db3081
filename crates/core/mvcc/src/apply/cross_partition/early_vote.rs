//! Evaluates a queued part before the earlier records have finished.
//!
//! Invariant: a vote chooses the same branches, and rejects the same operations, as an evaluation after all earlier
//! writes would. If that is uncertain, there is no vote yet. Without earlier writes there always is one.

use std::collections::BTreeSet;

use base::planted::{Defect, planted};
use base::{ClusterVersion, Fault, Threshold};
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

/// The vote, if it is certain. `state` is the state just before the transaction, and `view` lacks only `earlier`.
pub(crate) fn early_vote(
    view: &dyn View,
    state: &State,
    version: ClusterVersion,
    part: &Part,
    earlier: &EarlierWrites<'_>,
    fails_early: bool,
) -> Result<Option<EarlyVote>, Fault> {
    if part.is_unauthorized {
        return Ok(Some(EarlyVote::refusing(part, Reject::OldAuthRevision)));
    }
    // A record may be examined once for each earlier one, so it scans no range while it has to wait anyway.
    if !part.compares.iter().all(|(_, _, compare)| is_of_key(compare)) {
        let of_keys = compare(view, part, earlier, is_of_key)?;
        if of_keys.is_none_or(|(_, dead)| pending_bytes(part, earlier, &dead).is_none()) {
            return Ok(None);
        }
    }
    let Some((compared, dead)) = compare(view, part, earlier, |_| true)? else { return Ok(None) };
    if fails_early && dead.contains(&success_of(0)) {
        let evaluation = Evaluation { nested_in: part.nested_in.clone(), compared, ..Evaluation::default() };
        return Ok(Some(EarlyVote { evaluation, kind: VoteKind::Abort, narrowed: None }));
    }
    let narrowed = part.ops.iter().any(|(list, _)| dead.contains(list)).then(|| {
        let mut narrowed = part.clone();
        narrowed.ops.retain(|(list, _)| !dead.contains(list));
        narrowed
    });
    let part = narrowed.as_ref().unwrap_or(part);
    let Some(pending_bytes) = pending_bytes(part, earlier, &dead) else { return Ok(None) };
    let mut evaluation = Evaluation { compared, ..evaluate_ops(view, state, version, part)? };
    if pending_bytes == 0 || planted(Defect::EarlyPairsReturned) {
        return Ok(Some(EarlyVote { evaluation, kind: VoteKind::Complete, narrowed }));
    }
    if !fits_with(&evaluation, pending_bytes) {
        return Ok(None);
    }
    evaluation.pairs.clear();
    Ok(Some(EarlyVote { evaluation, kind: VoteKind::Incomplete, narrowed }))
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

/// The most bytes of the pairs that the response needs and earlier writes may change. `None` if those writes decide
/// whether an operation is rejected, as they do for the size of a range.
fn pending_bytes(part: &Part, earlier: &EarlierWrites<'_>, dead: &DeadLists) -> Option<usize> {
    let mut bytes = 0;
    for (_, op) in part.ops.iter().filter(|(list, _)| !dead.contains(list)) {
        let (span, must_wait) = match op {
            Op::Put(put) if put.prev_kv || needs_existing(put) => (Span::Key(put.key.clone()), needs_existing(put)),
            Op::Range(range) => (Span::new(&range.key, &range.range_end), range.revision.0 > 0),
            Op::DeleteRange(delete) => (Span::new(&delete.key, &delete.range_end), false),
            Op::Put(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => continue,
        };
        let values = earlier.within(&span).into_iter().map(|write| write.put.map_or(0, |put| put.value.len()));
        let Some(value_bytes) = values.max() else { continue };
        match span {
            Span::Key(key) if !must_wait => {
                bytes += value_bytes + stored_bytes(&KeyValue { key, ..KeyValue::default() })
            }
            _ => return None,
        }
    }
    Some(bytes)
}

/// Whether an evaluation is within its limits, and stays so with further pairs.
fn fits_with(evaluation: &Evaluation, pending_bytes: usize) -> bool {
    let is_size = |reject| matches!(reject, Reject::TooMuchToRead | Reject::TooMuchToDelete);
    let pairs = evaluation.pairs.iter().chain(evaluation.past.iter().map(|(_, kv)| kv));
    !evaluation.refused.iter().any(|refused| is_size(refused.reject))
        && pairs.map(stored_bytes).sum::<usize>() + pending_bytes <= Threshold::FoundBytes.get()
}
