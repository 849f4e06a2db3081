//! Idle partitions send no heartbeats and run no timers. Their nodes monitor each other instead, once per pair.
//!
//! A leader's node keeps up the contact with its followers' nodes: by the heartbeats of group 0 if it leads that group,
//! and otherwise by pings. The steps of one replica are in `kernel::quiescence`.
//!
//! Invariant: when a peer falls silent, returns or reconnects, the replicas that rely on it wake, with the timers that
//! heartbeats would have left. A follower that wakes without its leader notifies the leader, which would otherwise stay
//! silent and be replaced. A leader that steps down notifies its followers, which still receive its node's messages.

use std::collections::{BTreeMap, BTreeSet};

use base::planted::{Defect, planted};
use base::{Ballot, GroupId, Instant, NodeId};

use super::colocation::Colocation;
use crate::group::Group;
use crate::peer_liveness::Peers;
use crate::protocol::{Effect, Idle, PeerMessage};
use crate::turn::Turn;

#[derive(Debug, Default)]
pub(crate) struct Quiescence {
    /// The peers that had sent a message within an election timeout at the last check.
    alive: BTreeSet<NodeId>,
    /// The ballot of group 0 at the last check, if its leader was known.
    meta_ballot: Option<Ballot>,
    /// Awake replicas that others may consider quiesced. They are reported at the end of the turn.
    unreported: BTreeSet<GroupId>,
    /// The partitions that this node leads.
    led: BTreeSet<GroupId>,
}

impl Quiescence {
    /// Ticks the groups that are due, and offers quiescence to the followers of idle partitions.
    pub(crate) fn tick_groups(&mut self, turn: &mut Turn, colocation: &Colocation) {
        self.check_contact(turn, colocation);
        let mut offers: BTreeMap<NodeId, Vec<Idle>> = BTreeMap::new();
        turn.groups.tick(turn.now, |Group { id, replica, .. }| {
            if *id != GroupId::META && replica.leader().is_none() {
                // A learner, or a leader that stepped down for its disk, requests no votes that would wake the others.
                self.unreported.insert(*id);
            } else if *id != GroupId::META {
                let idle = Idle { group: *id, round: replica.ballot().round, commit: replica.commit_index() };
                for node in replica.take_idle_followers().into_iter().filter_map(|follower| replica.node_of(follower)) {
                    offers.entry(node).or_default().push(idle);
                }
                // A leader without followers gets no response that would trigger this.
                replica.maybe_quiesce_leader(|node| !self.alive.contains(&node));
            }
        });
        turn.effects.extend(offers.into_iter().map(|(node, idle)| Effect::Send(node, PeerMessage::Quiesce(idle))));
    }

    /// Handles the peers that have fallen silent or returned, and a new ballot in group 0.
    pub(crate) fn check_contact(&mut self, turn: &mut Turn, colocation: &Colocation) {
        let Some(meta) = turn.groups.get(GroupId::META).map(|meta| &meta.replica) else { return };
        let ballot = meta.leader().filter(|_| !meta.is_removed()).map(|_| meta.ballot());
        if !turn.peers.alive(turn.now).eq(self.alive.iter().copied()) {
            let before = std::mem::replace(&mut self.alive, turn.peers.alive(turn.now).collect());
            for peer in before.symmetric_difference(&self.alive).copied().collect::<Vec<_>>() {
                self.on_contact_changed(turn, colocation, peer);
            }
        }
        if std::mem::replace(&mut self.meta_ballot, ballot) != ballot && ballot.is_some() {
            colocation.elect_partition_leaders(turn, &self.alive, |_| true);
        }
    }

    /// The connection to a node is about to be closed or replaced: the node may have restarted.
    pub(crate) fn lose_contact(&mut self, turn: &mut Turn, colocation: &Colocation, peer: NodeId) {
        if self.alive.remove(&peer) {
            self.on_contact_changed(turn, colocation, peer);
        }
    }

    fn on_contact_changed(&mut self, turn: &mut Turn, colocation: &Colocation, peer: NodeId) {
        self.wake_partitions(turn, |group| relies_on(group, peer));
        if !self.alive.contains(&peer) {
            self.replace_leaders(turn, colocation, peer);
        }
    }

    /// Starts the elections in the partitions that `peer` has led.
    pub(crate) fn replace_leaders(&self, turn: &mut Turn, colocation: &Colocation, peer: NodeId) {
        colocation.elect_partition_leaders(turn, &self.alive, |group| group.replica.ballot().node == peer);
    }

    /// Wakes the matching partitions. Those that were awake are reported too: their leader may have quiesced without
    /// them.
    fn wake_partitions(&mut self, turn: &mut Turn, matches: impl Fn(&Group) -> bool) {
        turn.groups.update_all(|group| {
            if group.id == GroupId::META || !matches(group) {
                return false;
            }
            self.unreported.insert(group.id);
            !planted(Defect::QuiescedForEver) && wake(group, turn.now, &turn.peers)
        });
    }

    /// The role of a replica may have changed, or it has been deleted. If it no longer leads, its followers are woken:
    /// one that the successor cannot reach would otherwise keep sending its requests to this node.
    pub(super) fn on_role(&mut self, group: &Group, leads: bool, peers: &Peers, effects: &mut Vec<Effect>) {
        if leads {
            self.led.insert(group.id);
        } else if self.led.remove(&group.id) && !planted(Defect::SuccessionUnreported) {
            let followers = group.replica.membership().nodes.values().filter(|node| peers.is_connected(**node));
            let awake = || PeerMessage::Quiesced { accepted: Vec::new(), awake: vec![group.id] };
            effects.extend(followers.map(|node| Effect::Send(*node, awake())));
        }
    }

    /// When the next peer will have been silent for too long.
    pub(super) fn next_deadline(&self, peers: &Peers) -> Option<Instant> {
        self.alive.iter().filter_map(|node| peers.alive_until(*node)).min()
    }

    /// Wakes the replica that a message is for.
    pub(crate) fn wake_for_message(&mut self, turn: &mut Turn, from: NodeId, id: GroupId) {
        let Some(group) = turn.groups.get_mut(id) else { return };
        if wake(group, turn.now, &turn.peers) {
            if group.replica.leader().is_some_and(|leader| leader != from) && !planted(Defect::AwakeUnreported) {
                self.unreported.insert(id);
            }
            turn.groups.mark_dirty(id);
        }
    }

    /// Reports the awake replicas at the end of a turn: each to its leader, or to all members if it has none.
    pub(crate) fn report_awake(&mut self, turn: &mut Turn) {
        if self.unreported.is_empty() {
            return;
        }
        let mut reports: BTreeMap<NodeId, Vec<GroupId>> = BTreeMap::new();
        for group in std::mem::take(&mut self.unreported).into_iter().filter_map(|id| turn.groups.get(id)) {
            let receivers: Vec<NodeId> = match group.replica.leader() {
                _ if group.replica.is_leader() || group.replica.is_quiesced() => continue,
                Some(leader) => vec![leader],
                None => group.replica.membership().nodes.values().copied().collect(),
            };
            for node in receivers.into_iter().filter(|node| turn.peers.is_connected(*node)) {
                reports.entry(node).or_default().push(group.id);
            }
        }
        for (node, awake) in reports {
            turn.send(node, PeerMessage::Quiesced { accepted: Vec::new(), awake });
        }
    }

    /// Accepts or refuses the offers of a leader.
    pub(crate) fn on_quiesce(&mut self, turn: &mut Turn, colocation: &Colocation, from: NodeId, offers: Vec<Idle>) {
        self.check_contact(turn, colocation);
        let is_monitored = self.alive.contains(&from);
        let (accepted, refused): (Vec<_>, Vec<_>) = offers.into_iter().partition(|idle| {
            let group = turn.groups.get_mut(idle.group).filter(|_| is_monitored && idle.group != GroupId::META);
            group.is_some_and(|group| group.replica.quiesce(turn.now, Ballot::new(idle.round, from), idle.commit))
        });
        let awake = refused.iter().map(|idle| idle.group).collect();
        turn.send(from, PeerMessage::Quiesced { accepted, awake });
    }

    /// Handles a peer's report of the partitions that it has quiesced, and of those in which it needs a leader's
    /// heartbeats.
    pub(crate) fn on_quiesced(
        &mut self,
        turn: &mut Turn,
        colocation: &Colocation,
        from: NodeId,
        accepted: &[Idle],
        awake: &[GroupId],
    ) {
        self.check_contact(turn, colocation);
        let me = turn.config.id;
        for idle in accepted.iter().filter(|idle| idle.group != GroupId::META) {
            let Some(group) = turn.groups.get_mut(idle.group) else { continue };
            group.replica.follower_quiesced(turn.now, from, Ballot::new(idle.round, me), idle.commit);
            group.replica.maybe_quiesce_leader(|node| !self.alive.contains(&node));
        }
        for id in awake {
            let Some(group) = turn.groups.touch(*id) else { continue };
            group.replica.follower_awake(turn.now, from);
            // The leader has stepped down. The report may be older than its leadership, so it is notified in turn.
            if group.replica.leader() == Some(from) && wake(group, turn.now, &turn.peers) {
                self.unreported.insert(*id);
            }
        }
    }
}

/// Whether a replica needs to know the state of `peer`: as its leader, as its follower, or to find a leader.
fn relies_on(group: &Group, peer: NodeId) -> bool {
    match group.replica.leader() {
        Some(leader) if !group.replica.is_leader() => leader == peer,
        Some(_) | None => group.replica.membership().nodes.values().any(|node| *node == peer),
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
