//! What a node counts about transactions over several partitions, for its metrics.

use super::Transactions;
use super::coordinators::Action;
use crate::protocol::Response;

/// What this node has done since it started, and what is open where it leads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TxnCounts {
    /// Committed for clients of this node.
    pub committed: u64,
    /// Surely without effect.
    pub aborted: u64,
    /// Of an outcome that the client was not told.
    pub unknown: u64,
    /// Begun anew, because they had to give way to an older request.
    pub restarted: u64,
    /// Ended here in place of their coordinators.
    pub recovered: u64,
    /// Rounds of messages to partitions.
    pub rounds: u64,
    /// Requests that had to wait for locks.
    pub waits: u64,
    /// Transactions that hold locks, by partition.
    pub open: usize,
    /// Requests that wait for locks now.
    pub waiting: usize,
}

impl TxnCounts {
    /// What becomes of a client's transaction.
    pub(super) fn count(&mut self, next: &Action) {
        match next {
            Action::Restart(..) => self.restarted += 1,
            Action::Reply(_, Response::Committed { .. }) => self.committed += 1,
            Action::Reply(_, Response::Unknown(_)) => self.unknown += 1,
            Action::Reply(..) => self.aborted += 1,
            Action::Send(..) => {}
        }
    }
}

impl Transactions {
    pub(crate) fn counts(&self) -> TxnCounts {
        TxnCounts {
            waits: self.waits,
            open: self.led_sites().map(|site| site.open.len()).sum(),
            waiting: self.led_sites().map(|site| site.participant.waiting()).sum(),
            ..self.coordinators.counts
        }
    }
}
