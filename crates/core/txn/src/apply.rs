//! Applies transaction log entries to the state of their group.
//!
//! Invariant: any entry may be repeated at any time, even after its transaction has ended and been forgotten, without
//! changing anything that was already reported.

use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{Fault, Revision};
use bytes::Bytes;

use crate::entry::{Entry, Isolation, Prepare, Response};
use crate::record::{Attempt, Decision, Outcome, Position, Progress, Record, Store, Vote, VoteKind};
use crate::transaction::{Txn, TxnId};

/// Applies one entry. `revision` is used only by [`Entry::Prepare`].
///
/// An ordered record is only queued or marked as committed, without a response. The caller lets it vote and write.
///
/// # Errors
/// The state cannot be read, or contradicts the entry.
pub fn apply(store: &mut dyn Store, entry: &Entry, revision: Revision) -> Result<Option<Response>, Fault> {
    match entry {
        Entry::Prepare(part) => prepare(store, part, revision),
        Entry::Finish(txn, outcome) => finish(store, txn, outcome),
        Entry::Veto(txn) => veto(store, txn).map(Some),
        Entry::Promise(txn, attempt) => promise(store, txn, *attempt).map(Some),
        Entry::Accept(txn, attempt, outcome, is_late) => accept(store, txn, *attempt, outcome, *is_late).map(Some),
        Entry::Resume => Ok(None),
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

fn prepare(store: &mut dyn Store, part: &Prepare, revision: Revision) -> Result<Option<Response>, Fault> {
    if let Some(record) = open_record(store, part.txn.id)? {
        return Ok(record.vote.clone().map(Response::Prepared));
    }
    if let Some(response) = known_vote(store, &part.txn)? {
        return Ok(Some(response));
    }
    let (vote, position) = match part.isolation {
        Isolation::Ordered { fails_early } => (None, Some(Position { revision, fails_early, branch: None })),
        Isolation::Locking => {
            let mut vote = Vote { revision, evaluation: store.evaluate(&part.operations)?, kind: VoteKind::Locking };
            if planted(Defect::RetryKeepsReads) {
                crate::planted::reuse_first_reads(store, &part.txn, &mut vote)?;
            }
            (Some(vote), None)
        }
    };
    let progress = Progress::Open { footprint: part.footprint.clone(), operations: part.operations.clone(), position };
    store.set_record(Record { txn: part.txn.clone(), vote: vote.clone(), progress });
    Ok(vote.map(Response::Prepared))
}

fn open_record(store: &dyn Store, id: TxnId) -> Result<Option<Arc<Record>>, Fault> {
    if store.is_open(id) { store.record(id) } else { Ok(None) }
}

fn finish(store: &mut dyn Store, txn: &Txn, outcome: &Outcome) -> Result<Option<Response>, Fault> {
    match (store.record(txn.id)?, outcome) {
        // An outcome that was decided after the decision records were forgotten may be wrong, and is ignored.
        (Some(record), _) if record.decided().is_some() => {
            return Ok(record.outcome().map(|ended| Response::Closed(Some(ended.clone()))));
        }
        (Some(record), Outcome::Aborted) => store.set_record(record.closed(Outcome::Aborted)),
        (Some(record), Outcome::Committed { revision, branch }) if record.vote.is_some() => {
            return commit(store, &record, *revision, branch);
        }
        (None, _) if is_late(store.floor(), txn) => return Ok(Some(Response::Closed(None))),
        (None, Outcome::Aborted) => keep_out(store, txn),
        (_, Outcome::Committed { .. }) => {
            let detail = format!("{} is to be committed, and has not prepared here", txn.id);
            return Err(Fault::corrupt("the records of transactions", detail));
        }
    }
    Ok(Some(Response::Closed(Some(Outcome::Aborted))))
}

/// Commits an open record. One that holds locks writes at once.
fn commit(
    store: &mut dyn Store,
    record: &Record,
    revision: Revision,
    branch: &Bytes,
) -> Result<Option<Response>, Fault> {
    if let Progress::Open { operations, position: None, .. } = &record.progress {
        store.write(operations, branch, revision)?;
        let outcome = Outcome::Committed { revision, branch: branch.clone() };
        store.set_record(record.closed(outcome.clone()));
        return Ok(Some(Response::Closed(Some(outcome))));
    }
    let mut record = record.clone();
    if let Progress::Open { position: Some(position), .. } = &mut record.progress {
        position.branch = Some(branch.clone());
    }
    store.set_record(record);
    Ok(None)
}

/// Writes an aborted record, so that a late [`Entry::Prepare`] is refused.
fn keep_out(store: &mut dyn Store, txn: &Txn) {
    let record = Record { txn: txn.clone(), vote: None, progress: Progress::Closed(Outcome::Aborted) };
    store.set_record(record);
}

fn veto(store: &mut dyn Store, txn: &Txn) -> Result<Response, Fault> {
    if let Some(record) = open_record(store, txn.id)?
        && (record.vote.is_none() || planted(Defect::VetoAfterVote))
        && !planted(Defect::VetoLeavesRecord)
    {
        keep_out(store, txn);
    }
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
    // An open transaction may still write, and must not be forgotten.
    let begins = ids.iter().filter_map(|id| if store.is_open(*id) { None } else { store.remove(*id) });
    if let Some(begin) = begins.max() {
        store.set_floor(begin.max(store.floor()));
    }
}
