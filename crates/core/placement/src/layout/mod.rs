//! Where replicas, leaders and the votes of group 0 should be. The planner acts on these results, and `admin` predicts
//! them with the same code.
//!
//! Invariant: each function starts from the present assignment, and changes nothing when applied to its own result.
//!
//! `targets`, `zones` and `new_partitions` choose the nodes of a partition, and `voters` those that vote in group 0.
//! With automatic splits, `ranges` chooses the partitions to split or merge, and `measured` balances data and load.

mod balance;
mod measured;
mod new_partitions;
mod observed;
mod ranges;
mod targets;
mod voters;
mod zones;

use base::{GroupId, NodeId};

pub(crate) use crate::topology::is_serving;
use crate::topology::{Intent, NodeRecord, Replica, Row, Topology};
pub use new_partitions::Obstacle;
pub(crate) use new_partitions::place_targets;
pub(crate) use observed::{Leader, Observed, is_majority};
pub(crate) use ranges::{Excess, Ranges};
pub use targets::disk_bytes_needed;
pub(crate) use targets::{Shortages, retarget};
pub(crate) use voters::choose_voters;

/// What the `count`th item of a node adds to the sum of count² ÷ weight, in fixed point. An even spread minimizes that
/// sum, so an item moves only to a node where it costs less, and no sequence of such moves returns to its start.
pub(crate) fn marginal_cost(count: usize, weight: u32) -> u64 {
    ((2 * count as u64).saturating_sub(1) << 32) / u64::from(weight.max(1))
}

/// Whether a node has left the cluster or is about to, so that nothing may depend on it.
pub(crate) fn is_removed(topology: &Topology, node: NodeId) -> bool {
    topology.nodes.get(&node).is_none_or(|record| record.intent == Intent::Remove)
}

/// The number of voters that each partition should have; `None` for one on every node.
pub(crate) fn replica_count(topology: &Topology) -> Option<usize> {
    topology.factor.and_then(|factor| factor.count())
}

/// The nodes that should have a learner of every partition.
pub(crate) fn permanent_learners(topology: &Topology) -> Vec<NodeId> {
    let learns = |record: &NodeRecord| record.intent == Intent::Learn && replica_count(topology).is_none();
    topology.nodes.iter().filter(|(_, record)| learns(record)).map(|(node, _)| *node).collect()
}

/// The nodes of the voters among `members`.
pub(crate) fn voters_of(members: &[Replica]) -> impl Iterator<Item = NodeId> {
    members.iter().filter(|member| member.is_voter).map(|member| member.node)
}

/// The memberships that a partition may have: the reported one, and the ordered one, which may be in effect already.
pub(crate) fn memberships(row: &Row) -> impl Iterator<Item = &[Replica]> {
    std::iter::once(row.members()).chain(row.order())
}

/// A group that would keep too few usable replicas without `node` and the nodes that are removed already. `members` are
/// those of group 0. If `node` is silent, its replicas may be usable.
pub(crate) fn needs_copy_on(
    topology: &Topology,
    members: &[Replica],
    observed: &Observed,
    node: NodeId,
) -> Option<GroupId> {
    let rows = topology.rows.iter().flat_map(|(id, row)| memberships(row).map(|members| (*id, members)));
    let groups = std::iter::once((GroupId::META, members)).chain(rows);
    let mut held = groups.filter(|(_, members)| members.iter().any(|member| member.node == node));
    let stays = |voter: &NodeId| *voter != node && !is_removed(topology, *voter);
    let is_short = |(group, members): &(GroupId, &[Replica])| {
        let unknown = voters_of(members).filter(|voter| *voter == node && !observed.is_live(node)).count();
        let before = observed.copies(*group, voters_of(members)) + unknown;
        !observed.keeps_copies(*group, before, voters_of(members).filter(stays))
    };
    held.find(is_short).map(|(group, _)| group)
}

/// Whether a node has no replica of a partition and no vote in group 0, whose members are `members`.
#[must_use]
pub fn is_drained(topology: &Topology, members: &[Replica], node: NodeId) -> bool {
    topology.replicas_on(node).next().is_none() && voters_of(members).all(|voter| voter != node)
}
