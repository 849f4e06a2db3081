//! Runs the periodic checks, and ends the run once the cluster has converged after the healing.

use base::GroupId;

use super::cluster::cluster;
use super::end_state::EndState;
use super::workers::Work;
use super::{MONITOR_INTERVAL_US, START_US, World};
use crate::machine::{Machine, MachineStatus};
use crate::report::FailureKind;

/// All work must finish within this time after the healing and the last request.
const CONVERGENCE_US: u64 = 30_000_000;
/// The same in a managed cluster, where each move of a partition takes more than a request timeout.
const MANAGED_CONVERGENCE_US: u64 = 60_000_000;
/// A retired group is removed only when the records of transactions have expired. Their expiry in another partition can
/// create one in it, which is retained for another 30 seconds.
const REMOVAL_US: u64 = 30_000_000;
/// The additional time in which the sessions of workers expire, which they renew until they learn that the job is done.
const SESSIONS_US: u64 = 10_000_000;
/// Clients continue for this long after the healing.
pub(super) const TAIL_US: u64 = 4_000_000;

impl World<'_> {
    /// Runs the periodic checks, ten times per second.
    pub(super) fn run_monitor(&mut self) {
        self.operate();
        self.maybe_change_restrictions();
        if self.config.is_managed() {
            self.administer();
            self.grow();
        }
        self.run_host_timers();
        self.check_stalled_leaders();
        let progress = self.monitor.check_progress(cluster!(self), &self.transactions, &mut self.counters);
        self.check(FailureKind::Availability, progress);
        if self.healed {
            self.redial_dead_links();
            self.check_convergence();
        }
    }

    /// What the hosts do periodically.
    pub(super) fn run_host_timers(&mut self) {
        let now = self.now();
        for machine in 0..self.machines.len() {
            if self.machines[machine].is_working(now) {
                if self.config.is_managed() {
                    self.complete_replicas(machine);
                    self.start_copiers(machine);
                }
                if now / MONITOR_INTERVAL_US % 10 == machine as u64 % 10 {
                    self.measure_usage(machine);
                }
            }
        }
    }

    /// A leader whose disk has stalled for several election timeouts must have stepped down.
    fn check_stalled_leaders(&mut self) {
        let now = self.now();
        let limit = 4 * self.plan.shape.election_timeout.as_micros() as u64 + 500_000;
        let stuck = |machine: &&Machine| {
            let Some(process) = &machine.process else { return false };
            let stuck = process.log.taking > 0 && now.saturating_sub(process.log.writing_since) > limit;
            let awake = now.saturating_sub(machine.paused_until) > limit;
            // A leader cannot notice the stall in a group without pending writes.
            let waits = process.log.queue.iter().take(process.log.taking).flat_map(|(_, batch)| batch);
            let leads = |group| process.node.replica(group).is_some_and(kernel::Replica::is_leader);
            stuck && awake && waits.into_iter().any(|(group, _)| leads(*group))
        };
        if let Some(machine) = self.machines.iter().find(stuck) {
            let detail = format!("{} remains leader although its disk is stalled", machine.id);
            self.fail(FailureKind::Availability, detail);
        }
    }

    /// Ends the run once all requests are complete and all nodes have the same state.
    fn check_convergence(&mut self) {
        let end = START_US + self.config.duration.as_micros() as u64 + TAIL_US;
        let now = self.now();
        if now < end {
            return;
        }
        let timeout_us = if self.config.is_managed() { MANAGED_CONVERGENCE_US } else { CONVERGENCE_US };
        let timeout_us = timeout_us + if self.config.grows { REMOVAL_US } else { 0 };
        let timeout_us = timeout_us + if self.jobs.is_some() { SESSIONS_US } else { 0 };
        match self.unfinished() {
            None => self.settle(),
            // Progress is not required, but the history is still checked.
            Some(_) if now >= end + 10_000_000 && self.is_over_the_limit() => self.settle(),
            Some(what) if now >= end + timeout_us => {
                self.fail(FailureKind::Liveness, format!("long after all faults were healed, {what}"));
            }
            Some(_) => {}
        }
    }

    /// Describes a transaction that is still open, if any.
    fn open_transaction(&self) -> Option<String> {
        let is_open = |record: &txn::Record| matches!(record.progress, txn::Progress::Open { .. });
        cluster!(self).running().filter(|machine| !self.operator.is_orphaned(machine)).find_map(|machine| {
            machine.groups().filter(|_| self.routes.is_partitioned()).find_map(|group| {
                let kept = mvcc::txn_records(&*machine.view(group)).ok()?;
                let open = kept.records.iter().find(|record| is_open(record))?;
                Some(format!("{} is open in {group} at {}", open.txn.id, machine.id))
            })
        })
    }

    /// Describes how a managed cluster differs from the state that it must reach, if it does.
    fn unsettled_placement(&self) -> Option<String> {
        if let Some(task) = self.administrator.next_task() {
            return Some(format!("{task:?} is not done"));
        }
        EndState { cluster: cluster!(self), replicas: &self.replicas, operator: &self.operator }.difference()
    }

    /// Describes some unfinished work, if any.
    fn unfinished(&self) -> Option<String> {
        if let Some(machine) = self.machines.iter().find(|machine| machine.status == MachineStatus::Down) {
            return Some(format!("{} is down", machine.id));
        }
        let is_repairing = |machine: &&Machine| !machine.is_intact() && !self.operator.is_orphaned(machine);
        if let Some(machine) = cluster!(self).running().find(is_repairing) {
            return Some(format!("{} has not repaired its state", machine.id));
        }
        if !self.clients.are_idle() {
            return Some("clients are still waiting".to_owned());
        }
        if self.importers.as_ref().is_some_and(|importers| !importers.are_done()) {
            return Some("the import is not finished, or no writes have followed it".to_owned());
        }
        if self.users.as_ref().is_some_and(|users| users.restrictions.are_in_effect()) {
            return Some("a permission is still revoked, or the fence is still set".to_owned());
        }
        if self.jobs.as_ref().is_some_and(Work::is_busy) {
            return Some("a job is not done".to_owned());
        }
        if let Some((ticket, call)) = self.clients.calls.iter().next() {
            return Some(format!("n{} has not responded to request {ticket}", call.machine + 1));
        }
        if let Some(unfinished) = self.unfinished_growth() {
            return Some(unfinished);
        }
        if let Some(wrong) = if self.config.is_managed() {
            self.unsettled_placement()
        } else {
            self.operator.wrong_members(cluster!(self))
        } {
            return Some(wrong);
        }
        for (group, checker) in self.checkers.iter() {
            let decided = checker.decided();
            let is_behind =
                |machine: &&Machine| machine.applied(group) != decided && !self.operator.is_orphaned(machine);
            if let Some(behind) = cluster!(self).holders(group).find(is_behind) {
                return Some(format!("{} is at {} of {decided} of {group}", behind.id, behind.applied(group)));
            }
        }
        if let Some(unraised) = self.unraised_group() {
            return Some(unraised);
        }
        let leases =
            |machine: &&Machine| mvcc::leases(&*machine.view(GroupId::META)).is_ok_and(|leases| !leases.is_empty());
        if let Some(machine) =
            cluster!(self).running().filter(|machine| !self.operator.is_orphaned(machine)).find(leases)
        {
            return Some(format!("{} has leases that have not expired", machine.id));
        }
        if let Some(open) = self.open_transaction() {
            return Some(open);
        }
        let last = self.last_revision()?;
        let client = self.watches.behind(last)?;
        Some(format!("watch client {client} has no progress notification up to revision {last}"))
    }
}
