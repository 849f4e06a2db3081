//! Damages the state of a node, which then repairs it from the others (decision 0052).
//!
//! Invariant: a node gives up its state only if each of its groups has another voter with an intact and current one,
//! and it serves no data until all its replicas have their state again.

use base::{ClusterVersion, GroupId, NodeId};
use node::AppliedIndexes;

use super::World;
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

    /// Decides like a member, but does not rely on a node that the plan will destroy.
    fn may_repair(&self, machine: &Machine) -> bool {
        let Some(process) = &machine.process else { return false };
        let victims = self.plan.victims();
        let others = self.machines.iter().filter(|other| other.id != machine.id && !victims.contains(&other.id));
        let intact = others.filter(|other| other.process.is_some() && !other.is_repairing());
        let intact = intact.map(|other| (other.id, applied(other))).collect();
        let voters = |group| {
            let members = process.node.replica(group).map(kernel::Replica::membership);
            members.iter().flat_map(|it| it.voters.iter().filter_map(|voter| it.nodes.get(voter).copied())).collect()
        };
        process.groups[GroupId::META].state.cluster_version() >= ClusterVersion::REPAIRS
            && !machine.injected.wiped
            && node::last_copy(&applied(machine), &intact, voters).is_none()
    }
}

fn applied(machine: &Machine) -> AppliedIndexes {
    let index = |group| mvcc::mark(&*machine.view(group)).and_then(node::applied_index);
    machine.groups().map(|group| (group, index(group).expect("the engine in memory does not fail"))).collect()
}
