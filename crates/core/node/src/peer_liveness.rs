//! Tracks which other nodes are connected, and decides when a silent one is considered dead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{Instant, NodeId};

/// How many peers get a ping, or a request for a report, in one heartbeat interval, unless more are overdue.
pub(crate) const PEERS_PER_ROUND: usize = 8;

#[derive(Clone, Copy, Debug)]
struct Connection {
    since: Instant,
    last_received: Instant,
    /// Unlike other messages, a response shows that the link works in both directions.
    last_response: Option<Instant>,
    last_ping: Option<Instant>,
    /// When a round of pings last left it out, although it had responded to all earlier ones.
    last_skipped: Option<Instant>,
    /// When a round last left it out because its response was recent.
    last_spared: Option<Instant>,
}

/// The connections to other nodes.
#[derive(Debug)]
pub(crate) struct Peers {
    connections: BTreeMap<NodeId, Connection>,
    /// The nodes that have refused a connection since their last one.
    stopped: BTreeSet<NodeId>,
    /// A node that sends nothing for this long is considered dead: the longest election timeout of any group.
    pub(crate) silence_max: Duration,
    /// The shortest heartbeat interval of any group.
    pub(crate) heartbeat_interval: Duration,
}

impl Peers {
    pub(crate) const fn new(silence_max: Duration, heartbeat_interval: Duration) -> Self {
        Self { connections: BTreeMap::new(), stopped: BTreeSet::new(), silence_max, heartbeat_interval }
    }

    pub(crate) fn on_connected(&mut self, now: Instant, node: NodeId) {
        let connection = Connection {
            since: now,
            last_received: now,
            last_response: None,
            last_ping: None,
            last_skipped: None,
            last_spared: None,
        };
        self.connections.insert(node, connection);
        self.stopped.remove(&node);
    }

    pub(crate) fn on_stopped(&mut self, node: NodeId) {
        self.stopped.insert(node);
    }

    pub(crate) fn has_stopped(&self, node: NodeId) -> bool {
        self.stopped.contains(&node)
    }

    pub(crate) fn on_lost(&mut self, node: NodeId) {
        self.connections.remove(&node);
    }

    pub(crate) fn on_message(&mut self, now: Instant, from: NodeId) {
        if let Some(connection) = self.connections.get_mut(&from) {
            connection.last_received = now;
        }
    }

    /// A pong or a response to an append has arrived.
    pub(crate) fn on_response(&mut self, now: Instant, from: NodeId) {
        if let Some(connection) = self.connections.get_mut(&from) {
            connection.last_response = Some(now);
        }
    }

    pub(crate) fn last_response(&self, node: NodeId) -> Option<Instant> {
        self.connections.get(&node)?.last_response
    }

    /// A round of pings has included a node, or has left it out.
    pub(crate) fn on_round(&mut self, now: Instant, node: NodeId, is_pinged: bool) {
        let Some(connection) = self.connections.get_mut(&node) else { return };
        if is_pinged {
            connection.last_ping = Some(now);
        } else if connection.last_ping <= connection.last_response && !planted(Defect::UnpingedPeerSuspected) {
            connection.last_skipped = Some(now);
        }
    }

    /// Returns whether a node has responded within `period`, and if so, records that it gets no ping now.
    pub(crate) fn maybe_spare(&mut self, now: Instant, node: NodeId, period: Duration) -> bool {
        let Some(connection) = self.connections.get_mut(&node) else { return false };
        let is_spared = connection.last_response.is_some_and(|at| now < at + period);
        if is_spared {
            connection.last_spared = Some(now);
        }
        is_spared
    }

    pub(crate) fn last_spared(&self, node: NodeId) -> Option<Instant> {
        self.connections.get(&node)?.last_spared
    }

    pub(crate) fn last_ping(&self, node: NodeId) -> Option<Instant> {
        self.connections.get(&node)?.last_ping
    }

    /// The last time at which a node owed no response. Its silence counts from the round before its first missed ping.
    pub(crate) fn silent_since(&self, node: NodeId) -> Option<Instant> {
        self.connections.get(&node).and_then(|connection| connection.last_response.max(connection.last_skipped))
    }

    pub(crate) fn is_responsive(&self, now: Instant, node: NodeId) -> bool {
        self.last_response(node).is_some_and(|at| now < at + self.silence_max)
    }

    /// Whether a node that is pinged has no connection, or has not responded on it for `timeout`.
    pub(crate) fn is_unresponsive(&self, now: Instant, node: NodeId, timeout: Duration) -> bool {
        let connection = self.connections.get(&node);
        connection.is_none_or(|connection| now >= self.silent_since(node).unwrap_or(connection.since) + timeout)
    }

    pub(crate) fn connected(&self) -> impl Iterator<Item = NodeId> {
        self.connections.keys().copied()
    }

    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        self.connections.contains_key(&node)
    }

    /// Whether the current connection to `node` already existed at `time`.
    pub(crate) fn is_connected_since(&self, node: NodeId, time: Instant) -> bool {
        self.connections.get(&node).is_some_and(|connection| connection.since <= time)
    }

    /// The age of the current connection to `node`.
    pub(crate) fn connected_for(&self, now: Instant, node: NodeId) -> Option<Duration> {
        self.connections.get(&node).map(|connection| now.since(connection.since))
    }

    pub(crate) fn last_received(&self, node: NodeId) -> Option<Instant> {
        self.connections.get(&node).map(|connection| connection.last_received)
    }

    /// When a connected node will be considered dead, unless it sends another message.
    pub(crate) fn alive_until(&self, node: NodeId) -> Option<Instant> {
        self.last_received(node).map(|at| at + self.silence_max)
    }

    pub(crate) fn is_alive(&self, now: Instant, node: NodeId) -> bool {
        self.alive_until(node).is_some_and(|until| now < until)
    }

    pub(crate) fn alive(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        let is_alive = move |connection: &Connection| now < connection.last_received + self.silence_max;
        self.connections.iter().filter(move |(_, connection)| is_alive(connection)).map(|(node, _)| *node)
    }
}

#[cfg(test)]
mod tests {
    use base::planted::plant;

    use super::*;

    /// The second at which a peer first counts as unresponsive. It responds at second 0, and is next pinged at 10.
    fn suspected_at(defect: Option<Defect>) -> Option<u64> {
        let (node, timeout) = (NodeId(2), Duration::from_secs(3));
        let mut peers = Peers::new(timeout, Duration::from_secs(1));
        peers.on_connected(Instant(0), node);
        peers.on_round(Instant(0), node, true);
        peers.on_response(Instant(0), node);
        plant(defect);
        let suspected_at = (1..20).find(|second| {
            let now = Instant(0) + Duration::from_secs(*second);
            peers.on_round(now, node, *second == 10);
            peers.is_unresponsive(now, node, timeout)
        });
        plant(None);
        suspected_at
    }

    #[test]
    fn silence_counts_from_the_round_before_the_first_missed_ping() {
        assert_eq!(suspected_at(None), Some(12));
        assert_eq!(suspected_at(Some(Defect::UnpingedPeerSuspected)), Some(3));
    }
}
