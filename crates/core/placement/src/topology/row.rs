//! The row of one partition: its last reported membership, at most one order, and the replicas that may exist.
//!
//! An *order* is the next membership. The partition's leader carries it out as a compare-and-swap on the reported
//! membership, so a stale order is harmless. An order is never withdrawn, because a leader may still carry it out. It
//! is replaced by another with the same base, and the next report shows which of them took effect.
//!
//! Invariant: a replica is listed from the first order that names it until a report without it.

use std::collections::BTreeSet;

use base::planted::{Defect, planted};
use base::{Index, NodeId, ReplicaId, Revision};

/// A member of a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Replica {
    /// Its ID, which no other replica of the group ever has.
    pub id: ReplicaId,
    /// The node that holds it.
    pub node: NodeId,
    /// Whether it votes. Otherwise it is a learner.
    pub is_voter: bool,
}

/// The operator's decision to found a partition again after it has lost its majority.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Recovery {
    /// The replica whose data the only member takes over, on the same node; `None` to start empty.
    pub survivor: Option<ReplicaId>,
    /// The new revision and compaction floor of the partition.
    pub revision: Revision,
}

/// The replicas of one partition.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Row {
    pub(super) index: Index,
    pub(super) members: Vec<Replica>,
    pub(super) order: Option<Vec<Replica>>,
    /// The replicas that only replaced orders name.
    pub(super) possible: Vec<Replica>,
    pub(super) recovery: Option<Recovery>,
    /// The nodes that should vote. The planner gives orders until the members match.
    pub target: Vec<NodeId>,
    /// The preferred leader.
    pub leader: NodeId,
    /// Whether the leader was chosen by load, so that the balance by count leaves it alone.
    pub is_leader_by_load: bool,
}

impl Row {
    /// A partition with this committed membership, which was set at `index`.
    ///
    /// # Panics
    /// If no member votes.
    #[must_use]
    pub fn new(index: Index, members: Vec<Replica>) -> Self {
        let target: Vec<NodeId> = voters(&members).collect();
        let leader = *target.first().expect("a membership has a voter");
        let (members, possible) = (sorted(members), Vec::new());
        Self { index, members, order: None, possible, recovery: None, target, leader, is_leader_by_load: false }
    }

    /// A new partition with these voters, of which the first should lead.
    pub(super) fn founding(holders: &[NodeId]) -> Self {
        let voter = |node: &NodeId| Replica { id: ReplicaId(node.0), node: *node, is_voter: true };
        Self::new(Index(0), holders.iter().map(voter).collect())
    }

    /// A partition that is founded again with one new voter. Its membership is set at `index`, which must be far above
    /// the end of every old log. All other replicas are deleted.
    #[must_use]
    pub fn recovered(index: Index, id: ReplicaId, node: NodeId, recovery: Recovery) -> Self {
        Self { recovery: Some(recovery), ..Self::new(index, vec![Replica { id, node, is_voter: true }]) }
    }

    /// The log index of the reported membership.
    #[must_use]
    pub const fn index(&self) -> Index {
        self.index
    }

    /// The reported membership, by replica ID.
    #[must_use]
    pub fn members(&self) -> &[Replica] {
        &self.members
    }

    /// The next membership, if one is ordered.
    #[must_use]
    pub fn order(&self) -> Option<&[Replica]> {
        self.order.as_deref()
    }

    /// How the only member gets its state, until a later membership is reported.
    #[must_use]
    pub const fn recovery(&self) -> Option<Recovery> {
        self.recovery
    }

    /// The nodes with a voter.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        voters(&self.members)
    }

    /// The nodes that serve the partition: those with a voter, the preferred leader first.
    #[must_use]
    pub fn holders(&self) -> Vec<NodeId> {
        let mut holders: Vec<NodeId> = self.voters().collect();
        holders.sort_by_key(|node| *node != self.leader);
        holders
    }

    /// The replicas that may exist. One may appear more than once.
    pub fn listed(&self) -> impl Iterator<Item = &Replica> {
        let members = match &self.order {
            Some(order) if planted(Defect::UnlistedWhenOrdered) => order,
            _ => &self.members,
        };
        members.iter().chain(self.order.iter().flatten()).chain(&self.possible)
    }

    /// The replica that must exist on a node.
    #[must_use]
    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.listed().find(|replica| replica.node == node).map(|replica| replica.id)
    }

    /// Orders the next membership, replacing any open order.
    ///
    /// # Panics
    /// If it puts a second replica on a node.
    pub fn give_order(&mut self, next: Vec<Replica>) {
        for replica in &next {
            let listed = self.replica_on(replica.node);
            assert!(listed.is_none_or(|id| id == replica.id), "{replica:?} would share its node with {listed:?}");
        }
        let replaced = self.order.replace(sorted(next)).filter(|_| !planted(Defect::UnlistedWhenReplaced));
        for replica in replaced.into_iter().flatten() {
            if self.replica_on(replica.node).is_none() {
                self.possible.push(replica);
            }
        }
    }

    /// Replaces the open order by one that changes nothing but the index.
    pub fn cancel_order(&mut self) {
        self.give_order(self.members.clone());
        if planted(Defect::OrderWithdrawn) {
            (self.order, self.possible) = (None, Vec::new());
        }
    }

    /// Records a committed membership that is not joint, which closes the order. Returns whether it was newer
    /// and well-formed.
    pub fn on_report(&mut self, index: Index, members: &[Replica]) -> bool {
        let nodes: BTreeSet<NodeId> = members.iter().map(|replica| replica.node).collect();
        if index <= self.index || voters(members).next().is_none() || nodes.len() < members.len() {
            return false;
        }
        (self.index, self.members) = (index, sorted(members.to_vec()));
        (self.order, self.possible, self.recovery) = (None, Vec::new(), None);
        true
    }
}

fn voters(members: &[Replica]) -> impl Iterator<Item = NodeId> {
    members.iter().filter(|replica| replica.is_voter).map(|replica| replica.node)
}

fn sorted(mut members: Vec<Replica>) -> Vec<Replica> {
    members.sort_unstable();
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_with_two_replicas_on_one_node_is_ignored() {
        let mut row = Row::founding(&[NodeId(1)]);
        let members = [1, 2].map(|id| Replica { id: ReplicaId(id), node: NodeId(1), is_voter: true });
        assert!(!row.on_report(Index(5), &members));
        assert!(row.on_report(Index(5), &members[..1]));
    }
}
