//! The bodies of the defects that tests can plant in the state machine (see `base::planted`).

use bytes::Bytes;

use crate::store::keys;
use crate::store::staged::Staged;

/// `Defect::MarkApart`: stores the mark of the previous batch, so the log position lags one batch after the data.
pub(super) fn write_previous_mark(rows: &mut Staged, previous: Option<Bytes>) {
    if let Some(previous) = previous {
        rows.put(Bytes::from_static(keys::MARK), previous);
    }
}

/// `WritePassesReader`: the same keys, as if they were only read.
pub(super) fn as_reader(footprint: &txn::Footprint) -> txn::Footprint {
    txn::Footprint::reading([&footprint.shared[..], &footprint.exclusive].concat())
}
