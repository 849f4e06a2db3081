//! Tracks which other nodes are connected, and decides when a silent one is considered dead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Instant, NodeId};

#[derive(Clone, Copy, Debug)]
struct Connection {
    since: Instant,
    last_received: Instant,
    /// Unlike other messages, a response shows that the link works in both directions.
    last_response: Option<Instant>,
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
        self.connections.insert(node, Connection { since: now, last_received: now, last_response: None });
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

    /// A pong or a response to an append has arrived. Only a node with several partitions records these.
    pub(crate) fn on_response(&mut self, now: Instant, from: NodeId) {
        if let Some(connection) = self.connections.get_mut(&from) {
            connection.last_response = Some(now);
        }
    }

    pub(crate) fn last_response(&self, node: NodeId) -> Option<Instant> {
        self.connections.get(&node)?.last_response
    }

    pub(crate) fn is_responsive(&self, now: Instant, node: NodeId) -> bool {
        self.last_response(node).is_some_and(|at| now < at + self.silence_max)
    }

    /// Whether a node that is pinged has no connection, or has not responded on it for `timeout`.
    pub(crate) fn is_unresponsive(&self, now: Instant, node: NodeId, timeout: Duration) -> bool {
        let connection = self.connections.get(&node);
        connection.is_none_or(|connection| now >= connection.last_response.unwrap_or(connection.since) + timeout)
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
