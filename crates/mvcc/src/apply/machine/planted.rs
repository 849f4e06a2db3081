//! The bodies of the defects that tests can plant in the state machine (see `base::planted`).

use bytes::Bytes;

use super::Apply;
use crate::store::keys;

/// `Defect::MarkApart`: stores the mark of the previous batch, so the log position lags one batch after the data.
pub(super) fn write_previous_mark(apply: &mut Apply<'_>) {
    if let Some(previous) = apply.machine.mark.clone() {
        apply.staged.put(Bytes::from_static(keys::MARK), previous);
    }
}
