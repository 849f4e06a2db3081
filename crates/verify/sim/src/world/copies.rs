//! Checks that rows are lost only if no intact copy of them has survived the faults.
//!
//! Invariant: the cluster itself never gives up the last copy of a row, by a repair, a removal or a recovery. It is
//! excused only if it cannot have known, because a fault struck shortly before its decision or after it.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, NodeId};
use node::moves::ReplicaChange;
use placement::{Role, Row};

use super::cluster::ClusterView;
use crate::machine::{Machine, MachineStatus, PendingChange, Rows};

/// How long after a fault a decision may still rest on older reports.
const REPORT_DELAY_US: u64 = 3_000_000;

/// The history of one group.
#[derive(Clone, Copy, Debug)]
struct History {
    /// The rows that had a copy at the last check.
    intact: Rows,
    /// The last time at which no change of its members was in progress.
    settled_at: u64,
}

/// The copies of the groups, from the first damage on.
#[derive(Default, Debug)]
pub(super) struct Copies {
    groups: BTreeMap<GroupId, History>,
    /// When a fault last destroyed rows of each group.
    struck_at: BTreeMap<GroupId, u64>,
    destroyed: BTreeSet<NodeId>,
}

impl Copies {
    pub(super) fn on_damage(&mut self, groups: impl Iterator<Item = GroupId>, now: u64) {
        self.struck_at.extend(groups.map(|group| (group, now)));
    }

    /// The rows of each damaged group that its members have, or that a member has set aside.
    pub(super) fn intact_rows(&self, cluster: ClusterView<'_>) -> BTreeMap<GroupId, Rows> {
        let is_needed = |group: &GroupId| *group == GroupId::META || cluster.topology.role(*group) == Role::Live;
        let rows = |group| {
            let members = cluster.machines.iter().filter(|it| !is_destroyed(it) && it.status != MachineStatus::Removed);
            (group, members.fold(0, |rows, machine| rows | rows_on(cluster, machine, group)))
        };
        self.struck_at.keys().copied().filter(is_needed).map(rows).collect()
    }

    /// `is_changing` is whether the operator of an unmanaged cluster is changing its members.
    pub(super) fn check(&mut self, cluster: ClusterView<'_>, is_changing: bool) -> Result<(), String> {
        for machine in cluster.machines {
            if is_destroyed(machine) && self.destroyed.insert(machine.id) {
                self.struck_at.values_mut().for_each(|at| *at = cluster.now);
            }
            if let Some(group) = machine.groups().find(|group| !machine.is_repairing() && machine.lacks(*group)) {
                return Err(format!("{} has given up its replica of {group}, which it could load", machine.id));
            }
        }
        for (group, intact) in self.intact_rows(cluster) {
            // Its rows are compared with the earlier ones when it is open again.
            if is_closed_for_recovery(cluster, group) {
                continue;
            }
            let history = self.groups.entry(group).or_insert(History { intact, settled_at: 0 });
            let is_excused = self.struck_at[&group] + REPORT_DELAY_US >= history.settled_at;
            if history.intact & !intact != 0 && !is_excused {
                return Err(format!("the last copy of some rows of {group} was given up"));
            }
            history.intact = intact;
            if !is_changing && is_settled(cluster, group) {
                history.settled_at = cluster.now;
            }
        }
        Ok(())
    }
}

fn is_destroyed(machine: &Machine) -> bool {
    machine.is_destroyed() || machine.injected.wiped
}

/// A replica that its group has removed is about to be deleted, so it is no copy.
fn rows_on(cluster: ClusterView<'_>, machine: &Machine, group: GroupId) -> Rows {
    let memberships = || cluster.checkers.get(group).into_iter().flat_map(|checker| checker.memberships.current());
    // A recovery replaces the ID of its survivor in several steps.
    let recovery = cluster.topology.rows.get(&group).and_then(Row::recovery);
    let is_survivor = |id| recovery.is_some_and(|recovery| recovery.survivor == Some(id));
    let is_voter = |id| is_survivor(id) || memberships().any(|members| members.is_voter(id));
    let is_voter = machine.replica_id(group).is_some_and(is_voter);
    let set_aside = machine.set_aside.get(&group).map_or(0, |data| data.intact);
    if is_voter { set_aside | machine.intact_rows(group) } else { set_aside }
}

/// Whether the survivor of a recovery has closed its replica in order to found the group again from it.
fn is_closed_for_recovery(cluster: ClusterView<'_>, group: GroupId) -> bool {
    let Some(row) = cluster.topology.rows.get(&group).filter(|row| row.recovery().is_some()) else { return false };
    let is_recovery = |pending: &PendingChange| matches!(pending.change, ReplicaChange::Recover { .. });
    let mut survivors = cluster.machines.iter().filter(|it| row.replica_on(it.id).is_some() && !is_destroyed(it));
    survivors.any(|it| {
        !it.holds(group) && it.process.as_ref().is_none_or(|it| it.changes.get(&group).is_some_and(is_recovery))
    })
}

fn is_settled(cluster: ClusterView<'_>, group: GroupId) -> bool {
    let has_order = cluster.topology.rows.get(&group).is_some_and(|row| row.order().is_some());
    let memberships: Vec<_> = cluster.checkers.get(group).iter().flat_map(|it| it.memberships.current()).collect();
    !has_order && matches!(memberships[..], [members] if !members.is_joint())
}
