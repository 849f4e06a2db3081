//! The receiving side of a snapshot transfer: has the host store the peer's chunks, and then install them.
//!
//! Invariant: a snapshot replaces the state only if all its chunks are stored and the replica still needs it.

use base::GroupId;
use bytes::Bytes;
use kernel::Mark;

use crate::group::{Group, Incoming};
use crate::protocol::{Effect, PeerMessage, SnapshotId};
use crate::turn::Turn;

/// Handles a chunk from a peer. `offered` becomes the group's incoming transfer if this chunk starts one.
pub(crate) fn on_chunk(turn: &mut Turn, id: GroupId, offered: Incoming, sequence: u64, chunk: Bytes, last: bool) {
    let (snapshot, from) = (offered.id, offered.from);
    let Some(group) = turn.groups.touch(id) else { return };
    let incoming = match &mut group.incoming {
        Some(incoming) if incoming.id == snapshot => incoming,
        current => {
            let stays = current.as_ref().is_some_and(|current| current.installing || current.ballot > offered.ballot);
            if sequence != 0 || stays || !group.replica.wants_snapshot(&offered.mark) {
                return turn.send(from, PeerMessage::SnapshotRefused { id: snapshot });
            }
            turn.effects.extend(current.take().map(|replaced| Effect::SnapshotDiscard(replaced.id)));
            current.insert(offered)
        }
    };
    turn.effects.push(if incoming.accept(sequence, last, turn.now) {
        Effect::SnapshotWrite { group: id, id: snapshot, sequence, chunk }
    } else {
        Effect::Send(from, PeerMessage::SnapshotAck { id: snapshot, next: incoming.next() })
    });
}

/// Acknowledges a stored chunk. After the last one, has the host install the snapshot or discard it.
pub(crate) fn on_written(turn: &mut Turn, id: SnapshotId, sequence: u64) {
    let Some(group) = turn.groups.find_mut(receives(id)) else { return };
    let Some(incoming) = &mut group.incoming else { return };
    let is_complete = incoming.stored(sequence);
    turn.effects.push(Effect::Send(incoming.from, PeerMessage::SnapshotAck { id, next: incoming.next() }));
    if !is_complete {
        return;
    }
    incoming.installing = incoming.mark.position.index > group.handed && group.replica.wants_snapshot(&incoming.mark);
    group.replica.snapshot_installing(incoming.installing);
    if incoming.installing {
        turn.effects.push(Effect::SnapshotInstall { group: group.id, id, mark: incoming.mark.clone() });
    } else {
        group.incoming = None;
        turn.effects.push(Effect::SnapshotDiscard(id));
    }
}

/// Moves the group to the installed snapshot. Returns the group and the snapshot's mark.
pub(crate) fn on_installed(turn: &mut Turn, id: SnapshotId) -> Option<(GroupId, Mark)> {
    let group = turn.groups.find_mut(receives(id))?;
    let Incoming { ballot, mark, .. } = group.incoming.take()?;
    group.on_installed(turn.now, ballot, mark.clone(), &mut turn.effects);
    let group = group.id;
    turn.groups.mark_dirty(group);
    Some((group, mark))
}

pub(super) fn on_failed(turn: &mut Turn, id: SnapshotId) {
    let Some(group) = turn.groups.find_mut(receives(id)) else { return };
    let Some(incoming) = group.incoming.take() else { return };
    group.replica.snapshot_installing(false);
    let group = group.id;
    turn.groups.mark_dirty(group);
    turn.send(incoming.from, PeerMessage::SnapshotRefused { id });
}

fn receives(id: SnapshotId) -> impl Fn(&Group) -> bool {
    move |group| group.incoming.as_ref().is_some_and(|incoming| incoming.id == id)
}
