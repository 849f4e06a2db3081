//! Pings between the nodes that depend on each other while their partitions are quiesced.
//!
//! A node pings the followers of the partitions that it leads, and the coordinators of their open transactions. The
//! ping shows the peer that this node is alive, and the pong shows that the link works in both directions.
//!
//! Invariant: a node sends each peer at most one ping per heartbeat interval, whatever the number of partitions. The
//! leader of group 0 relies on that group's heartbeats, so a cluster with colocated leaders sends none.

use std::collections::BTreeSet;
use std::time::Duration;

use base::time::micros;
use base::{ClusterVersion, GroupId, Instant, NodeId};

use super::colocation::Colocation;
use super::transactions::Transactions;
use crate::protocol::PeerMessage;
use crate::turn::Turn;

/// The timer of the pings.
#[derive(Debug, Default)]
pub(crate) struct Pings {
    next_round: Instant,
    /// Whether the next round may have a peer to monitor. If not, it waits for a tick that is due for other reasons.
    is_needed: bool,
}

impl Pings {
    /// Sends a round of pings, if it is due.
    pub(crate) fn tick(&mut self, turn: &mut Turn, transactions: &Transactions, colocation: &Colocation) {
        let (now, interval) = (turn.now, turn.peers.heartbeat_interval);
        if now < self.next_round {
            return;
        }
        // Aligned with the heartbeats of partitions, so that the node wakes up once for both.
        self.next_round = now + interval - Duration::from_micros(now.0 % micros(interval).max(1));
        let mut peers = monitored(turn, transactions, colocation);
        self.is_needed = !peers.is_empty();
        peers.retain(|peer| turn.peers.last_response(*peer).is_none_or(|at| now.since(at) >= interval / 2));
        peers.extend(colocation.balance.candidates());
        for peer in peers {
            if turn.peers.is_connected(peer) {
                turn.send(peer, PeerMessage::Ping);
            }
        }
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

/// The peers with which only pings keep up the contact.
fn monitored(turn: &Turn, transactions: &Transactions, colocation: &Colocation) -> BTreeSet<NodeId> {
    let mut peers = BTreeSet::new();
    let Some(meta) = turn.groups.get(GroupId::META).filter(|meta| has_pings(turn) && !meta.leads()) else {
        return peers;
    };
    // With spread leaders, every node reports how many voters of group 0 it reaches. Under a placement table, any of
    // them may coordinate a transaction here without sharing a partition with this node.
    let monitors_all = colocation.spreads(turn) || turn.placement.is_some();
    let groups = turn.groups.partitions().filter(|group| group.leads()).chain(monitors_all.then_some(meta));
    peers.extend(groups.flat_map(|group| group.replica.membership().nodes.values()));
    peers.extend(transactions.open_coordinators());
    peers.remove(&turn.config.id);
    peers
}
