//! The bodies of the planted defects in `apply`, `locks` and `visibility`.

use base::Fault;
use base::planted::{Defect, planted};

use crate::footprint::{Footprint, Span};
use crate::record::{Record, Store, Vote};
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
    footprint.shared = footprint.shared.iter().map(|span| Span::Key(span.start().clone())).collect();
}

/// Whether `ReadPassesUnvoted` or `ReadPassesDecided` hides this record from reads.
pub(crate) fn is_passed_by_reads(record: &Record) -> bool {
    planted(Defect::ReadPassesUnvoted) && record.vote.is_none()
        || planted(Defect::ReadPassesDecided) && record.decided().is_some()
}
