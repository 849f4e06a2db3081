//! The rules of [`Isolation::Ordered`](crate::Isolation::Ordered) at a leader. It locks nothing, and only bounds the
//! queue of the state machine: admitting a transaction *names* it to the revision oracle.
//!
//! Invariant: a transaction waits here only for records, which have their revisions, and for older transactions. So the
//! oldest one is eventually named by all its participants, and none starves.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use base::Revision;
use base::planted::{Defect, planted};
use bytes::Bytes;

use super::{Effect, Holder, Participant, Query, QueuePosition, Role, Work};
use crate::entry::{Entry, Message, Response, To};
use crate::footprint::Footprint;
use crate::record::{Record, Vote, VoteKind};
use crate::transaction::{Txn, TxnId};

/// A transaction is not named while this many records and older named ones conflict with it. That bounds the cost of
/// its vote.
pub const CONFLICTS_MAX: usize = 256;

impl<W> Participant<W> {
    /// Whether ordered transactions are here. A single-partition request then needs no admission, because the state
    /// machine rejects it if it conflicts.
    #[must_use]
    pub fn has_ordered(&self) -> bool {
        !self.is_legacy && !self.is_idle()
    }

    /// Whether this leader has admitted a transaction that has no record yet. The prepare of any other must not be
    /// appended, since a locking transaction may have passed its revision.
    #[must_use]
    pub fn is_named(&self, id: TxnId) -> bool {
        matches!(self.holders.get(&id), Some(Holder::Admitted(_)))
    }

    /// The records that wait for earlier ones in the state machine.
    #[must_use]
    pub const fn blocked(&self) -> &BTreeSet<TxnId> {
        &self.blocked
    }

    /// Keeps the transactions that conflict with an open record from being named until it finishes. In the queue, they
    /// would block their other keys too.
    pub fn mark_stalled(&mut self, id: TxnId) {
        if self.record(id).is_none() || self.stalled.contains_key(&id) {
            return;
        }
        self.stalled.insert(id, BTreeSet::new());
        if let Some(footprint) = self.keys.held_by(id) {
            self.due.extend(self.queue.conflicts(footprint, Bound::Unbounded));
        }
    }

    /// Lets younger requests overtake one that waits for a stalled record, or the stall would spread to its other keys.
    pub(super) fn maybe_set_aside(&mut self, position: QueuePosition) {
        if self.stalled.is_empty() {
            return;
        }
        let Some(footprint) = self.queue.held_by(position) else { return };
        let stalled = self.keys.conflicts(footprint, Bound::Unbounded).filter(|id| self.stalled.contains_key(id));
        let Some(last) = stalled.max_by_key(|id| self.record(*id).and_then(Record::open_at)) else { return };
        self.stalled.entry(last).or_default().insert(position);
        let footprint = self.queue.release(position);
        self.queue.hold(position, Footprint::default());
        self.due.extend(self.queue.next(&footprint));
    }

    /// Returns the requests that were set aside for a finished record to their positions.
    pub(super) fn end_stall(&mut self, id: TxnId) {
        for position in self.stalled.remove(&id).unwrap_or_default() {
            if let Some(waiting) = self.waiting.get(&position) {
                self.queue.hold(position, waiting.work.footprint().clone());
                self.due.insert(position);
            }
        }
    }

    /// Handles a record that has voted or finished in the queue. Called on every replica, before
    /// [`Participant::applied`] for the entry that caused it. `with_reads` is sent in place of the stored evaluation.
    pub fn advanced(&mut self, record: &Arc<Record>, with_reads: Option<&Bytes>, effects: &mut Vec<Effect<W>>) {
        let id = record.txn.id;
        if let Some(vote) = &record.vote {
            let evaluation = with_reads.unwrap_or(&vote.evaluation).clone();
            let response = Response::Prepared(Vote { evaluation, ..*vote });
            self.respond(id, Query::Vote, &response, effects);
            let before = self.record(id).and_then(|before| before.vote.as_ref());
            if self.role != Role::Follower && before.is_some_and(|vote| vote.kind == VoteKind::Incomplete) {
                effects.push(Effect::Send(To::Node(id.node), Message::Response(self.group, id, response)));
            }
        }
        let Some(outcome) = record.outcome() else { return self.on_prepared(record) };
        self.on_closed(&record.txn);
        self.respond(id, Query::End, &Response::Closed(Some(outcome.clone())), effects);
    }

    /// Handles the reminder of a transaction that has not voted here.
    pub(super) fn on_reminder(&self, txn: Txn, revision: Revision, effects: &mut Vec<Effect<W>>) {
        match self.holders.get(&txn.id) {
            Some(Holder::Admitted(_)) => effects.push(Effect::ExpectRevision(txn.id)),
            Some(Holder::Prepared(own, _)) if *own == revision => {}
            // With two revisions it cannot commit, and may wait for a record that waits for it elsewhere.
            Some(Holder::Prepared(..)) | None => effects.push(Effect::Append(Entry::Veto(txn))),
        }
    }

    /// Whether the queue of the state machine can take a request.
    pub(super) fn may_queue(&self, work: &Work<W>) -> bool {
        let Work::Prepare(part) = work else { return true };
        if self.holders.len() < CONFLICTS_MAX && self.stalled.is_empty() || planted(Defect::UnboundedQueue) {
            return true;
        }
        let mut ahead = BTreeSet::new();
        for id in self.keys.conflicts(&part.footprint, Bound::Unbounded) {
            if !matches!(&self.holders[&id], Holder::Admitted(txn) if txn.age > part.txn.age) {
                ahead.insert(id);
            }
            if ahead.len() == CONFLICTS_MAX || self.stalled.contains_key(&id) {
                return false;
            }
        }
        true
    }

    pub(super) fn named(&self) -> impl Iterator<Item = &Txn> {
        self.holders.values().map(Holder::txn).filter(|txn| self.is_named(txn.id))
    }

    /// The earlier records for which this one waits.
    pub(super) fn blockers_of(&self, id: TxnId) -> BTreeSet<TxnId> {
        self.conflicting(id).filter(|other| self.waits_behind(id, *other)).collect()
    }

    /// The later records that wait for this one.
    pub(super) fn blocked_by(&self, id: TxnId) -> impl Iterator<Item = &Txn> {
        let later: BTreeSet<_> = self.conflicting(id).filter(|other| self.waits_behind(*other, id)).collect();
        later.into_iter().map(|other| self.holders[&other].txn())
    }

    fn conflicting(&self, id: TxnId) -> impl Iterator<Item = TxnId> {
        self.keys.held_by(id).into_iter().flat_map(|footprint| self.keys.conflicts(footprint, Bound::Unbounded))
    }

    fn waits_behind(&self, later: TxnId, earlier: TxnId) -> bool {
        let both = self.record(later).zip(self.record(earlier));
        both.is_some_and(|(later, earlier)| later.is_blocked() && earlier.open_at() < later.open_at())
    }
}
