//! The orders that a planner can give. Safety must not depend on which of them it chooses.

use base::{GroupId, NodeId};
use placement::{Replica, Row, Topology};

/// The only partition.
pub(super) const PARTITION: GroupId = GroupId(1);

/// An order, relative to the reported membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Order {
    AddLearner(NodeId),
    Swap { learner: NodeId, voter: NodeId },
    RemoveLearner(NodeId),
    Cancel,
}

impl Order {
    /// The next step towards the voters `target`; `None` if the members are exactly those.
    pub(super) fn towards(row: &Row, target: &[u64]) -> Option<Self> {
        let is_wanted = |node: &NodeId| target.contains(&node.0);
        let absent = target.iter().map(|node| NodeId(*node)).find(|node| !is_member(row, *node));
        let swap = learners(row).find(is_wanted).zip(row.voters().find(|voter| !is_wanted(voter)));
        (absent.map(Self::AddLearner))
            .or(swap.map(|(learner, voter)| Self::Swap { learner, voter }))
            .or(learners(row).next().map(Self::RemoveLearner))
    }

    /// Every order that is possible among `nodes`.
    pub(super) fn all(row: &Row, nodes: impl Iterator<Item = NodeId>) -> Vec<Self> {
        let mut orders: Vec<Self> = nodes.filter(|node| !is_member(row, *node)).map(Self::AddLearner).collect();
        for learner in learners(row) {
            orders.push(Self::RemoveLearner(learner));
            orders.extend(row.voters().map(|voter| Self::Swap { learner, voter }));
        }
        orders.extend(row.order().map(|_| Self::Cancel));
        orders
    }

    /// Writes the order into the partition's row.
    pub(super) fn give(self, topology: &mut Topology) {
        let mut row = topology.rows[&PARTITION].clone();
        let mut next = row.members().to_vec();
        match self {
            Self::AddLearner(node) => {
                let id = row.replica_on(node).unwrap_or_else(|| topology.new_replica(node));
                next.push(Replica { id, node, is_voter: false });
            }
            Self::Swap { learner, voter } => {
                let swapped = next.iter_mut().filter(|member| [learner, voter].contains(&member.node));
                swapped.for_each(|member| member.is_voter = member.node == learner);
            }
            Self::RemoveLearner(node) => next.retain(|member| member.node != node),
            Self::Cancel => {}
        }
        if self == Self::Cancel {
            row.cancel_order();
        } else {
            row.give_order(next);
        }
        topology.rows.insert(PARTITION, row);
    }
}

fn is_member(row: &Row, node: NodeId) -> bool {
    row.members().iter().any(|member| member.node == node)
}

fn learners(row: &Row) -> impl Iterator<Item = NodeId> {
    row.members().iter().filter(|member| !member.is_voter).map(|member| member.node)
}
