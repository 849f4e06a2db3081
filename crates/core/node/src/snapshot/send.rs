//! The sending side of snapshot transfers: reads chunks from the host and sends them to the peer.
//!
//! A transfer occupies a slot from the opening of its view until the receiver has stored the last chunk. A stalled
//! transfer keeps its slot only while no other node needs it.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{GroupId, NodeId, ReplicaId, limits};
use bytes::Bytes;
use kernel::{Mark, Replica};

use super::queue::{InProgress, Queue, Waiter};
use super::rate::{RateLimit, is_repair};
use crate::group::{Acked, Group, Groups, Outgoing, SendAction, SendPhase};
use crate::protocol::{Effect, PeerMessage, SnapshotId};
use crate::turn::Turn;

/// Starts and ends the transfers from this node.
#[derive(Debug)]
pub(super) struct Sender {
    next_id: u64,
    queue: Queue,
}

impl Sender {
    pub(super) fn new(seed: u64) -> Self {
        Self { next_id: seed >> 1, queue: Queue::default() }
    }

    /// Queues a transfer to a replica. It replaces any earlier transfer to the same replica.
    pub(super) fn request(&mut self, group: &mut Group, to: ReplicaId, effects: &mut Vec<Effect>) {
        let Some(node) = group.replica.node_of(to) else { return };
        let replaced = group.outgoing.extract_if(.., |_, outgoing| outgoing.to == to);
        effects.extend(replaced.filter_map(|(_, outgoing)| close(&outgoing)));
        self.queue.push(Waiter { group: group.id, replica: to, node });
    }

    pub(super) fn on_ack(&mut self, turn: &mut Turn, from: NodeId, id: SnapshotId, next: u64) {
        let Some(outgoing) = find(&mut turn.groups, id).filter(|outgoing| outgoing.node == from) else { return };
        match outgoing.acked(next, turn.now) {
            Acked::Partly => {}
            Acked::Completely => turn.effects.push(Effect::SnapshotClose(id)),
            Acked::Invalid => self.abort(turn, id),
        }
    }

    pub(super) fn on_refused(&mut self, turn: &mut Turn, from: NodeId, id: SnapshotId) {
        // A receiver also refuses a late chunk of a snapshot that it has installed.
        let is_refused = |outgoing: &mut Outgoing| outgoing.node == from && outgoing.phase() != SendPhase::Installed;
        if find(&mut turn.groups, id).is_some_and(is_refused) {
            self.abort(turn, id);
        }
    }

    /// Ends a transfer, if it exists. If the replica still needs a snapshot, the kernel requests another one.
    pub(super) fn abort(&mut self, turn: &mut Turn, id: SnapshotId) {
        let Some(group) = turn.groups.find_mut(|group| group.outgoing.contains_key(&id)) else { return };
        let Some(outgoing) = group.outgoing.remove(&id) else { return };
        turn.effects.extend(close(&outgoing));
        if group.replica.awaits_snapshot(outgoing.to) {
            group.replica.snapshot_failed(outgoing.to);
            self.queue.on_failed(turn.now, outgoing.node);
        }
        let group = group.id;
        turn.groups.mark_dirty(group);
    }

    /// Continues the transfers, and gives the free slots to waiting replicas. Nothing is read or resent unless
    /// `may_continue` is set.
    pub(super) fn advance(&mut self, turn: &mut Turn, rate: &mut RateLimit, may_continue: bool) {
        let (now, mut ended, mut resent_bytes) = (turn.now, Vec::new(), 0);
        turn.groups.for_each_awake(|group| {
            for outgoing in group.outgoing.values_mut() {
                // Only a leader can continue replication after the snapshot.
                if !group.replica.is_leader() {
                    ended.push(outgoing.id);
                    continue;
                }
                if has_caught_up(&group.replica, outgoing) {
                    turn.effects.extend(close(outgoing));
                    outgoing.installed(now);
                    self.queue.on_installed(outgoing.node);
                }
                match outgoing.step(now, may_continue) {
                    None => {}
                    Some(SendAction::Read) => turn.effects.push(Effect::SnapshotRead(outgoing.id)),
                    Some(SendAction::Send(chunks)) => {
                        resent_bytes += chunks.iter().map(|(_, chunk, _)| chunk.len()).sum::<usize>();
                        let send = |chunk| send_chunk(group.id, &group.replica, outgoing, chunk);
                        turn.effects.extend(chunks.into_iter().filter_map(send));
                    }
                    Some(SendAction::Abort) => ended.push(outgoing.id),
                }
            }
        });
        // At the lowest rate, the debt of whole windows would delay other transfers beyond their timeouts.
        rate.charge(turn, true, resent_bytes);
        ended.into_iter().for_each(|id| self.abort(turn, id));
        self.fill_slots(turn);
    }

    /// The number of waiting replicas on each node that has any.
    pub(super) fn waiting(&self) -> impl Iterator<Item = (NodeId, usize)> {
        self.queue.waiting()
    }

    fn fill_slots(&mut self, turn: &mut Turn) {
        let awaits = |waiter: &Waiter| {
            turn.groups.get(waiter.group).is_some_and(|it| it.replica.awaits_snapshot(waiter.replica))
        };
        self.queue.retain(turn.now, awaits);
        if self.waiting().next().is_none() {
            return;
        }
        while let Some(waiter) = self.queue.next(turn.now, &in_progress(turn), |it| responds(turn, it)) {
            if count(&turn.groups) < limits::SNAPSHOTS_SENDING_MAX || planted(Defect::SnapshotsSentUnbounded) {
                self.start(turn, waiter);
            } else if let Some(id) = find_stalled(turn) {
                self.abort(turn, id);
            } else {
                break;
            }
        }
    }

    fn start(&mut self, turn: &mut Turn, waiter: Waiter) {
        self.queue.on_started(waiter);
        let Some(group) = turn.groups.touch(waiter.group) else { return };
        let id = SnapshotId(self.next_id);
        self.next_id += 1;
        group.outgoing.insert(id, Outgoing::new(id, waiter.replica, waiter.node, turn.now));
        turn.effects.push(Effect::SnapshotOpen(group.id, id));
    }
}

pub(super) fn on_opened(turn: &mut Turn, id: SnapshotId, mark: Mark) {
    if let Some(outgoing) = find(&mut turn.groups, id) {
        outgoing.mark = Some(mark);
    }
}

pub(super) fn on_chunk_read(turn: &mut Turn, rate: &mut RateLimit, id: SnapshotId, chunk: Bytes, last: bool) {
    let Some(group) = turn.groups.find_mut(|group| group.outgoing.contains_key(&id)) else { return };
    let Some(outgoing) = group.outgoing.get_mut(&id).filter(|outgoing| is_streaming(outgoing)) else { return };
    let (sequence, bytes) = (outgoing.chunk(chunk.clone(), last, turn.now), chunk.len());
    turn.effects.extend(send_chunk(group.id, &group.replica, outgoing, (sequence, chunk, last)));
    let (id, is_voter) = (group.id, group.replica.membership().is_voter(outgoing.to));
    turn.budget.on_chunk(turn.now, 0);
    rate.charge(turn, is_repair(turn, id, is_voter), bytes);
}

/// Whether the receiver of an unfinished transfer has stopped needing it, usually because it has installed it.
pub(super) fn has_caught_up(leader: &Replica, outgoing: &Outgoing) -> bool {
    outgoing.phase() != SendPhase::Installed && !leader.awaits_snapshot(outgoing.to)
}

/// The number of occupied slots.
pub(super) fn count(groups: &Groups) -> usize {
    all(groups).filter(|outgoing| is_streaming(outgoing)).count()
}

fn all(groups: &Groups) -> impl Iterator<Item = &Outgoing> {
    groups.iter().flat_map(|group| group.outgoing.values())
}

fn find(groups: &mut Groups, id: SnapshotId) -> Option<&mut Outgoing> {
    groups.find_mut(|group| group.outgoing.contains_key(&id))?.outgoing.get_mut(&id)
}

fn is_streaming(outgoing: &Outgoing) -> bool {
    outgoing.phase() == SendPhase::Streaming
}

/// Releases the view of a transfer, if it still has one.
pub(super) fn close(outgoing: &Outgoing) -> Option<Effect> {
    is_streaming(outgoing).then_some(Effect::SnapshotClose(outgoing.id))
}

fn in_progress(turn: &Turn) -> BTreeMap<NodeId, InProgress> {
    let mut nodes = BTreeMap::<NodeId, InProgress>::new();
    for outgoing in all(&turn.groups) {
        let to_node = nodes.entry(outgoing.node).or_default();
        to_node.is_stalled |= outgoing.is_stalled(turn.now);
        match outgoing.phase() {
            SendPhase::Streaming => to_node.streaming += 1,
            SendPhase::Installing => to_node.installing += 1,
            SendPhase::Installed => {}
        }
    }
    nodes
}

/// Whether a replica has responded to its leader recently. The kernel also requests snapshots for dead replicas.
fn responds(turn: &Turn, waiter: &Waiter) -> bool {
    let last_response = turn.groups.get(waiter.group).and_then(|group| group.replica.last_response(waiter.node));
    turn.peers.is_alive(turn.now, waiter.node)
        && last_response.is_some_and(|at| turn.now.since(at) < turn.peers.silence_max)
}

/// A transfer that should yield its slot to a waiting one.
fn find_stalled(turn: &Turn) -> Option<SnapshotId> {
    all(&turn.groups)
        .filter(|outgoing| is_streaming(outgoing))
        .find(|outgoing| outgoing.is_stalled(turn.now) || !turn.peers.is_alive(turn.now, outgoing.node))
        .map(|outgoing| outgoing.id)
}

fn send_chunk(
    group: GroupId,
    leader: &Replica,
    outgoing: &Outgoing,
    (sequence, chunk, last): (u64, Bytes, bool),
) -> Option<Effect> {
    let mut mark = outgoing.mark.clone()?;
    if planted(Defect::SnapshotWithoutMembership) {
        mark.membership = Default::default();
    }
    let (ballot, id) = (leader.ballot(), outgoing.id);
    let to = Some(outgoing.to).filter(|to| to.0 != outgoing.node.0);
    Some(Effect::Send(outgoing.node, PeerMessage::SnapshotChunk { group, to, ballot, id, sequence, mark, chunk, last }))
}
