//! Makes the replicas of this node follow its topology. [`replica_change`] decides, and the host does the work on disk.
//!
//! ```text
//!  the row differs ─► drop the group ─► Effect::ChangeReplica ─► Event::ReplicaChanged ─► start the new group, if any
//! ```
//!
//! Invariant: a partition has at most one change in progress, and no group meanwhile, so late events find nothing.
//! Groups are dropped only at the end of a turn, when their committed entries have gone to the host and no part of the
//! node has steps queued for them.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{GroupId, Index};

use crate::config::GroupStart;
use crate::group::Group;
use crate::moves::{ReplicaChange, replica_change};
use crate::partitioned::Partitioned;
use crate::protocol::Effect;
use crate::snapshot::Transfers;
use crate::turn::Turn;

/// The changes of replicas that the host is carrying out.
#[derive(Debug, Default)]
pub(crate) struct Replicas {
    changing: BTreeSet<GroupId>,
    /// The version of the topology that all other replicas match; `None` if they must be compared again.
    matched_version: Option<u64>,
}

impl Replicas {
    /// Starts the changes that the topology requires. Returns whether there were any.
    pub(crate) fn follow(&mut self, turn: &mut Turn, partitioned: &mut Partitioned, snapshots: &mut Transfers) -> bool {
        let version = turn.config.topology.version;
        if self.matched_version.replace(version) == Some(version) {
            return false;
        }
        let (topology, before) = (Arc::clone(&turn.config.topology), self.changing.len());
        let held = turn.groups.partitions().map(|group| group.id);
        for id in topology.rows.keys().copied().chain(held).filter(|id| *id != GroupId::META).collect::<BTreeSet<_>>() {
            let held = turn.groups.get(id).map(|group| group.replica.replica_id());
            let Some(change) = replica_change(&topology, turn.config.id, id, held) else { continue };
            if is_impossible(change, turn.groups.get(id)) || !self.changing.insert(id) {
                continue;
            }
            if let Some(group) = turn.groups.remove(id) {
                partitioned.remove_partition(turn, &group);
                snapshots.end_all(&group, &mut turn.effects);
                group.close(&mut turn.effects);
            }
            turn.effects.push(Effect::ChangeReplica { group: id, change, topology: Arc::clone(&topology) });
        }
        self.changing.len() > before
    }

    /// The host has carried out a change. The topology may already require the next one.
    pub(crate) fn on_changed(
        &mut self,
        turn: &mut Turn,
        partitioned: &mut Partitioned,
        id: GroupId,
        start: Option<GroupStart>,
    ) {
        assert!(self.changing.remove(&id), "the host changed the replica of {id} without a request");
        assert!(turn.groups.get(id).is_none(), "{id} was running while the host changed its replica");
        self.matched_version = None;
        let Some(start) = start else { return };
        assert_eq!(start.config.group, id, "the host started a replica of another group");
        let mut starts = vec![start];
        turn.config.restrict_leader_priority(&mut starts);
        let started = turn.groups.add(starts, turn.config.log_retained_bytes, turn.now);
        started.expect("a new replica has no log, and the timeouts of the running ones");
        partitioned.add_partition(turn, id);
    }
}

/// Whether a change is a recovery from a replica that has lost its state and the beginning of its log. The operator's
/// call may not have known that. The replica then stays as it is, and with it the data that its host has set aside.
fn is_impossible(change: ReplicaChange, held: Option<&Group>) -> bool {
    let is_incomplete = |group: &Group| group.replica.lacks_state() && group.replica.base_index() > Index(0);
    matches!(change, ReplicaChange::Recover { .. })
        && held.is_some_and(is_incomplete)
        && !planted(Defect::RecoveryWithoutState)
}
