//! The routing table of a member: the cluster's founding map, and the splits and added rules that it has applied.
//!
//! Invariant: no key existed under a prefix when its rule took effect. A read at an earlier revision scans every
//! partition, and a read at a later one follows the rule. A split copies the history, so it applies to all revisions.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{Fault, GroupId, Revision};
use bytes::Bytes;
use mvcc::{AddedRules, RuleFate, Span, prefix_overlaps};
use placement::{PartitionCount, PartitionId, PartitionMap, PartitionSplit, Reach, Rule, Topology};

/// Maps keys to partitions.
#[derive(Clone, Debug)]
pub struct Routing {
    map: PartitionMap,
    epoch: u32,
    known: u32,
    /// Prefixes with a rule that was added, and since when it is in force.
    since: Vec<(Bytes, Revision)>,
}

impl Routing {
    /// The map that a cluster was founded with, after the splits and merges of a topology, and with the rules that were
    /// added.
    ///
    /// # Errors
    /// A split does not fit the map, or an added rule cannot be parsed or conflicts with the others.
    pub fn of(founded: &PartitionMap, topology: &Topology, added: &AddedRules) -> Result<Self, Fault> {
        Ok(Self { epoch: topology.epoch, ..Self::new(founded, &topology.splits, added)? })
    }

    /// This routing with other added rules. The errors are those of [`Self::of`].
    pub fn with_rules(&self, founded: &PartitionMap, added: &AddedRules) -> Result<Self, Fault> {
        Ok(Self { epoch: self.epoch, ..Self::new(founded, self.map.splits(), added)? })
    }

    /// Like [`Self::of`], for a cluster whose splits were made one by one.
    pub fn new(founded: &PartitionMap, splits: &[PartitionSplit], added: &AddedRules) -> Result<Self, Fault> {
        let (mut rules, mut since) = (Vec::new(), Vec::new());
        for added in added.all() {
            if let RuleFate::InForce(revision) = added.fate {
                let text = String::from_utf8_lossy(&added.text);
                rules.push(text.parse::<Rule>().map_err(|error| damaged(&error))?);
                since.push((added.prefix.clone(), revision));
            }
        }
        let map = founded.with_splits(splits).map_err(|error| damaged(&error))?;
        let map = map.with_added(rules).map_err(|error| damaged(&error))?;
        let undecided = u32::from(added.proposed().is_some());
        let epoch = u32::try_from(splits.len()).map_err(|error| damaged(&error))?;
        Ok(Self { map, epoch, known: added.count() - undecided, since })
    }

    /// The partitions and all rules in force.
    pub const fn map(&self) -> &PartitionMap {
        &self.map
    }

    /// See [`Topology::epoch`].
    pub const fn epoch(&self) -> u32 {
        self.epoch
    }

    /// Whether group 0 held the keys before it was split.
    pub fn began_with_one(&self) -> bool {
        self.epoch > 0 && self.map.founding_count() == PartitionCount::ONE
    }

    /// How many added rules are decided.
    pub const fn known(&self) -> u32 {
        self.known
    }

    /// The groups that replicate these partitions, in ascending order. A reach from an older routing may name a
    /// partition that is retired. It is returned all the same, because no groups would read as no keys.
    pub fn groups(&self, reach: &Reach) -> Vec<GroupId> {
        match reach {
            Reach::One(partition) => vec![partition.group()],
            Reach::Several(partitions) => partitions.iter().copied().map(PartitionId::group).collect(),
            Reach::All => self.partitions(),
        }
    }

    /// The groups of all live partitions, in ascending order.
    pub fn partitions(&self) -> Vec<GroupId> {
        self.map.partitions().map(PartitionId::group).collect()
    }

    /// The live partitions that hold the keys that these partitions had in an earlier routing, in ascending order.
    pub fn successors(&self, before: &Self, partitions: &[GroupId]) -> Vec<GroupId> {
        let partitions = partitions.iter().filter_map(|group| u16::try_from(group.0).ok()).map(PartitionId);
        let successors = partitions.flat_map(|partition| self.map.successors(&before.map, partition));
        successors.map(PartitionId::group).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The partitions that may hold keys from `key` on and below `range_end`, as etcd names ranges, in the state at
    /// `revision`; 0 is the latest.
    pub fn reach(&self, key: &[u8], range_end: &[u8], revision: Revision) -> Reach {
        // The usual case needs no copy of the keys.
        if revision.0 <= 0 || self.since.iter().all(|(_, since)| revision >= *since) {
            return self.map.partitions_of(key, range_end);
        }
        self.reach_of(&Span::new(&Bytes::copy_from_slice(key), &Bytes::copy_from_slice(range_end)), revision)
    }

    /// Like [`Self::reach`], for a span.
    pub fn reach_of(&self, span: &Span, revision: Revision) -> Reach {
        let is_older = |since: Revision| revision.0 > 0 && revision < since;
        if self.since.iter().any(|(prefix, since)| is_older(*since) && prefix_overlaps(prefix, span)) {
            return Reach::All;
        }
        match span {
            Span::Key(key) => self.map.partitions_of(key, b""),
            Span::Range(from, to) => self.map.partitions_of(from, to),
            Span::From(from) => self.map.partitions_of(from, &[0]),
        }
    }
}

/// How the keys are distributed at one moment.
pub enum Layout {
    /// Group 0 holds all data.
    Single,
    /// Several partitions hold the keys, according to this routing table.
    Partitioned(Arc<Routing>),
}

impl Layout {
    /// See [`Routing::epoch`].
    pub fn epoch(&self) -> u32 {
        match self {
            Self::Single => 0,
            Self::Partitioned(routing) => routing.epoch(),
        }
    }

    /// See [`Routing::groups`].
    pub fn groups(&self, reach: &Reach) -> Vec<GroupId> {
        match self {
            Self::Single => vec![GroupId::META],
            Self::Partitioned(routing) => routing.groups(reach),
        }
    }
}

fn damaged(error: &dyn std::error::Error) -> Fault {
    Fault::corrupt("the splits and added rules of partitions", error.to_string())
}
