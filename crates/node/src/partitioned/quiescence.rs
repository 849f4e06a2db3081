//! Idle partitions send no heartbeats and run no timers. The heartbeats of group 0 detect failures for all of them.
//!
//! A partition quiesces only under the node that leads group 0, so that its leader and each follower stay in contact.
//! The steps of one replica are in `kernel::quiescence`.
//!
//! Invariant: when the [`Contact`] of a node changes, all its replicas wake, with the timers that heartbeats would have
//! left. A follower that wakes without its leader notifies the leader, which would otherwise stay silent and be
//! replaced.

use std::collections::{BTreeMap, BTreeSet};

use base::planted::{Defect, planted};
use base::{Ballot, GroupId, Instant, NodeId};

use super::colocation::Colocation;
use crate::group::Group;
use crate::peer_liveness::Peers;
use crate::protocol::{Effect, Idle, PeerMessage};
use crate::turn::Turn;

/// What the quiesced replicas of a node rely on.
#[derive(Debug, Default, PartialEq, Eq)]
struct Contact {
    /// The ballot of group 0, while its leader is known.
    ballot: Option<Ballot>,
    /// The nodes that sent a message within an election timeout: any on that leader, and elsewhere only the leader.
    alive: BTreeSet<NodeId>,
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

#[derive(Debug, Default)]
pub(crate) struct Quiescence {
    contact: Contact,
    /// Awake followers that the leader of group 0 may consider quiesced. They are reported at the end of the turn.
    unreported: Vec<GroupId>,
}

impl Quiescence {
    /// Ticks the groups that are due, and offers quiescence to the followers of idle partitions.
    pub(crate) fn tick_groups(&mut self, turn: &mut Turn, colocation: &Colocation) {
        self.check_contact(turn, colocation);
        let leads_meta = self.contact.leader() == Some(turn.config.id);
        let mut offers: BTreeMap<NodeId, Vec<Idle>> = BTreeMap::new();
        turn.groups.tick(turn.now, |Group { id, replica, .. }| {
            if *id != GroupId::META && leads_meta {
                let idle = Idle { group: *id, round: replica.ballot().round, commit: replica.commit_index() };
                for node in replica.take_idle_followers().into_iter().filter_map(|follower| replica.node_of(follower)) {
                    offers.entry(node).or_default().push(idle);
                }
                // A leader without followers gets no response that would trigger this.
                replica.maybe_quiesce_leader(|node| !self.contact.alive.contains(&node));
            } else if *id != GroupId::META && replica.leader().is_none() {
                // A learner requests no votes, which would wake its leader.
                self.unreported.push(*id);
            }
        });
        turn.effects.extend(offers.into_iter().map(|(node, idle)| Effect::Send(node, PeerMessage::Quiesce(idle))));
    }

    /// Wakes all replicas if group 0 has a new leader, or a node has fallen silent or returned.
    pub(super) fn check_contact(&mut self, turn: &mut Turn, colocation: &Colocation) {
        let Some(meta) = turn.groups.get(GroupId::META).map(|meta| &meta.replica) else { return };
        let alive = turn.peers.alive(turn.now).filter(|node| meta.is_leader() || meta.leader() == Some(*node));
        let ballot = meta.leader().filter(|_| !meta.is_removed()).map(|_| meta.ballot());
        let contact = Contact { ballot, alive: alive.collect() };
        if contact != self.contact {
            wake_all(turn);
            if contact.ballot != self.contact.ballot
                && let Some(leader) = contact.leader()
            {
                colocation.elect_partition_leaders(turn, leader);
            }
            self.contact = contact;
            self.unreported = turn.groups.partitions().map(|group| group.id).collect();
        }
    }

    /// When a node that quiesced replicas rely on will have been silent for too long.
    pub(super) fn next_deadline(&self, peers: &Peers) -> Option<Instant> {
        self.contact.alive.iter().filter_map(|node| peers.alive_until(*node)).min()
    }

    /// The connection to a node is about to be closed or replaced: the node may have restarted.
    pub(crate) fn lose_contact(&mut self, turn: &mut Turn, node: NodeId) {
        if self.contact.alive.remove(&node) {
            wake_all(turn);
        }
    }

    /// Wakes the replica that a message is for.
    pub(crate) fn wake_for_message(&mut self, turn: &mut Turn, from: NodeId, id: GroupId) {
        let Some(group) = turn.groups.get_mut(id) else { return };
        if wake(group, turn.now, &turn.peers) {
            if group.replica.leader().is_some_and(|leader| leader != from) && !planted(Defect::AwakeUnreported) {
                self.unreported.push(id);
            }
            turn.groups.mark_dirty(id);
        }
    }

    /// Tells the leader which followers need its heartbeats, at the end of a turn.
    pub(crate) fn report_awake(&mut self, turn: &mut Turn) {
        let awake = std::mem::take(&mut self.unreported);
        if !awake.is_empty()
            && let Some(leader) = self.contact.remote_leader()
        {
            turn.send(leader, PeerMessage::Quiesced { accepted: Vec::new(), awake });
        }
    }

    /// Accepts or refuses the offers of a leader.
    pub(crate) fn on_quiesce(&mut self, turn: &mut Turn, colocation: &Colocation, from: NodeId, offers: Vec<Idle>) {
        self.check_contact(turn, colocation);
        let is_monitored = self.contact.remote_leader() == Some(from);
        let (accepted, refused): (Vec<_>, Vec<_>) = offers.into_iter().partition(|idle| {
            let group = turn.groups.get_mut(idle.group).filter(|_| is_monitored && idle.group != GroupId::META);
            group.is_some_and(|group| group.replica.quiesce(turn.now, Ballot::new(idle.round, from), idle.commit))
        });
        let awake = refused.iter().map(|idle| idle.group).collect();
        turn.send(from, PeerMessage::Quiesced { accepted, awake });
    }

    /// Handles a follower's report of the partitions that it has quiesced, and of those that need heartbeats.
    pub(crate) fn on_quiesced(
        &mut self,
        turn: &mut Turn,
        colocation: &Colocation,
        from: NodeId,
        accepted: &[Idle],
        awake: &[GroupId],
    ) {
        self.check_contact(turn, colocation);
        let (me, contact) = (turn.config.id, &self.contact);
        for idle in accepted.iter().filter(|idle| idle.group != GroupId::META && contact.leader() == Some(me)) {
            let Some(group) = turn.groups.get_mut(idle.group) else { continue };
            group.replica.follower_quiesced(turn.now, from, Ballot::new(idle.round, me), idle.commit);
            group.replica.maybe_quiesce_leader(|node| !contact.alive.contains(&node));
        }
        for id in awake {
            if let Some(group) = turn.groups.touch(*id) {
                group.replica.follower_awake(turn.now, from);
            }
        }
    }
}

fn wake_all(turn: &mut Turn) {
    if !planted(Defect::QuiescedForEver) {
        turn.groups.update_all(|group| wake(group, turn.now, &turn.peers));
    }
}

/// Wakes a replica. Returns whether it was quiesced.
fn wake(group: &mut Group, now: Instant, peers: &Peers) -> bool {
    let is_quiesced = group.replica.is_quiesced();
    if is_quiesced {
        group.replica.wake(now, |node| peers.last_received(node).unwrap_or(now));
    }
    is_quiesced
}
