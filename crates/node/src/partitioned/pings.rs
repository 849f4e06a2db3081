//! Pings between the nodes that depend on each other while their partitions are quiesced.
//!
//! A node pings the followers of the partitions that it leads, and the coordinators of their open transactions. The
//! ping shows the peer that this node is alive, and the pong shows that the link works in both directions. With a
//! placement table it monitors all members, and requests avoid those that are unresponsive.
//!
//! In a large cluster the peers take turns, so that the pings do not grow with the square of the nodes. Those with
//! which this node shares a partition are still pinged several times per election timeout.
//!
//! Invariant: a node sends each peer at most one ping per heartbeat interval, whatever the number of partitions. The
//! leader of group 0 relies on that group's heartbeats, so a cluster with colocated leaders sends none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::planted::{Defect, planted};
use base::time::micros;
use base::{ClusterVersion, GroupId, Instant, NodeId, ReplicaId};

use super::colocation::Colocation;
use super::transactions::Transactions;
use crate::group::Group;
use crate::peer_liveness::PEERS_PER_ROUND;
use crate::protocol::PeerMessage;
use crate::turn::Turn;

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
    /// Sends a round of pings, if it is due. Returns whether [`Self::unresponsive`] has changed.
    pub(crate) fn tick(&mut self, turn: &mut Turn, transactions: &Transactions, colocation: &Colocation) -> bool {
        let (now, interval) = (turn.now, turn.peers.heartbeat_interval);
        if now < self.next_round {
            return false;
        }
        let unresponsive = self.find_unresponsive(turn);
        // Aligned with the heartbeats of partitions, so that the node wakes up once for both.
        self.next_round = now + interval - Duration::from_micros(now.0 % micros(interval).max(1));
        let mut peers = monitored(turn, transactions);
        self.is_needed = !peers.is_empty();
        peers.retain(|peer, _| turn.peers.last_response(*peer).is_none_or(|at| now.since(at) >= interval / 2));
        peers.extend(colocation.balance.candidates().map(|peer| (peer, Duration::ZERO)));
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

    /// Silence counts only while this node sends pings or heartbeats, so not while it is paused itself.
    fn find_unresponsive(&mut self, turn: &Turn) -> BTreeSet<NodeId> {
        let (now, timeout) = (turn.now, turn.peers.silence_max);
        let since = self.monitoring_since.filter(|_| now < self.next_round + timeout / 2).unwrap_or(now);
        self.monitoring_since = monitors_all(turn).then_some(since);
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

    /// The leader of a group has changed, so there may be new peers to monitor.
    pub(super) fn on_status_changed(&mut self) {
        self.is_needed = true;
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.is_needed.then_some(self.next_round)
    }
}

/// Whether all members support pings. Releases without them do not support a placement table either.
pub(super) fn has_pings(turn: &Turn) -> bool {
    turn.placement.is_some() || turn.groups.get(GroupId::META).is_some_and(|meta| meta.version >= ClusterVersion::PINGS)
}

/// Under a placement table, every node reports how many members it reaches, and any member may
/// coordinate a transaction here without sharing a partition with this node.
const fn monitors_all(turn: &Turn) -> bool {
    turn.placement.is_some()
}

/// The peers with which only pings keep up the contact, each with the longest time between two of them.
fn monitored(turn: &Turn, transactions: &Transactions) -> BTreeMap<NodeId, Duration> {
    let (mut peers, timeout) = (BTreeMap::new(), turn.peers.silence_max);
    let Some(meta) = turn.groups.get(GroupId::META).filter(|meta| has_pings(turn) && !meta.leads()) else {
        return peers;
    };
    // A shorter time replaces a longer one.
    let mut add = |group: &Group, gap_max, is_wanted: &dyn Fn(ReplicaId) -> bool| {
        let members = group.replica.membership().nodes.iter().filter(|(replica, _)| is_wanted(**replica));
        peers.extend(members.map(|(_, node)| (*node, gap_max)));
    };
    if monitors_all(turn) {
        add(meta, 2 * timeout, &|_| true);
        turn.groups.partitions().for_each(|group| add(group, timeout * 2 / 3, &|_| true));
        add(meta, timeout / 3, &|replica| meta.replica.membership().is_voter(replica));
    }
    turn.groups.partitions().filter(|group| group.leads()).for_each(|group| add(group, timeout / 3, &|_| true));
    peers.extend(transactions.open_coordinators().map(|node| (node, Duration::ZERO)));
    peers.remove(&turn.config.id);
    peers
}
