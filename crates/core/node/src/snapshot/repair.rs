//! Decides whether a node may give up its damaged replicas, and then requests snapshots for those that
//! [lack their state](kernel::Replica::lacks_state).
//!
//! Invariant: a node gives up a replica only if another voter has verified its own since the damage was found. Each
//! knows of its damage before it requests that, and vouches for no damaged replica, so two cannot rely on each other.
//! `explore::repairs` checks this.
//!
//! A request for a snapshot may be lost, and the leader may change, so it is repeated until the transfer begins.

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
    let mark = mark.map_err(|error| Fault::corrupt("row mmark", error.to_string()))?;
    Ok(mark.unwrap_or_default().position.index)
}

/// What a node knows about one of its replicas.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaHealth {
    /// Whether it has damage, or lacks its state.
    pub is_damaged: bool,
    /// How long ago the last complete verification of its files began.
    pub verified: Option<Duration>,
}

impl ReplicaHealth {
    /// Whether another node, which has known of its own damage for this long, may rely on this replica.
    #[must_use]
    pub fn vouches(self, damaged_for: Duration) -> bool {
        let is_verified = self.verified.is_some_and(|verified| verified <= damaged_for);
        (!self.is_damaged || planted(Defect::DamagedReplicaVouches))
            && (is_verified || planted(Defect::UnverifiedReplicaVouches))
    }
}

/// A group of which the node with the indexes `own` may have the last copy, given the replicas for which other nodes
/// vouch. A voter that has applied less does not count: the entries between may be in no log any more.
pub fn last_copy(
    own: &AppliedIndexes,
    vouched: &BTreeMap<NodeId, AppliedIndexes>,
    voters: impl Fn(GroupId) -> Vec<NodeId>,
) -> Option<GroupId> {
    own.keys().copied().find(|group| {
        let mut applied = voters(*group).into_iter().filter_map(|voter| vouched.get(&voter)?.get(group));
        !applied.any(|index| *index >= own[group] || planted(Defect::RepairFromLaggard))
    })
}

/// Whether the approval for the `approved` damage still holds. Damage can disappear with its file, and the node may
/// then have vouched for the replica on which the approval rests.
pub fn is_approved<D: PartialEq>(approved: &D, current: &D) -> bool {
    approved == current || planted(Defect::StaleApproval)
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

/// A leader that has applied nothing has no state to send, and waits for the request to be repeated.
pub(crate) fn on_request(turn: &mut Turn, from: NodeId, group: GroupId, replica: ReplicaId) {
    let Some(group) = turn.groups.touch(group) else { return };
    if group.replica.node_of(replica) == Some(from) && group.applied > Index(0) {
        group.replica.snapshot_requested(turn.now, replica);
    }
}
