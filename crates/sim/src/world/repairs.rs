//! Damages the state of a node, which then repairs it from the others (decision 0052).
//!
//! Invariant: as in the server, a node gives up its state only if each of its groups has another voter with an intact
//! one, and it serves no data until all its replicas have their state again.

use base::{ClusterVersion, GroupId, NodeId};

use super::World;
use super::cluster::cluster;
use crate::counters::Counter;
use crate::fault::FaultKind;
use crate::machine::Machine;

impl World<'_> {
    pub(super) fn damage_state(&mut self, node: NodeId, keeps_marks: bool, down_us: u64) {
        let index = self.index_of(node);
        if self.may_repair(&self.machines[index]) {
            self.faults.had_effect(FaultKind::DamageState);
            self.crash(index, false, Some(down_us));
            let result = self.machines[index].set_state_aside(keeps_marks);
            result.expect("the engine in memory does not fail");
        }
    }

    /// Ends the repair of a node whose replicas all have their state.
    pub(super) fn maybe_end_repair(&mut self, machine: usize) {
        let state = &mut self.machines[machine];
        let is_whole = state.process.as_ref().is_some_and(|it| it.node.groups_without_state().next().is_none());
        if is_whole && state.salvage.take().is_some() {
            self.counters.count(Counter::Repairs);
        }
    }

    /// The copy that a repair relies on must not be on a node that the plan destroys.
    fn may_repair(&self, machine: &Machine) -> bool {
        let Some(process) = &machine.process else { return false };
        let (cluster, victims) = (cluster!(self), self.plan.victims());
        let is_intact = |node: &NodeId| {
            let other = cluster.machine(*node);
            *node != machine.id && !victims.contains(node) && other.process.is_some() && !other.is_repairing()
        };
        let has_copy = |group: GroupId| {
            let Some(members) = process.node.replica(group).map(kernel::Replica::membership) else { return false };
            members.voters.iter().filter_map(|voter| members.nodes.get(voter)).any(is_intact)
        };
        process.groups[GroupId::META].state.cluster_version() >= ClusterVersion::REPAIRS
            && !machine.injected.wiped
            && machine.groups().all(has_copy)
    }
}
