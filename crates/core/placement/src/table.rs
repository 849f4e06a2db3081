//! Which members hold a replica of each partition.
//!
//! Invariant: [`Table::fixed`] depends only on its arguments, not on the order of the members, so that all founders of
//! a cluster compute the same table.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use base::{GroupId, NodeId};

/// The holders of each group. Group 0 is not listed: every member holds it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    holders: BTreeMap<GroupId, Vec<NodeId>>,
    /// The groups that keys are routed to, in ascending order.
    live: Vec<GroupId>,
    /// The numbers of the retired groups, in ascending order.
    retired: Vec<Range<u64>>,
    outlying: BTreeSet<NodeId>,
}

impl Table {
    pub(crate) fn new(
        holders: impl Iterator<Item = (GroupId, Vec<NodeId>)>,
        live: impl Iterator<Item = GroupId>,
        retired: impl Iterator<Item = Range<u64>>,
        outlying: BTreeSet<NodeId>,
    ) -> Self {
        Self { holders: holders.collect(), live: live.collect(), retired: retired.collect(), outlying }
    }

    /// Gives each partition `replicas` holders, or all members if there are fewer. Each partition starts one member
    /// later than the one before, so with few partitions some members hold none.
    pub fn fixed(
        members: impl IntoIterator<Item = NodeId>,
        partitions: impl IntoIterator<Item = GroupId>,
        replicas: usize,
    ) -> Self {
        let mut members: Vec<NodeId> = members.into_iter().collect();
        members.sort_unstable();
        let holders = |first| members.iter().copied().cycle().skip(first).take(replicas.min(members.len())).collect();
        partitions.into_iter().enumerate().map(|(first, partition)| (partition, holders(first))).collect()
    }

    /// The holders of a group in any role, the preferred leader first; none if the table does not list it.
    #[must_use]
    pub fn holders(&self, partition: GroupId) -> &[NodeId] {
        self.holders.get(&partition).map_or(&[], Vec::as_slice)
    }

    /// Whether a member is one of the [`crate::Topology::outlying_nodes`].
    #[must_use]
    pub fn is_outlying(&self, member: NodeId) -> bool {
        self.outlying.contains(&member)
    }

    /// Whether a group has the role [`crate::Role::Retired`].
    #[must_use]
    pub fn is_retired(&self, group: GroupId) -> bool {
        self.retired.get(self.retired.partition_point(|it| it.end <= group.0)).is_some_and(|it| it.start <= group.0)
    }

    /// The live partitions, without retired ones and targets, in ascending order.
    pub fn partitions(&self) -> impl Iterator<Item = GroupId> {
        self.live.iter().copied()
    }

    /// The groups of one member in any role, in ascending order.
    pub fn held_by(&self, member: NodeId) -> impl Iterator<Item = GroupId> {
        self.holders.iter().filter(move |(_, holders)| holders.contains(&member)).map(|(group, _)| *group)
    }
}

impl FromIterator<(GroupId, Vec<NodeId>)> for Table {
    fn from_iter<T: IntoIterator<Item = (GroupId, Vec<NodeId>)>>(rows: T) -> Self {
        let holders: BTreeMap<_, _> = rows.into_iter().collect();
        Self { live: holders.keys().copied().collect(), holders, retired: Vec::new(), outlying: BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fixed(members: &[u64], partitions: u64, replicas: usize) -> Table {
        Table::fixed(members.iter().copied().map(NodeId), (1..=partitions).map(GroupId), replicas)
    }

    #[test]
    fn replicas_are_spread_evenly_whatever_the_order_of_the_members() {
        let table = fixed(&[7, 3, 9, 5], 8, 3);
        assert_eq!(table, fixed(&[3, 5, 7, 9], 8, 3));
        assert_eq!(table.holders(GroupId(3)), [7, 9, 3].map(NodeId));
        assert!([3, 5, 7, 9].iter().all(|member| table.held_by(NodeId(*member)).count() == 6));
    }

    #[test]
    fn a_member_holds_a_partition_at_most_once_and_may_hold_none() {
        assert_eq!(fixed(&[1, 2], 2, 3).holders(GroupId(2)), [2, 1].map(NodeId));
        assert_eq!(fixed(&[1, 2, 3, 4, 5, 6], 2, 3).held_by(NodeId(5)).count(), 0);
    }
}
