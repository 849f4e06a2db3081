//! The rules of [`Isolation::Locking`](crate::Isolation::Locking), which clusters below version 6 use.
//!
//! Invariant: conflicting requests appear in the log in revision order. To ensure this, the leader
//! - grants a request all its locks at once, and only then requests its revision;
//! - holds the locks, including read locks, until the end of the transaction is *applied*, because an entry that is
//!   only appended can be lost while a later one survives. Where the log rules that out, appending is enough;
//! - appends a transaction's end after the revision requests that were in flight when it arrived, because their
//!   revisions could be below the transaction's.
//!
//! A conflict never causes a rejection: requests wait, oldest first. A request that waits for a younger transaction
//! forces it to end (wound-wait, Rosenkrantz et al. 1978), so deadlocks cannot persist. This includes single-partition
//! requests: they hold no locks, but others queue behind them.

use std::collections::BTreeSet;
use std::ops::Bound;

use base::planted::{Defect, planted};

use super::{Holder, OPEN_MAX, Participant, Work};
use crate::footprint::Footprint;
use crate::transaction::{Txn, TxnId};

impl<W> Participant<W> {
    /// Releases the locks of a prepared transaction whose end this leader has appended. The host calls this only for a
    /// log in which no later entry of this leader can be committed without that one. A waiter is then applied after the
    /// end or not at all, and its revision is higher because it is requested after the outcome is known.
    pub fn end_appended(&mut self, id: TxnId) {
        if !self.is_ordered && matches!(self.holders.get(&id), Some(Holder::Prepared(..))) {
            self.unlock(id);
        }
    }

    /// The transactions that block older requests. The host ends them by recovery after a timeout, since most conflicts
    /// resolve by themselves.
    #[must_use]
    pub fn wounded(&self) -> Vec<Txn> {
        if self.is_ordered || planted(Defect::NoWound) {
            return Vec::new();
        }
        let mut wounded = BTreeSet::new();
        for ((age, _), waiting) in &self.waiting {
            if planted(Defect::WritesDoNotWound) && matches!(waiting.work, Work::Write(..)) {
                continue;
            }
            let in_the_way = self.locks.conflicts(waiting.work.footprint(), Bound::Unbounded);
            wounded.extend(in_the_way.map(|id| self.holders[&id].txn()).filter(|txn| txn.age > *age));
        }
        // A request that waits because of `OPEN_MAX` is blocked by every holder.
        let youngest = self.holders.values().map(Holder::txn).max_by_key(|txn| txn.age);
        if let (Some(youngest), Some(((oldest, _), _))) = (youngest, self.waiting.first_key_value())
            && self.holders.len() >= OPEN_MAX
            && youngest.age > *oldest
        {
            wounded.insert(youngest);
        }
        wounded.into_iter().cloned().collect()
    }

    pub(super) fn is_locked(&self, footprint: &Footprint) -> bool {
        self.locks.conflicts(footprint, Bound::Unbounded).next().is_some()
    }
}
