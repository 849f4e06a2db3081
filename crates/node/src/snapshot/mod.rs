//! Snapshot transfers between nodes, for replicas that are too far behind for the log.
//!
//! - `send`: passes the host's chunks to the peer.
//! - `receive`: passes the peer's chunks to the host, and installs the result.
//!
//! The state of a transfer belongs to its group; see `group::snapshot_flow_control`.

mod receive;
mod send;

pub(crate) use receive::{on_chunk, on_installed, on_written};
pub(crate) use send::{Sender, on_ack, on_chunk_read, on_opened, on_refused};

use crate::group::SendAction;
use crate::protocol::{Effect, SnapshotId};
use crate::turn::Turn;

/// The host has abandoned an outgoing or incoming snapshot.
pub(crate) fn on_failed(turn: &mut Turn, id: SnapshotId) {
    if turn.groups.iter().any(|group| group.outgoing.contains_key(&id)) {
        send::update(turn, id, |_| SendAction::Abort);
    } else {
        receive::on_failed(turn, id);
    }
}

/// Resends unacknowledged chunks, and aborts transfers whose peer is silent.
pub(crate) fn tick(turn: &mut Turn) {
    let (now, mut actions) = (turn.now, Vec::new());
    turn.groups.for_each_awake(|group| {
        let leads = group.replica.is_leader();
        for outgoing in group.outgoing.values_mut() {
            // Only a leader can continue replication after the snapshot.
            actions.push((outgoing.id, if leads { outgoing.tick(now) } else { SendAction::Abort }));
        }
        if let Some(incoming) = group.incoming.take_if(|incoming| incoming.is_abandoned(now)) {
            turn.effects.push(Effect::SnapshotDiscard(incoming.id));
        }
    });
    for (id, action) in actions {
        send::update(turn, id, |_| action);
    }
}
