//! The bodies of the planted defects in `apply` and `locks`. Each runs only while its defect is enabled.

use base::Fault;

use crate::footprint::{Footprint, Span};
use crate::record::{Store, Vote};
use crate::transaction::Txn;

/// `RetryKeepsReads`: votes with what the transaction's first attempt read here.
pub(crate) fn reuse_first_reads(store: &dyn Store, txn: &Txn, vote: &mut Vote) -> Result<(), Fault> {
    if let Some(first) = store.record(txn.age.id)?.and_then(|record| record.vote.clone()) {
        vote.evaluation = first.evaluation;
    }
    Ok(())
}

/// `RangeLocksFirstKey`: reduces each range that is read to its first key.
pub(crate) fn shrink_read_ranges(footprint: &mut Footprint) {
    footprint.shared.iter_mut().for_each(|span| *span = Span::Key(span.start().clone()));
}
