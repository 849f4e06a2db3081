//! What a node reports about itself and its replicas: to the planner once per second, and to operators on request.
//!
//! Invariant: a report replaces the previous one. The memberships in it are committed and everything else is a hint, so
//! it may be lost, repeated or late.

use std::collections::{BTreeMap, BTreeSet};

use base::planted::{Defect, planted};
use base::{Code, DecodeError, GroupId, Index, NodeId, Reader, ReplicaId, codec, put};

use crate::cut::{Cut, Halving};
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
    /// A placeholder has none.
    pub measures: Option<Measures>,
    /// Whether its replicas may be damaged although it does not say so. Below cluster version 7 no report names damage,
    /// so its receiver sets this unless the node has just confirmed that it has none. It is not encoded.
    pub is_condition_unknown: bool,
}

/// What a node has measured for the decisions about splits and merges, and for operators.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Measures {
    /// The bytes of the current keys and values of each live partition that it holds. Empty without [`crate::Auto`].
    pub data: BTreeMap<GroupId, Measure>,
    /// The requests per second of its own clients, by partition. Empty without [`crate::Auto`].
    pub load: BTreeMap<GroupId, Measure>,
    /// Its replicas that are retired and have no record of a transaction.
    pub unused: Vec<GroupId>,
    /// The recent rate of the snapshots that it receives, and of the copies that it makes for a split or merge.
    pub copy_bytes_per_second: u64,
    /// How the largest partitions in `data` would be divided further.
    pub halvings: BTreeMap<GroupId, Vec<Halving>>,
    /// An estimate of the size of each replica on disk.
    pub disk_bytes: BTreeMap<GroupId, u64>,
    /// Its replicas that have known damage or lack their state, including that of group 0.
    pub damaged: BTreeSet<GroupId>,
}

/// The data or the load of one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Measure {
    /// How much there is.
    pub amount: u64,
    /// Where a split would divide it.
    pub cut: Cut,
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

    /// Whether its replica of a group is *usable*: it has its state and no known damage, so others can be copied from
    /// it. A replica of unknown condition is not usable.
    #[must_use]
    pub fn is_usable(&self, group: GroupId) -> bool {
        !self.is_placeholder() && !self.is_condition_unknown && !self.is_damaged(group)
    }

    /// The groups of which it has a replica that is not usable.
    pub fn unusable(&self) -> impl Iterator<Item = GroupId> {
        let partitions = self.replicas.iter().map(|replica| replica.partition).filter(|group| *group != GroupId::META);
        std::iter::once(GroupId::META).chain(partitions).filter(|group| !self.is_usable(*group))
    }

    /// Whether its replica of a group is known to have damage, or to lack its state.
    pub(crate) fn is_damaged(&self, group: GroupId) -> bool {
        self.measures.as_ref().is_some_and(|measures| measures.damaged.contains(&group))
            && !planted(Defect::DamagedReplicaCounts)
    }

    /// The size of one of its replicas on disk, or without compression if that is not reported.
    #[must_use]
    pub fn disk_bytes(&self, replica: &ReplicaReport) -> u64 {
        let measured = self.measures.as_ref().and_then(|measures| measures.disk_bytes.get(&replica.partition));
        measured.copied().unwrap_or(replica.bytes)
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

/// A report ends its message, so that it can end before the measures.
impl Code for Report {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, self.zone, self.is_healthy, self.weight, self.topology_version);
        put!(out, self.quota_bytes, self.used_bytes, self.free_bytes, self.replicas);
        self.measures.iter().for_each(|measures| measures.put(out));
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        Ok(Self {
            zone: reader.read("zone")?,
            is_healthy: reader.read("health")?,
            weight: reader.read("weight")?,
            topology_version: reader.read("topology version")?,
            quota_bytes: reader.read("quota")?,
            used_bytes: reader.read("used bytes")?,
            free_bytes: reader.read("free bytes")?,
            replicas: reader.read("replicas")?,
            measures: (reader.remaining() > 0).then(|| reader.read("measures")).transpose()?,
            is_condition_unknown: false,
        })
    }
}

/// The measures end their report, so that they can end before any of their last three fields.
impl Code for Measures {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, self.data, self.load, self.unused, self.copy_bytes_per_second);
        let has_disk_bytes = !self.disk_bytes.is_empty() || !self.damaged.is_empty();
        if !self.halvings.is_empty() || has_disk_bytes {
            self.halvings.put(out);
        }
        if has_disk_bytes {
            self.disk_bytes.put(out);
        }
        if !self.damaged.is_empty() {
            self.damaged.put(out);
        }
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        Ok(Self {
            data: reader.read("data")?,
            load: reader.read("load")?,
            unused: reader.read("unused")?,
            copy_bytes_per_second: reader.read("copy rate")?,
            halvings: if reader.remaining() > 0 { reader.read("halvings")? } else { BTreeMap::new() },
            disk_bytes: if reader.remaining() > 0 { reader.read("sizes on disk")? } else { BTreeMap::new() },
            damaged: if reader.remaining() > 0 { reader.read("damaged replicas")? } else { BTreeSet::new() },
        })
    }
}

codec!(struct Measure { amount, cut });
codec!(struct ReplicaReport { partition, id, bytes, last, leadership });
codec!(struct LeaderReport { membership, missing, requests });
