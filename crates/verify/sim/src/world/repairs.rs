//! Damages replicas, which their nodes then repair from the others (decision 0052).
//!
//! A damaged replica still applies and serves, but cannot send a snapshot. Any number of replicas may be damaged. What
//! has not been repaired by the healing disappears then, as if the operator had recovered it.
//!
//! Invariant: a node gives up a replica only if another voter has an intact and current one.

use std::collections::BTreeSet;

use base::{ClusterVersion, GroupId, NodeId};
use node::AppliedIndexes;

use super::World;
use crate::counters::Counter;
use crate::fault::FaultKind;
use crate::machine::{DamagedState, Machine};
use crate::random::percent;

impl World<'_> {
    /// Damage that takes the marks is in the whole engine. Other damage is in some of the replicas.
    pub(super) fn damage_state(&mut self, node: NodeId, keeps_marks: bool, down_us: u64) {
        let index = self.index_of(node);
        let mut groups: BTreeSet<GroupId> = self.machines[index].groups().collect();
        if keeps_marks && groups.len() > 1 {
            let last = groups.pop_last();
            groups.retain(|_| percent(&mut self.random.crash, 30));
            groups.extend(last.filter(|_| groups.is_empty() || percent(&mut self.random.crash, 30)));
        }
        let damaged =
            self.machines[index].damaged.get_or_insert(DamagedState { groups: BTreeSet::new(), keeps_marks, down_us });
        damaged.groups.extend(groups);
        damaged.keeps_marks &= keeps_marks;
        self.faults.had_effect(FaultKind::DamageState);
    }

    /// Restarts the nodes that may give up their damaged replicas.
    pub(super) fn begin_repairs(&mut self) {
        for index in 0..self.machines.len() {
            let may_repair = self.may_repair(&self.machines[index]);
            let Some(damaged) = self.machines[index].damaged.take_if(|_| may_repair) else { continue };
            self.crash(index, false, Some(damaged.down_us));
            self.machines[index].set_state_aside(&damaged).expect("the engine in memory does not fail");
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
        let (Some(process), Some(damaged)) = (&machine.process, &machine.damaged) else { return false };
        let victims = self.plan.victims();
        let others = self.machines.iter().filter(|other| other.id != machine.id && !victims.contains(&other.id));
        let vouched = |other: &Machine| (other.id, applied(other, |it| !other.is_damaged(it) && !other.lacks(it)));
        let vouched = others.filter(|other| other.process.is_some()).map(vouched).collect();
        let voters = |group| {
            let members = process.node.replica(group).map(kernel::Replica::membership);
            members.iter().flat_map(|it| it.voters.iter().filter_map(|voter| it.nodes.get(voter).copied())).collect()
        };
        let own = applied(machine, |group| !damaged.keeps_marks || damaged.groups.contains(&group));
        process.groups[GroupId::META].state.cluster_version() >= ClusterVersion::BASELINE
            && !machine.injected.wiped
            && node::last_copy(&own, &vouched, voters).is_none()
    }
}

fn applied(machine: &Machine, is_wanted: impl Fn(GroupId) -> bool) -> AppliedIndexes {
    let index = |group| mvcc::mark(&*machine.view(group)).and_then(node::applied_index);
    let groups = machine.groups().filter(|group| is_wanted(*group));
    groups.map(|group| (group, index(group).expect("the engine in memory does not fail"))).collect()
}
