//! Derives peer metrics from the node's traffic: connection state, heartbeat round-trip time and late heartbeats. It
//! does not read the clock, but uses the timestamps of the node's turns.

use base::GroupId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{Ballot, Instant, NodeId};
use kernel::message::NO_REPLY;
use kernel::{Body, Message};
use node::{Event, PeerMessage};

use crate::metrics::Metrics;
use crate::metrics::peers::Link;

/// If a heartbeat gets no response within this time, the next heartbeat is timed instead.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Derives the per-peer metrics from the node's events and outgoing messages.
pub(crate) struct LinkMeter {
    metrics: Arc<Metrics>,
    heartbeat_interval: Duration,
    peers: BTreeMap<NodeId, Peer>,
}

struct Peer {
    link: Arc<Link>,
    is_connected: bool,
    heartbeats: Heartbeats,
}

impl LinkMeter {
    pub(crate) fn new(metrics: Arc<Metrics>, heartbeat_interval: Duration) -> Self {
        Self { metrics, heartbeat_interval, peers: BTreeMap::new() }
    }

    fn peer(&mut self, id: NodeId) -> &mut Peer {
        let new =
            || Peer { link: self.metrics.traffic.with(id), is_connected: false, heartbeats: Heartbeats::default() };
        self.peers.entry(id).or_insert_with(new)
    }

    /// Drops the state and the metrics of removed members.
    pub(crate) fn forget(&mut self, was_removed: impl Fn(NodeId) -> bool) {
        self.peers.retain(|id, _| !was_removed(*id));
        self.metrics.traffic.forget(was_removed);
    }

    /// Notes an event that the node is about to handle.
    pub(crate) fn on_event(&mut self, now: Instant, event: &Event) {
        match event {
            Event::PeerConnected(id) => {
                let peer = self.peer(*id);
                peer.is_connected = true;
                peer.link.connected();
            }
            Event::PeerLost(id) => {
                let peer = self.peer(*id);
                (peer.is_connected, peer.heartbeats) = (false, Heartbeats::default());
                peer.link.disconnected();
            }
            Event::Peer(id, message) => {
                let peer = self.peer(*id);
                if let Some(took) = peer.heartbeats.on_receive(message, now) {
                    peer.link.round_trip.observe(took);
                }
            }
            _ => {}
        }
    }

    /// Notes a message that is to be sent.
    pub(crate) fn on_send(&mut self, now: Instant, to: NodeId, message: &PeerMessage) {
        let late_after = 2 * self.heartbeat_interval;
        let peer = self.peer(to);
        if !peer.is_connected {
            return peer.link.failures.add(1);
        }
        if peer.heartbeats.on_send(message, now).is_some_and(|pause| pause > late_after) {
            self.metrics.late_heartbeats.add(1);
        }
    }
}

/// Tracks the meta group's heartbeats to one peer. Partitions have their own sequence numbers, and pause when idle.
#[derive(Debug, Default)]
struct Heartbeats {
    /// Ballot and time of the last message to the peer.
    last_sent: Option<(Ballot, Instant)>,
    /// The heartbeat being timed: its ballot, sequence number and send time.
    timed: Option<(Ballot, u64, Instant)>,
}

impl Heartbeats {
    /// Notes a message that is to be sent. Returns how long the leader had sent nothing before it.
    fn on_send(&mut self, message: &PeerMessage, now: Instant) -> Option<Duration> {
        let PeerMessage::Group(Message {
            group: GroupId::META,
            ballot,
            body: Body::Append { entries, confirm_seq, .. },
            ..
        }) = message
        else {
            return None;
        };
        // Entries are acknowledged only once they are on the peer's disk, so they would not measure the network.
        if entries.is_empty() && *confirm_seq != NO_REPLY {
            let is_awaited =
                |timed: (Ballot, u64, Instant)| timed.0 == *ballot && now.since(timed.2) < RESPONSE_TIMEOUT;
            if !self.timed.is_some_and(is_awaited) {
                self.timed = Some((*ballot, *confirm_seq, now));
            }
        }
        let before = self.last_sent.replace((*ballot, now))?;
        (before.0 == *ballot).then(|| now.since(before.1))
    }

    /// Notes a message that arrived. Returns the round-trip time if it answers the timed heartbeat.
    fn on_receive(&mut self, message: &PeerMessage, now: Instant) -> Option<Duration> {
        let PeerMessage::Group(Message {
            group: GroupId::META,
            ballot,
            body: Body::AppendReply { confirm_seq, .. },
            ..
        }) = message
        else {
            return None;
        };
        let (_, _, left) = self.timed.take_if(|timed| (timed.0, timed.1) == (*ballot, *confirm_seq))?;
        Some(now.since(left))
    }
}

#[cfg(test)]
mod tests {
    use base::{GroupId, Index, NodeId, ReplicaId};
    use kernel::{Entries, Position, Protocol};

    use super::*;

    fn message(round: u64, body: Body) -> PeerMessage {
        let ballot = Ballot::new(round, NodeId(1));
        let (from, to) = (ReplicaId(1), ReplicaId(2));
        PeerMessage::Group(Message { group: GroupId(0), protocol: Protocol::Raft, from, to, ballot, body })
    }

    fn heartbeat(round: u64, confirm_seq: u64) -> PeerMessage {
        let (prev, entries, index) = (Position::default(), Entries::default(), Index(0));
        message(
            round,
            Body::Append { prev, entries, commit: index, conditional: 0, sync_index: index, confirm_seq, preferred: 0 },
        )
    }

    fn response(round: u64, confirm_seq: u64) -> PeerMessage {
        let (hint, promised) = (Position::default(), Ballot::ZERO);
        message(round, Body::AppendReply { ok: true, matched: Index(0), hint, promised, confirm_seq, priority: 0 })
    }

    fn ms(ms: u64) -> Instant {
        Instant(ms * 1000)
    }

    #[test]
    fn a_round_trip_ends_with_the_matching_response() {
        let mut heartbeats = Heartbeats::default();
        heartbeats.on_send(&heartbeat(1, NO_REPLY), ms(0));
        assert_eq!(heartbeats.on_receive(&response(1, NO_REPLY), ms(1)), None, "this heartbeat expects no response");
        heartbeats.on_send(&heartbeat(1, 7), ms(10));
        heartbeats.on_send(&heartbeat(1, 8), ms(110));
        assert_eq!(heartbeats.on_receive(&response(1, 6), ms(111)), None);
        assert_eq!(heartbeats.on_receive(&response(1, 7), ms(113)), Some(Duration::from_millis(103)));
        assert_eq!(heartbeats.on_receive(&response(1, 7), ms(114)), None, "repeated");
        assert_eq!(heartbeats.on_receive(&response(1, 8), ms(115)), None, "one at a time");
        heartbeats.on_send(&heartbeat(2, 7), ms(200));
        assert_eq!(heartbeats.on_receive(&response(1, 7), ms(201)), None, "of another leadership");
        heartbeats.on_send(&heartbeat(2, 8), ms(20_000));
        assert_eq!(heartbeats.on_receive(&response(2, 8), ms(20_001)), Some(Duration::from_millis(1)), "7 was lost");
    }

    #[test]
    fn removed_members_leave_only_their_bytes_in_the_totals() {
        let metrics = Arc::<Metrics>::default();
        let mut link_meter = LinkMeter::new(Arc::clone(&metrics), Duration::from_millis(100));
        let all: Vec<_> = (2..367).map(NodeId).collect();
        for &peer in &all {
            link_meter.on_event(ms(0), &Event::PeerConnected(peer));
            metrics.traffic.with(peer).sent_bytes.add(1);
            link_meter.forget(|id| id < peer);
        }
        let mut out = String::new();
        metrics.traffic.write(&mut out, NodeId(1), &all);
        assert_eq!(link_meter.peers.len(), 1);
        assert_eq!(out.matches("active_peers{").count(), 1, "{out}");
        assert!(out.contains("peer_sent_bytes_total 365\n"), "{out}");
    }

    #[test]
    fn a_heartbeat_after_two_idle_intervals_is_late() {
        let metrics = Arc::<Metrics>::default();
        let mut link_meter = LinkMeter::new(Arc::clone(&metrics), Duration::from_millis(100));
        let peer = NodeId(2);
        link_meter.on_send(ms(0), peer, &heartbeat(1, 1));
        assert_eq!(metrics.traffic.with(peer).failures.get(), 1, "there is no connection");
        link_meter.on_event(ms(900), &Event::PeerConnected(peer));
        for (round, at, late) in [(1, 1_000, 0), (1, 1_200, 0), (1, 1_401, 1), (2, 9_000, 1)] {
            link_meter.on_send(ms(at), peer, &heartbeat(round, 1));
            assert_eq!(metrics.late_heartbeats.get(), late, "at {at}");
        }
        link_meter.on_event(ms(9_001), &Event::PeerLost(peer));
        link_meter.on_event(ms(20_000), &Event::PeerConnected(peer));
        link_meter.on_send(ms(20_001), peer, &heartbeat(2, 1));
        assert_eq!(metrics.late_heartbeats.get(), 1, "the peer was disconnected");
    }
}
