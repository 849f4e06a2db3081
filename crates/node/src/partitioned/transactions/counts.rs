//! The counters of cross-partition transactions, for metrics.

use super::Transactions;
use super::coordinators::{Action, Requester};
use crate::protocol::Response;

/// Totals since this node started, and gauges for the partitions that it leads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TxnCounts {
    /// Committed for clients of this node.
    pub committed: u64,
    /// Those of them that ran in a batch.
    pub batched: u64,
    /// Batches that this node coordinated, and whose requests it returned as not applied.
    pub aborted_batches: u64,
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
    /// Whether transactions wait for a batch that this node coordinates.
    pub has_batches: bool,
}

impl TxnCounts {
    /// Like [`Self::count`], but omits the outcome of an ordinary write that has queued in one partition.
    pub(super) fn count_for(&mut self, txn: &txn::Txn, next: &Action) {
        if txn.participants().len() > 1 || matches!(next, Action::Restart(..)) {
            self.count(next);
        }
    }

    /// Counts the result of a client's transaction.
    pub(super) fn count(&mut self, next: &Action) {
        match next {
            Action::Restart(..) => self.restarted += 1,
            Action::Reply(Requester::Batch(_), Response::Aborted { .. } | Response::TimedOut) => {
                self.aborted_batches += 1
            }
            // Each request is counted on the node of its client.
            Action::Reply(Requester::Batch(_), _) => {}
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
            has_batches: !self.batches.is_empty(),
            open: self.led_sites().map(|site| site.known.open.len()).sum(),
            waiting: self.led_sites().map(|site| site.participant.waiting() + site.participant.blocked().len()).sum(),
            ..self.coordinators.counts
        }
    }
}
