//! Ranks the voters of each partition as its leaders, for elections and for transfers.
//!
//! Invariant: all nodes derive the same order from the same topology.

use std::collections::{BTreeMap, BTreeSet};

use base::planted::{Defect, planted};
use base::{GroupId, NodeId};
use kernel::Membership;
use placement::{Row, Topology};

/// The preferences of the topology for leaders.
#[derive(Debug)]
pub(crate) struct LeaderOrder {
    /// The order of the voters of each partition that has a row.
    placed: BTreeMap<GroupId, Vec<NodeId>>,
    /// The nodes outside the leader zones.
    pub(crate) outlying: BTreeSet<NodeId>,
}

impl LeaderOrder {
    pub(crate) fn new(topology: &Topology) -> Self {
        let outlying = if planted(Defect::OracleIgnoresZones) { BTreeSet::new() } else { topology.outlying_nodes() };
        Self { placed: placed_preferences(topology), outlying }
    }

    /// The voters of a group, from the best leader to the worst.
    pub(crate) fn of(&self, group: GroupId, members: &Membership) -> Vec<NodeId> {
        let voters = || members.voters.iter().filter_map(|voter| members.nodes.get(voter).copied()).collect();
        self.placed.get(&group).cloned().unwrap_or_else(voters)
    }
}

/// The order of the holders of each partition. It starts with the preferred leader, and continues with the holder that
/// is second to that one in the fewest partitions so far, so that a failure burdens the others equally. Holders that
/// are giving up the partition are last, after those outside the leader zones.
fn placed_preferences(topology: &Topology) -> BTreeMap<GroupId, Vec<NodeId>> {
    let outlying = topology.outlying_nodes();
    let mut seconds: BTreeMap<(NodeId, NodeId), usize> = BTreeMap::new();
    let order = |(partition, row): (&GroupId, &Row)| {
        let mut order = row.holders();
        order.sort_by_key(|node| {
            let burden = seconds.get(&(row.leader, *node)).copied();
            (!row.target.contains(node), outlying.contains(node), *node != row.leader, burden)
        });
        if let Some(second) = order.iter().find(|node| **node != row.leader) {
            *seconds.entry((row.leader, *second)).or_default() += 1;
        }
        (*partition, order)
    };
    topology.rows.iter().map(order).collect()
}

#[cfg(test)]
mod tests {
    use placement::{Factor, Table};

    use super::*;

    #[test]
    fn the_partitions_of_a_holder_have_different_successors() {
        let table = Table::fixed((1..=4).map(NodeId), (1..=8).map(GroupId), 3);
        let orders = placed_preferences(&Topology::of_table((1..=4).map(NodeId), &table, Factor::Three));
        assert_eq!(orders[&GroupId(3)], [3, 1, 4].map(NodeId));
        assert_eq!(orders[&GroupId(7)], [3, 4, 1].map(NodeId));
    }
}
