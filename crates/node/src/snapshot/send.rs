//! The node's part in snapshot transfers: the host's chunks go to the peer, and the peer's chunks to the host.
//!
//! Invariant: a received snapshot becomes the state only when all its chunks are stored and the replica still wants it.

use base::planted::{Defect, planted};
use base::{GroupId, Instant, NodeId};
use bytes::Bytes;
use kernel::Mark;

use crate::group::Group;
use crate::group::snapshot_transfer::{Action, Incoming, Outgoing};
use crate::node::Node;
use crate::protocol::effect::{Effect, Response};
use crate::protocol::event::SnapshotId;
use crate::protocol::wire::PeerMessage;

/// The sending side.
impl Node {
    pub(crate) fn on_snapshot_opened(&mut self, now: Instant, id: SnapshotId, mark: Mark) {
        self.with_outgoing(now, id, |outgoing, _| outgoing.opened(mark));
    }

    pub(crate) fn on_snapshot_ack(&mut self, now: Instant, from: NodeId, id: SnapshotId, next: u64) {
        self.with_outgoing(
            now,
            id,
            |outgoing, now| {
                if outgoing.node == from { outgoing.acked(next, now) } else { Action::Nothing }
            },
        );
    }

    pub(crate) fn on_snapshot_refused(&mut self, now: Instant, from: NodeId, id: SnapshotId) {
        self.with_outgoing(now, id, |outgoing, _| if outgoing.node == from { Action::GiveUp } else { Action::Nothing });
    }

    fn with_outgoing(&mut self, now: Instant, id: SnapshotId, act: impl FnOnce(&mut Outgoing, Instant) -> Action) {
        let Some(group) = self.groups.values_mut().find(|group| group.outgoing.contains_key(&id)) else { return };
        let outgoing = group.outgoing.get_mut(&id).expect("found above");
        let action = act(outgoing, now);
        let group = group.id;
        self.run_action(group, id, action);
    }

    fn run_action(&mut self, group: GroupId, id: SnapshotId, action: Action) {
        match action {
            Action::Nothing => {}
            Action::Read => self.effects.push(Effect::SnapshotRead(id)),
            Action::Send(chunks) => {
                for (sequence, chunk, last) in chunks {
                    self.send_chunk(group, id, sequence, chunk, last);
                }
            }
            Action::Close => self.effects.push(Effect::SnapshotClose(id)),
            Action::GiveUp => self.end_outgoing(group, id),
        }
    }

    fn end_outgoing(&mut self, group: GroupId, id: SnapshotId) {
        let Some(group) = self.touch(group) else { return };
        if let Some(outgoing) = group.outgoing.remove(&id) {
            group.replica.snapshot_failed(outgoing.to);
            self.effects.push(Effect::SnapshotClose(id));
        }
    }

    fn send_chunk(&mut self, group: GroupId, id: SnapshotId, sequence: u64, chunk: Bytes, last: bool) {
        let group = &self.groups[&group];
        let outgoing = &group.outgoing[&id];
        let Some(mut mark) = outgoing.mark.clone() else { return };
        if planted(Defect::SnapshotWithoutMembership) {
            mark.membership = Default::default();
        }
        let ballot = group.replica.status().ballot;
        let message = PeerMessage::SnapshotChunk { group: group.id, ballot, id, sequence, mark, chunk, last };
        self.effects.push(Effect::Send(outgoing.node, message));
    }

    pub(crate) fn on_snapshot_chunk_read(&mut self, now: Instant, id: SnapshotId, chunk: Bytes, last: bool) {
        let Some(group) = self.groups.values_mut().find(|group| group.outgoing.contains_key(&id)) else { return };
        let outgoing = group.outgoing.get_mut(&id).expect("found above");
        let (sequence, action) = outgoing.chunk(chunk.clone(), last, now);
        let group = group.id;
        self.send_chunk(group, id, sequence, chunk, last);
        self.run_action(group, id, action);
    }

    pub(crate) fn tick_snapshots(&mut self, now: Instant) {
        let mut actions = Vec::new();
        for id in &self.awake.groups {
            let group = self.groups.get_mut(id).expect("a group of this node");
            let leads = group.replica.is_leader();
            for outgoing in group.outgoing.values_mut() {
                // A follower's snapshot is of no use: only a leader can go on from it.
                let action = if leads { outgoing.tick(now) } else { Action::GiveUp };
                actions.push((group.id, outgoing.id, action));
            }
            if group.incoming.as_ref().is_some_and(|incoming| incoming.abandoned(now)) {
                let incoming = group.incoming.take().expect("seen in the condition");
                self.effects.push(Effect::SnapshotDiscard(incoming.id));
            }
        }
        for (group, id, action) in actions {
            self.run_action(group, id, action);
        }
    }
}

/// The receiving side.
impl Node {
    pub(crate) fn on_snapshot_chunk(
        &mut self,
        now: Instant,
        id: GroupId,
        offered: Incoming,
        sequence: u64,
        chunk: Bytes,
        last: bool,
    ) {
        let (snapshot, from) = (offered.id, offered.from);
        let effects = &mut self.effects;
        self.dirty.extend(self.groups.contains_key(&id).then_some(id));
        let Some(group) = self.groups.get_mut(&id) else { return };
        if group.incoming.as_ref().is_none_or(|incoming| incoming.id != snapshot) {
            let busy = group.incoming.as_ref().is_some_and(|incoming| incoming.installing);
            let older = group.incoming.as_ref().is_some_and(|incoming| incoming.ballot > offered.ballot);
            if sequence != 0 || busy || older || !group.replica.wants_snapshot(&offered.mark) {
                return effects.push(Effect::Send(from, PeerMessage::SnapshotRefused { id: snapshot }));
            }
            if let Some(replaced) = group.incoming.replace(offered) {
                effects.push(Effect::SnapshotDiscard(replaced.id));
            }
        }
        let incoming = group.incoming.as_mut().expect("set above");
        if incoming.accept(sequence, last, now) {
            effects.push(Effect::SnapshotWrite { group: id, id: snapshot, sequence, chunk });
        } else {
            let next = incoming.next();
            effects.push(Effect::Send(from, PeerMessage::SnapshotAck { id: snapshot, next }));
        }
    }

    fn incoming_of(&mut self, id: SnapshotId) -> Option<&mut Group> {
        self.groups.values_mut().find(|group| group.incoming.as_ref().is_some_and(|incoming| incoming.id == id))
    }

    pub(crate) fn on_snapshot_written(&mut self, id: SnapshotId, sequence: u64) {
        let Some(group) = self.incoming_of(id) else { return };
        let group_id = group.id;
        let incoming = group.incoming.as_mut().expect("found by it");
        let complete = incoming.stored(sequence);
        let ack = PeerMessage::SnapshotAck { id, next: incoming.next() };
        let from = incoming.from;
        let mark = incoming.mark.clone();
        let wanted = complete && mark.position.index > group.handed && group.replica.wants_snapshot(&mark);
        if complete {
            let incoming = group.incoming.as_mut().expect("found by it");
            incoming.installing = wanted;
            group.replica.snapshot_installing(wanted);
        }
        if complete && !wanted {
            group.incoming = None;
        }
        self.effects.push(Effect::Send(from, ack));
        if wanted {
            self.effects.push(Effect::SnapshotInstall { group: group_id, id, mark });
        } else if complete {
            self.effects.push(Effect::SnapshotDiscard(id));
        }
    }

    pub(crate) fn on_snapshot_installed(&mut self, now: Instant, id: SnapshotId) {
        let Some(group) = self.incoming_of(id) else { return };
        let incoming = group.incoming.take().expect("found by it");
        let group_id = group.id;
        let index = incoming.mark.position.index;
        let mut effects = Vec::new();
        group.installed(index, &mut effects);
        let mark = incoming.mark.clone();
        group.replica.snapshot_installed(now, incoming.ballot, incoming.mark);
        for reader in group.reads.applied(index) {
            effects.push(Effect::Reply(reader.ticket, Response::ReadReady));
        }
        self.effects.append(&mut effects);
        if let Some(clock) = &mut self.clock {
            clock.installed(group_id, &mark);
        }
        self.dirty.insert(group_id);
    }

    pub(crate) fn on_snapshot_failed(&mut self, id: SnapshotId) {
        let outgoing = self.groups.values().find(|group| group.outgoing.contains_key(&id)).map(|group| group.id);
        if let Some(group) = outgoing {
            return self.end_outgoing(group, id);
        }
        let Some(group) = self.incoming_of(id) else { return };
        let incoming = group.incoming.take().expect("found by it");
        group.replica.snapshot_installing(false);
        let group = group.id;
        self.dirty.insert(group);
        self.effects.push(Effect::Send(incoming.from, PeerMessage::SnapshotRefused { id }));
    }
}
