//! What a node counts about transactions over several partitions, for its metrics.

use super::coordinators::Due;
use crate::node::Node;
use crate::protocol::effect::Response;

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
    pub(super) fn count(&mut self, next: &Due) {
        match next {
            Due::Again(..) => self.restarted += 1,
            Due::Reply(_, Response::Committed { .. }) => self.committed += 1,
            Due::Reply(_, Response::Unknown(_)) => self.unknown += 1,
            Due::Reply(..) => self.aborted += 1,
            Due::Send(..) => {}
        }
    }
}

impl Node {
    /// The counts; nothing where there is one partition.
    #[must_use]
    pub fn transaction_counts(&self) -> Option<TxnCounts> {
        let transactions = self.transactions.as_ref()?;
        let lively = || transactions.lively.iter().map(|group| &transactions.sites[group]).filter(|site| site.leads());
        Some(TxnCounts {
            waits: transactions.waits,
            open: lively().map(|site| site.open.len()).sum(),
            waiting: lively().map(|site| site.participant.waiting()).sum(),
            ..transactions.coordinators.counts
        })
    }
}
