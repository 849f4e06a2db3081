//! Applies transaction log entries to the state of their group.
//!
//! Invariant: any entry may be repeated at any time, even after its transaction has ended and been forgotten, without
//! changing anything that was already reported.

use base::planted::{Defect, planted};
use base::{Fault, Revision};

use crate::entry::{Entry, Prepare, Response};
use crate::record::{Attempt, Decision, Outcome, Progress, Record, Store, Vote};
use crate::transaction::{Txn, TxnId};

/// Applies one entry. `revision` is used only by [`Entry::Prepare`].
///
/// # Errors
/// The state cannot be read, or contradicts the entry.
pub fn apply(store: &mut dyn Store, entry: &Entry, revision: Revision) -> Result<Option<Response>, Fault> {
    match entry {
        Entry::Prepare(part) => prepare(store, part, revision).map(Some),
        Entry::Finish(txn, outcome) => finish(store, txn, outcome).map(Some),
        Entry::Veto(txn) => veto(store, txn).map(Some),
        Entry::Promise(txn, attempt) => promise(store, txn, *attempt).map(Some),
        Entry::Accept(txn, attempt, outcome, is_late) => accept(store, txn, *attempt, outcome, *is_late).map(Some),
        Entry::Forget(ids) => {
            forget(store, ids);
            Ok(None)
        }
    }
}

/// The vote that the state already implies, if any. A group that has forgotten transactions of this age refuses,
/// because it may have forgotten this one too.
fn known_vote(store: &dyn Store, txn: &Txn) -> Result<Option<Response>, Fault> {
    if let Some(record) = store.record(txn.id)? {
        return Ok(Some(record.vote.clone().map_or(Response::Refused { is_late: false }, Response::Prepared)));
    }
    Ok(is_late(store.floor(), txn).then_some(Response::Refused { is_late: true }))
}

/// Whether a group with this floor may have forgotten the transaction.
pub(crate) fn is_late(floor: Revision, txn: &Txn) -> bool {
    txn.begin <= floor && !planted(Defect::NoFloor)
}

fn prepare(store: &mut dyn Store, part: &Prepare, revision: Revision) -> Result<Response, Fault> {
    if let Some(response) = known_vote(store, &part.txn)? {
        return Ok(response);
    }
    let mut vote = Vote { revision, evaluation: store.evaluate(&part.operations)? };
    if planted(Defect::RetryKeepsReads) {
        crate::planted::reuse_first_reads(store, &part.txn, &mut vote)?;
    }
    let progress = Progress::Open { footprint: part.footprint.clone(), operations: part.operations.clone() };
    let record = Record { txn: part.txn.clone(), vote: Some(vote.clone()), progress };
    store.set_record(record);
    Ok(Response::Prepared(vote))
}

fn finish(store: &mut dyn Store, txn: &Txn, outcome: &Outcome) -> Result<Response, Fault> {
    match (store.record(txn.id)?, outcome) {
        (Some(record), _) => match &record.progress {
            Progress::Open { operations, .. } => {
                if let Outcome::Committed { revision, branch } = outcome {
                    store.write(operations, branch, *revision)?;
                }
                let progress = Progress::Closed(outcome.clone());
                store.set_record(Record { txn: record.txn.clone(), vote: record.vote.clone(), progress });
            }
            // An outcome that was decided after the decision records were forgotten may be wrong, and is ignored.
            Progress::Closed(ended) => return Ok(Response::Closed(Some(ended.clone()))),
        },
        (None, _) if is_late(store.floor(), txn) => return Ok(Response::Closed(None)),
        (None, Outcome::Aborted) => keep_out(store, txn),
        (None, Outcome::Committed { .. }) => {
            let detail = format!("{} is to be committed, and has not prepared here", txn.id);
            return Err(Fault::Corrupt { place: "the records of transactions".into(), detail });
        }
    }
    Ok(Response::Closed(Some(outcome.clone())))
}

/// Writes an aborted record, so that a late [`Entry::Prepare`] is refused.
fn keep_out(store: &mut dyn Store, txn: &Txn) {
    let record = Record { txn: txn.clone(), vote: None, progress: Progress::Closed(Outcome::Aborted) };
    store.set_record(record);
}

fn veto(store: &mut dyn Store, txn: &Txn) -> Result<Response, Fault> {
    if let Some(response) = known_vote(store, txn)? {
        return Ok(response);
    }
    if !planted(Defect::VetoWithoutMark) {
        keep_out(store, txn);
    }
    Ok(Response::Refused { is_late: false })
}

/// The decision record, or a new one. If an earlier one may have been forgotten, the new one is marked as late and
/// rejects the attempt of the original coordinator.
fn decision(store: &dyn Store, txn: &Txn) -> Result<Decision, Fault> {
    if let Some(decision) = store.decision(txn.id)? {
        return Ok(decision);
    }
    let is_late = is_late(store.floor(), txn);
    let promised = if is_late { Attempt::SECOND } else { Attempt::FIRST };
    Ok(Decision { txn: txn.clone(), promised, accepted: None, is_late })
}

fn promise(store: &mut dyn Store, txn: &Txn, attempt: Attempt) -> Result<Response, Fault> {
    let mut decision = decision(store, txn)?;
    if attempt < decision.promised {
        return Ok(Response::Outbid { attempt, promised: decision.promised });
    }
    decision.promised = attempt;
    let response = Response::Promised { attempt, accepted: decision.accepted.clone(), is_late: decision.is_late };
    store.set_decision(decision);
    Ok(response)
}

fn accept(
    store: &mut dyn Store,
    txn: &Txn,
    attempt: Attempt,
    outcome: &Outcome,
    is_late: bool,
) -> Result<Response, Fault> {
    let mut decision = decision(store, txn)?;
    if attempt < decision.promised {
        return Ok(Response::Outbid { attempt, promised: decision.promised });
    }
    decision.promised = attempt;
    decision.accepted = Some((attempt, outcome.clone()));
    decision.is_late |= is_late;
    store.set_decision(decision);
    Ok(Response::Accepted(attempt))
}

fn forget(store: &mut dyn Store, ids: &[TxnId]) {
    // An open transaction holds locks, and must not be forgotten.
    let begins = ids.iter().filter_map(|id| if store.is_open(*id) { None } else { store.remove(*id) });
    if let Some(begin) = begins.max() {
        store.set_floor(begin.max(store.floor()));
    }
}
