//! Checks progress: during the faults while a quorum is healthy, and after all faults are healed.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, NodeId};
use placement::Role;

use super::{MONITOR_INTERVAL_US, START_US, World};
use crate::counters::Counter;
use crate::machine::{Machine, MachineStatus};
use crate::members::is_quorum;
use crate::report::FailureKind;

/// The longest time without an acknowledged write while a quorum is healthy and connected.
const PROGRESS_TIMEOUT_US: u64 = 10_000_000;
/// A node counts as healthy after it has worked for this long.
const SETTLED_US: u64 = 2_000_000;
/// All work must finish within this time after the healing and the last request.
const CONVERGENCE_US: u64 = 30_000_000;
/// The same in a managed cluster, where each move of a partition takes more than a request timeout.
const MANAGED_CONVERGENCE_US: u64 = 60_000_000;
/// Clients continue for this long after the healing.
pub(super) const TAIL_US: u64 = 4_000_000;

/// The groups whose writes a quorum is responsible for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// All groups, which have the same members.
    All,
    /// One group of a managed cluster. Its writes need a majority of its holders and one of group 0.
    Group(GroupId),
}

/// The state that the monitor keeps between checks.
#[derive(Default)]
pub(crate) struct Monitor {
    /// Since when each quorum has been working and connected, by its scope and the bitmask of its nodes.
    quorums: BTreeMap<(Scope, u64), u64>,
    /// When a write was last acknowledged, by group.
    wrote_at: BTreeMap<GroupId, u64>,
    /// The times of the last few write attempts, by node and group.
    attempts: BTreeMap<(NodeId, GroupId), Vec<u64>>,
    /// The number of checks that found a healthy quorum. There are ten per second.
    healthy_checks: u64,
    /// Since when each node has been healthy.
    healthy_since: BTreeMap<NodeId, u64>,
}

impl Monitor {
    pub(crate) fn attempted(&mut self, at: (NodeId, GroupId), now: u64) {
        let attempts = self.attempts.entry(at).or_default();
        attempts.push(now);
        if attempts.len() > 64 {
            attempts.drain(..32);
        }
    }

    /// Forgets the writes that were sent to a partition, because its successors serve them.
    pub(crate) fn retire(&mut self, source: GroupId) {
        self.attempts.retain(|(_, group), _| *group != source);
    }

    pub(crate) fn wrote(&mut self, group: GroupId, now: u64) {
        self.wrote_at.insert(group, now);
    }
}

impl World<'_> {
    /// Runs the periodic checks, ten times per second.
    pub(super) fn run_monitor(&mut self) {
        self.operate();
        if self.config.is_managed() {
            self.administer();
            self.grow();
            self.run_host_timers();
        }
        self.check_stalled_leaders();
        self.check_progress();
        if self.healed {
            self.redial_dead_links();
            self.check_convergence();
        }
    }

    /// What the hosts of a managed cluster do periodically.
    fn run_host_timers(&mut self) {
        let now = self.now();
        for machine in 0..self.machines.len() {
            if self.machines[machine].is_working(now) {
                self.complete_replicas(machine);
                self.start_copiers(machine);
                if now / MONITOR_INTERVAL_US % 10 == machine as u64 {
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

    fn is_healthy(&self, machine: &Machine) -> bool {
        let now = self.now();
        let Some(process) = &machine.process else { return false };
        machine.status == MachineStatus::Running
            && now - process.started_at > SETTLED_US
            && machine.paused_until + SETTLED_US < now
            && machine.stalled_until + SETTLED_US < now
    }

    /// While some quorum works and is connected, whatever the others do, writes must succeed.
    fn check_progress(&mut self) {
        let now = self.now();
        if self.network.has_silence() {
            // A connected quorum may receive nothing, so the time counts from the end of the silence.
            self.monitor.quorums.clear();
            return;
        }
        for index in 0..self.machines.len() {
            let (node, healthy) = (self.machines[index].id, self.is_healthy(&self.machines[index]));
            if healthy {
                self.monitor.healthy_since.entry(node).or_insert(now);
            } else {
                self.monitor.healthy_since.remove(&node);
            }
        }
        self.monitor.quorums = self.healthy_quorums();
        if self.monitor.quorums.is_empty() {
            return;
        }
        self.monitor.healthy_checks += 1;
        if self.monitor.healthy_checks.is_multiple_of(10) {
            self.counters.count(Counter::WatchedSeconds);
        }
        let oldest: Vec<_> = self.groups().map(|group| (group, self.oldest_quorum(group))).collect();
        let is_degraded = oldest.iter().any(|(_, quorum)| quorum.is_none());
        for (group, quorum) in oldest {
            let Some((name, since)) = quorum else { continue };
            if is_degraded && self.transactions.holds_locks_in(group) {
                // The locks may stay until another participant has a quorum again.
                self.monitor.quorums.retain(|(scope, _), _| *scope != Scope::Group(group));
            } else if group == GroupId::META || self.topology.role(group) == Role::Live {
                self.check_progress_of(group, name, since);
            }
        }
    }

    const fn scope_of(&self, group: GroupId) -> Scope {
        if self.config.is_managed() { Scope::Group(group) } else { Scope::All }
    }

    /// The minimal quorums that are working and connected, and since when.
    fn healthy_quorums(&self) -> BTreeMap<(Scope, u64), u64> {
        let healthy: Vec<NodeId> = self.monitor.healthy_since.keys().copied().collect();
        let scopes: BTreeSet<Scope> = self.groups().map(|group| self.scope_of(group)).collect();
        let mut quorums = BTreeMap::new();
        for set in 1u64..1 << healthy.len() {
            let chosen: Vec<NodeId> =
                healthy.iter().enumerate().filter(|(index, _)| set >> index & 1 == 1).map(|(_, node)| *node).collect();
            let mut served = scopes.iter().filter(|scope| self.is_least_quorum(**scope, &chosen)).peekable();
            if served.peek().is_none() || !self.network.are_connected(&chosen) {
                continue;
            }
            let name = chosen.iter().fold(0, |name, node| name | 1 << node.0);
            for key in served.filter(|scope| self.reaches_oracle(**scope, &chosen)).map(|scope| (*scope, name)) {
                quorums.insert(key, self.monitor.quorums.get(&key).copied().unwrap_or(self.now()));
            }
        }
        quorums
    }

    /// Whether a holder among these nodes is connected to the leader of group 0. In a managed cluster, that leader
    /// can keep its majority without any of them, and their partition then gets no revisions.
    fn reaches_oracle(&self, scope: Scope, nodes: &[NodeId]) -> bool {
        let Scope::Group(group) = scope else { return true };
        let Some(leader) = self.leader(GroupId::META).filter(|_| group != GroupId::META) else { return true };
        let mut holders = nodes.iter().filter(|node| self.machines[self.index_of(**node)].holds(group));
        holders.any(|holder| self.network.are_connected(&[*holder, self.machines[leader].id]))
    }

    /// The quorum of a group that has been healthy for the longest time, and since when.
    fn oldest_quorum(&self, group: GroupId) -> Option<(u64, u64)> {
        let scope = self.scope_of(group);
        let quorums = self.monitor.quorums.range((scope, 0)..=(scope, u64::MAX));
        quorums.map(|((_, name), since)| (*name, *since)).min_by_key(|(_, since)| *since)
    }

    /// Checks one group. The quorum with the node bitmask `name` has been healthy since `since`.
    fn check_progress_of(&mut self, group: GroupId, name: u64, since: u64) {
        let now = self.now();
        let from = self.monitor.wrote_at.get(&group).copied().unwrap_or_default().max(since);
        if now - from < PROGRESS_TIMEOUT_US {
            return;
        }
        // Clients must have sent writes early enough to have received a response.
        let attempts = self.monitor.attempts.iter().filter(|((node, of), _)| name >> node.0 & 1 == 1 && *of == group);
        let attempts =
            attempts.flat_map(|(_, times)| times).filter(|at| **at > from && **at + PROGRESS_TIMEOUT_US / 2 < now);
        if attempts.count() >= 3 {
            let seconds = (now - from) / 1_000_000;
            let detail = format!("no write to {group} has succeeded for {seconds} s although a quorum is healthy");
            self.fail(FailureKind::Availability, detail);
        }
    }

    /// Whether these nodes are a minimal quorum of all memberships that may be in effect in a scope.
    fn is_least_quorum(&self, scope: Scope, nodes: &[NodeId]) -> bool {
        let is_needed = |group| group == GroupId::META || scope == self.scope_of(group);
        let decide = |without: Option<&NodeId>| {
            let holds = |node: &NodeId| nodes.contains(node) && Some(node) != without;
            let needed = self.checkers.iter().filter(|(group, _)| is_needed(*group));
            let mut current = needed.flat_map(|(_, checker)| checker.memberships.current());
            current.all(|membership| is_quorum(membership, |replica| holds(&membership.nodes[&replica])))
        };
        decide(None) && !nodes.iter().any(|node| decide(Some(node)))
    }

    /// Ends the run once all requests are complete and all nodes have the same state.
    fn check_convergence(&mut self) {
        let end = START_US + self.config.duration.as_micros() as u64 + TAIL_US;
        let now = self.now();
        if now < end {
            return;
        }
        let timeout_us = if self.config.is_managed() { MANAGED_CONVERGENCE_US } else { CONVERGENCE_US };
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
        self.running().filter(|machine| !self.is_orphaned(machine)).find_map(|machine| {
            machine.groups().filter(|_| self.routes.is_partitioned()).find_map(|group| {
                let kept = mvcc::txn_records(&*machine.view(group)).ok()?;
                let open = kept.records.iter().find(|record| is_open(record))?;
                Some(format!("{} is open in {group} at {}", open.txn.id, machine.id))
            })
        })
    }

    /// Describes some unfinished work, if any.
    fn unfinished(&self) -> Option<String> {
        if let Some(machine) = self.machines.iter().find(|machine| machine.status == MachineStatus::Down) {
            return Some(format!("{} is down", machine.id));
        }
        if !self.clients.are_idle() {
            return Some("clients are still waiting".to_owned());
        }
        if self.importers.as_ref().is_some_and(|importers| !importers.are_done()) {
            return Some("the import is not finished, or no writes have followed it".to_owned());
        }
        if self.are_workers_busy() {
            return Some("a job is not done".to_owned());
        }
        if let Some((ticket, call)) = self.clients.calls.iter().next() {
            return Some(format!("n{} has not responded to request {ticket}", call.machine + 1));
        }
        if let Some(unfinished) = self.unfinished_growth() {
            return Some(unfinished);
        }
        if let Some(wrong) = if self.config.is_managed() { self.unsettled_placement() } else { self.wrong_members() } {
            return Some(wrong);
        }
        for (group, checker) in self.checkers.iter() {
            let decided = checker.decided();
            let is_behind = |machine: &&Machine| machine.applied(group) != decided && !self.is_orphaned(machine);
            if let Some(behind) = self.holders(group).find(is_behind) {
                return Some(format!("{} is at {} of {decided} of {group}", behind.id, behind.applied(group)));
            }
        }
        let leases =
            |machine: &&Machine| mvcc::leases(&*machine.view(GroupId::META)).is_ok_and(|leases| !leases.is_empty());
        if let Some(machine) = self.running().filter(|machine| !self.is_orphaned(machine)).find(leases) {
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
