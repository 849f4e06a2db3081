//! The orders that take the members of each partition to its target.
//!
//! A move has three steps: add a learner; promote it and demote the old voter in one joint change; remove the old
//! replica after a request timeout. One order may combine steps of different moves.
//!
//! Invariant: the voters of an order have a live majority, and keep enough usable replicas. They are fewer than before
//! only if the target is smaller or a voter's node has been removed.

use std::collections::BTreeMap;
use std::time::Duration;

use base::limits::{SNAPSHOTS_RECEIVING_MAX, SNAPSHOTS_SENDING_MAX};
use base::{GroupId, Instant, NodeId, ReplicaId};

use crate::layout::{Leader, Observed, is_majority, is_removed, is_serving, permanent_learners, voters_of};
use crate::topology::{Replica, Role, Row, Topology};

/// Below this size, the time for a copy is mostly that of its round trips.
const TINY_REPLICA_BYTES_MAX: u64 = 1024 * 1024;
/// How many copies of tiny replicas count as one copy.
const TINY_COPIES_PER_COPY: usize = 8;

/// Gives orders, and times the removal of old replicas.
#[derive(Debug)]
pub(super) struct Orders {
    request_timeout: Duration,
    /// Since when the stored topology has shown each learner. Any of them may have been a voter until then.
    learners: BTreeMap<(GroupId, ReplicaId), Instant>,
}

/// A partition whose leader has reported the membership in its row.
struct Partition<'a> {
    id: GroupId,
    row: &'a Row,
    leader: Leader<'a>,
    topology: &'a Topology,
    observed: &'a Observed<'a>,
    permanent_learners: &'a [NodeId],
}

/// The copies in progress from and to each node, in units of a tiny copy.
#[derive(Default)]
struct Throttle {
    sending: BTreeMap<NodeId, usize>,
    receiving: BTreeMap<NodeId, usize>,
}

impl Orders {
    pub(super) const fn new(request_timeout: Duration) -> Self {
        Self { request_timeout, learners: BTreeMap::new() }
    }

    /// Notes the learners of the stored topology.
    pub(super) fn observe(&mut self, now: Instant, topology: &Topology) {
        let learners = topology.rows.iter().flat_map(|(partition, row)| {
            row.members().iter().filter(|member| !member.is_voter).map(|member| (*partition, member.id))
        });
        self.learners = learners.map(|key| (key, self.learners.get(&key).copied().unwrap_or(now))).collect();
    }

    /// Gives the next order to every partition that needs one, beginning with those that have the fewest sound voters.
    pub(super) fn give(&self, now: Instant, topology: &mut Topology, observed: &Observed) {
        let permanent_learners = &permanent_learners(topology);
        let mut throttle = Throttle::of(topology, observed, permanent_learners);
        let is_sound = |node: &NodeId| observed.is_live(*node) && topology.nodes.get(node).is_some_and(is_serving);
        let urgency = |row: &Row| {
            (row.voters().filter(|it| observed.is_live(*it)).count(), row.voters().filter(is_sound).count())
        };
        let unsettled = topology.rows.iter().filter(|(_, row)| !is_settled(row) || !permanent_learners.is_empty());
        let movable = unsettled.filter(|(id, _)| topology.role(**id) != Role::Target);
        let mut queue: Vec<_> = movable.map(|(id, row)| (urgency(row), *id)).collect();
        queue.sort_unstable();

        for (_, id) in queue {
            let row = &topology.rows[&id];
            let is_current =
                |it: &Leader| it.report.membership.as_ref().is_some_and(|(index, _)| *index == row.index());
            let Some(leader) = observed.leader(id).filter(is_current) else { continue };
            let partition = Partition { id, row, leader, topology, observed, permanent_learners };
            if let Some(order) = row.order() {
                if partition.is_obsolete(order) {
                    topology.rows.entry(id).and_modify(Row::cancel_order);
                }
                continue;
            }
            let mut next = partition.with_next_voters();
            next.retain(|member| !self.is_due_for_removal(now, &partition, member));
            let keeps_voters = voters_of(&next).eq(row.voters());
            assert!(keeps_voters || partition.is_safe(&next), "{id} would lack a live majority or a copy in {next:?}");
            let mut destinations = partition.destinations();
            destinations.retain(|node| throttle.try_start(leader.node, *node, observed.bytes(id)));
            if next != row.members() || !destinations.is_empty() {
                let learner = |node| Replica { id: topology.new_replica(node), node, is_voter: false };
                next.extend(destinations.into_iter().map(learner));
                topology.rows.entry(id).and_modify(|row| row.give_order(next));
            }
        }
    }

    fn is_due_for_removal(&self, now: Instant, partition: &Partition, member: &Replica) -> bool {
        let Partition { id, topology, observed, .. } = partition;
        let may_be_last_copy = !is_removed(topology, member.node) && observed.lacks_copy(*id, partition.row.voters());
        if member.is_voter || may_be_last_copy {
            return false;
        }
        // No node creates a replica with its own ID after its first start, so this learner may never be filled.
        let is_stuck =
            member.id.0 == member.node.0 && observed.is_live(member.node) && !partition.keeps_up(member.node);
        let has_no_clients = is_removed(topology, member.node) || topology.nodes[&member.node].is_dead;
        let since = self.learners.get(&(*id, member.id));
        let has_waited = since.is_some_and(|since| now.since(*since) >= self.request_timeout);
        (is_stuck || !partition.wants(member.node)) && (has_no_clients || has_waited)
    }
}

impl Partition<'_> {
    fn wants(&self, node: NodeId) -> bool {
        self.row.target.contains(&node) || self.permanent_learners.contains(&node)
    }

    fn keeps_up(&self, node: NodeId) -> bool {
        self.observed.is_live(node) && !self.leader.report.missing.contains(&node)
    }

    fn has_copy(&self, node: NodeId) -> bool {
        self.keeps_up(node) && self.observed.is_usable(node, self.id)
    }

    /// Whether the voters may change to those of `members`.
    fn is_safe(&self, members: &[Replica]) -> bool {
        let copies = self.observed.copies(self.id, self.row.voters());
        is_majority(voters_of(members), |node| self.keeps_up(node))
            && self.observed.keeps_copies(self.id, copies, voters_of(members))
    }

    /// Whether an open order is no longer wanted, or could block the partition's next step.
    fn is_obsolete(&self, order: &[Replica]) -> bool {
        let is_unwanted = |replica: &Replica| match self.row.members().iter().find(|member| member.id == replica.id) {
            None => !self.wants(replica.node),
            Some(member) if replica.is_voter && !member.is_voter => !self.is_promotable(member),
            Some(_) => false,
        };
        let changes_voters = !voters_of(order).eq(self.row.voters());
        order.iter().any(is_unwanted) || (changes_voters && !self.is_safe(order))
    }

    fn is_promotable(&self, member: &Replica) -> bool {
        self.row.target.contains(&member.node) && self.has_copy(member.node)
    }

    /// The members after promoting the learners that have caught up, and demoting the voters that they replace.
    fn with_next_voters(&self) -> Vec<Replica> {
        let Self { row, topology, .. } = self;
        let mut next = row.members().to_vec();
        let mut promoted = 0;
        for member in &mut next {
            if !member.is_voter && self.is_promotable(member) {
                member.is_voter = true;
                promoted += 1;
            }
        }
        // A pause lets the moves in progress finish, but starts no trim.
        let voters = row.voters().count();
        let voters_min = if topology.is_paused { row.target.len().max(voters) } else { row.target.len() };
        for _ in voters_min..voters + promoted {
            let outgoing = voters_of(&next).filter(|node| !row.target.contains(node));
            let first = outgoing.max_by_key(|node| self.dispensability(*node, &next));
            next.iter_mut().filter(|member| Some(member.node) == first).for_each(|member| member.is_voter = false);
        }
        // The voter of a removed node counts against the majority and can never contribute to it again.
        let mut remaining = next.clone();
        remaining.retain(|member| !is_removed(topology, member.node));
        [remaining, next].into_iter().find(|next| self.is_safe(next)).unwrap_or_else(|| row.members().to_vec())
    }

    /// Ranks the outgoing voters, so that each intermediate membership is as live and as spread over zones as possible.
    fn dispensability(&self, node: NodeId, members: &[Replica]) -> impl Ord + use<> {
        let nodes = &self.topology.nodes;
        let zone = |node: NodeId| nodes.get(&node).map(|record| &record.zone).filter(|zone| !zone.is_empty());
        let neighbours =
            voters_of(members).filter(|other| *other == node || (zone(node).is_some() && zone(*other) == zone(node)));
        (!self.has_copy(node), neighbours.count(), !nodes.get(&node).is_some_and(is_serving), node != self.leader.node)
    }

    /// The nodes that should get a replica and can start its copy.
    fn destinations(&self) -> Vec<NodeId> {
        let Self { row, topology, observed, .. } = self;
        let can_start = |node: &NodeId| {
            !topology.is_paused
                && row.replica_on(*node).is_none()
                && topology.nodes.get(node).is_some_and(|record| observed.is_ready(*node, record))
        };
        row.target.iter().chain(self.permanent_learners).copied().filter(can_start).collect()
    }
}

impl Throttle {
    /// Counts the wanted learners that are not known to have caught up. A copy to a silent or full node is stalled.
    fn of(topology: &Topology, observed: &Observed, permanent_learners: &[NodeId]) -> Self {
        let mut throttle = Self::default();
        for (partition, row) in &topology.rows {
            let Some(leader) = observed.leader(*partition) else { continue };
            let added = row.order().into_iter().flatten().map(|replica| replica.node);
            let added = added.filter(|node| row.members().iter().all(|member| member.node != *node));
            let learners = row.members().iter().filter(|member| !member.is_voter).map(|member| member.node);
            for node in added.chain(learners.filter(|node| leader.report.missing.contains(node))) {
                let is_healthy = observed.report(node).is_some_and(|report| report.is_healthy);
                if is_healthy && (row.target.contains(&node) || permanent_learners.contains(&node)) {
                    throttle.count(leader.node, node, observed.bytes(*partition));
                }
            }
        }
        throttle
    }

    /// Counts a new copy if both nodes have capacity left. A large copy needs no more than a tiny one to start, so
    /// that tiny ones cannot starve it.
    fn try_start(&mut self, from: NodeId, to: NodeId, bytes: u64) -> bool {
        let has_capacity = |used: Option<&usize>, copies| used.is_none_or(|used| *used < copies * TINY_COPIES_PER_COPY);
        let may_start = has_capacity(self.sending.get(&from), SNAPSHOTS_SENDING_MAX)
            && has_capacity(self.receiving.get(&to), SNAPSHOTS_RECEIVING_MAX);
        if may_start {
            self.count(from, to, bytes);
        }
        may_start
    }

    fn count(&mut self, from: NodeId, to: NodeId, bytes: u64) {
        let units = if bytes <= TINY_REPLICA_BYTES_MAX { 1 } else { TINY_COPIES_PER_COPY };
        *self.sending.entry(from).or_default() += units;
        *self.receiving.entry(to).or_default() += units;
    }
}

fn is_settled(row: &Row) -> bool {
    row.order().is_none()
        && row.members().len() == row.target.len()
        && row.members().iter().all(|member| member.is_voter && row.target.contains(&member.node))
}
