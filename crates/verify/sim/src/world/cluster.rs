//! The cluster as an observer sees it who knows every machine.
//!
//! Invariant: nothing changes through it. The checks and operators that decide by it change only their own state.

use std::sync::Arc;

use base::{Ballot, ClusterVersion, GroupId, NodeId};
use placement::Topology;
use placement::admin::Cluster;

use crate::agreement::AgreementChecker;
use crate::config::Config;
use crate::groups::ByGroup;
use crate::machine::{Machine, MachineStatus};
use crate::network::Network;
use crate::routes::Routes;

/// The parts of the world that describe the cluster, at one moment.
#[derive(Clone, Copy)]
pub(super) struct ClusterView<'a> {
    pub(super) config: &'a Config,
    pub(super) now: u64,
    pub(super) machines: &'a [Machine],
    pub(super) network: &'a Network,
    /// The newest topology that any node has applied.
    pub(super) topology: &'a Arc<Topology>,
    pub(super) routes: &'a Routes,
    pub(super) checkers: &'a ByGroup<AgreementChecker>,
}

/// The view of a world. It borrows only the fields above, so the other parts can change meanwhile.
macro_rules! cluster {
    ($world:expr) => {
        $crate::world::cluster::ClusterView {
            config: $world.config,
            now: $world.schedule.now(),
            machines: &$world.machines,
            network: &$world.network,
            topology: &$world.topology,
            routes: &$world.routes,
            checkers: &$world.checkers,
        }
    };
}
pub(super) use cluster;

impl<'a> ClusterView<'a> {
    pub(super) fn machine(self, node: NodeId) -> &'a Machine {
        &self.machines[node.0 as usize - 1]
    }

    /// The machines whose process is running, even if it is paused.
    pub(super) fn running(self) -> impl Iterator<Item = &'a Machine> {
        self.machines.iter().filter(|machine| machine.status == MachineStatus::Running)
    }

    /// The running machines that have a replica of a group.
    pub(super) fn holders(self, group: GroupId) -> impl Iterator<Item = &'a Machine> {
        self.running().filter(move |machine| machine.holds(group))
    }

    /// The holder with the highest applied index.
    pub(super) fn newest_holder(self, group: GroupId) -> Option<&'a Machine> {
        self.holders(group).max_by_key(|machine| machine.applied(group))
    }

    /// The index of a working machine that leads the group.
    pub(super) fn leader(self, group: GroupId) -> Option<usize> {
        self.machines.iter().position(|machine| {
            let process = machine.process.as_ref().filter(|_| machine.is_working(self.now) && machine.holds(group));
            process.is_some_and(|process| process.groups[group].led != Ballot::ZERO)
        })
    }

    /// The machines that would respond to a call from a node, including its own.
    pub(super) fn responding(self, to: NodeId) -> impl Iterator<Item = &'a Machine> {
        self.machines.iter().filter(move |it| it.is_working(self.now) && self.network.are_connected(&[to, it.id]))
    }

    /// The cluster as a running member sees it when it decides on an operator's command.
    pub(super) fn gather(self, member: &Machine) -> Option<Cluster> {
        let process = member.process.as_ref()?;
        let is_reported = process.groups[GroupId::META].state.cluster_version() >= ClusterVersion::REPORTED_DAMAGE;
        let report = |other: &Machine| {
            let mut report = other.process.as_ref()?.node.report();
            report.is_condition_unknown = !is_reported && !other.is_intact();
            Some((other.id, report))
        };
        Some(Cluster {
            topology: Topology::clone(self.topology),
            members: node::moves::replicas(process.node.replica(GroupId::META)?.membership()),
            promoting: Vec::new(),
            reports: self.responding(member.id).filter_map(report).collect(),
        })
    }

    /// All groups but the removed ones, whose replicas are deleted in any order.
    pub(super) fn groups(self) -> impl Iterator<Item = GroupId> {
        self.checkers.iter().map(|(group, _)| group).filter(move |group| !self.topology.is_removed(*group))
    }
}
