//! The counters of cross-partition transactions, for metrics.

use super::Transactions;
use super::coordinators::Action;
use crate::protocol::Response;

/// Totals since this node started, and gauges for the partitions that it leads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TxnCounts {
    /// Committed for clients of this node.
    pub committed: u64,
    /// Certainly not applied.
    pub aborted: u64,
    /// Reported to the client with an unknown outcome.
    pub unknown: u64,
    /// Restarted after a leader or a recovery aborted them.
    pub restarted: u64,
    /// Ended here in place of their coordinators.
    pub recovered: u64,
    /// Rounds of messages to partitions.
    pub rounds: u64,
    /// Requests that had to wait for conflicting transactions.
    pub waits: u64,
    /// Open records, by partition.
    pub open: usize,
    /// Requests that wait now, at a leader or in a queue.
    pub waiting: usize,
}

impl TxnCounts {
    /// Counts the result of a client's transaction, except the outcome of an ordinary write that has queued in one
    /// partition.
    pub(super) fn count(&mut self, txn: &txn::Txn, next: &Action) {
        match next {
            Action::Restart(..) => self.restarted += 1,
            Action::Reply(..) if txn.participants().len() == 1 => {}
            Action::Reply(_, Response::Committed { .. }) => self.committed += 1,
            Action::Reply(_, Response::Unknown(_)) => self.unknown += 1,
            Action::Reply(..) => self.aborted += 1,
            Action::Send(..) | Action::Stalled(_) => {}
        }
    }
}

impl Transactions {
    pub(crate) fn counts(&self) -> TxnCounts {
        TxnCounts {
            waits: self.waits,
            open: self.led_sites().map(|site| site.known.open.len()).sum(),
            waiting: self.led_sites().map(|site| site.participant.waiting() + site.participant.blocked().len()).sum(),
            ..self.coordinators.counts
        }
    }
}
