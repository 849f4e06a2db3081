//! Checks the space for a transaction at the leaders that prepare it, so that its member need not call the holders.
//!
//! A leader knows only how many bytes its host would certainly admit. It declines a part that needs more, and the
//! coordinator aborts. The member then calls the holders after all, which apply the exact rules and raise the alarms.
//!
//! Invariant: declining is no vote. It only makes the coordinator end the transaction, which is safe at any time.

use base::NodeId;
use base::planted::{Defect, planted};
use txn::{Prepare, TxnId};

use super::Transactions;
use crate::protocol::{HolderMessage, PeerMessage};
use crate::revision_oracle::Authorization;
use crate::turn::Turn;

/// The bytes that the leaders on this node may admit.
#[derive(Debug, Default)]
pub(crate) struct SpareSpace {
    /// `None` if the host has set no limit.
    bytes_max: Option<u64>,
    /// Admitted, and not yet reported to the host.
    admitted_bytes: u64,
    /// Each part has the size of the whole transaction. Those for one node arrive together, and count once.
    last: Option<TxnId>,
}

impl SpareSpace {
    pub(crate) const fn limit(&mut self, bytes_max: u64) {
        self.bytes_max = Some(bytes_max);
    }

    pub(crate) fn take_admitted_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.admitted_bytes)
    }

    /// Counts a new part, unless it does not fit.
    pub(super) fn admit(&mut self, part: &Prepare) -> bool {
        let bytes = Authorization::split(&part.operations).0.map_or(0, |mark| mark.unchecked_bytes());
        if bytes == 0 || self.last == Some(part.txn.id) || planted(Defect::PrepareIgnoresQuota) {
            return true;
        }
        let admitted_bytes = self.admitted_bytes.saturating_add(bytes);
        if self.bytes_max.is_some_and(|bytes_max| admitted_bytes > bytes_max) {
            return false;
        }
        self.admitted_bytes = admitted_bytes;
        self.last = Some(part.txn.id);
        true
    }
}

impl Transactions {
    /// Reports to a coordinator that a part does not fit. If the report is lost, the part is resent.
    pub(super) fn decline(&mut self, turn: &mut Turn, coordinator: NodeId, id: TxnId) {
        if coordinator == self.me {
            self.on_declined(turn, id);
        } else {
            turn.send(coordinator, PeerMessage::Holder(HolderMessage::Declined(id)));
        }
    }

    pub(crate) fn on_declined(&mut self, turn: &mut Turn, id: TxnId) {
        let mut actions = Vec::new();
        self.coordinators.on_declined(turn.now, id, &mut actions);
        self.run_actions(turn, actions);
    }
}
