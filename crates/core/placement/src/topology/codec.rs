//! The encoding of the topology, which group 0 and the data directory store.

use std::collections::BTreeSet;
use std::time::Duration;

use base::codec::put_bytes;
use base::{ClusterVersion, Code, DecodeError, Reader, codec, put};
use bytes::Bytes;

use super::{
    Attempt, Auto, Factor, Growth, Intent, JoinToken, NodeRecord, Recovery, Replacement, Replica, Row, Topology,
};
use crate::partition::{PARTITIONS_MAX, PartitionId};
use crate::rule::{Rule, Split};
use crate::split::{Division, PartitionSplit};

const FORMAT: u8 = 1;
/// The format of a cluster that has ever started to grow.
const FORMAT_WITH_GROWTH: u8 = 2;
/// The same with bounds, removed groups or [`Auto`], which need [`ClusterVersion::KEY_RANGES`].
const FORMAT_WITH_BOUNDS: u8 = 3;
/// The same with leader zones, which need [`ClusterVersion::LEADER_ZONES`].
const FORMAT_WITH_LEADER_ZONES: u8 = 4;

impl Topology {
    /// The stored form.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let format = self.format();
        let out = &mut vec![format];
        let grace_period_ms = u64::try_from(self.grace_period.as_millis()).unwrap_or(u64::MAX);
        put!(out, self.version, self.is_managed, self.is_paused, self.factor, grace_period_ms, self.next_replica);
        put!(out, self.nodes, self.rows, self.tokens);
        if format != FORMAT {
            put!(out, self.attempts, self.created.start, self.created.end, self.splits, self.growth);
        }
        if format >= FORMAT_WITH_BOUNDS {
            put!(out, self.epoch, self.merges, self.replacements, self.auto);
        }
        if format >= FORMAT_WITH_LEADER_ZONES {
            self.leader_zones.put(out);
        }
        std::mem::take(out).into()
    }

    /// The lowest cluster version whose members can read it.
    #[must_use]
    pub fn since(&self) -> ClusterVersion {
        match self.format() {
            FORMAT_WITH_LEADER_ZONES => ClusterVersion::LEADER_ZONES,
            FORMAT_WITH_BOUNDS => ClusterVersion::KEY_RANGES,
            _ => ClusterVersion::TOPOLOGY,
        }
    }

    /// Whether it uses a feature of [`ClusterVersion::KEY_RANGES`]: bounds, removed groups or [`Auto`].
    #[must_use]
    pub fn uses_key_ranges(&self) -> bool {
        let divisions = self.splits.iter().map(|split| &split.division);
        let has_bounds = divisions.chain(self.growth.iter().map(|growth| &growth.division)).any(Division::is_ordered);
        has_bounds || self.auto.is_some() || self.replacements.len() < self.splits.len()
    }

    /// Reads the stored form.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let format =
            reader.read_if("topology format", |format| (FORMAT..=FORMAT_WITH_LEADER_ZONES).contains(format))?;
        let mut topology = Self {
            version: reader.read("topology version")?,
            is_managed: reader.read("managed flag")?,
            is_paused: reader.read("paused flag")?,
            factor: reader.read("replication factor")?,
            grace_period: Duration::from_millis(reader.read("grace period")?),
            next_replica: reader.read("next replica")?,
            nodes: reader.read("nodes")?,
            rows: reader.read("partitions")?,
            tokens: reader.read("join tokens")?,
            ..Self::default()
        };
        if format != FORMAT {
            topology.attempts = reader.read("number of attempts")?;
            topology.created = reader.read("first created group")?..reader.read("next group")?;
            topology.splits = reader.read("splits")?;
            topology.growth = reader.read("growth")?;
        }
        if format >= FORMAT_WITH_BOUNDS {
            (topology.epoch, topology.merges) = (reader.read("epoch")?, reader.read("number of merges")?);
            (topology.replacements, topology.auto) = (reader.read("replacements")?, reader.read("automatic splits")?);
        } else {
            topology.epoch = u32::try_from(topology.splits.len()).map_err(|_| reader.error("number of splits"))?;
            topology.replacements = topology.splits.iter().map(Replacement::of).collect();
        }
        if format >= FORMAT_WITH_LEADER_ZONES {
            topology.leader_zones = reader.read_if("leader zones", |zones: &BTreeSet<String>| !zones.is_empty())?;
        }
        reader.finish("end of the topology")?;
        Ok(topology)
    }

    /// The oldest format that can hold this topology.
    fn format(&self) -> u8 {
        if !self.leader_zones.is_empty() {
            FORMAT_WITH_LEADER_ZONES
        } else if self.uses_key_ranges() {
            FORMAT_WITH_BOUNDS
        } else if self.attempts > 0 || self.growth.is_some() || !self.splits.is_empty() || self.created != (0..0) {
            FORMAT_WITH_GROWTH
        } else {
            FORMAT
        }
    }
}

codec!(struct NodeRecord { zone, weight, intent, has_started, is_dead, incarnation });
codec!(struct Row { index, members, order, possible, recovery, target, leader, is_leader_by_load });
codec!(struct Replica { id, node, is_voter });
codec!(struct Recovery { survivor, revision });
codec!(struct Growth {
    goal, finished, targets_per_split: read_targets_per_split, failures, pending, division, attempt, last_error
});
codec!(struct Attempt { number, split });
codec!(struct Replacement { sources, targets });
codec!(struct PartitionSplit { source, targets, division });
codec!(struct PartitionId(_));
codec!(enum Factor {
    0 => One,
    1 => Three,
    2 => Five,
    3 => All,
});
codec!(enum Intent {
    0 => Serve,
    1 => Learn,
    2 => Drain,
    3 => Leave,
    4 => Remove,
});
codec!(enum Division {
    0 => Hash(rules),
    1 => Prefix(rule),
    2 => Bounds(bounds),
});

impl Code for Auto {
    fn put(&self, out: &mut Vec<u8>) {
        let merge_after_ms = u64::try_from(self.merge_after.as_millis()).unwrap_or(u64::MAX);
        put!(out, self.split_bytes, self.split_rate, self.spread_bytes, merge_after_ms);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let auto = Self {
            split_bytes: reader.read("size for a split")?,
            split_rate: reader.read("load for a split")?,
            spread_bytes: reader.read("size for spreading")?,
            merge_after: Duration::from_millis(reader.read("delay of merges")?),
        };
        auto.check().map(|()| auto).map_err(|_| reader.error("settings of automatic splits"))
    }
}

impl Code for JoinToken {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend(self.hash);
        self.expires_unix_ms.put(out);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let mut hash = [0; 32];
        hash.copy_from_slice(&reader.take(32, "token hash")?);
        Ok(Self { hash, expires_unix_ms: reader.read("token expiry")? })
    }
}

impl Code for Rule {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.prefix());
        out.push(match self.split() {
            Split::Parts(parts) => parts,
            Split::Keys => 0,
        });
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let (prefix, parts) = (reader.bytes("prefix of a rule")?, reader.u8("parts of a rule")?);
        Self::new(prefix, if parts == 0 { Split::Keys } else { Split::Parts(parts) }).map_err(|_| reader.error("rule"))
    }
}

fn read_targets_per_split(reader: &mut Reader, what: &'static str) -> Result<u16, DecodeError> {
    reader.read_if(what, |targets| (1..=PARTITIONS_MAX).contains(targets))
}
