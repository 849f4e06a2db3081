//! The bodies of the coordinator's planted defects. Each runs only while its defect is enabled.

use std::collections::BTreeSet;

use super::Phase;
use crate::record::{Attempt, Outcome};
use crate::transaction::Txn;

/// `LoneAbort`: aborts without consulting any group.
pub(super) fn lone_abort(txn: &Txn) -> Phase {
    Phase::Finishing { outcome: Some(Outcome::Aborted), open: txn.participants().iter().copied().collect() }
}

/// `BlindRecovery`: proposes an abort without learning what was accepted.
pub(super) const fn blind_recovery(attempt: Attempt) -> Phase {
    Phase::Accepting { attempt, outcome: Outcome::Aborted, accepted: BTreeSet::new(), is_late: false }
}
