//! Applies puts, deletes, transactions within one store, and compactions.
//!
//! Invariant: a transaction is checked completely before its first write.

use base::{Fault, Revision, limits};

use super::cluster::Settings;
use super::commits;
use super::staged_store::StagedStore;
use crate::apply::txn::{Path, check_lease, read_op};
use crate::apply::writer::Writer;
use crate::model::command::{Compact, DeleteRange, Op, Put, Txn};
use crate::model::outcome::{CompactResult, DeleteResult, OpOutcome, OpResult, PutResult, TxnResult};
use crate::model::reject::{ReadError, Reject};
use crate::model::response_budget::Budget;

pub(super) fn put(store: &mut StagedStore, put: &Put, budget: &mut Budget) -> Result<PutResult, ReadError> {
    check_lease(&store.rows, put)?;
    Ok(PutResult { prev_kv: store.write(|writer| writer.put(put, budget))? })
}

pub(super) fn delete_range(
    store: &mut StagedStore,
    delete: &DeleteRange,
    budget: &mut Budget,
) -> Result<DeleteResult, ReadError> {
    store.write(|writer| writer.delete_range(delete, &mut { limits::DELETE_BYTES_MAX }, budget))
}

pub(super) fn txn(
    store: &mut StagedStore,
    settings: &Settings,
    txn: &Txn,
    budget: &mut Budget,
) -> Result<TxnResult, ReadError> {
    if let Some(reject) = commits::refusal(store, settings, txn.record(), store.state().revision)? {
        return Err(reject.into());
    }
    let path = Path::choose(&store.rows, txn)?;
    path.check(&store.rows, store.state(), store.version)?;
    let result = store.write(|writer| run(writer, &path, budget))?;
    if let Some(record) = path.record() {
        commits::record(store, record)?;
    }
    Ok(result)
}

/// Only raises the floor: replicas agree on it, and each sweeps at its own pace. The revision of a group above 0
/// can lag behind that of other groups, so its floor may be above its revision.
pub(super) fn compact(store: &mut StagedStore, compact: &Compact) -> Result<CompactResult, Reject> {
    if compact.revision <= store.state().compacted {
        return Err(Reject::Compacted);
    }
    if store.space().is_first() && compact.revision > store.state().revision {
        return Err(Reject::FutureRevision);
    }
    store.raise_compaction_floor(compact.revision);
    Ok(CompactResult { compacted: compact.revision })
}

/// Runs a checked path. Once the budget is exceeded, reads are skipped and the result is incomplete.
fn run(writer: &mut Writer<'_>, path: &Path<'_>, budget: &mut Budget) -> Result<TxnResult, Fault> {
    let mut nested = path.nested.iter();
    let mut responses = Vec::new();
    for op in path.ops {
        let result = match op {
            Op::Range(range) => {
                if budget.is_open() {
                    responses.push(read_op(writer.view(), &writer.state(), range, budget)?);
                }
                continue;
            }
            Op::Put(put) => match writer.put(put, budget) {
                Ok(prev_kv) => OpResult::Put(PutResult { prev_kv }),
                Err(ReadError::Fault(fault)) => return Err(fault),
                Err(ReadError::Reject(reject)) => panic!("a checked put of {:?} was rejected: {reject}", put.key),
            },
            Op::DeleteRange(delete) => match writer.delete_range(delete, &mut { usize::MAX }, budget) {
                Ok(deleted) => OpResult::DeleteRange(deleted),
                Err(ReadError::Fault(fault)) => return Err(fault),
                Err(ReadError::Reject(reject)) => panic!("a checked delete of {:?} was rejected: {reject}", delete.key),
            },
            Op::Txn(_) => {
                let inner = nested.next().expect("one path for each nested transaction");
                OpResult::Txn(run(writer, inner, budget)?)
            }
            Op::Record(_) => continue,
            Op::Empty => panic!("an empty operation passed the checks"),
        };
        if budget.is_open() {
            let revision = match result {
                OpResult::Txn(_) => Revision(0),
                _ => writer.state().revision,
            };
            responses.push(OpOutcome { revision, result });
        }
    }
    Ok(TxnResult { succeeded: path.succeeded, responses })
}
