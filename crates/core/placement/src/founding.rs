//! The first topology of a cluster that is founded with a replication factor, with ranges, or with automatic splits.
//!
//! Invariant: it depends only on the set of founders, the number of partitions and the factor, and never changes
//! between releases, because each founder computes it alone. It therefore shares no heuristic with the planner.

use base::{GroupId, NodeId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::map::PartitionMap;
use crate::partition::{PartitionCount, PartitionId};
use crate::table::Table;
use crate::topology::{Auto, Factor, Topology};

impl Topology {
    /// The topology of a new cluster with the partitions of `map`; `None` if the cluster begins unmanaged.
    ///
    /// # Panics
    /// If there is no founder.
    pub fn first(
        founders: impl IntoIterator<Item = NodeId>,
        map: &PartitionMap,
        factor: Option<Factor>,
        auto: Option<Auto>,
    ) -> Option<Self> {
        if factor.is_none() && auto.is_none() && map.splits().is_empty() {
            return None;
        }
        let mut topology = Self::dealt(founders, map.partitions(), factor.unwrap_or(Factor::All));
        (topology.factor, topology.auto) = (factor, auto);
        topology.begin_with(map.splits());
        Some(topology)
    }

    /// The topology of a new cluster. The founders differ by at most one replica and one preferred leader. Zones and
    /// weights are not known yet; the planner corrects for them.
    ///
    /// # Panics
    /// If there is no founder.
    pub fn founding(founders: impl IntoIterator<Item = NodeId>, partitions: PartitionCount, factor: Factor) -> Self {
        Self::dealt(founders, partitions.partitions(), factor)
    }

    fn dealt(
        founders: impl IntoIterator<Item = NodeId>,
        partitions: impl Iterator<Item = PartitionId>,
        factor: Factor,
    ) -> Self {
        let mut founders: Vec<NodeId> = founders.into_iter().collect();
        founders.sort_unstable();
        founders.dedup();
        assert!(!founders.is_empty(), "a cluster has a founder");
        let replicas = factor.count().map_or(founders.len(), |count| count.min(founders.len()));
        let groups = partitions.map(PartitionId::group).filter(|group| *group != GroupId::META);
        let table: Table = groups.enumerate().map(|(nth, group)| (group, holders(&founders, nth, replicas))).collect();
        let mut topology = Self::of_table(founders, &table, factor);
        for (partition, row) in &mut topology.rows {
            row.leader = table.holders(*partition)[0];
        }
        topology
    }
}

/// The holders of the `nth` partition, the leader first.
///
/// Each round of as many partitions as founders deals the replicas around a shuffled circle of the founders.
fn holders(founders: &[NodeId], nth: usize, replicas: usize) -> Vec<NodeId> {
    let count = founders.len();
    let (round, turn) = (nth / count, nth % count);
    let mut circle = founders.to_vec();
    circle.sort_by_cached_key(|node| xxh3_64_with_seed(&node.0.to_le_bytes(), round as u64));
    let mut holders: Vec<NodeId> = (0..replicas).map(|offset| circle[(turn * replicas + offset) % count]).collect();
    // The same holders recur after `period` turns, and then the next of them leads.
    let period = (1..count).find(|turns| (turns * replicas).is_multiple_of(count)).unwrap_or(count);
    holders.rotate_left(turn / period);
    holders
}
