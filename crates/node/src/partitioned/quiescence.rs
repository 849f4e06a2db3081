//! Idle partitions send no heartbeats and run no timers. The heartbeats of group 0 detect failures for all of them.
//!
//! A partition quiesces only under the node that leads group 0, so that its leader and each follower hear from each
//! other all the time. The steps of one replica are in `kernel::quiescence`.
//!
//! Invariant: when the [`Contact`] of a node changes, all its replicas wake, with the timers that heartbeats would have
//! left. A follower that wakes without its leader tells the leader, who would otherwise stay silent and be voted out.

use std::collections::{BTreeMap, BTreeSet};

use base::planted::{Defect, planted};
use base::{Ballot, GroupId, Index, Instant, NodeId};

use crate::node::Node;
use crate::protocol::effect::Effect;
use crate::protocol::wire::PeerMessage;

/// The state in which a group is to quiesce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Idle {
    /// The group.
    pub group: GroupId,
    /// The round of the leader's ballot.
    pub round: u64,
    /// The commit index, which is also the end of the log.
    pub commit: Index,
}

/// What the quiesced replicas of a node rely on.
#[derive(Debug, Default, PartialEq, Eq)]
struct Contact {
    /// The ballot of group 0, while its leader is known.
    ballot: Option<Ballot>,
    /// The nodes heard within an election timeout: on that leader any, elsewhere only the leader.
    alive: BTreeSet<NodeId>,
}

#[derive(Debug, Default)]
pub(crate) struct Quiescence {
    contact: Contact,
    /// Followers that the leader of group 0 may take for quiesced, and that are not. Reported at the end of the turn.
    awake: Vec<GroupId>,
}

impl Contact {
    fn leader(&self) -> Option<NodeId> {
        self.ballot.map(|ballot| ballot.node)
    }

    /// The leader of group 0, if it is another node and alive.
    fn remote_leader(&self) -> Option<NodeId> {
        self.leader().filter(|leader| self.alive.contains(leader))
    }
}

impl Node {
    /// Tells the time to all groups that wait for it, and offers the followers of idle partitions to quiesce.
    pub(crate) fn tick_groups(&mut self, now: Instant) {
        self.check_contact(now);
        let mut offers = BTreeMap::new();
        let looks_at_all = self.awake.asleep_until <= now;
        let due: Vec<GroupId> = match looks_at_all {
            true => self
                .groups
                .iter()
                .filter(|(_, group)| group.replica.next_deadline() <= now)
                .map(|(id, _)| *id)
                .collect(),
            false => self.awake.groups.iter().copied().collect(),
        };
        for id in due {
            self.tick_group(now, id, &mut offers);
        }
        if looks_at_all {
            let asleep = self.groups.iter().filter(|(id, _)| !self.awake.groups.contains(id));
            let deadlines = asleep.map(|(_, group)| group.replica.next_deadline());
            self.awake.asleep_until = deadlines.min().unwrap_or(Instant(u64::MAX));
        }
        self.effects.extend(offers.into_iter().map(|(node, idle)| Effect::Send(node, PeerMessage::Quiesce(idle))));
    }

    fn tick_group(&mut self, now: Instant, id: GroupId, offers: &mut BTreeMap<NodeId, Vec<Idle>>) {
        let replica = &mut self.groups.get_mut(&id).expect("a group of this node").replica;
        if replica.next_deadline() > now {
            return;
        }
        replica.tick(now);
        let Quiescence { contact, awake } = &mut self.quiescence;
        if id != GroupId::META && contact.leader() == Some(self.config.id) {
            let idle = Idle { group: id, round: replica.ballot().round, commit: replica.commit_index() };
            for node in replica.take_idle_followers().into_iter().filter_map(|follower| replica.node_of(follower)) {
                offers.entry(node).or_default().push(idle);
            }
            // A leader without followers gets no answer.
            replica.maybe_quiesce_leader(|node| !contact.alive.contains(&node));
        } else if id != GroupId::META && replica.leader().is_none() {
            // A learner asks for no votes, which would wake its leader.
            awake.push(id);
        }
        if replica.has_ready() {
            self.dirty.insert(id);
        }
    }

    /// Wakes all replicas if group 0 has another leader, or a node has fallen silent or returned.
    pub(crate) fn check_contact(&mut self, now: Instant) {
        let Some(first) = self.replica(GroupId::META).filter(|_| self.clock.is_some()) else { return };
        let heard = self.connected.iter().filter(|(_, connection)| now < connection.heard + self.silence_max);
        let alive = heard.map(|(node, _)| *node).filter(|node| first.is_leader() || first.leader() == Some(*node));
        let ballot = first.leader().filter(|_| !first.is_removed()).map(|_| first.ballot());
        let contact = Contact { ballot, alive: alive.collect() };
        if contact != self.quiescence.contact {
            self.wake_all(now);
            if contact.ballot != self.quiescence.contact.ballot
                && let Some(leader) = contact.leader()
            {
                self.elect_partition_leaders(now, leader);
            }
            self.quiescence.contact = contact;
            self.quiescence.awake = self.groups.keys().copied().filter(|id| *id != GroupId::META).collect();
        }
    }

    /// When a node that quiesced replicas rely on will have been silent for too long.
    pub(crate) fn contact_deadline(&self) -> Option<Instant> {
        let connections = self.quiescence.contact.alive.iter().filter_map(|node| self.connected.get(node));
        connections.map(|connection| connection.heard + self.silence_max).min()
    }

    /// The connection to a node is about to end or to be replaced: the node may have restarted.
    pub(crate) fn lose_contact(&mut self, now: Instant, node: NodeId) {
        if self.quiescence.contact.alive.remove(&node) {
            self.wake_all(now);
        }
    }

    fn wake_all(&mut self, now: Instant) {
        if planted(Defect::QuiescedForEver) {
            return;
        }
        for id in self.groups.keys().copied().collect::<Vec<_>>() {
            self.wake(now, id);
        }
    }

    /// Returns the leader of the group if its replica was quiesced.
    fn wake(&mut self, now: Instant, id: GroupId) -> Option<NodeId> {
        let replica = &mut self.groups.get_mut(&id).filter(|group| group.replica.is_quiesced())?.replica;
        replica.wake(now, |node| self.connected.get(&node).map_or(now, |connection| connection.heard));
        self.dirty.insert(id);
        replica.leader()
    }

    /// Wakes the replica that a message is for.
    pub(crate) fn wake_for_message(&mut self, now: Instant, from: NodeId, id: GroupId) {
        if self.wake(now, id).is_some_and(|leader| leader != from) && !planted(Defect::AwakeUnreported) {
            self.quiescence.awake.push(id);
        }
    }

    /// Ends the turn: tells the leader which followers need its heartbeats.
    pub(crate) fn report_awake(&mut self) {
        let awake = std::mem::take(&mut self.quiescence.awake);
        if !awake.is_empty()
            && let Some(leader) = self.quiescence.contact.remote_leader()
        {
            self.effects.push(Effect::Send(leader, PeerMessage::Quiesced { accepted: Vec::new(), awake }));
        }
    }

    pub(crate) fn on_quiesce(&mut self, now: Instant, from: NodeId, offers: Vec<Idle>) {
        self.check_contact(now);
        let is_monitored = self.quiescence.contact.remote_leader() == Some(from);
        let (accepted, refused): (Vec<_>, Vec<_>) = offers.into_iter().partition(|idle| {
            let group = self.groups.get_mut(&idle.group).filter(|_| is_monitored && idle.group != GroupId::META);
            group.is_some_and(|group| group.replica.quiesce(now, Ballot::new(idle.round, from), idle.commit))
        });
        let awake = refused.iter().map(|idle| idle.group).collect();
        self.effects.push(Effect::Send(from, PeerMessage::Quiesced { accepted, awake }));
    }

    pub(crate) fn on_quiesced(&mut self, now: Instant, from: NodeId, accepted: &[Idle], awake: &[GroupId]) {
        self.check_contact(now);
        let (me, contact) = (self.config.id, &self.quiescence.contact);
        for idle in accepted.iter().filter(|idle| idle.group != GroupId::META && contact.leader() == Some(me)) {
            let Some(group) = self.groups.get_mut(&idle.group) else { continue };
            group.replica.follower_quiesced(now, from, Ballot::new(idle.round, me), idle.commit);
            group.replica.maybe_quiesce_leader(|node| !contact.alive.contains(&node));
        }
        for id in awake {
            if let Some(group) = self.touch(*id) {
                group.replica.follower_awake(now, from);
            }
        }
    }
}
