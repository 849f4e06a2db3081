//! Decides whether a cluster can lose each of its zones.
//!
//! Invariant: a node without a zone may be in any of them, so no zone is said to be dispensable because of its vote.

use std::collections::{BTreeMap, BTreeSet};

use api::sinew::v1::Node;
use api::sinew::v1::node::State;

use super::Assessment;

/// What the failure of a zone would cause, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ZoneLoss {
    /// Some group would have no majority.
    Outage,
    /// That depends on where the nodes without a zone are.
    Unknown,
    /// Every group would keep its majority.
    Tolerated,
}

impl Assessment<'_> {
    /// What the failure of each zone of `nodes` would cause now, in addition to the present failures.
    pub fn zone_losses<'n>(&self, nodes: &'n [Node]) -> BTreeMap<&'n str, ZoneLoss> {
        let groups = self.groups();
        let impaired: Vec<u64> = nodes.iter().map(|node| node.id).filter(|id| !self.works(*id)).collect();
        let loss = |zone: &str| {
            let mut lost = members(nodes, zone);
            lost.extend(&impaired);
            if self.read_failure.is_some() || groups.iter().any(|voters| needs(voters, &lost)) {
                return ZoneLoss::Outage;
            }
            lost.extend(members(nodes, ""));
            if groups.iter().any(|voters| needs(voters, &lost)) { ZoneLoss::Unknown } else { ZoneLoss::Tolerated }
        };
        zones(nodes).into_iter().map(|zone| (zone, loss(zone))).collect()
    }

    /// The zones without which some group has no majority even if all other nodes work. There are none in a cluster
    /// that is not meant to survive that: one whose voters can be in only one zone, or without redundancy.
    pub(super) fn essential_zones<'n>(&self, nodes: &'n [Node]) -> Vec<&'n str> {
        let is_excluded = |node: &Node| matches!(node.state(), State::Learner | State::Drained);
        let zones = zones(nodes.iter().filter(|node| !is_excluded(node)));
        if zones.len() < 2 || self.lack_of_redundancy().is_some() {
            return Vec::new();
        }
        // During a move, the old and the new replica both vote for a moment.
        let partitions = self.managed().into_iter().flat_map(|placement| &placement.partitions);
        let steady = partitions.filter(|partition| !partition.moves.iter().any(|planned| planned.running));
        let groups: Vec<Vec<u64>> = steady.map(|partition| partition.voters.clone()).chain([self.voters()]).collect();
        let is_essential = |zone: &&str| {
            let lost = members(nodes, zone);
            groups.iter().any(|voters| needs(voters, &lost))
        };
        zones.into_iter().filter(is_essential).collect()
    }

    /// The nodes that may get a vote and are known to have no zone, if other nodes have one.
    pub(super) fn nodes_without_zone(&self, nodes: &[Node]) -> Vec<u64> {
        if zones(nodes).is_empty() {
            return Vec::new();
        }
        // An unmanaged cluster records no zones, and lists a member as reachable even if its report is missing.
        let is_known = |node: &Node| node.reachable && (self.managed().is_some() || !node.settings.is_empty());
        let may_vote = |node: &Node| matches!(node.state(), State::Serving | State::Joining);
        let lacking = nodes.iter().filter(|node| node.zone.is_empty() && is_known(node) && may_vote(node));
        lacking.map(|node| node.id).collect()
    }
}

fn zones<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> BTreeSet<&'a str> {
    nodes.into_iter().map(|node| node.zone.as_str()).filter(|zone| !zone.is_empty()).collect()
}

fn members(nodes: &[Node], zone: &str) -> Vec<u64> {
    nodes.iter().filter(|node| node.zone == zone).map(|node| node.id).collect()
}

/// Whether a group has no majority without these nodes.
fn needs(voters: &[u64], lost: &[u64]) -> bool {
    voters.iter().filter(|id| !lost.contains(id)).count() <= voters.len() / 2
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::StatusResponse;
    use api::sinew::v1::node::Role;
    use api::sinew::v1::{ListNodesResponse, PartitionPlacement, PlacementSettings};

    use super::*;
    use crate::assessment::Observed;

    /// The losses, the essential zones and the nodes without a zone. Nodes count from 1, and three vote in group 0.
    fn check(zones: &str, voters: &[u64], down: &[u64]) -> String {
        let node = |(id, zone): (u64, &str)| {
            let role = if id <= 3 { Role::Voter } else { Role::NonVoter };
            Node { id, zone: zone.to_owned(), role: role.into(), reachable: !down.contains(&id), ..Node::default() }
        };
        let placement = ListNodesResponse {
            settings: Some(PlacementSettings { managed: true, ..Default::default() }),
            nodes: (1..).zip(zones.split(',')).map(node).collect(),
            partitions: vec![PartitionPlacement { number: 1, voters: voters.to_vec(), ..Default::default() }],
            ..Default::default()
        };
        let nodes = &placement.nodes;
        let status = StatusResponse { leader: 1, ..Default::default() };
        let observe = |it: &Node| Observed { id: it.id, is_learner: false, status: it.reachable.then_some(&status) };
        let members = nodes.iter().map(observe).collect();
        let assessment = Assessment { members, placement: Some(&placement), read_failure: None, is_fenced: false };
        let losses = Vec::from_iter(assessment.zone_losses(nodes).into_values());
        let essential = assessment.essential_zones(nodes).join(",");
        format!("{losses:?} [{essential}] {:?}", assessment.nodes_without_zone(nodes))
    }

    #[test]
    fn a_zone_with_half_of_the_voters_of_any_group_is_essential() {
        assert_eq!(check("a,b,c,a", &[2, 3, 4], &[]), "[Tolerated, Tolerated, Tolerated] [] []");
        assert_eq!(check("a,b,c,a", &[1, 2, 4], &[]), "[Outage, Tolerated, Tolerated] [a] []");
        assert_eq!(check("a,b,c,a", &[1, 2, 3, 4], &[]), "[Outage, Tolerated, Tolerated] [a] []");
        assert_eq!(check("a,b,b,c", &[1, 2, 4], &[]), "[Tolerated, Outage, Tolerated] [b] []");
    }

    #[test]
    fn a_node_without_a_zone_may_be_in_any() {
        assert_eq!(check("a,b,c,", &[1, 2, 4], &[]), "[Unknown, Unknown, Tolerated] [] [4]");
    }

    #[test]
    fn a_failed_node_or_a_single_zone_is_no_fault_of_the_layout() {
        assert_eq!(check("a,b,c", &[1, 2, 3], &[3]), "[Outage, Outage, Tolerated] [] []");
        assert_eq!(check("a,b,", &[1, 2, 3], &[3]), "[Outage, Outage] [] []");
        assert_eq!(check("a,a,a", &[1, 2, 3], &[]), "[Outage] [] []");
        assert_eq!(check(",,", &[1, 2, 3], &[]), "[] [] []");
    }
}
