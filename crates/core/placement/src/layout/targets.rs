//! Chooses the nodes that should vote in each partition: first what safety requires, then the balance.
//!
//! Invariant: a node that is silent but not dead loses no replica and gains none. The targets of a split stay where
//! they are until its attempt has ended.

use std::cmp::Reverse;

use base::{GroupId, NodeId};

use super::balance::{BALANCE, Layout, Node, Partition, REPAIR};
use super::zones::Zones;
use super::{Observed, Ranges, is_serving, marginal_cost, replica_count};
use crate::topology::{Intent, NodeRecord, Role, Topology};

/// What the targets lack for want of space.
pub(crate) struct Shortages {
    /// The partitions that lack a replica because it fits into no node's quota and disk.
    pub(crate) partitions: Vec<GroupId>,
    /// A node that has less than its share of the replicas because of its disk.
    pub(crate) node: Option<NodeId>,
}

/// The free disk space that a node needs to receive a replica of this size on disk.
#[must_use]
pub const fn disk_bytes_needed(replica_bytes: u64) -> u64 {
    REPAIR.disk_bytes(replica_bytes)
}

/// Updates the target of every row.
pub(crate) fn retarget(topology: &mut Topology, observed: &Observed) -> Shortages {
    let mut layout = read(topology, observed);
    let mut weakest_first: Vec<usize> = (0..layout.partitions.len()).collect();
    weakest_first.sort_by_key(|partition| layout.partitions[*partition].live_voters);
    let mut shortages = Shortages { partitions: Vec::new(), node: None };
    for partition in weakest_first {
        trim(&mut layout, partition);
        if !fill(&mut layout, partition) {
            shortages.partitions.push(layout.partitions[partition].id);
        }
        spread_over_zones(&mut layout, partition);
    }
    // A split is about to change what is balanced.
    if topology.attempt().is_none() {
        match topology.auto {
            None => layout.balance(),
            Some(_) => layout.balance_measures(Ranges::of(topology, observed).as_ref()),
        }
        shortages.node = layout.short_of_disk_space();
    }

    for partition in &layout.partitions {
        let row = topology.rows.get_mut(&partition.id).expect("the layout was read from the rows");
        let mut target: Vec<NodeId> = partition.target.iter().map(|node| layout.nodes[*node].id).collect();
        if target.is_empty() {
            target.extend(row.voters());
        }
        if target.len() != row.target.len() || target.iter().any(|node| !row.target.contains(node)) {
            target.sort_unstable();
            row.target = target;
        }
    }
    shortages
}

/// The stored targets, without the nodes that must be replaced.
fn read(topology: &Topology, observed: &Observed) -> Layout {
    let count = replica_count(topology);
    let may_vote = |record: &NodeRecord| match record.intent {
        Intent::Serve => true,
        Intent::Drain | Intent::Leave => count.is_some(),
        Intent::Learn | Intent::Remove => false,
    };
    let zones = Zones::new(topology);
    let node = |(id, record): (&NodeId, &NodeRecord)| Node {
        id: *id,
        zone: zones.of(*id),
        weight: record.weight,
        is_live: observed.is_live(*id),
        keeps: is_serving(record),
        gains: is_serving(record) && observed.is_ready(*id, record),
        quota_bytes: observed.report(*id).map_or(0, |report| report.quota_bytes),
        bytes: other_bytes(topology, observed, *id),
        free_bytes: observed.report(*id).and_then(|report| report.free_bytes),
        incoming_bytes: 0,
        partitions: Vec::new(),
    };
    let nodes: Vec<Node> = topology.nodes.iter().filter(|(_, record)| may_vote(record)).map(node).collect();
    let replicas = count.unwrap_or(nodes.len());
    let mut layout = Layout { nodes, partitions: Vec::new(), replicas, zone_replicas_max: zones.voters_max(replicas) };

    for (nth, (id, row)) in topology.rows.iter().filter(|(id, _)| topology.role(**id) != Role::Target).enumerate() {
        let position = |id: NodeId| layout.nodes.binary_search_by_key(&id, |node| node.id).ok();
        let voters: Vec<usize> = row.voters().filter_map(position).collect();
        let listed: Vec<usize> = row.listed().filter_map(|replica| position(replica.node)).collect();
        // An urgent copy does not wait for a silent destination to start it.
        let is_urgent = voters.iter().filter(|node| layout.nodes[**node].keeps).count() < row.target.len();
        // A live node that cannot gain replicas, for example because its disk is full, may never finish a copy.
        let stays = |node: &usize| {
            let Node { keeps, gains, is_live, .. } = layout.nodes[*node];
            let gains = gains && !layout.nodes[*node].has_full_disk();
            keeps && (gains || voters.contains(node) || (!is_live && (listed.contains(node) || !is_urgent)))
        };
        let target: Vec<usize> = row.target.iter().copied().filter_map(position).filter(stays).collect();
        layout.partitions.push(Partition {
            id: *id,
            // The rows of a retired group are about to be discarded, and count against no quota.
            bytes: if topology.role(*id) == Role::Live { observed.bytes(*id) } else { 0 },
            disk_bytes: if topology.role(*id) == Role::Live { observed.disk_bytes(*id) } else { 0 },
            is_retired: topology.role(*id) == Role::Retired,
            share: [0.0; 2],
            live_voters: voters.iter().filter(|node| layout.nodes[**node].is_live).count(),
            has_majority: observed.has_majority(row.voters()),
            target: Vec::new(),
            voters,
            listed,
        });
        target.into_iter().for_each(|node| layout.add(nth, node));
    }
    layout
}

/// The bytes that a node would use without its replicas. The estimates of sizes can make this negative.
fn other_bytes(topology: &Topology, observed: &Observed, node: NodeId) -> i128 {
    let Some(report) = observed.report(node) else { return 0 };
    let movable = report.replicas.iter().filter(|replica| topology.role(replica.partition) == Role::Live);
    let replica_bytes = movable.filter_map(|replica| {
        let is_voter = topology.rows.get(&replica.partition)?.voters().any(|voter| voter == node);
        Some(i128::from(if is_voter { observed.bytes(replica.partition) } else { replica.bytes }))
    });
    i128::from(report.used_bytes) - replica_bytes.sum::<i128>()
}

/// Removes the replicas beyond the replication factor, once all of them are live.
fn trim(layout: &mut Layout, partition: usize) {
    loop {
        let target = &layout.partitions[partition].target;
        if target.len() <= layout.replicas || target.iter().any(|node| !layout.nodes[*node].is_live) {
            return;
        }
        let crowding = |node: usize| layout.neighbours(partition, node).max(layout.zone_replicas_max);
        let surplus =
            target.iter().copied().max_by_key(|node| (crowding(*node), dispensability(layout, partition, *node)));
        layout.remove(partition, surplus.expect("the target is longer than the factor"));
    }
}

/// Adds replicas up to the replication factor. Returns false if a quota or a disk prevents that.
fn fill(layout: &mut Layout, partition: usize) -> bool {
    let mut has_space = true;
    while layout.partitions[partition].target.len() < layout.replicas {
        let Partition { target, voters, .. } = &layout.partitions[partition];
        // A dead or draining voter stays if no node can replace it. A live one is better than a crowded zone.
        let leaving = voters.iter().copied().filter(|node| !target.contains(node));
        let reserve = leaving.max_by_key(|node| (layout.nodes[*node].is_live, Reverse(*node)));
        let has_live_reserve = reserve.is_some_and(|node| layout.nodes[node].is_live);
        let is_allowed = |node: usize| !has_live_reserve || layout.has_zone_capacity(partition, None, node);
        let best = best_destination(layout, partition, None, is_allowed);
        if best.is_none() {
            let is_candidate = |node: usize| layout.nodes[node].gains && !target.contains(&node) && is_allowed(node);
            let is_full = |node: usize| !layout.fits(partition, node, REPAIR);
            has_space &= !(0..layout.nodes.len()).any(|node| is_candidate(node) && is_full(node));
        }
        let Some(node) = best.or(reserve) else { break };
        layout.add(partition, node);
    }
    has_space
}

/// Moves replicas out of the zones that hold too many.
fn spread_over_zones(layout: &mut Layout, partition: usize) {
    while layout.partitions[partition].target.len() <= layout.replicas {
        let is_crowded = |node: &usize| {
            layout.nodes[*node].is_live && layout.neighbours(partition, *node) > layout.zone_replicas_max
        };
        let crowded = layout.partitions[partition].target.iter().copied().filter(is_crowded);
        let Some(from) = crowded.max_by_key(|node| dispensability(layout, partition, *node)) else { return };
        let is_allowed = |node| layout.has_zone_capacity(partition, Some(from), node);
        let Some(to) = best_destination(layout, partition, Some(from), is_allowed) else { return };
        layout.transfer(partition, from, to);
    }
}

/// Ranks the nodes of a target. The highest is the one to give up its replica.
fn dispensability(layout: &Layout, partition: usize, node: usize) -> impl Ord + use<> {
    let Node { partitions, weight, keeps, .. } = &layout.nodes[node];
    let has_data = layout.partitions[partition].voters.contains(&node);
    (!keeps, !has_data, marginal_cost(partitions.len(), *weight), layout.distance(partition, node))
}

/// The node for another replica: the nearest by rendezvous hashing among those below their share.
fn best_destination(
    layout: &Layout,
    partition: usize,
    from: Option<usize>,
    is_allowed: impl Fn(usize) -> bool,
) -> Option<usize> {
    let Partition { target, voters, listed, .. } = &layout.partitions[partition];
    let can_hold = |node: usize| {
        let has_data = layout.nodes[node].keeps && voters.contains(&node);
        has_data || (layout.nodes[node].gains && layout.fits(partition, node, REPAIR))
    };
    let weights: u64 = layout.nodes.iter().filter(|node| node.keeps).map(|node| u64::from(node.weight)).sum();
    let replicas = (layout.partitions.iter().filter(|it| !it.is_retired).count() * layout.replicas) as u64;
    let has_share = |node: &Node| node.partitions.len() as u64 * weights >= replicas * u64::from(node.weight);
    let candidates = (0..layout.nodes.len()).filter(|node| !target.contains(node) && can_hold(*node));
    candidates.filter(|node| is_allowed(*node)).min_by_key(|node| {
        (
            !layout.has_zone_capacity(partition, from, *node),
            !listed.contains(node),
            !layout.fits(partition, *node, BALANCE),
            has_share(&layout.nodes[*node]),
            layout.distance(partition, *node),
        )
    })
}
