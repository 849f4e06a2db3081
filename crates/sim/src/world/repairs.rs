//! Damages the state of a node, which then repairs it from the others (decision 0052).
//!
//! Invariant: a node gives up its state only if all other voters of its groups have an intact one, and it serves no
//! data until all its replicas have their state again.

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

    /// A repair may not finish after a second failure in a group, so the plan must not destroy another of its voters.
    fn may_repair(&self, machine: &Machine) -> bool {
        let Some(process) = &machine.process else { return false };
        let (cluster, victims) = (cluster!(self), self.plan.victims());
        let is_intact = |node: &NodeId| {
            let other = cluster.machine(*node);
            !victims.contains(node) && other.process.is_some() && !other.is_repairing()
        };
        let has_copy = |group: GroupId| {
            let Some(members) = process.node.replica(group).map(kernel::Replica::membership) else { return false };
            let voters = members.voters.iter().filter_map(|voter| members.nodes.get(voter));
            let mut others = voters.filter(|node| **node != machine.id).peekable();
            others.peek().is_some() && others.all(is_intact)
        };
        process.groups[GroupId::META].state.cluster_version() >= ClusterVersion::REPAIRS
            && !machine.injected.wiped
            && machine.groups().all(has_copy)
    }
}
