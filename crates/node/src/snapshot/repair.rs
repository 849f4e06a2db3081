//! Requests snapshots for the replicas that [lack their state](kernel::Replica::lacks_state).
//!
//! A request may be lost, and the leader may change, so it is repeated until the transfer begins.

use std::time::Duration;

use base::{GroupId, Instant, NodeId, ReplicaId};

use crate::protocol::{Effect, PeerMessage};
use crate::turn::Turn;

const REQUEST_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct Repairs {
    next_request: Instant,
}

impl Repairs {
    pub(super) fn on_poll(&mut self, turn: &mut Turn) {
        if turn.now < self.next_request {
            return;
        }
        self.next_request = turn.now + REQUEST_INTERVAL;
        for group in turn.groups.awake().filter(|group| group.replica.lacks_state() && group.incoming.is_none()) {
            let request = PeerMessage::SnapshotRequest { group: group.id, replica: group.replica.replica_id() };
            turn.effects.extend(group.remote_leader(turn.config.id).map(|leader| Effect::Send(leader, request)));
        }
    }
}

pub(crate) fn on_request(turn: &mut Turn, from: NodeId, group: GroupId, replica: ReplicaId) {
    if let Some(group) = turn.groups.touch(group).filter(|group| group.replica.node_of(replica) == Some(from)) {
        group.replica.snapshot_requested(turn.now, replica);
    }
}
