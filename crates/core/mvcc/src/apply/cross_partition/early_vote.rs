//! Evaluates a queued part before the earlier records have finished.
//!
//! Invariant: a vote chooses the same branches, and rejects the same operations, as an evaluation after all earlier
//! writes would. If that is uncertain, there is no vote yet. Without earlier writes there always is one.

use std::collections::BTreeSet;

use base::planted::{Defect, planted};
use base::{ClusterVersion, Fault, Revision};
use txn::VoteKind;

use super::earlier_writes::{EarlierWrites, Triggers};
use super::evaluation::{Compared, Evaluation};
use super::part::{Part, failure_of, success_of};
use super::reads::{LATEST, Reads, needed_reads};
use super::refusals::refusals;
use crate::apply::legacy::{rules, stored_pairs};
use crate::apply::txn::needs_existing;
use crate::model::command::{Compare, Op, RangeRequest};
use crate::model::reject::Reject;
use crate::model::span::Span;
use crate::store::engine::View;
use crate::store::state::State;

/// The vote of a queued part.
pub(crate) struct EarlyVote {
    pub(crate) evaluation: Evaluation,
    pub(crate) kind: VoteKind,
    /// The part without the operations that its compares rule out, if there are any. Nothing needs to wait for those.
    pub(crate) narrowed: Option<Part>,
    /// The reads that the evaluation lacks.
    pub(crate) unread: Vec<RangeRequest>,
}

impl EarlyVote {
    pub(crate) fn refusing(part: &Part, reject: Reject) -> Self {
        Self::aborting(Evaluation::refusing(part, reject))
    }

    const fn aborting(evaluation: Evaluation) -> Self {
        Self { evaluation, kind: VoteKind::Abort, narrowed: None, unread: Vec::new() }
    }
}

/// Which of the earlier conflicting records must change before a blocked record can advance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Wait {
    /// Any of them.
    Any,
    /// The one at this revision.
    Record(Revision),
    /// Those that may decide a compare, or write the commit record.
    Triggers(Triggers),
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
        let dead = match compare(view, part, earlier, is_of_key)? {
            Ok((_, dead)) => dead,
            Err(triggers) => return Ok(Err(Wait::Triggers(triggers))),
        };
        if let Some(writer) = deciding_writer(version, part, earlier, &dead)? {
            return Ok(Err(Wait::Record(writer)));
        }
    }
    let (compared, dead) = match compare(view, part, earlier, |_| true)? {
        Ok(certain) => certain,
        Err(triggers) => return Ok(Err(Wait::Triggers(triggers))),
    };
    if fails_early && dead.contains(&success_of(0)) {
        let evaluation = Evaluation { nested_in: part.nested_in.clone(), compared, ..Evaluation::default() };
        return Ok(Ok(EarlyVote::aborting(evaluation)));
    }
    if let Some(writer) = deciding_writer(version, part, earlier, &dead)? {
        return Ok(Err(Wait::Record(writer)));
    }
    let narrowed = part.ops.iter().any(|(list, _)| dead.contains(list)).then(|| {
        let mut narrowed = part.clone();
        narrowed.ops.retain(|(list, _)| !dead.contains(list));
        narrowed
    });
    let part = narrowed.as_ref().unwrap_or(part);
    if rules::stores_pairs_in_votes(version) {
        let Some((evaluation, kind)) = stored_pairs::vote(view, state, version, part, earlier)? else {
            return Ok(Err(Wait::Any));
        };
        let evaluation = Evaluation { compared, ..evaluation };
        return Ok(Ok(EarlyVote { evaluation, kind, narrowed, unread: Vec::new() }));
    }
    let unread = needed_reads(part.ops.iter().map(|(_, op)| op));
    let is_pending = may_change(&unread, earlier)? && !planted(Defect::EarlyPairsReturned);
    let kind = if is_pending { VoteKind::Incomplete } else { VoteKind::Complete };
    let evaluation = Evaluation {
        nested_in: part.nested_in.clone(),
        compared,
        refused: refusals(view, state, version, part)?,
        reads: unread.is_empty().then(Reads::default),
    };
    Ok(Ok(EarlyVote { evaluation, kind, narrowed, unread }))
}

/// The lists that cannot run, whatever the other partitions find.
type DeadLists = BTreeSet<u32>;

const fn is_of_key(compare: &Compare) -> bool {
    compare.range_end.is_empty()
}

/// The selected compares whose results are certain. If another one matters, returns what may make it certain.
fn compare(
    view: &dyn View,
    part: &Part,
    earlier: &EarlierWrites<'_>,
    is_selected: fn(&Compare) -> bool,
) -> Result<Result<(Vec<Compared>, DeadLists), Triggers>, Fault> {
    let mut compared = Vec::with_capacity(part.compares.len());
    let mut uncertain = Vec::new();
    let mut triggers = Triggers::default();
    let mut dead = DeadLists::new();
    for (number, level, compare) in part.compares.iter().filter(|(_, _, compare)| is_selected(compare)) {
        let Some((found, holds)) = earlier.evaluate(view, compare, &mut triggers)? else {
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
    Ok(if uncertain.iter().all(|list| dead.contains(list)) { Ok((compared, dead)) } else { Err(triggers) })
}

/// The keys whose state may decide whether an operation is rejected.
fn decisive_keys(version: ClusterVersion, op: &Op) -> Option<Span> {
    let unless_single = |span: Span| (!matches!(span, Span::Key(_))).then_some(span);
    match op {
        Op::Put(put) if needs_existing(put) => Some(Span::Key(put.key.clone())),
        Op::DeleteRange(delete) => unless_single(Span::new(&delete.key, &delete.range_end)),
        Op::Range(range) if range.revision > LATEST => Some(Span::new(&range.key, &range.range_end)),
        Op::Range(range) if rules::stores_pairs_in_votes(version) => {
            unless_single(Span::new(&range.key, &range.range_end))
        }
        Op::Put(_) | Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => None,
    }
}

/// The last earlier record whose writes may decide whether an operation is rejected.
fn deciding_writer(
    version: ClusterVersion,
    part: &Part,
    earlier: &EarlierWrites<'_>,
    dead: &DeadLists,
) -> Result<Option<Revision>, Fault> {
    let mut last = None;
    for (_, op) in part.ops.iter().filter(|(list, _)| !dead.contains(list)) {
        if let Some(span) = decisive_keys(version, op) {
            last = last.max(earlier.last_writer(&span)?);
        }
    }
    Ok(last)
}

/// Whether an earlier record may change the result of one of these reads.
fn may_change(reads: &[RangeRequest], earlier: &EarlierWrites<'_>) -> Result<bool, Fault> {
    for read in reads {
        if earlier.last_writer(&Span::new(&read.key, &read.range_end))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
