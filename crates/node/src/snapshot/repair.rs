//! Decides whether a node may give up its damaged state, and then requests snapshots for the replicas that
//! [lack their state](kernel::Replica::lacks_state).
//!
//! A request may be lost, and the leader may change, so it is repeated until the transfer begins.

use std::collections::BTreeMap;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{Fault, GroupId, Index, Instant, NodeId, ReplicaId};
use bytes::Bytes;

use crate::protocol::{Effect, PeerMessage};
use crate::turn::Turn;

const REQUEST_INTERVAL: Duration = Duration::from_millis(200);

/// The index up to which each replica of a node has applied its log.
pub type AppliedIndexes = BTreeMap<GroupId, Index>;

/// The last index that a store with this mark has applied.
///
/// # Errors
/// [`Fault::Corrupt`] if the mark cannot be decoded.
pub fn applied_index(mark: Option<Bytes>) -> Result<Index, Fault> {
    let mark = mark.map(kernel::wire::decode_mark).transpose();
    let mark = mark.map_err(|error| Fault::Corrupt { place: "row mmark".into(), detail: error.to_string() })?;
    Ok(mark.unwrap_or_default().position.index)
}

/// A group of which the node with the indexes `own` may have the last copy, given those of the other nodes that are
/// `intact`. A voter that has applied less does not count: the entries between may be in no log any more.
pub fn last_copy(
    own: &AppliedIndexes,
    intact: &BTreeMap<NodeId, AppliedIndexes>,
    voters: impl Fn(GroupId) -> Vec<NodeId>,
) -> Option<GroupId> {
    own.keys().copied().find(|group| {
        let mut applied = voters(*group).into_iter().filter_map(|voter| intact.get(&voter)?.get(group));
        !applied.any(|index| *index >= own[group] || planted(Defect::RepairFromLaggard))
    })
}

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
