//! The life cycle of a node's record: started, dead, revived, drained and deleted.

use std::collections::BTreeMap;

use base::NodeId;

use crate::layout::{Observed, is_drained, needs_copy_on};
use crate::topology::{Intent, NodeRecord, Replica, Topology};

/// Records what the nodes say about themselves, and adopts the members of group 0 that were added while the cluster
/// became managed. `admitted` has the first version seen with the record of each node that has not started.
pub(super) fn record_reports(
    topology: &mut Topology,
    members: &[Replica],
    observed: &Observed,
    admitted: &mut BTreeMap<NodeId, u64>,
) {
    admitted.retain(|node, _| topology.nodes.get(node).is_some_and(|record| !record.has_started));
    for (node, record) in &mut topology.nodes {
        let report = observed.report(*node);
        if !record.has_started {
            let version = *admitted.entry(*node).or_insert(topology.version);
            record.has_started = report.is_some_and(|report| report.topology_version >= version)
                && members.iter().any(|member| member.node == *node);
        }
        if let Some(report) = report {
            report.update(record);
        }
    }
    for member in members {
        topology.nodes.entry(member.node).or_insert_with(|| NodeRecord::of_member(member));
    }
}

/// Marks the nodes whose grace period is over, unless the leader of some partition still reaches them.
pub(super) fn mark_dead(topology: &mut Topology, observed: &Observed, is_overdue: impl Fn(NodeId) -> bool) {
    if observed.mass_silence(topology).is_some() {
        return;
    }
    let is_reached = |node: NodeId| {
        topology.rows.iter().any(|(partition, row)| {
            row.voters().any(|voter| voter == node)
                && observed.leader(*partition).is_some_and(|leader| !leader.report.missing.contains(&node))
        })
    };
    // Only the operator gives up a removed node that a partition still needs.
    for (node, record) in topology.nodes.iter_mut().filter(|(_, record)| record.intent != Intent::Remove) {
        record.is_dead = record.is_dead || (record.has_started && is_overdue(*node) && !is_reached(*node));
    }
}

/// Removes the leaving nodes that are drained, and deletes the record of at most one node that has left group 0.
pub(super) fn complete_removals(topology: &mut Topology, members: &[Replica], observed: &Observed) {
    let with_intent = |topology: &Topology, intent: Intent| -> Vec<NodeId> {
        topology.nodes.iter().filter(|(_, record)| record.intent == intent).map(|(node, _)| *node).collect()
    };
    let is_outside = |node: &NodeId| members.iter().all(|member| member.node != *node);
    if let Some(node) = with_intent(topology, Intent::Remove).into_iter().find(is_outside) {
        topology.nodes.remove(&node);
    }
    for node in with_intent(topology, Intent::Leave) {
        // A dead node stays in a target only if no other node can take its replica.
        let mut held = topology.rows.values().filter(|row| row.replica_on(node).is_some());
        let is_beyond_help = topology.nodes[&node].is_dead
            && held.all(|row| row.target.contains(&node) && observed.has_majority(row.voters()))
            && needs_copy_on(topology, members, observed, node).is_none();
        if is_beyond_help || is_drained(topology, members, node) {
            topology.nodes.entry(node).and_modify(|record| record.intent = Intent::Remove);
        }
    }
}
