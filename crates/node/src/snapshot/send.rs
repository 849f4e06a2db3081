//! The sending side of a snapshot transfer: reads chunks from the host and sends them to the peer.

use base::planted::{Defect, planted};
use base::{Instant, NodeId, ReplicaId};
use bytes::Bytes;
use kernel::Mark;

use crate::group::{Group, Outgoing, SendAction};
use crate::protocol::{Effect, PeerMessage, SnapshotId};
use crate::turn::Turn;

/// Starts transfers, each with a new id.
#[derive(Debug)]
pub(crate) struct Sender {
    next_id: u64,
}

impl Sender {
    pub(crate) const fn new(seed: u64) -> Self {
        Self { next_id: seed >> 1 }
    }

    /// Starts a transfer to a replica. It replaces any earlier transfer to the same replica.
    pub(crate) fn start(&mut self, now: Instant, group: &mut Group, to: ReplicaId, effects: &mut Vec<Effect>) {
        let Some(node) = group.replica.node_of(to) else { return };
        let replaced = group.outgoing.extract_if(.., |_, outgoing| outgoing.to == to);
        effects.extend(replaced.map(|(id, _)| Effect::SnapshotClose(id)));
        let id = SnapshotId(self.next_id);
        self.next_id += 1;
        group.outgoing.insert(id, Outgoing::new(id, to, node, now));
        effects.push(Effect::SnapshotOpen(group.id, id));
    }
}

pub(crate) fn on_opened(turn: &mut Turn, id: SnapshotId, mark: Mark) {
    update(turn, id, |outgoing| outgoing.opened(mark));
}

pub(crate) fn on_chunk_read(turn: &mut Turn, id: SnapshotId, chunk: Bytes, last: bool) {
    let Some(group) = turn.groups.find_mut(|group| group.outgoing.contains_key(&id)) else { return };
    let Some(outgoing) = group.outgoing.get_mut(&id) else { return };
    let (sequence, action) = outgoing.chunk(chunk.clone(), last, turn.now);
    turn.effects.extend(send_chunk(group, id, (sequence, chunk, last)));
    update(turn, id, |_| action);
}

pub(crate) fn on_ack(turn: &mut Turn, from: NodeId, id: SnapshotId, next: u64) {
    let now = turn.now;
    update(turn, id, |outgoing| if outgoing.node == from { outgoing.acked(next, now) } else { SendAction::Nothing });
}

pub(crate) fn on_refused(turn: &mut Turn, from: NodeId, id: SnapshotId) {
    update(turn, id, |outgoing| if outgoing.node == from { SendAction::Abort } else { SendAction::Nothing });
}

/// Runs `step` on a transfer, if it still exists, and carries out the resulting action.
pub(super) fn update(turn: &mut Turn, id: SnapshotId, step: impl FnOnce(&mut Outgoing) -> SendAction) {
    let Some(group) = turn.groups.find_mut(|group| group.outgoing.contains_key(&id)) else { return };
    let Some(outgoing) = group.outgoing.get_mut(&id) else { return };
    match step(outgoing) {
        SendAction::Nothing => {}
        SendAction::Read => turn.effects.push(Effect::SnapshotRead(id)),
        SendAction::Send(chunks) => turn.effects.extend(chunks.into_iter().filter_map(|it| send_chunk(group, id, it))),
        SendAction::Close => turn.effects.push(Effect::SnapshotClose(id)),
        SendAction::Abort => {
            group.replica.snapshot_failed(outgoing.to);
            group.outgoing.remove(&id);
            let group = group.id;
            turn.groups.mark_dirty(group);
            turn.effects.push(Effect::SnapshotClose(id));
        }
    }
}

fn send_chunk(group: &Group, id: SnapshotId, (sequence, chunk, last): (u64, Bytes, bool)) -> Option<Effect> {
    let outgoing = group.outgoing.get(&id)?;
    let mut mark = outgoing.mark.clone()?;
    if planted(Defect::SnapshotWithoutMembership) {
        mark.membership = Default::default();
    }
    let ballot = group.replica.status().ballot;
    let message = PeerMessage::SnapshotChunk { group: group.id, ballot, id, sequence, mark, chunk, last };
    Some(Effect::Send(outgoing.node, message))
}
