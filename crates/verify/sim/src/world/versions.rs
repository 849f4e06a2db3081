//! The releases that the members run during a rolling upgrade, and the checks of cluster versions.
//!
//! An upgrade begins with the previous release on all members. Once the cluster is in use, each restart installs the
//! current release, or may roll it back until a leader has proposed the latest version.
//!
//! Invariant: a leader appends no command below the baseline, and raises a used cluster to the latest version only if
//! every member has recently run the current release.

use std::collections::BTreeMap;

use base::{ClusterVersion, GroupId, NodeId, Prng};
use bytes::Bytes;
use kernel::Record;
use mvcc::Command;
use node::{Effect, Event};

use super::World;
use super::cluster::cluster;
use super::expiry::commands;
use crate::counters::Counter;
use crate::machine::Machine;
use crate::random::{percent, stream};
use crate::report::FailureKind;
use crate::stored_logs::StoredLogs;

/// The share of restarts that roll a member back, while that is possible.
const ROLLBACK_PERCENT: u64 = 40;
/// For this long, a leader with the slowest clock may rely on the announcements of a process that has exited.
const ANNOUNCEMENT_US: u64 = 6_100_000;
/// The downtime of a member that is upgraded again, because its rollback came too late.
const REINSTALL_US: u64 = 100_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// All members run the previous release, and the cluster is not in use yet.
    Founding,
    Rolling,
    /// Every process starts with the current release.
    Final,
}

/// The operator who installs the releases.
pub(super) struct Upgrade {
    stage: Stage,
    random: Prng,
    /// When each node's last process of the current release has exited.
    exited_at: BTreeMap<NodeId, u64>,
    /// Whether group 0 has reached the latest version on any node.
    is_raised: bool,
}

impl Upgrade {
    pub(super) fn new(seed: u64, is_upgrade: bool) -> Self {
        let stage = if is_upgrade { Stage::Founding } else { Stage::Final };
        Self { stage, random: stream(seed, 113), exited_at: BTreeMap::new(), is_raised: false }
    }

    pub(super) fn on_exit(&mut self, machine: &Machine, now: u64) {
        if machine.release == ClusterVersion::LATEST {
            self.exited_at.insert(machine.id, now);
        }
    }

    /// Whether a leader may still have a valid announcement of the current release from a machine.
    fn may_count(&self, machine: &Machine, leader: &Machine, now: u64) -> bool {
        // A leader that was paused reads its messages late.
        let is_recent = |exited_at: &u64| now <= leader.paused_until.max(*exited_at) + ANNOUNCEMENT_US;
        runs_latest(machine) || self.exited_at.get(&machine.id).is_some_and(is_recent)
    }
}

impl World<'_> {
    /// Chooses the release for the next process of a machine.
    pub(super) fn install_release(&mut self, machine: usize) {
        let state = &mut self.machines[machine];
        let is_founder = state.id.0 <= self.config.nodes;
        let may_roll_back = state.release == ClusterVersion::LATEST && is_founder && !self.healed;
        state.release = match self.upgrade.stage {
            Stage::Founding => ClusterVersion::PREVIOUS,
            Stage::Rolling if may_roll_back && percent(&mut self.upgrade.random, ROLLBACK_PERCENT) => {
                self.counters.count(Counter::Rollbacks);
                ClusterVersion::PREVIOUS
            }
            Stage::Rolling | Stage::Final => ClusterVersion::LATEST,
        };
    }

    /// Checks the commands that a node has proposed in a turn, before any of them leaves it.
    pub(super) fn check_proposals(&mut self, machine: usize, effects: &[Effect]) {
        for effect in effects {
            let Effect::Persist(_, batch) = effect else { continue };
            for (group, records) in batch {
                self.check_proposals_in(machine, *group, records);
            }
        }
    }

    fn check_proposals_in(&mut self, machine: usize, group: GroupId, records: &[Record]) {
        let Machine { id: node, process: Some(process), .. } = &self.machines[machine] else { return };
        let (Some(running), Some(replica)) = (process.groups.get(group), process.node.replica(group)) else { return };
        let (node, ballot) = (*node, replica.ballot());
        let version = running.state.cluster_version();
        if version == ClusterVersion::LATEST || ballot.node != node {
            return;
        }
        for entry in commands(records).filter(|entry| entry.origin == ballot) {
            match raised_to(&entry.payload) {
                Some(ClusterVersion::LATEST) if group == GroupId::META => self.check_raise(machine, version),
                None if version < ClusterVersion::BASELINE => {
                    let detail = format!("{node} appends {} to {group} at cluster version {version}", entry.index);
                    self.fail(FailureKind::Agreement, detail);
                }
                Some(_) | None => {}
            }
        }
    }

    /// The leader of group 0 proposes the latest version, and has applied `from`.
    fn check_raise(&mut self, machine: usize, from: ClusterVersion) {
        if from == ClusterVersion::FIRST && self.upgrade.stage == Stage::Final {
            // A majority is enough for a new cluster.
            return;
        }
        let (leader, now) = (&self.machines[machine], self.now());
        let may_count = |member: &Machine| self.upgrade.may_count(member, leader, now);
        let is_absent = |node: &NodeId| !may_count(&self.machines[self.index_of(*node)]);
        let absent = members(leader, GroupId::META).find(is_absent);
        if let Some(absent) = absent {
            let detail = format!("{} raises the cluster version, but {absent} does not run its release", leader.id);
            return self.fail(FailureKind::Agreement, detail);
        }
        // The server refuses a member that was rolled back while its announcement was still valid.
        let is_late = |member: &&Machine| !runs_latest(member) && may_count(member);
        let late: Vec<NodeId> = cluster!(self).running().filter(is_late).map(|member| member.id).collect();
        self.upgrade.stage = Stage::Final;
        for node in late {
            self.counters.count(Counter::LateRollbacks);
            self.crash(self.index_of(node), false, Some(REINSTALL_US));
        }
    }

    /// Checks that a member supports the cluster version that it has reached.
    pub(super) fn reach_cluster_version(&mut self, machine: usize, group: GroupId, version: ClusterVersion) {
        self.counters.count(Counter::VersionsReached);
        let Machine { id: node, release, .. } = self.machines[machine];
        if version > release {
            let detail = format!("{node} reaches cluster version {version}, but supports {release}");
            return self.fail(FailureKind::Agreement, detail);
        }
        if group == GroupId::META {
            if self.upgrade.stage == Stage::Founding && version >= ClusterVersion::BASELINE {
                self.upgrade.stage = Stage::Rolling;
            }
            if version == ClusterVersion::LATEST && !self.upgrade.is_raised {
                self.upgrade.is_raised = true;
                self.counters.count(Counter::ClustersRaised);
            }
        }
        self.notify_lazily(machine, Event::ClusterVersionReached { group, version });
    }

    /// Describes a group that is below the latest version although no member holds it back, if there is one.
    pub(super) fn unraised_group(&self) -> Option<String> {
        for machine in cluster!(self).running().filter(|machine| !self.operator.is_orphaned(machine)) {
            for (group, running) in machine.process.as_ref()?.groups.iter() {
                let version = running.state.cluster_version();
                let mut all = members(machine, GroupId::META).chain(members(machine, group));
                if version < ClusterVersion::LATEST && all.all(|node| runs_latest(&self.machines[self.index_of(node)]))
                {
                    return Some(format!("{group} at {} stays at cluster version {version}", machine.id));
                }
            }
        }
        None
    }
}

/// Checks a command that a group applies at this version.
pub(super) fn check_applied(payload: &Bytes, version: ClusterVersion, stored: &StoredLogs) -> Result<(), String> {
    if version < ClusterVersion::BASELINE && raised_to(payload).is_none() && !stored.contains(payload) {
        return Err(format!("a new command is applied at cluster version {version}: {payload:?}"));
    }
    Ok(())
}

fn raised_to(payload: &Bytes) -> Option<ClusterVersion> {
    match Command::decode(payload.clone()) {
        Ok(Command::ClusterVersion(version)) => Some(version),
        _ => None,
    }
}

fn runs_latest(machine: &Machine) -> bool {
    machine.process.is_some() && machine.release == ClusterVersion::LATEST
}

/// The members of a group, as a machine knows them.
fn members(machine: &Machine, group: GroupId) -> impl Iterator<Item = NodeId> {
    let replica = machine.process.as_ref().and_then(|process| process.node.replica(group));
    replica.into_iter().flat_map(|replica| replica.membership().nodes.values().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_raise_may_be_applied_below_the_baseline() {
        let put = Command::Put(mvcc::Put::default()).encode();
        let raise = Command::ClusterVersion(ClusterVersion::BASELINE).encode();
        let check = |payload, version| check_applied(payload, version, &StoredLogs::default());
        assert_eq!(check(&raise, ClusterVersion::FIRST), Ok(()));
        assert_eq!(check(&put, ClusterVersion::BASELINE), Ok(()));
        assert!(check(&put, ClusterVersion(ClusterVersion::BASELINE.0 - 1)).is_err());
    }
}
