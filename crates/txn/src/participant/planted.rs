//! The bodies of the participant's planted defects. Each runs only while its defect is enabled.

use base::planted::DefectState;
use base::{Fault, NodeId, Revision};

use super::{Effect, Participant, Query, QueuePosition, Waiting, Work};
use crate::entry::{Entry, Response};
use crate::record::{Store, Vote, VoteKind};
use crate::transaction::{Age, TxnId};

impl<W> Participant<W> {
    /// `RevisionBeforeLocks`: requests a revision at once, and uses it when the locks are free.
    pub(super) fn admit_revision_first(&mut self, position: QueuePosition, effects: &mut Vec<Effect<W>>) {
        let Some(waiting) = self.waiting.get(&position) else { return };
        effects.extend(match waiting.early_revision.get() {
            None => self.leave(position).map(|waiting| Effect::Stamp(waiting.work)),
            Some(revision) => self.admit(position).map(|work| Effect::Write(revision, work)),
        });
    }

    /// `RevisionBeforeLocks`: takes the locks after the revision has arrived, or waits for them and keeps it.
    pub fn lock_after_revision(&mut self, revision: Revision, work: Work<W>, effects: &mut Vec<Effect<W>>) {
        if self.is_locked(work.footprint()) {
            let position = position_of(&work, revision);
            let early_revision = DefectState::new(Some(revision));
            return self.wait(position, Waiting { early_revision, ..Waiting::new(work) });
        }
        if let Work::Prepare(part) = &work {
            self.admit_transaction(part);
        }
        effects.push(Effect::Write(revision, work));
    }

    /// `VoteBeforeApplied`: sends the vote when its entry is appended.
    pub(super) fn vote_before_applied(
        &mut self,
        revision: Revision,
        work: &Work<W>,
        store: &dyn Store,
        effects: &mut Vec<Effect<W>>,
    ) -> Result<(), Fault> {
        if let Work::Prepare(part) = work {
            let vote = Vote { revision, evaluation: store.evaluate(&part.operations)?, kind: VoteKind::Locking };
            self.respond(part.txn.id, Query::Vote, &Response::Prepared(vote), effects);
        }
        Ok(())
    }

    /// `ReadLocksUntilVote`: keeps only the write locks of a prepared transaction.
    pub(super) fn release_read_locks(&mut self, id: TxnId) {
        let mut footprint = self.locks.release(id);
        self.due.extend(self.queue.next(&footprint));
        footprint.shared.clear();
        self.locks.hold(id, footprint);
    }

    /// `EndOfAnotherTry`: also releases another attempt of the transaction that has ended.
    pub(super) fn release_other_attempt(&mut self, age: Age) {
        if let Some(other) = self.holders.values().find(|holder| holder.txn().age == age) {
            self.release(other.txn().id);
        }
    }

    /// `UnlockedAtAppend`: releases the locks of a transaction whose end is not applied yet, in any log.
    pub(super) fn unlock_at_append(&mut self, end: &Entry) {
        if let Entry::Finish(txn, _) = end {
            self.unlock(txn.id);
        }
    }
}

/// The queue position of a request that already has a revision. Single-partition requests are ordered by it.
const fn position_of<W>(work: &Work<W>, revision: Revision) -> QueuePosition {
    match work {
        Work::Prepare(part) => (part.txn.age, part.txn.id),
        Work::Write(..) => {
            let id = TxnId { node: NodeId(0), number: revision.0 as u64 };
            (Age { begin: revision, id }, id)
        }
    }
}
