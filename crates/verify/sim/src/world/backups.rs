//! Decides when snapshots are saved during a run. `crate::backup` restores and checks them.
//!
//! Invariant: saving draws no random numbers and changes no machine, so it does not affect the run.

use std::sync::Arc;

use base::{Fault, GroupId, Revision};
use mvcc::{Joined, State, View};
use placement::{Partitioning, Table};
use procedures::backup::Backup;

use super::{START_US, World, remote_backup};
use crate::backup::check;
use crate::counters::Counter;
use crate::machine::Machine;
use crate::report::FailureKind;

/// The least time between two snapshots that are saved for the same reason.
const INTERVAL_US: u64 = 4_000_000;

/// Why a snapshot is saved.
#[derive(Clone, Copy)]
enum Reason {
    /// A read barrier has passed for all partitions, and some have writes after its revision.
    LaterWrites,
    /// Like `LaterWrites`, and some of those writes follow an open transaction.
    OpenTransaction,
    /// A member saves its local state, without a read barrier.
    Alone,
    /// A member merges the pages of holders.
    Remote,
    /// Like `Remote`, and a holder has writes that follow an open transaction.
    RemoteInTransaction,
}

/// When a snapshot was last saved for each [`Reason`].
#[derive(Default)]
pub(super) struct Backups([Option<u64>; 5]);

impl Backups {
    fn take_turn(&mut self, reason: Reason, now: u64) -> bool {
        let last = &mut self.0[reason as usize];
        let is_due = last.is_none_or(|last| now >= last + INTERVAL_US);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

impl World<'_> {
    /// A read barrier has passed for `groups`: if these are all partitions, a snapshot can be saved as the server does.
    pub(super) fn maybe_back_up_at(&mut self, machine: usize, groups: &[GroupId], revision: Revision) {
        if groups.len() < self.machines[machine].routes().partitions().count() {
            return;
        }
        let Some(process) = &self.machines[machine].process else { return };
        let states = groups.iter().map(|group| process.groups[*group].state.state());
        let Some(ahead) = states.filter(|state| state.newest() > revision).map(|state| state.ahead).max() else {
            return;
        };
        let (reason, now) = (if ahead > 0 { Reason::OpenTransaction } else { Reason::LaterWrites }, self.now());
        if self.backups.take_turn(reason, now)
            && let Some(saved) = self.stores_at(machine, groups, revision)
            && let Some(expected) = self.stores_at(machine, groups, revision)
        {
            if ahead > 0 {
                self.counters.count(Counter::BackupsInTransactions);
            }
            let result = self.back_up(machine, Some(saved), &expected);
            self.check(FailureKind::Backup, result);
        }
    }

    /// The members take turns saving a snapshot without a read barrier.
    pub(super) fn maybe_back_up_alone(&mut self) {
        let now = self.now();
        let machine = (now / INTERVAL_US) as usize % self.machines.len();
        if now < START_US + INTERVAL_US || !self.is_serving(machine) {
            return;
        }
        if self.machines[machine].has_remote_calls(self.config) && self.machines[machine].is_partitioned() {
            self.maybe_back_up_remotely(machine);
        }
        self.maybe_back_up_local_state(machine);
    }

    /// Saves as a member does with one partition or without a leader. A member that lacks a partition refuses.
    fn maybe_back_up_local_state(&mut self, machine: usize) {
        let (partitions, now): (Vec<_>, _) = (self.machines[machine].routes().partitions().collect(), self.now());
        let has_all = partitions.iter().all(|partition| self.machines[machine].is_readable(*partition));
        // Without its successors, the keys of a retired partition cannot be saved.
        let is_retired =
            |group: &GroupId| mvcc::state(&*self.machines[machine].view(*group)).is_ok_and(|state| state.is_retired());
        if !has_all || partitions.iter().any(is_retired) || !self.backups.take_turn(Reason::Alone, now) {
            return;
        }
        let result = if self.machines[machine].is_partitioned() {
            let stores = self.machines[machine].stores();
            let Some(topology) = self.machines[machine].process.as_ref().map(|it| Arc::clone(&it.topology)) else {
                return;
            };
            let salvage = || stores.salvaged(&partitions, &topology).map_err(|fault| fault.to_string());
            salvage().and_then(|saved| self.back_up(machine, Some(saved), &salvage()?))
        } else {
            let expected = mvcc::without_split(self.machines[machine].view(GroupId::META));
            expected.map_err(|error| error.to_string()).and_then(|expected| self.back_up(machine, None, &*expected))
        };
        self.check(FailureKind::Backup, result);
    }

    /// Saves through holders, at the newest revision up to which some replica of each partition is complete.
    fn maybe_back_up_remotely(&mut self, machine: usize) {
        let (partitions, now): (Vec<_>, _) = (self.machines[machine].routes().partitions().collect(), self.now());
        let newest = |group: &GroupId| self.holders(*group).map(|holder| complete_to(holder, *group)).max();
        let revision = partitions.iter().map(newest).min().flatten();
        let Some(revision) = revision.filter(|revision| *revision > State::FRESH.revision) else { return };
        let (mut usable, mut is_in_transaction) = (Vec::new(), false);
        for &group in &partitions {
            let mut holders = Vec::new();
            for holder in self.holders(group).filter(|holder| complete_to(holder, group) >= revision) {
                let state = holder.process.as_ref().expect("holders are running").groups[group].state.state();
                if state.compacted <= revision && !state.is_sealed() {
                    is_in_transaction |= state.ahead > 0;
                    holders.push(holder.id);
                }
            }
            if holders.is_empty() {
                return;
            }
            usable.push((group, holders));
        }
        let reason = if is_in_transaction { Reason::RemoteInTransaction } else { Reason::Remote };
        if !self.backups.take_turn(reason, now) {
            return;
        }
        self.counters.count(Counter::RemoteBackups);
        self.counters.add(Counter::AbsentBackups, u64::from(!self.machines[machine].holds_all(&partitions)));
        self.counters.add(Counter::BackupsInTransactions, u64::from(is_in_transaction));
        let result = self.back_up_remotely(machine, &usable.into_iter().collect(), revision);
        self.check(FailureKind::Backup, result);
    }

    fn back_up_remotely(&mut self, machine: usize, usable: &Table, revision: Revision) -> Result<(), String> {
        let replica = |group| self.machines[self.index_of(usable.holders(group)[0])].view(group);
        let expected = Joined::new(usable.partitions().map(replica).collect(), revision);
        let expected = expected.map_err(|error| format!("partitions cannot be joined: {error}"))?;
        let cluster = remote_backup::Cluster::new(self.machines.iter(), usable, revision);
        let rows = cluster.save(self.machines[machine].id, &self.founded(), self.plan.shape.window);
        self.check_snapshot(machine, rows, &expected)
    }

    fn back_up(&mut self, machine: usize, partitions: Option<Joined>, expected: &dyn View) -> Result<(), String> {
        let cluster = self.machines[machine].view(GroupId::META);
        let backup = Backup::new(cluster, partitions, &self.founded(), self.plan.shape.window);
        self.check_snapshot(machine, backup.map(|backup| backup.rows), expected)
    }

    fn check_snapshot(
        &mut self,
        machine: usize,
        rows: Result<Box<dyn View>, Fault>,
        expected: &dyn View,
    ) -> Result<(), String> {
        self.counters.count(Counter::Backups);
        let machine = &self.machines[machine];
        let routing = machine.stores().routing();
        let checked = rows.and_then(|rows| check(rows, routing?.map(), expected));
        checked.map_err(|fault: Fault| format!("a snapshot of {}: {fault}", machine.id))
    }

    fn founded(&self) -> Partitioning {
        Partitioning::new(self.config.map(), State::FRESH.revision)
    }
}

/// The revision up to which a machine knows its replica to be complete.
fn complete_to(holder: &Machine, group: GroupId) -> Revision {
    holder.process.as_ref().map_or_default(|process| process.freshness.complete_to(&[group]))
}
