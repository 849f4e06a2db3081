//! Chooses the voters of the targets of a split or a merge, and checks that they have the space.
//!
//! Invariant: every node that gets a target has space for the whole sources, because one directory may be all of them.
//! Its disk must hold them twice for a while. Its quota must hold them only once.

use std::collections::BTreeMap;

use base::{GroupId, NodeId};

use super::balance::REPAIR;
use super::zones::Zones;
use super::{Observed, is_serving, marginal_cost, replica_count};
use crate::partition::PartitionId;
use crate::topology::{NodeRecord, Topology};

/// The allowance for the newest part of a copy, which is not compressed until the engine has compacted it.
const UNCOMPRESSED_BYTES_MAX: u64 = 1 << 30;

/// Why a partition cannot be split or merged now.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Obstacle {
    /// The source cannot be copied.
    #[error("partition {0} has no live majority: start the nodes that are down")]
    NoMajority(PartitionId),
    /// The replica that would be copied is not usable.
    #[error("partition {0} has damaged replicas: wait for their repair, or see `sinew status`")]
    Damaged(PartitionId),
    /// A node that is needed would exceed its quota.
    #[error(
        "node {:x} needs {needed_bytes} bytes of its storage quota for a copy of partition {partition}, but \
         only {available_bytes} are available: raise --quota-backend-bytes, add nodes, or delete data, compact and \
         defragment", .node.0
    )]
    Quota {
        /// The node.
        node: NodeId,
        /// The source.
        partition: PartitionId,
        /// The size of the source.
        needed_bytes: u64,
        /// What the node can take.
        available_bytes: u64,
    },
    /// A node that is needed would fill its disk.
    #[error(
        "node {:x} needs {needed_bytes} bytes of disk space for a second copy of partition {partition} and its \
         log, but only {available_bytes} are available: free disk space, or add nodes", .node.0
    )]
    Disk {
        /// The node.
        node: NodeId,
        /// The source.
        partition: PartitionId,
        /// The space for the copy and its log.
        needed_bytes: u64,
        /// What the node can take.
        available_bytes: u64,
    },
    /// A node that is needed takes no replicas.
    #[error("node {:x} is stopping or has a full disk: restart it, or free disk space", .0.0)]
    Unhealthy(NodeId),
    /// The targets would have no live majority, or fewer replicas than the source.
    #[error("too few serving nodes are reachable to hold the new partitions: start the nodes that are down")]
    TooFewNodes,
    /// Group numbers are never used twice, and none are left.
    #[error("the cluster has used up its partition numbers: restore a snapshot into more partitions instead")]
    NoNumbers,
}

/// A node that may get a target.
struct Candidate {
    id: NodeId,
    zone: Option<usize>,
    weight: u32,
    is_live: bool,
    is_outlying: bool,
    replicas: usize,
    leaders: usize,
}

/// The voters of each of `count` targets of `sources`, the preferred leader first.
pub(crate) fn place_targets(
    topology: &Topology,
    observed: &Observed,
    sources: &[PartitionId],
    count: u16,
) -> Result<Vec<Vec<NodeId>>, Obstacle> {
    topology.next_numbers(count).ok_or(Obstacle::NoNumbers)?;
    for source in sources.iter().filter(|source| source.group() != GroupId::META) {
        let row = topology.rows.get(&source.group());
        row.filter(|row| observed.has_majority(row.voters())).ok_or(Obstacle::NoMajority(*source))?;
    }
    for source in sources {
        // Its leader makes the copy.
        let group = source.group();
        if observed.leader(group).is_some_and(|leader| !observed.is_usable(leader.node, group)) {
            return Err(Obstacle::Damaged(*source));
        }
    }
    let zones = Zones::new(topology);
    let (mut candidates, voters) = candidates(topology, observed, sources, &zones)?;
    let zone_voters_max = zones.voters_max(voters);
    let holders: Vec<_> = (0..count).map(|_| place(&mut candidates, voters, zone_voters_max)).collect();
    for node in holders.iter().flatten() {
        assert_eq!(shortage(observed, *node, sources), None, "a target is placed on a node that cannot hold it");
    }
    Ok(holders)
}

/// The nodes that can hold targets, and the number of voters of each target.
fn candidates(
    topology: &Topology,
    observed: &Observed,
    sources: &[PartitionId],
    zones: &Zones,
) -> Result<(Vec<Candidate>, usize), Obstacle> {
    let serving = || topology.nodes.iter().filter(|(_, record)| is_serving(record) && record.has_started);
    let factor = replica_count(topology).unwrap_or(usize::MAX);
    let voters = factor.min(serving().count());
    let mut shares: BTreeMap<NodeId, (usize, usize)> = BTreeMap::new();
    for (_, row) in topology.live_rows().filter(|(group, _)| sources.iter().all(|source| source.group() != *group)) {
        row.target.iter().for_each(|node| shares.entry(*node).or_default().0 += 1);
        shares.entry(row.leader).or_default().1 += 1;
    }
    let outlying = topology.outlying_nodes();
    let candidate = |(id, record): (&NodeId, &NodeRecord)| {
        let (replicas, leaders) = shares.get(id).copied().unwrap_or_default();
        let is_live = observed.is_live(*id);
        let is_outlying = outlying.contains(id);
        Candidate { id: *id, zone: zones.of(*id), weight: record.weight, is_live, is_outlying, replicas, leaders }
    };
    let fitting = serving().filter(|(id, _)| shortage(observed, **id, sources).is_none());
    let candidates: Vec<Candidate> = fitting.map(candidate).collect();
    let live = candidates.iter().filter(|candidate| candidate.is_live).count();
    let rows = sources.iter().filter_map(|source| topology.rows.get(&source.group()));
    let live_voters = rows.map(|row| row.voters().filter(|node| observed.is_live(*node)).count());
    let voters_min = factor.min(live_voters.max().unwrap_or(0));
    if candidates.len() < voters || 2 * live <= voters || voters < voters_min {
        let first_shortage = serving().find_map(|(id, _)| shortage(observed, *id, sources));
        return Err(first_shortage.unwrap_or(Obstacle::TooFewNodes));
    }
    Ok((candidates, voters))
}

/// Why a live node cannot take a copy of the sources. Nothing is known against a silent one.
fn shortage(observed: &Observed, node: NodeId, sources: &[PartitionId]) -> Option<Obstacle> {
    let (report, partition) = (observed.report(node)?, *sources.first()?);
    let sum = |is_counted: &dyn Fn(GroupId) -> bool| {
        let counted = sources.iter().map(|source| source.group()).filter(|group| is_counted(*group));
        counted.fold(0_u64, |sum, group| sum.saturating_add(observed.bytes(group)))
    };
    let is_replaced = |group| report.replicas.iter().any(|it| it.partition == group);
    let (bytes, added_bytes) = (sum(&|_| true), sum(&|group| !is_replaced(group)));
    let available_bytes =
        (report.quota_bytes / 100 * u64::from(REPAIR.quota_percent)).saturating_sub(report.used_bytes);
    if report.quota_bytes > 0 && available_bytes < added_bytes {
        return Some(Obstacle::Quota { node, partition, needed_bytes: added_bytes, available_bytes });
    }
    let disk_bytes = sources.iter().map(|source| observed.disk_bytes(source.group())).fold(0, u64::saturating_add);
    let uncompressed_bytes = bytes.saturating_sub(disk_bytes).min(UNCOMPRESSED_BYTES_MAX);
    // The copy passes through the log, which also allocates its segments ahead.
    let needed_bytes = REPAIR.disk_bytes(disk_bytes.saturating_add(uncompressed_bytes));
    match report.free_bytes.filter(|free_bytes| *free_bytes < needed_bytes) {
        Some(available_bytes) => Some(Obstacle::Disk { node, partition, needed_bytes, available_bytes }),
        None => (!report.is_healthy).then_some(Obstacle::Unhealthy(node)),
    }
}

/// The voters of one target. A silent node gets a replica only if there are too few others, and founds it when it
/// returns.
fn place(candidates: &mut [Candidate], voters: usize, zone_voters_max: usize) -> Vec<NodeId> {
    let mut chosen: Vec<usize> = Vec::with_capacity(voters);
    for _ in 0..voters {
        let rank = |nth: &usize| {
            let Candidate { zone, weight, is_live, replicas, .. } = candidates[*nth];
            let neighbours = chosen.iter().filter(|other| candidates[**other].zone == zone).count();
            (!is_live, neighbours >= zone_voters_max, marginal_cost(replicas + 1, weight))
        };
        let best = (0..candidates.len()).filter(|nth| !chosen.contains(nth)).min_by_key(rank);
        let best = best.expect("there are at least as many candidates as voters");
        candidates[best].replicas += 1;
        chosen.push(best);
    }
    chosen.sort_by_key(|nth| {
        let Candidate { weight, is_live, is_outlying, leaders, .. } = candidates[*nth];
        (!is_live, is_outlying, marginal_cost(leaders + 1, weight))
    });
    candidates[chosen[0]].leaders += 1;
    chosen.into_iter().map(|nth| candidates[nth].id).collect()
}
