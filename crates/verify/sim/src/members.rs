//! The members of the cluster, as each machine knows them and as the replicas' memberships define them.
//!
//! Invariant: quorums are counted here, independently of the code under test.

use std::collections::{BTreeMap, BTreeSet};

use base::{Fault, Index, NodeId, ReplicaId};
use kernel::Membership;
use mvcc::{MemberRecord, View};

/// The members that a machine knows: those in its store or, while there are none, those it was started with.
#[derive(Clone, Default, Debug)]
pub(crate) struct Directory {
    initial: BTreeSet<NodeId>,
    pub(crate) members: BTreeSet<NodeId>,
    pub(crate) removed: BTreeSet<NodeId>,
}

impl Directory {
    /// The directory of a process that is started with these members.
    pub(crate) fn new(initial: BTreeSet<NodeId>) -> Self {
        Self { members: initial.clone(), initial, removed: BTreeSet::new() }
    }

    /// Reads the rows again.
    pub(crate) fn load(&mut self, view: &dyn View) -> Result<(), Fault> {
        let records = mvcc::members(view)?;
        if records.is_empty() {
            self.members.clone_from(&self.initial);
            return Ok(());
        }
        let (gone, here): (Vec<_>, Vec<_>) = records.into_iter().partition(|record| record.removed);
        self.removed = gone.into_iter().map(|record| record.id).collect();
        self.members = here.into_iter().map(|record| record.id).collect();
        Ok(())
    }

    /// Returns to the members that the process was started with.
    pub(crate) fn forget(&mut self) {
        *self = Self::new(std::mem::take(&mut self.initial));
    }

    /// Adds members that peers have reported, before the store has them.
    pub(crate) fn meet(&mut self, members: BTreeSet<NodeId>) {
        self.members.extend(members.difference(&self.removed));
    }

    /// The records of the members, as stored before the first membership change.
    pub(crate) fn records(&self) -> Vec<MemberRecord> {
        self.members.iter().copied().map(record).collect()
    }
}

/// The record of a member.
pub(crate) fn record(id: NodeId) -> MemberRecord {
    MemberRecord { id, peer_urls: vec![id.to_string()], ..MemberRecord::default() }
}

/// Whether the replicas for which `holds` is true are a quorum: a majority of the voters and, during a change, of the
/// outgoing voters.
pub(crate) fn is_quorum(membership: &Membership, holds: impl Fn(ReplicaId) -> bool) -> bool {
    let majority = |set: &BTreeSet<ReplicaId>| 2 * set.iter().filter(|replica| holds(**replica)).count() > set.len();
    majority(&membership.voters) && (membership.outgoing.is_empty() || majority(&membership.outgoing))
}

/// Every membership that was in effect at a replica, decided or not, by the index of the entry that set it.
#[derive(Default)]
pub(crate) struct Memberships {
    seen: BTreeMap<Index, Vec<Membership>>,
    /// The last decided one.
    decided: Index,
}

impl Memberships {
    /// Records a membership that is in effect at some replica. Returns whether it is new.
    pub(crate) fn meet(&mut self, membership: &Membership) -> bool {
        let here = self.seen.entry(membership.index).or_default();
        let is_new = !here.contains(membership);
        if is_new {
            here.push(membership.clone());
        }
        is_new
    }

    /// The memberships that may be in effect: the last decided one and all later ones.
    pub(crate) fn current(&self) -> impl Iterator<Item = &Membership> {
        self.seen.range(self.decided..).flat_map(|(_, all)| all)
    }

    /// All memberships that were ever in effect.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Membership> {
        self.seen.values().flatten()
    }

    /// Whether these holders suffice to decide the slot. A leader uses the latest membership in its log, which may be
    /// at a later index. If the slot is itself a membership change, that membership applies, and no later one can have
    /// started before it was decided.
    pub(crate) fn may_decide(&self, slot: Index, is_change: bool, holds: impl Fn(ReplicaId) -> bool) -> bool {
        let enough = |membership: &Membership| is_quorum(membership, &holds);
        match self.seen.get(&slot).filter(|_| is_change) {
            Some(here) => here.iter().any(enough),
            None => self.current().any(enough),
        }
    }

    /// Records that the slot is decided.
    pub(crate) fn decide(&mut self, slot: Index, is_change: bool) {
        if is_change && self.seen.contains_key(&slot) {
            self.decided = slot;
        }
    }
}

#[cfg(test)]
mod tests {
    use kernel::Member;

    use super::*;

    fn membership(index: u64, voters: &[u64], outgoing: &[u64]) -> Membership {
        let member = |n: &u64| Member { replica: ReplicaId(*n), node: NodeId(*n) };
        let voters: Vec<Member> = voters.iter().map(member).collect();
        let outgoing = outgoing.iter().map(|n| ReplicaId(*n)).collect();
        Membership { outgoing, index: Index(index), ..Membership::initial(&voters) }
    }

    #[test]
    fn a_joint_membership_decides_itself_by_both_majorities() {
        let mut memberships = Memberships::default();
        memberships.meet(&membership(0, &[1, 2, 3], &[]));
        memberships.meet(&membership(7, &[3, 4, 5], &[1, 2, 3]));
        memberships.meet(&membership(8, &[3, 4, 5], &[]));
        let held_by = |holders: &'static [u64]| move |replica: ReplicaId| holders.contains(&replica.0);
        assert!(memberships.may_decide(Index(6), false, held_by(&[1, 2])));
        assert!(memberships.may_decide(Index(7), true, held_by(&[2, 3, 4])));
        assert!(!memberships.may_decide(Index(7), true, held_by(&[3, 4, 5])), "the new ones alone");
        assert!(!memberships.may_decide(Index(7), true, held_by(&[1, 2])), "the old ones alone");
        memberships.decide(Index(7), true);
        assert!(!memberships.may_decide(Index(9), false, held_by(&[1, 2])), "that membership is outdated");
        assert_eq!(memberships.current().count(), 2);
    }
}
