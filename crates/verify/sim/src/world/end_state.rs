//! The state that a managed cluster must reach after the healing.
//!
//! Invariant: the rules are checked here without the planner's code, against the disks and the groups' own memberships.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, NodeId};
use node::moves;
use placement::{Factor, Intent, Replica, Role, Row};

use super::cluster::ClusterView;
use super::operator::Operator;
use crate::replica_ledger::ReplicaLedger;

/// Compares a cluster with the state that it must reach.
pub(super) struct EndState<'a> {
    pub(super) cluster: ClusterView<'a>,
    pub(super) replicas: &'a ReplicaLedger,
    pub(super) operator: &'a Operator,
}

impl EndState<'_> {
    /// Describes how the cluster differs from that state, if it does.
    pub(super) fn difference(&self) -> Option<String> {
        self.wrong_disk().or_else(|| self.wrong_placement())
    }

    /// Whether fewer nodes serve than the factor. A replica on a drained or destroyed node then has nowhere to go.
    fn lacks_nodes(&self) -> bool {
        let serving: usize = self.serving_zones().values().map(Vec::len).sum();
        self.cluster.topology.factor.and_then(Factor::count).is_some_and(|factor| serving < factor)
    }

    /// Each node must have exactly the replicas that the topology lists, and must serve those that vote.
    fn wrong_disk(&self) -> Option<String> {
        let topology = self.cluster.topology;
        self.cluster.running().filter(|machine| !self.operator.is_orphaned(machine)).find_map(|machine| {
            let (id, process) = (machine.id, machine.process.as_ref()?);
            if topology.is_managed && !topology.nodes.contains_key(&id) {
                return Some(format!("{id} was removed but is still running"));
            }
            if process.node.topology() != topology || !process.changes.is_empty() {
                return Some(format!("{id} has not followed topology {}", topology.version));
            }
            topology.rows.iter().find_map(|(group, row)| {
                let (listed, stored) = (row.replica_on(id), machine.replica_id(*group));
                let running = process.node.replica(*group).map(kernel::Replica::replica_id);
                if stored != listed || running != listed {
                    return Some(format!("{id} stores {stored:?} and runs {running:?} of {group}, not {listed:?}"));
                }
                if listed.is_none() && machine.has_rows(*group) {
                    return Some(format!("{id} still has rows of {group}"));
                }
                let must_serve = topology.role(*group) == Role::Live && row.voters().any(|voter| voter == id);
                let is_idle = must_serve && !machine.is_readable(*group);
                is_idle.then(|| format!("{id} votes in {group} but does not serve it"))
            })
        })
    }

    fn wrong_placement(&self) -> Option<String> {
        let topology = self.cluster.topology;
        if let Some((node, record)) = topology.nodes.iter().find(|(node, record)| {
            let is_needed = self.lacks_nodes() && topology.replicas_on(**node).next().is_some();
            let should_be_gone = record.is_dead || record.intent == Intent::Leave;
            (should_be_gone && !is_needed) || !record.has_started || record.intent == Intent::Remove
        }) {
            return Some(format!("{node} still has the record {record:?}"));
        }
        let wrong_row = |(group, row)| Some(format!("{group} {}: {row:?}", self.wrong_row(group, row)?));
        let mut rows = topology.rows.iter().map(|(group, row)| (*group, row));
        topology
            .is_managed
            .then(|| self.wrong_meta().or_else(|| rows.find_map(wrong_row)).or_else(|| self.imbalance()))?
    }

    fn wrong_meta(&self) -> Option<String> {
        let (topology, members) = (self.cluster.topology, self.committed_members(GroupId::META));
        let voters: Vec<NodeId> = members.iter().filter(|member| member.is_voter).map(|member| member.node).collect();
        let expected = match topology.factor.unwrap_or(Factor::All) {
            Factor::All => usize::MAX,
            Factor::Five => 5,
            _ if self.serving_zones().values().flatten().count() >= 7 => 5,
            Factor::One | Factor::Three => 3,
        };
        if !members.iter().map(|member| member.node).eq(topology.nodes.keys().copied()) {
            return Some(format!("group 0 does not have one member per node: {members:?}"));
        }
        if self.cluster.routes.is_partitioned() && topology.rows.is_empty() {
            return Some("the topology has no rows".to_owned());
        }
        self.wrong_voters(&voters, expected).map(|wrong| format!("group 0 {wrong}: {members:?}"))
    }

    fn wrong_row(&self, group: GroupId, row: &Row) -> Option<&'static str> {
        let voters: Vec<NodeId> = row.voters().collect();
        let expected = self.cluster.topology.factor.and_then(Factor::count).unwrap_or(usize::MAX);
        if row.order().is_some() || voters.len() != row.members().len() {
            Some("is still moving")
        } else if self.committed_members(group) != row.members() {
            Some("has other members than its row")
        } else if self.cluster.leader(group).map(|leader| self.cluster.machines[leader].id) != Some(row.leader) {
            Some("is not led by its preferred leader")
        } else {
            self.wrong_voters(&voters, expected)
        }
    }

    /// A group needs `expected` voters, or all serving nodes if there are fewer, spread evenly over the zones.
    fn wrong_voters(&self, voters: &[NodeId], expected: usize) -> Option<&'static str> {
        let zones = self.serving_zones();
        // A replica is kept for its durability until a serving node can take it.
        let reserve_max = if self.lacks_nodes() { expected } else { 0 };
        let expected = expected.min(zones.values().map(Vec::len).sum());
        let share = expected.div_ceil(zones.len().max(1));
        let can_spread = zones.values().map(|nodes| nodes.len().min(share)).sum::<usize>() >= expected;
        let in_zone = |nodes: &Vec<NodeId>| nodes.iter().filter(|node| voters.contains(node)).count();
        let serving: usize = zones.values().map(in_zone).sum();
        if serving != voters.len() && voters.len() > reserve_max {
            Some("has a voter on a drained node")
        } else if serving != expected {
            Some("has the wrong number of voters")
        } else if can_spread && zones.values().any(|nodes| in_zone(nodes) > share) {
            Some("has too many voters in one zone")
        } else {
            None
        }
    }

    /// Within a zone any replica can move to any node, so the numbers of live ones must differ by at most one.
    fn imbalance(&self) -> Option<String> {
        self.serving_zones().into_values().find_map(|nodes| {
            let held = |node: &NodeId| {
                self.cluster.topology.live_rows().filter(|(_, row)| row.replica_on(*node).is_some()).count()
            };
            let counts: BTreeSet<usize> = nodes.iter().map(held).collect();
            (counts.last()? - counts.first()? > 1).then(|| format!("{nodes:?} have {counts:?} replicas"))
        })
    }

    /// The nodes that should hold replicas, by the zone that they were started with.
    fn serving_zones(&self) -> BTreeMap<String, Vec<NodeId>> {
        let mut zones: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
        for (node, _) in self
            .cluster
            .topology
            .nodes
            .iter()
            .filter(|(node, record)| record.intent == Intent::Serve && !self.cluster.machine(**node).is_destroyed())
        {
            zones.entry(self.cluster.config.zone(*node)).or_default().push(*node);
        }
        zones
    }

    fn committed_members(&self, group: GroupId) -> Vec<Replica> {
        self.replicas.committed(group).map_or_default(moves::replicas)
    }
}
