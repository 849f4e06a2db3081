//! Lets a joint end of leases lock only their keys, so that other requests to the partition do not wait for it.
//!
//! Only the state machine knows those keys. The leader therefore holds the prepare back, and first has the copies
//! sealed and their keys listed. If they cannot be listed, the prepare locks the whole partition.
//!
//! Invariant: a sealed copy gains no key, so the list stays complete. To the transaction, a prepare that is held back
//! is a delayed message, and one that is dropped is a lost one.

use base::{ClusterVersion, GroupId, NodeId};
use mvcc::{Command, LeaseInstance, LeaseStep, SealedCopies};
use txn::{Entry, Lookup as _, Message, Prepare, Status};

use super::Transactions;
use super::site::Site;
use super::stalls::joint_ends;
use crate::turn::Turn;

/// A prepare that waits for the seal of its copies.
#[derive(Debug)]
pub(super) struct HeldEnd {
    from: NodeId,
    part: Prepare,
    copies: Vec<LeaseInstance>,
}

impl Site {
    /// Holds a new joint end back, and proposes its seal. Returns `false` for any other prepare.
    pub(super) fn maybe_seal(&mut self, turn: &mut Turn, id: GroupId, from: NodeId, part: &Prepare) -> bool {
        let is_new = matches!(self.known.status(part.txn.id), Status::Absent);
        let Some(copies) = joint_ends(part).filter(|_| is_new) else { return false };
        let Some(group) = turn.groups.touch(id).filter(|group| group.version >= ClusterVersion::SEALED_ENDS) else {
            return false;
        };
        self.unapplied.propose_once(turn.now, group, Command::LeaseStep(LeaseStep::SealAll(copies.clone())).encode());
        self.held_end = Some(HeldEnd { from, part: part.clone(), copies });
        true
    }

    /// Whether a joint end holds locks here. The end of other leases should not wait for it with the whole partition.
    pub(super) fn is_ending_leases(&self) -> bool {
        self.last_end.is_some_and(|id| self.participant.holds_locks(id))
    }
}

impl Transactions {
    /// A partition has applied a seal.
    pub(crate) fn on_sealed(&mut self, group: GroupId, sealed: &SealedCopies) {
        let Some(site) = self.sites.get_mut(&group) else { return };
        let Some(HeldEnd { from, mut part, .. }) = site.held_end.take_if(|held| held.copies == sealed.copies) else {
            return;
        };
        part.footprint = sealed.footprint();
        site.last_end = Some(part.txn.id);
        self.deliver(group, from, Message::Propose(group, Entry::Prepare(part)));
    }
}
