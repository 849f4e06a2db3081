//! What a node reports about itself and its replicas: to the planner once per second, and to operators on request.
//!
//! Invariant: a report replaces the previous one. The memberships in it are committed and everything else is a hint, so
//! it may be lost, repeated or late.

use base::codec::{put_bytes, put_list, put_varint};
use base::{DecodeError, GroupId, Index, NodeId, Reader, ReplicaId};

use crate::topology::{NodeRecord, Replica, put_replicas, read_replicas};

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

    /// Appends the wire form.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.zone.as_bytes());
        out.push(u8::from(self.is_healthy));
        for number in [self.weight.into(), self.topology_version, self.quota_bytes, self.used_bytes] {
            put_varint(out, number);
        }
        put_list(out, self.free_bytes, put_varint);
        put_list(out, &self.replicas, |out, replica| {
            for number in [replica.partition.0, replica.id.0, replica.bytes, replica.last.0, replica.last.1.0] {
                put_varint(out, number);
            }
            put_list(out, &replica.leadership, put_leadership);
        });
    }

    /// Reads the wire form.
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            zone: reader.text("zone")?,
            is_healthy: reader.flag("health flag")?,
            weight: reader.varint("weight")?.try_into().map_err(|_| reader.error("weight"))?,
            topology_version: reader.varint("topology version")?,
            quota_bytes: reader.varint("quota")?,
            used_bytes: reader.varint("used bytes")?,
            free_bytes: reader.option(|reader| reader.varint("free bytes"))?,
            replicas: reader.list(|reader| {
                Ok(ReplicaReport {
                    partition: GroupId(reader.varint("partition")?),
                    id: ReplicaId(reader.varint("replica")?),
                    bytes: reader.varint("size of a replica")?,
                    last: (reader.varint("round of a ballot")?, Index(reader.varint("last index")?)),
                    leadership: reader.option(read_leadership)?,
                })
            })?,
        })
    }
}

fn put_leadership(out: &mut Vec<u8>, leadership: &LeaderReport) {
    put_list(out, &leadership.membership, |out, (index, members)| {
        put_varint(out, index.0);
        put_replicas(out, members);
    });
    put_list(out, &leadership.missing, |out, node| put_varint(out, node.0));
    put_varint(out, leadership.requests);
}

fn read_leadership(reader: &mut Reader) -> Result<LeaderReport, DecodeError> {
    Ok(LeaderReport {
        membership: reader.option(|reader| Ok((Index(reader.varint("membership index")?), read_replicas(reader)?)))?,
        missing: reader.list(|reader| reader.varint("node").map(NodeId))?,
        requests: reader.varint("number of requests")?,
    })
}
