//! Which nodes should vote in group 0.

use std::cmp::Reverse;

use base::{GroupId, NodeId};

use super::zones::Zones;
use super::{Observed, is_removed, is_serving, replica_count, voters_of};
use crate::topology::{Intent, Replica, Topology};

/// From this number of serving nodes on, group 0 has five voters instead of three.
const FIVE_VOTERS_NODES_MIN: usize = 7;

/// The next voters of group 0, in ascending order. Present voters are kept where the zones allow it, `leader` first.
/// The leader zones get as many votes as the limit per zone permits, so that a quorum needs no other zone.
pub(crate) fn choose_voters(
    topology: &Topology,
    members: &[Replica],
    observed: &Observed,
    leader: Option<NodeId>,
) -> Vec<NodeId> {
    let present: Vec<NodeId> = voters_of(members).collect();
    let intends_to_serve = |node: &NodeId| topology.nodes.get(node).is_some_and(|it| it.intent == Intent::Serve);
    let has_started = |node: &NodeId| topology.nodes[node].has_started || present.contains(node);
    let serving = || topology.nodes.keys().filter(|node| intends_to_serve(node) && has_started(node));
    // A node that has not started yet counts, so that a draining voter waits for it.
    let admitted = topology.nodes.keys().filter(|node| intends_to_serve(node));
    let available = admitted.filter(|node| !topology.nodes[*node].is_dead || present.contains(node)).count();
    // Dead nodes count here, so that a failure does not lower the number of voters.
    let wanted = match replica_count(topology) {
        None => available,
        Some(count) if count >= 5 || serving().count() >= FIVE_VOTERS_NODES_MIN => available.min(5),
        Some(_) => available.min(3),
    };

    let is_eligible = |node: &NodeId| {
        let record = topology.nodes.get(node).filter(|record| is_serving(record));
        record.is_some_and(|record| {
            present.contains(node) || observed.is_ready(*node, record) && observed.is_usable(*node, GroupId::META)
        })
    };
    let mut eligible: Vec<NodeId> = members.iter().map(|member| member.node).filter(is_eligible).collect();
    let outlying = topology.outlying_nodes();
    eligible.sort_by_key(|node| {
        let weight = topology.nodes[node].weight;
        let seniority = (Some(*node) != leader, !present.contains(node));
        (outlying.contains(node), seniority, !observed.is_live(*node), Reverse(weight), *node)
    });
    // A dead or draining voter stays until a node can replace it.
    let may_stay =
        |node: &NodeId| !is_removed(topology, *node) && (replica_count(topology).is_some() || intends_to_serve(node));
    let mut reserve: Vec<NodeId> = present.iter().copied().filter(may_stay).collect();
    reserve.sort_by_key(|node| (!intends_to_serve(node), *node));

    let zones = Zones::new(topology);
    let zone_voters_max = zones.voters_max(wanted);
    let mut chosen: Vec<NodeId> = Vec::new();
    for (nodes, limit) in [(&eligible, zone_voters_max), (&eligible, usize::MAX), (&reserve, usize::MAX)] {
        for node in nodes {
            let neighbours = chosen.iter().filter(|other| zones.of(**other) == zones.of(*node)).count();
            if chosen.len() < wanted && neighbours < limit && !chosen.contains(node) {
                chosen.push(*node);
            }
        }
    }
    chosen.sort_unstable();
    chosen
}
