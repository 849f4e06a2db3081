//! Moves leaders away from broken links, and spreads those of placed partitions over the voters, without a coordinator.
//!
//! Each partition ranks its voters in an order that follows from its row in the topology. Each node has a *reach*: the
//! number of members that respond to it, or 0 if it must not lead. Pongs carry the reach. A leader transfers its
//! partition to the voter with the highest reach, and among those to the first in the order, once that voter has kept
//! up for a while. Group 0 moves only to a higher reach, or at an equal one into the leader zones. So the ends of a
//! broken link lead nothing that another node can lead, and every node keeps its direct link to each leader.
//!
//! With several broken links, there may be no node that all others reach. The [core](super::core_set) therefore counts
//! before the reach: its size for group 0, and for a partition whether the node is in the core of that group's leader.
//!
//! Invariant: a partition moves only to a voter that is strictly better by a measure that all nodes share. So it never
//! moves in a circle, even if the nodes disagree about who is alive. A node that does not balance leaders reports a
//! reach of 0, and is given none.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{Ballot, GroupId, Index, Instant, NodeId};
use placement::Intent;

use super::core_set::{Cores, Merit};
use crate::config::LeaderPolicy;
use crate::group::Group;
use crate::peer_liveness::{PEERS_PER_ROUND, Peers};
use crate::protocol::Condition;
use crate::turn::Turn;

/// Heartbeat intervals for which a pong shows the present reach of its sender.
const REPORT_HEARTBEATS: u32 = 3;
/// Election timeouts between two attempts to transfer a partition. A failed attempt blocks its writes for one.
const RETRY_TIMEOUTS: u32 = 5;
/// The longest [`Backoff`], in election timeouts.
const BACKOFF_TIMEOUTS_MAX: u32 = 1024;
/// A [`Backoff`] is reset after this multiple of its length, in which every other voter could have had its turn.
const BACKOFF_RESET_FACTOR: u32 = 8;

/// What a node knows about the possible successors in the groups that it leads.
#[derive(Debug, Default)]
pub(crate) struct Balance {
    condition: Condition,
    own: Report,
    /// The reach for which this node has given up group 0. Its leader priority counts again once it has a higher one.
    yielded_at: Option<u64>,
    backoff: Backoff,
    /// Delays the return of group 0 to the leader zones, whose links may break again.
    return_backoff: Backoff,
    reports: BTreeMap<NodeId, Report>,
    tenures: BTreeMap<GroupId, Tenure>,
    /// The peers that may be better leaders of a partition.
    candidates: BTreeSet<NodeId>,
    pub(crate) cores: Cores,
}

/// The reach of a node, and the period over which it was observed.
#[derive(Clone, Copy, Debug, Default)]
struct Report {
    reach: u64,
    since: Instant,
    last: Instant,
}

/// How long this node keeps group 0 when it is elected. That doubles whenever it gives the group up, because the cause
/// may move with the leadership: a slow link that replication saturates seems broken only to the leader.
#[derive(Debug, Default)]
struct Backoff {
    length: Duration,
    reset_at: Instant,
}

/// This node's leadership of a group.
#[derive(Clone, Copy, Debug)]
struct Tenure {
    ballot: Ballot,
    /// The earliest time for a transfer.
    transfer_at: Instant,
    /// When the two backoffs of group 0 end.
    yield_at: Instant,
    return_at: Instant,
    /// A successor must have the log up to here. It is the sample before the last, so a stalled voter falls behind it
    /// within two election timeouts, however few writes there are.
    required: Index,
    /// The last sample of the end of the log, and when the next one is due.
    sample: (Index, Instant),
}

impl Balance {
    pub(crate) fn on_condition(&mut self, condition: Condition) {
        self.condition = self.condition.followed_by(condition);
    }

    pub(crate) fn on_pong(&mut self, turn: &Turn, from: NodeId, reach: u64) {
        let report = self.reports.entry(from).or_default();
        let is_continuous =
            turn.now.since(report.last) < turn.peers.silence_max && turn.peers.is_connected_since(from, report.since);
        let since = if is_continuous && report.reach == reach { report.since } else { turn.now };
        *report = Report { reach, since, last: turn.now };
    }

    pub(crate) fn on_peer_lost(&mut self, node: NodeId) {
        self.reports.remove(&node);
    }

    /// The peers whose reach is needed, even while other messages show that they are alive.
    pub(super) fn candidates(&self) -> impl Iterator<Item = NodeId> {
        self.candidates.iter().copied()
    }

    /// The reach of this node. It is 0 without the leader of group 0, because no write would get a revision.
    pub(crate) fn reach(&self, turn: &Turn) -> u64 {
        let Some(meta) = turn.groups.get(GroupId::META).map(|meta| &meta.replica) else { return 0 };
        let record = turn.config.topology.nodes.get(&turn.config.id);
        let is_removed = meta.is_removed() || record.is_some_and(|record| record.intent == Intent::Remove);
        let is_repairing = turn.groups.awake().any(|group| group.replica.lacks_state());
        let may_lead = self.condition == Condition::Healthy
            && !turn.is_stalled
            && is_enabled(turn)
            && !is_repairing
            && !is_removed
            && meta.leader().is_some_and(|leader| responds(turn, leader));
        if may_lead { counted(turn).filter(|node| is_reached(turn, *node)).count() as u64 } else { 0 }
    }

    /// Reports this node's broken links, if that is due.
    fn report_links(&mut self, turn: &mut Turn) {
        let meta = turn.groups.get(GroupId::META).filter(|_| self.cores.is_due(turn.now) && counts_all_members());
        let Some(meta) = meta else { return };
        let voters = turn.leader_order.of(GroupId::META, meta.replica.membership()).into_iter().collect();
        let members: Vec<_> = counted(turn).map(|node| (node, is_reached(turn, node))).collect();
        self.cores.tick(turn, &voters, &members);
    }

    /// Transfers the groups that have a better leader. `knows_links` is false while this node monitors no links.
    pub(crate) fn poll(&mut self, turn: &mut Turn, knows_links: bool) {
        self.candidates.clear();
        if knows_links && is_enabled(turn) {
            self.rebalance(turn);
        } else if !self.cores.has_broken_links(turn) {
            self.yielded_at = None;
        }
        if let Some(meta) = turn.groups.get_mut(GroupId::META) {
            // A priority would take back a group that this node has to give up.
            let is_unwanted = self.yielded_at.is_some() || turn.leader_order.outlying.contains(&turn.config.id);
            meta.replica.suspend_leader_priority(is_unwanted || turn.is_stalled);
        }
    }

    fn rebalance(&mut self, turn: &mut Turn) {
        self.report_links(turn);
        let (now, me, reach) = (turn.now, turn.config.id, self.reach(turn));
        let meta_leader = turn.groups.leader(GroupId::META);
        let since = if reach == self.own.reach { self.own.since } else { now };
        self.own = Report { reach, since, last: now };
        let reach_max = counted(turn).count() as u64;
        // Other rules take group 0 from a node that must not lead.
        let balances_group_0 = reach > 0 && counts_all_members() && !planted(Defect::OracleIgnoresReach);
        let tenures = std::mem::take(&mut self.tenures);
        for id in &movable_groups(turn, balances_group_0) {
            let Some(group) = turn.groups.get_mut(*id) else { continue };
            group.replica.set_distant_voters(!turn.leader_order.outlying.is_empty());
            let backoffs = [&self.backoff, &self.return_backoff];
            let mut tenure = Tenure::renew(tenures.get(id), group, now, &turn.peers, backoffs);
            let order = turn.leader_order.of(*id, group.replica.membership());
            let rivals = rivals(*id, &order, &turn.leader_order.outlying, me, reach >= reach_max);
            self.candidates.extend(rivals.iter().filter(|node| **node != me));
            let merit = |node| {
                let reach = if node == me { reach } else { self.settled_reach(node, reach_max, &turn.peers)? };
                self.cores.is_electable(node, &order).then(|| self.cores.merit(*id, meta_leader, node, reach))
            };
            let mut better = successors(&rivals, me, merit);
            let is_return = |node| merit(node) == merit(me);
            if *id == GroupId::META {
                let outlying = &turn.leader_order.outlying;
                better.retain(|node| match is_return(*node) {
                    true => now >= tenure.return_at,
                    // Leaving the leader zones needs no backoff, because every way back has one.
                    false => now >= tenure.yield_at || outlying.contains(node) && !outlying.contains(&me),
                });
            }
            if now >= tenure.transfer_at
                && let Some(successor) = better.into_iter().find(|node| tenure.try_transfer(group, now, *node))
            {
                tenure.transfer_at = now + RETRY_TIMEOUTS * turn.peers.silence_max;
                turn.groups.mark_dirty(*id);
                if *id == GroupId::META && is_return(successor) {
                    self.return_backoff.double(now, turn.peers.silence_max);
                } else if *id == GroupId::META {
                    self.yielded_at = Some(reach);
                    self.backoff.double(now, turn.peers.silence_max);
                }
            }
            self.tenures.insert(*id, tenure);
        }
        self.yielded_at.take_if(|yielded_at| reach > *yielded_at || reach == reach_max);
    }

    /// The reach of a peer that may lead, if neither it nor this node's has changed recently. Nodes notice a failure at
    /// different times, so their reaches differ for a moment. The worse this node is as a leader, the less it waits.
    fn settled_reach(&self, node: NodeId, reach_max: u64, peers: &Peers) -> Option<u64> {
        let (now, report) = (self.own.last, self.reports.get(&node)?);
        let validity = REPORT_HEARTBEATS * peers.heartbeat_interval;
        let delay = match self.own.reach {
            0 => validity,
            // The members of a large cluster take turns for two election timeouts, see `pings`.
            own if own < report.reach && reach_max > PEERS_PER_ROUND as u64 + 1 => 3 * peers.silence_max,
            own if own < report.reach => peers.silence_max,
            _ => 2 * peers.silence_max,
        };
        let is_current = now.since(report.last) < validity && peers.is_connected_since(node, report.since);
        (report.reach > 0 && is_current && now >= report.since.max(self.own.since) + delay).then_some(report.reach)
    }
}

impl Backoff {
    fn length(&self, now: Instant) -> Duration {
        if now < self.reset_at && !planted(Defect::LeaderYieldsAtOnce) { self.length } else { Duration::ZERO }
    }

    fn double(&mut self, now: Instant, timeout: Duration) {
        self.length = (2 * self.length(now)).clamp(2 * timeout, BACKOFF_TIMEOUTS_MAX * timeout);
        self.reset_at = now + BACKOFF_RESET_FACTOR * self.length;
    }
}

impl Tenure {
    /// Continues the tenure `known`, or starts one if the ballot is new. A new leader keeps the group for at least an
    /// election timeout, in which it learns why its predecessor gave it up.
    fn renew(known: Option<&Self>, group: &Group, now: Instant, peers: &Peers, backoffs: [&Backoff; 2]) -> Self {
        let (ballot, last) = (group.replica.ballot(), group.replica.last_index());
        let sample = (last, now + peers.silence_max);
        match known.filter(|known| known.ballot == ballot) {
            Some(known) if now < known.sample.1 => *known,
            Some(known) => Self { required: known.sample.0, sample, ..*known },
            None => {
                let [yield_at, return_at] = backoffs.map(|backoff| now + backoff.length(now));
                Self { ballot, transfer_at: sample.1, yield_at, return_at, required: last, sample }
            }
        }
    }

    /// Starts a transfer if the voter on `node` keeps up. Returns whether it did.
    fn try_transfer(&self, group: &mut Group, now: Instant, node: NodeId) -> bool {
        let successor = group.successor(self.required, |other| other == node);
        successor.is_some_and(|successor| group.replica.transfer_leadership(now, successor).is_ok())
    }
}

/// Whether leaders move by their reach.
pub(super) fn is_enabled(turn: &Turn) -> bool {
    turn.config.spreads_leaders() || counts_all_members() && turn.config.leader_policy() != Some(LeaderPolicy::Manual)
}

/// The part of a group's order in which its leader looks for a successor.
pub(super) fn rivals(
    group: GroupId,
    order: &[NodeId],
    outlying: &BTreeSet<NodeId>,
    leader: NodeId,
    reaches_all: bool,
) -> Vec<NodeId> {
    let mut order = order.to_vec();
    if group == GroupId::META {
        order.sort_by_key(|node| (outlying.contains(node), *node != leader));
    }
    // No voter has a higher merit than one that reaches all.
    order.into_iter().take_while(|node| !reaches_all || *node != leader).collect()
}

/// The rivals that are strictly better than the leader, best first. A node that must not take over has no merit.
pub(super) fn successors(rivals: &[NodeId], leader: NodeId, merit: impl Fn(NodeId) -> Option<Merit>) -> Vec<NodeId> {
    let rank = |node: NodeId| (Reverse(merit(node)), rivals.iter().take_while(|other| **other != node).count());
    let mut better: Vec<_> =
        rivals.iter().copied().filter(|node| merit(*node).is_some() && rank(*node) < rank(leader)).collect();
    better.sort_by_key(|node| rank(*node));
    better
}

/// The groups that this node leads, except those that are changing their members. Colocated partitions follow group 0.
fn movable_groups(turn: &Turn, includes_group_0: bool) -> Vec<GroupId> {
    let includes_partitions = turn.config.spreads_leaders();
    let is_movable = |group: &&Group| {
        let members = group.replica.membership();
        group.leading().is_some() && !members.is_joint() && members.index <= group.applied
    };
    let meta = turn.groups.get(GroupId::META).filter(|_| includes_group_0);
    let partitions = turn.groups.partitions().take_while(|_| includes_partitions);
    meta.into_iter().chain(partitions).filter(is_movable).map(|group| group.id).collect()
}

/// Whether the reach counts learners too. Only a planted defect makes this false.
fn counts_all_members() -> bool {
    !planted(Defect::ReachOfVotersOnly)
}

fn responds(turn: &Turn, node: NodeId) -> bool {
    node == turn.config.id || turn.peers.is_responsive(turn.now, node)
}

/// In a large cluster, a learner is not pinged in every round.
fn is_reached(turn: &Turn, node: NodeId) -> bool {
    responds(turn, node)
        || counts_all_members()
            && turn.peers.last_response(node).is_some()
            && !turn.peers.is_unresponsive(turn.now, node, turn.peers.silence_max)
}

/// The members that count towards the reach.
fn counted(turn: &Turn) -> impl Iterator<Item = NodeId> {
    let (meta, counts_all) = (turn.groups.get(GroupId::META), counts_all_members());
    meta.map(|meta| meta.replica.membership()).into_iter().flat_map(move |members| {
        let nodes = members.nodes.iter().filter(move |(replica, _)| counts_all || members.voters.contains(replica));
        nodes.map(|(_, node)| *node)
    })
}
