//! What a node reports about itself and its replicas: to the planner once per second, and to operators on request.
//!
//! Invariant: a report replaces the previous one. The memberships in it are committed and everything else is a hint, so
//! it may be lost, repeated or late.

use base::{GroupId, Index, NodeId, ReplicaId, codec};

use crate::topology::{NodeRecord, Replica};

/// The state of one node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// The zone that it was started with.
    pub zone: String,
    /// The weight that it was started with.
    pub weight: u32,
    /// Whether it can take replicas and leaderships: it has disk space and is not stopping.
    pub is_healthy: bool,
    /// The version of the topology that it has applied.
    pub topology_version: u64,
    /// Its storage quota; 0 if it has none.
    pub quota_bytes: u64,
    /// The part of the quota that is in use.
    pub used_bytes: u64,
    /// The free space on its disk, if that has been measured.
    pub free_bytes: Option<u64>,
    /// Its replicas, in ascending order. That of group 0 is listed only while it is the only partition.
    pub replicas: Vec<ReplicaReport>,
}

/// The state of one replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaReport {
    /// The partition.
    pub partition: GroupId,
    /// The replica.
    pub id: ReplicaId,
    /// An estimate of its size, including the received part of a snapshot.
    pub bytes: u64,
    /// The round of the ballot of its last log entry, and that entry's index. A higher pair is more advanced.
    pub last: (u64, Index),
    /// Present if it leads.
    pub leadership: Option<LeaderReport>,
}

/// What only the leader of a partition knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LeaderReport {
    /// The committed membership and its index, unless it is joint.
    pub membership: Option<(Index, Vec<Replica>)>,
    /// The nodes whose replicas are unresponsive or far behind. That includes a learner that is still being filled.
    pub missing: Vec<NodeId>,
    /// The writes and reads that the replica has served since it started.
    pub requests: u64,
}

impl Report {
    /// Whether this is the default report, which stands for a node that runs, but whose state is unknown.
    #[must_use]
    pub const fn is_placeholder(&self) -> bool {
        self.weight == 0
    }

    /// Updates the record of the node that sent this report.
    pub(crate) fn update(&self, record: &mut NodeRecord) {
        if !self.is_placeholder() {
            record.zone.clone_from(&self.zone);
            record.weight = self.weight;
        }
        record.is_dead = record.is_given_up();
    }
}

codec!(struct Report { zone, is_healthy, weight, topology_version, quota_bytes, used_bytes, free_bytes, replicas });
codec!(struct ReplicaReport { partition, id, bytes, last, leadership });
codec!(struct LeaderReport { membership, missing, requests });
