//! Measures the traffic with peers for the metrics: which ones are connected, how long a heartbeat's answer takes, and
//! whether heartbeats leave in time. It reads no clock: the times are those of the node's turns.

use base::GroupId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{Ballot, Instant, NodeId};
use kernel::message::UNANSWERED;
use kernel::{Body, Message};
use node::{Event, PeerMessage};

use crate::metrics::Metrics;
use crate::metrics::peers::Link;

/// A heartbeat that is not answered within this time is given up, and the next one is timed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Derives the per-peer metrics from the node's events and outgoing messages.
pub(crate) struct LinkMeter {
    metrics: Arc<Metrics>,
    heartbeat_interval: Duration,
    peers: BTreeMap<NodeId, Peer>,
}

struct Peer {
    link: Arc<Link>,
    is_connected: bool,
    pulse: Pulse,
}

impl LinkMeter {
    pub(crate) fn new(metrics: Arc<Metrics>, heartbeat_interval: Duration) -> Self {
        Self { metrics, heartbeat_interval, peers: BTreeMap::new() }
    }

    fn peer(&mut self, id: NodeId) -> &mut Peer {
        let new = || Peer { link: self.metrics.traffic.with(id), is_connected: false, pulse: Pulse::default() };
        self.peers.entry(id).or_insert_with(new)
    }

    /// Notes an event that the node is about to handle.
    pub(crate) fn hears(&mut self, now: Instant, event: &Event) {
        match event {
            Event::PeerConnected(id) => {
                let peer = self.peer(*id);
                peer.is_connected = true;
                peer.link.connected();
            }
            Event::PeerLost(id) => {
                let peer = self.peer(*id);
                (peer.is_connected, peer.pulse) = (false, Pulse::default());
                peer.link.disconnected();
            }
            Event::Peer(id, message) => {
                let peer = self.peer(*id);
                if let Some(took) = peer.pulse.receives(message, now) {
                    peer.link.round_trip.observe(took);
                }
            }
            _ => {}
        }
    }

    /// Notes a message that is to be sent.
    pub(crate) fn sends(&mut self, now: Instant, to: NodeId, message: &PeerMessage) {
        let late_after = 2 * self.heartbeat_interval;
        let peer = self.peer(to);
        if !peer.is_connected {
            return peer.link.failures.add(1);
        }
        if peer.pulse.sends(message, now).is_some_and(|pause| pause > late_after) {
            self.metrics.late_heartbeats.add(1);
        }
    }
}

/// The heartbeats of group 0 to one peer. Partitions have numbers of their own, and pause when they are idle.
#[derive(Debug, Default)]
struct Pulse {
    /// Ballot and time of the last message to the peer.
    spoke: Option<(Ballot, Instant)>,
    /// The heartbeat whose answer is timed: ballot, number, when it left.
    timed: Option<(Ballot, u64, Instant)>,
}

impl Pulse {
    /// Notes a message that is to be sent. Returns how long the leader had sent nothing before it.
    fn sends(&mut self, message: &PeerMessage, now: Instant) -> Option<Duration> {
        let PeerMessage::Group(Message {
            group: GroupId::META,
            ballot,
            body: Body::Append { entries, confirm_seq, .. },
            ..
        }) = message
        else {
            return None;
        };
        // Entries are answered only when they are on the peer's disk, so that would not be the time of the network.
        if entries.is_empty() && *confirm_seq != UNANSWERED {
            let is_awaited = |timed: (Ballot, u64, Instant)| timed.0 == *ballot && now.since(timed.2) < ANSWER_TIMEOUT;
            if !self.timed.is_some_and(is_awaited) {
                self.timed = Some((*ballot, *confirm_seq, now));
            }
        }
        let before = self.spoke.replace((*ballot, now))?;
        (before.0 == *ballot).then(|| now.since(before.1))
    }

    /// Notes a message that arrived. Returns the round-trip time if it answers the timed heartbeat.
    fn receives(&mut self, message: &PeerMessage, now: Instant) -> Option<Duration> {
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
        message(round, Body::Append { prev, entries, commit: index, sync_index: index, confirm_seq, preferred: 0 })
    }

    fn answer(round: u64, confirm_seq: u64) -> PeerMessage {
        let (hint, promised) = (Position::default(), Ballot::ZERO);
        message(round, Body::AppendReply { ok: true, matched: Index(0), hint, promised, confirm_seq, priority: 0 })
    }

    fn ms(ms: u64) -> Instant {
        Instant(ms * 1000)
    }

    #[test]
    fn a_round_trip_ends_with_the_answer_to_the_heartbeat_that_began_it() {
        let mut pulse = Pulse::default();
        pulse.sends(&heartbeat(1, UNANSWERED), ms(0));
        assert_eq!(pulse.receives(&answer(1, UNANSWERED), ms(1)), None, "nobody answers that");
        pulse.sends(&heartbeat(1, 7), ms(10));
        pulse.sends(&heartbeat(1, 8), ms(110));
        assert_eq!(pulse.receives(&answer(1, 6), ms(111)), None);
        assert_eq!(pulse.receives(&answer(1, 7), ms(113)), Some(Duration::from_millis(103)));
        assert_eq!(pulse.receives(&answer(1, 7), ms(114)), None, "repeated");
        assert_eq!(pulse.receives(&answer(1, 8), ms(115)), None, "one at a time");
        pulse.sends(&heartbeat(2, 7), ms(200));
        assert_eq!(pulse.receives(&answer(1, 7), ms(201)), None, "of another leadership");
        pulse.sends(&heartbeat(2, 8), ms(20_000));
        assert_eq!(pulse.receives(&answer(2, 8), ms(20_001)), Some(Duration::from_millis(1)), "7 was lost");
    }

    #[test]
    fn a_leader_that_says_nothing_for_two_intervals_is_late() {
        let metrics = Arc::<Metrics>::default();
        let mut link_meter = LinkMeter::new(Arc::clone(&metrics), Duration::from_millis(100));
        let peer = NodeId(2);
        link_meter.sends(ms(0), peer, &heartbeat(1, 1));
        assert_eq!(metrics.traffic.with(peer).failures.get(), 1, "there is no connection");
        link_meter.hears(ms(900), &Event::PeerConnected(peer));
        for (round, at, late) in [(1, 1_000, 0), (1, 1_200, 0), (1, 1_401, 1), (2, 9_000, 1)] {
            link_meter.sends(ms(at), peer, &heartbeat(round, 1));
            assert_eq!(metrics.late_heartbeats.get(), late, "at {at}");
        }
        link_meter.hears(ms(9_001), &Event::PeerLost(peer));
        link_meter.hears(ms(20_000), &Event::PeerConnected(peer));
        link_meter.sends(ms(20_001), peer, &heartbeat(2, 1));
        assert_eq!(metrics.late_heartbeats.get(), 1, "nobody was there to hear");
    }
}
