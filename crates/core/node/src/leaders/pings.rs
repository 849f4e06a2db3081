//! Pings between nodes that depend on each other but exchange no heartbeats.
//!
//! A node pings the followers of the partitions that it leads, and the coordinators of their open transactions. The
//! ping shows the peer that this node is alive, and the pong shows that the link works in both directions. With a
//! placement table it monitors all members, and requests avoid those that are unresponsive. Without one, only the
//! leader's links carry requests, so a follower monitors all members only while some node reports a broken link, or
//! while it could bring group 0 into the leader zones.
//!
//! A peer that has responded is not pinged for a quarter of the election timeout. That time counts as silence if the
//! next pings fail, so it does not delay the detection of a failure.
//!
//! In a large cluster the peers take turns, so that the pings do not grow with the square of the nodes. Those with
//! which this node shares a partition are still pinged several times per election timeout.
//!
//! Invariant: a node sends each peer at most one ping per heartbeat interval, whatever the number of partitions. The
//! leader of group 0 relies on that group's heartbeats, so a healthy cluster with colocated leaders sends none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::planted::{Defect, planted};
use base::time::micros;
use base::{GroupId, Instant, NodeId, ReplicaId};

use super::balance::{self, Balance};
use crate::group::Group;
use crate::peer_liveness::PEERS_PER_ROUND;
use crate::protocol::PeerMessage;
use crate::turn::Turn;

/// Heartbeat intervals after which a node that starts to monitor all members expects to have their first responses.
const WARM_UP_HEARTBEATS: u32 = 3;

/// The timer of the pings.
#[derive(Debug, Default)]
pub(crate) struct Pings {
    next_round: Instant,
    /// Whether the next round may have a peer to monitor. If not, it waits for a tick that is due for other reasons.
    is_needed: bool,
    /// Since when this node has monitored all members without a pause of its own.
    monitoring_since: Option<Instant>,
    /// The members that have not responded for an election timeout, as of the last round.
    unresponsive: BTreeSet<NodeId>,
}

impl Pings {
    /// Sends a round of pings, if it is due. `coordinators` are those of the open transactions in the partitions that
    /// this node leads. Returns whether [`Self::unresponsive`] has changed.
    pub(crate) fn tick(
        &mut self,
        turn: &mut Turn,
        balance: &Balance,
        coordinators: impl Iterator<Item = NodeId>,
    ) -> bool {
        let (now, interval) = (turn.now, turn.peers.heartbeat_interval);
        if now < self.next_round {
            return false;
        }
        let monitors_all = monitors_all(turn, balance);
        let unresponsive = self.find_unresponsive(turn, monitors_all);
        // Aligned with the heartbeats of partitions, so that the node wakes up once for both.
        self.next_round = now + interval - Duration::from_micros(now.0 % micros(interval).max(1));
        let mut peers = monitored(turn, monitors_all, coordinators);
        self.is_needed = !peers.is_empty();
        peers.retain(|peer, gap_max| {
            let period = (turn.peers.silence_max / 4).min(*gap_max).max(interval / 2);
            !turn.peers.maybe_spare(now, *peer, period)
        });
        peers.extend(balance.candidates().map(|peer| (peer, Duration::ZERO)));
        let with_urgency = |(peer, gap_max): (NodeId, Duration)| {
            let last_ping = turn.peers.last_ping(peer).unwrap_or_default();
            (self.next_round <= last_ping + gap_max, last_ping, peer)
        };
        let mut peers: Vec<_> =
            peers.into_iter().filter(|it| turn.peers.is_connected(it.0)).map(with_urgency).collect();
        peers.sort_unstable();
        for (nth, (can_wait, _, peer)) in peers.into_iter().enumerate() {
            let is_pinged = nth < PEERS_PER_ROUND || !can_wait;
            turn.peers.on_round(now, peer, is_pinged);
            if is_pinged {
                turn.send(peer, PeerMessage::Ping);
            }
        }
        std::mem::replace(&mut self.unresponsive, unresponsive) != self.unresponsive
    }

    pub(crate) const fn unresponsive(&self) -> &BTreeSet<NodeId> {
        &self.unresponsive
    }

    /// Whether a missing response means a broken link, and not that this node has sent no ping.
    pub(crate) fn knows_links(&self, turn: &Turn) -> bool {
        let warm_up = WARM_UP_HEARTBEATS * turn.peers.heartbeat_interval;
        turn.placement.is_some() || self.monitoring_since.is_some_and(|since| turn.now >= since + warm_up)
    }

    /// Silence counts only while this node sends pings or heartbeats, so not while it is paused itself.
    fn find_unresponsive(&mut self, turn: &Turn, monitors_all: bool) -> BTreeSet<NodeId> {
        let (now, timeout) = (turn.now, turn.peers.silence_max);
        let since = self.monitoring_since.filter(|_| now < self.next_round + timeout / 2).unwrap_or(now);
        self.monitoring_since = monitors_all.then_some(since);
        let is_conclusive = self.monitoring_since.is_some() && now >= since + timeout;
        let meta = turn.groups.get(GroupId::META).filter(|_| is_conclusive && !planted(Defect::SilentPeerTrusted));
        let members = meta.into_iter().flat_map(|meta| meta.replica.membership().nodes.values().copied());
        // A new connection may be as dead as the one that it replaces, so only a response ends the suspicion.
        let is_suspected = |node: &NodeId| {
            self.unresponsive.contains(node)
                && turn.peers.last_response(*node).is_none()
                && !planted(Defect::ConnectionEndsSuspicion)
        };
        let others = members.filter(|node| *node != turn.config.id);
        others.filter(|node| is_suspected(node) || turn.peers.is_unresponsive(now, *node, timeout)).collect()
    }

    /// There may be new peers to monitor.
    pub(crate) fn wake(&mut self) {
        self.is_needed = true;
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.is_needed.then_some(self.next_round)
    }
}

/// Under a placement table, every node reports how many members it reaches, and any member may
/// coordinate a transaction here without sharing a partition with this node.
fn monitors_all(turn: &Turn, balance: &Balance) -> bool {
    let leads = turn.groups.get(GroupId::META).is_some_and(Group::leads);
    let is_alerted = balance.cores.has_broken_links(turn) && !planted(Defect::BrokenLinkReportIgnored);
    let is_outlying = |node| turn.leader_order.outlying.contains(&node);
    let may_succeed = turn.groups.leader(GroupId::META).is_some_and(is_outlying) && !is_outlying(turn.config.id);
    turn.placement.is_some() || balance::is_enabled(turn) && (leads || is_alerted || may_succeed)
}

/// The peers with which only pings keep up the contact, each with the longest time between two of them.
fn monitored(
    turn: &Turn,
    monitors_all: bool,
    coordinators: impl Iterator<Item = NodeId>,
) -> BTreeMap<NodeId, Duration> {
    let (mut peers, timeout) = (BTreeMap::new(), turn.peers.silence_max);
    let Some(meta) = turn.groups.get(GroupId::META) else {
        return peers;
    };
    if meta.leads() {
        // A member whose disk cannot store the leader's ballot acknowledges no heartbeat, but it responds to pings. The
        // followers would always seem to reach more members than the leader.
        let is_pinged = monitors_all && !planted(Defect::LeaderSendsNoPings);
        let is_silent = |node| turn.peers.last_response(node).is_none_or(|at| turn.now >= at + timeout / 2);
        let others = meta.replica.membership().nodes.values().filter(|node| **node != turn.config.id);
        return others.filter(|node| is_pinged && is_silent(**node)).map(|node| (*node, Duration::ZERO)).collect();
    }
    // A shorter time replaces a longer one.
    let mut add = |group: &Group, gap_max, is_wanted: &dyn Fn(ReplicaId) -> bool| {
        let members = group.replica.membership().nodes.iter().filter(|(replica, _)| is_wanted(**replica));
        peers.extend(members.map(|(_, node)| (*node, gap_max)));
    };
    if monitors_all {
        add(meta, 2 * timeout, &|_| true);
        turn.groups.partitions().for_each(|group| add(group, timeout * 2 / 3, &|_| true));
        add(meta, timeout / 3, &|replica| meta.replica.membership().is_voter(replica));
    }
    turn.groups.partitions().filter(|group| group.leads()).for_each(|group| add(group, timeout / 3, &|_| true));
    peers.extend(coordinators.map(|node| (node, Duration::ZERO)));
    peers.remove(&turn.config.id);
    peers
}
