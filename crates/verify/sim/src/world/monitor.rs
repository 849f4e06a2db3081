//! Checks that writes succeed while a quorum is healthy. `convergence` checks the progress after the healing.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, NodeId};
use placement::Role;

use super::cluster::ClusterView;
use crate::counters::{Counter, Counters};
use crate::machine::{Machine, MachineStatus};
use crate::members::is_quorum;
use crate::transactions::Transactions;

/// The longest time without an acknowledged write while a quorum is healthy and connected.
const PROGRESS_TIMEOUT_US: u64 = 10_000_000;
/// A node counts as healthy after it has worked for this long.
const SETTLED_US: u64 = 2_000_000;

/// In a larger cluster, the subsets of the nodes are too many to search. All healthy ones count as the only quorum.
const SEARCHED_NODES_MAX: u64 = 16;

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

    /// Forgets the write that reached a node at this time, because it was forbidden.
    pub(crate) fn withdraw(&mut self, node: NodeId, arrived_at: u64) {
        for (_, times) in self.attempts.iter_mut().filter(|((at, _), _)| *at == node) {
            times.retain(|time| *time != arrived_at);
        }
    }

    /// Forgets the writes that were sent to a partition, because its successors serve them.
    pub(crate) fn retire(&mut self, source: GroupId) {
        self.attempts.retain(|(_, group), _| *group != source);
    }

    pub(crate) fn wrote(&mut self, group: GroupId, now: u64) {
        self.wrote_at.insert(group, now);
    }

    /// While some quorum works and is connected, whatever the others do, writes must succeed.
    pub(super) fn check_progress(
        &mut self,
        cluster: ClusterView<'_>,
        transactions: &Transactions,
        counters: &mut Counters,
    ) -> Result<(), String> {
        let now = cluster.now;
        if cluster.network.has_silence() {
            // A connected quorum may receive nothing, so the time counts from the end of the silence.
            self.quorums.clear();
            return Ok(());
        }
        for machine in cluster.machines {
            if is_healthy(machine, now) {
                self.healthy_since.entry(machine.id).or_insert(now);
            } else {
                self.healthy_since.remove(&machine.id);
            }
        }
        self.quorums = self.healthy_quorums(cluster);
        if self.quorums.is_empty() {
            return Ok(());
        }
        self.healthy_checks += 1;
        if self.healthy_checks.is_multiple_of(10) {
            counters.count(Counter::WatchedSeconds);
        }
        let oldest: Vec<_> =
            cluster.groups().map(|group| (group, self.oldest_quorum(scope_of(cluster, group)))).collect();
        let is_degraded = oldest.iter().any(|(_, quorum)| quorum.is_none());
        for (group, quorum) in oldest {
            let Some((name, since)) = quorum else { continue };
            if is_degraded && transactions.has_open_in(group) {
                // Its keys may stay blocked until another participant has a quorum again.
                self.quorums.retain(|(scope, _), _| *scope != Scope::Group(group));
            } else if group == GroupId::META || cluster.topology.role(group) == Role::Live {
                self.check_progress_of(group, name, since, now)?;
            }
        }
        Ok(())
    }

    /// The minimal quorums that are working and connected, and since when.
    fn healthy_quorums(&self, cluster: ClusterView<'_>) -> BTreeMap<(Scope, u64), u64> {
        let healthy: Vec<NodeId> = self.healthy_since.keys().copied().collect();
        let scopes: BTreeSet<Scope> = cluster.groups().map(|group| scope_of(cluster, group)).collect();
        let mut quorums = BTreeMap::new();
        let (all, is_searched) = ((1u64 << healthy.len()) - 1, cluster.config.nodes <= SEARCHED_NODES_MAX);
        for set in if is_searched { 1 } else { all }..=all {
            let chosen: Vec<NodeId> =
                healthy.iter().enumerate().filter(|(index, _)| set >> index & 1 == 1).map(|(_, node)| *node).collect();
            let mut served =
                scopes.iter().filter(|scope| has_quorum(cluster, **scope, &chosen, is_searched)).peekable();
            if served.peek().is_none() || !cluster.network.are_connected(&chosen) {
                continue;
            }
            let name = chosen.iter().fold(0, |name, node| name | 1 << node.0);
            for key in served.filter(|scope| reaches_oracle(cluster, **scope, &chosen)).map(|scope| (*scope, name)) {
                quorums.insert(key, self.quorums.get(&key).copied().unwrap_or(cluster.now));
            }
        }
        quorums
    }

    /// The quorum of a scope that has been healthy for the longest time, and since when.
    fn oldest_quorum(&self, scope: Scope) -> Option<(u64, u64)> {
        let quorums = self.quorums.range((scope, 0)..=(scope, u64::MAX));
        quorums.map(|((_, name), since)| (*name, *since)).min_by_key(|(_, since)| *since)
    }

    /// Checks one group. The quorum with the node bitmask `name` has been healthy since `since`.
    fn check_progress_of(&self, group: GroupId, name: u64, since: u64, now: u64) -> Result<(), String> {
        let from = self.wrote_at.get(&group).copied().unwrap_or_default().max(since);
        if now - from < PROGRESS_TIMEOUT_US {
            return Ok(());
        }
        // Clients must have sent writes early enough to have received a response.
        let attempts = self.attempts.iter().filter(|((node, of), _)| name >> node.0 & 1 == 1 && *of == group);
        let attempts =
            attempts.flat_map(|(_, times)| times).filter(|at| **at > from && **at + PROGRESS_TIMEOUT_US / 2 < now);
        if attempts.count() >= 3 {
            let seconds = (now - from) / 1_000_000;
            return Err(format!("no write to {group} has succeeded for {seconds} s although a quorum is healthy"));
        }
        Ok(())
    }
}

fn is_healthy(machine: &Machine, now: u64) -> bool {
    let Some(process) = &machine.process else { return false };
    machine.status == MachineStatus::Running
        && machine.is_intact()
        && now - process.started_at > SETTLED_US
        && machine.paused_until + SETTLED_US < now
        && machine.stalled_until + SETTLED_US < now
}

const fn scope_of(cluster: ClusterView<'_>, group: GroupId) -> Scope {
    if cluster.config.is_managed() { Scope::Group(group) } else { Scope::All }
}

/// Whether a holder among these nodes is connected to the leader of group 0. In a managed cluster, that leader
/// can keep its majority without any of them, and their partition then gets no revisions.
fn reaches_oracle(cluster: ClusterView<'_>, scope: Scope, nodes: &[NodeId]) -> bool {
    let Scope::Group(group) = scope else { return true };
    let Some(leader) = cluster.leader(GroupId::META).filter(|_| group != GroupId::META) else { return true };
    let mut holders = nodes.iter().filter(|node| cluster.machine(**node).holds(group));
    holders.any(|holder| cluster.network.are_connected(&[*holder, cluster.machines[leader].id]))
}

/// Whether these nodes are a quorum of all memberships that may be in effect in a scope.
fn has_quorum(cluster: ClusterView<'_>, scope: Scope, nodes: &[NodeId], must_be_minimal: bool) -> bool {
    let is_needed = |group| group == GroupId::META || scope == scope_of(cluster, group);
    let decide = |without: Option<&NodeId>| {
        let holds = |node: &NodeId| nodes.contains(node) && Some(node) != without;
        let needed = cluster.checkers.iter().filter(|(group, _)| is_needed(*group));
        let mut current = needed.flat_map(|(_, checker)| checker.memberships.current());
        current.all(|membership| is_quorum(membership, |replica| holds(&membership.nodes[&replica])))
    };
    decide(None) && !(must_be_minimal && nodes.iter().any(|node| decide(Some(node))))
}
