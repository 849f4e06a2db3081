//! Damages replicas, which their nodes then repair from the others (decision 0052).
//!
//! Any number of replicas may be damaged at any time. A damaged replica cannot send a snapshot, and may be unable to
//! apply. After the healing, the operator recovers only the damage that no other node can repair.

use std::collections::{BTreeMap, BTreeSet};

use base::{ClusterVersion, GroupId, NodeId};
use node::{AppliedIndexes, CommittedCommand, Response, Uncertainty};

use super::World;
use super::cluster::cluster;
use crate::counters::Counter;
use crate::fault::{Damage, FaultKind};
use crate::machine::{ALL_ROWS, Machine, MachineStatus, Rows};
use crate::members::is_quorum;
use crate::random::percent;
use crate::report::FailureKind;

/// In one of this many seeds, the disks need the space of the data that is set aside for the snapshots.
const SEEDS_PER_SMALL_DISK: u64 = 3;
/// How long a node is down for an offline recovery.
const RECOVERY_US: u64 = 50_000;

impl World<'_> {
    pub(super) fn damage_state(&mut self, node: NodeId, damage: Damage, down_us: u64) {
        let index = self.index_of(node);
        let machine = &self.machines[index];
        let Some(process) = machine.process.as_ref().filter(|_| !machine.injected.wiped) else { return };
        // Only a member with peers sets anything aside.
        let may_set_aside = process.groups[GroupId::META].state.cluster_version() >= ClusterVersion::BASELINE
            && machine.directory.members.len() > 1;
        let mut groups: BTreeSet<GroupId> = machine.groups().collect();
        if damage != Damage::Engine && groups.len() > 1 {
            let last = groups.pop_last();
            groups.retain(|_| percent(&mut self.random.crash, 30));
            groups.extend(last.filter(|_| groups.is_empty() || percent(&mut self.random.crash, 30)));
        }
        let part = |group| (group, 1 << self.random.crash.below(ALL_ROWS.count_ones().into()));
        let lost: BTreeMap<GroupId, Rows> = groups.into_iter().map(part).collect();
        self.faults.had_effect(FaultKind::DamageState);
        self.copies.on_damage(lost.keys().copied(), self.schedule.now());
        if damage != Damage::Rows && may_set_aside {
            self.crash(index, false, Some(down_us));
            let set_aside = self.machines[index].set_state_aside(&lost, damage == Damage::Replicas);
            return set_aside.expect("the engine in memory does not fail");
        }
        let machine = &mut self.machines[index];
        for (group, lost) in lost {
            if !machine.lacks(group) {
                let damaged = machine.damaged.entry(group).or_default();
                damaged.lost |= lost;
                damaged.is_blocking |= percent(&mut self.random.crash, 25);
            }
        }
        self.measure_usage(index);
    }

    /// Takes the commands of a group that cannot apply them. Only a snapshot or a restart ends that.
    pub(super) fn maybe_block(&mut self, machine: usize, group: GroupId, commands: &[CommittedCommand]) -> bool {
        let state = &mut self.machines[machine];
        let is_blocking = state.damaged.get(&group).is_some_and(|damaged| damaged.is_blocking);
        if let Some(process) = state.process.as_mut().filter(|_| is_blocking) {
            process.blocked.entry(group).or_default().extend(commands.iter().filter_map(|command| command.reply));
        }
        is_blocking
    }

    /// Responds to the clients of blocked commands, because a snapshot or a deletion replaces those.
    pub(super) fn abandon_blocked(&mut self, machine: usize, group: GroupId) {
        let tickets = self.machines[machine].process.as_mut().and_then(|process| process.blocked.remove(&group));
        for ticket in tickets.into_iter().flatten() {
            self.reply(machine, ticket, &Response::Unknown(Uncertainty::LeaderFailed));
        }
    }

    /// Notes that all replicas of a node have their state again.
    pub(super) fn maybe_end_repair(&mut self, machine: usize) {
        let state = &mut self.machines[machine];
        let is_whole = state.process.as_ref().is_some_and(|it| it.node.groups_without_state().next().is_none());
        if is_whole && state.salvage.take().is_some() {
            self.counters.count(Counter::Repairs);
        }
    }

    /// The periodic work of the hosts and of the operator, and the check of what it has left.
    pub(super) fn follow_repairs(&mut self) {
        for index in 0..self.machines.len() {
            self.maybe_delete_set_aside(index);
        }
        let is_changing = self.operator.is_changing();
        let checked = self.copies.check(cluster!(self), is_changing);
        self.check(FailureKind::Copies, checked);
        if !self.healed || self.machines.iter().any(|machine| machine.status == MachineStatus::Down) {
            return;
        }
        let is_stranded = |machine: &&Machine| {
            let mut impaired = machine.groups().filter(|group| machine.is_damaged(*group) || machine.lacks(*group));
            impaired.any(|group| !self.can_repair(machine, group))
        };
        let stranded: Vec<NodeId> = cluster!(self).running().filter(is_stranded).map(|machine| machine.id).collect();
        for node in stranded {
            let (index, now) = (self.index_of(node), self.now());
            self.trace.note(now, 48, || format!("{node} is recovered offline"));
            self.counters.count(Counter::OfflineRecoveries);
            self.crash(index, false, Some(RECOVERY_US));
            self.machines[index].recover_offline().expect("the engine in memory does not fail");
        }
    }

    /// Whether a group has a majority, and an intact voter that the logs of the others can bring up to date.
    fn can_repair(&self, machine: &Machine, group: GroupId) -> bool {
        let Some(checker) = self.checkers.get(group) else { return false };
        let replicas = || {
            let holders = cluster!(self).holders(group).filter(|holder| !holder.injected.wiped);
            holders.filter_map(|holder| Some((holder, holder.process.as_ref()?.node.replica(group)?)))
        };
        let base = replicas().map(|(_, replica)| replica.base_index()).max().unwrap_or_default();
        let is_voter = |id| checker.memberships.current().all(|members| members.voters.contains(&id));
        let is_source = |(holder, replica): (&Machine, &kernel::Replica)| {
            // A voter that lacks its own promotion does not campaign.
            let votes = is_voter(replica.replica_id()) && replica.membership().is_voter(replica.replica_id());
            votes && holder.intact_rows(group) == ALL_ROWS && replica.commit_index() >= base
        };
        let runs = |id| replicas().any(|(_, replica)| replica.replica_id() == id);
        !machine.injected.removed
            && checker.memberships.current().all(|members| is_quorum(members, runs))
            && replicas().any(is_source)
    }

    /// Decides like a member, which sees the nodes that it can reach.
    fn maybe_delete_set_aside(&mut self, index: usize) {
        let (machine, now) = (&self.machines[index], self.now());
        let Some(process) = machine.process.as_ref().filter(|_| machine.is_working(now)) else { return };
        let kept = machine.set_aside.iter().filter(|(_, data)| !data.is_deleted);
        let kept: AppliedIndexes = kept.map(|(group, data)| (*group, data.applied)).collect();
        if kept.is_empty() || machine.is_repairing() && !self.config.seed.is_multiple_of(SEEDS_PER_SMALL_DISK) {
            return;
        }
        let copies: Vec<AppliedIndexes> = cluster!(self).responding(machine.id).map(usable_voters).collect();
        if !node::last_copies(&kept, &process.topology, &copies).is_empty() {
            return;
        }
        let before = self.copies.intact_rows(cluster!(self));
        for data in self.machines[index].set_aside.values_mut() {
            data.intact = 0;
            data.is_deleted = true;
        }
        if let Some((group, _)) = self.copies.intact_rows(cluster!(self)).iter().find(|(it, rows)| before[it] != **rows)
        {
            let node = self.machines[index].id;
            self.fail(FailureKind::Copies, format!("{node} deletes the last copy of some rows of {group}"));
        }
    }
}

fn usable_voters(machine: &Machine) -> AppliedIndexes {
    let votes = |group| {
        let replica = machine.process.as_ref().and_then(|process| process.node.replica(group));
        replica.is_some_and(|replica| replica.membership().is_voter(replica.replica_id()))
    };
    let usable = machine.groups().filter(|group| votes(*group) && machine.intact_rows(*group) == ALL_ROWS);
    usable.map(|group| (group, machine.applied(group))).collect()
}
