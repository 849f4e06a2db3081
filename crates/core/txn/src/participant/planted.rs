//! The bodies of the participant's planted defects. Each runs only while its defect is enabled.

use super::Participant;
use crate::entry::Entry;
use crate::transaction::{Age, TxnId};

impl<W> Participant<W> {
    /// `ReadLocksUntilVote`: keeps only the keys that a prepared transaction may write.
    pub(super) fn release_read_keys(&mut self, id: TxnId) {
        let mut footprint = self.keys.release(id);
        self.due.extend(self.queue.next(&footprint));
        footprint.shared = std::sync::Arc::default();
        self.keys.hold(id, footprint);
    }

    /// `EndOfAnotherTry`: also releases another attempt of the transaction that has ended.
    pub(super) fn release_other_attempt(&mut self, age: Age) {
        if let Some(other) = self.holders.values().find(|holder| holder.txn().age == age) {
            self.release(other.txn().id);
        }
    }

    /// `UnlockedAtAppend`: releases the keys of a locking record whose end is not applied yet.
    pub(super) fn unlock_at_append(&mut self, end: &Entry) {
        if let Entry::Finish(txn, _) = end {
            self.release_keys(txn.id);
        }
    }
}
