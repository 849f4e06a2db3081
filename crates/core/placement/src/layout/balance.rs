//! A working copy of the targets, and the optional moves that even it out.
//!
//! Invariant: a move for balance lowers the sum of count² ÷ weight, or saves a copy without raising that sum. It never
//! crowds a zone. Bytes are a limit and not a goal, except with automatic splits: `measured` then replaces the counts.

use std::cmp::Reverse;

use base::limits::LOG_RETAINED_BYTES;
use base::{GroupId, NodeId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::marginal_cost;

/// How far a move for balance may fill a node.
pub(super) const BALANCE: Limit = Limit { quota_percent: 70, spare_disk_bytes: 2 * LOG_RETAINED_BYTES };
/// How far a replica that must leave its place, or is missing, may fill a node.
pub(super) const REPAIR: Limit = Limit { quota_percent: 90, spare_disk_bytes: LOG_RETAINED_BYTES };
/// A copy takes this many times its size on disk while it is written: once as it arrives, and once in the tables.
const DISK_BYTES_PER_BYTE: u64 = 2;
/// A node above this part of its quota gives replicas away.
const QUOTA_PERCENT_SHED: u8 = 80;

/// How far a move may fill a node.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    pub(super) quota_percent: u8,
    /// The disk space that must remain for the growth of the log, and for the write buffers, which no size includes.
    spare_disk_bytes: u64,
}

/// The targets of all partitions. Nodes and partitions are identified by their positions.
pub(super) struct Layout {
    /// The nodes that may vote, in ascending order.
    pub(super) nodes: Vec<Node>,
    pub(super) partitions: Vec<Partition>,
    /// The number of voters that a partition should have.
    pub(super) replicas: usize,
    pub(super) zone_replicas_max: usize,
}

pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) zone: Option<usize>,
    pub(super) weight: u32,
    pub(super) is_live: bool,
    /// Whether it may keep its replicas.
    pub(super) keeps: bool,
    /// Whether it may get more.
    pub(super) gains: bool,
    /// 0 if it has no quota.
    pub(super) quota_bytes: u64,
    /// What it will use once the targets are reached.
    pub(super) bytes: i128,
    /// The disk space that it can take before it refuses writes, if that is known.
    pub(super) free_bytes: Option<u64>,
    /// The size on disk of the replicas that it has yet to receive. Those that it gives up free their space only later.
    pub(super) incoming_bytes: u64,
    /// The partitions whose targets name it, without retired ones: those are empty and idle.
    pub(super) partitions: Vec<usize>,
}

pub(super) struct Partition {
    pub(super) id: GroupId,
    pub(super) bytes: u64,
    pub(super) disk_bytes: u64,
    pub(super) is_retired: bool,
    /// Its part of the cluster's data and load; see `measured`.
    pub(super) share: [f64; 2],
    pub(super) live_voters: usize,
    pub(super) has_majority: bool,
    pub(super) target: Vec<usize>,
    pub(super) voters: Vec<usize>,
    /// The nodes that have a replica or are receiving one.
    pub(super) listed: Vec<usize>,
}

impl Limit {
    /// The free disk space that a node needs to receive replicas of this size on disk.
    pub(super) const fn disk_bytes(self, incoming_bytes: u64) -> u64 {
        incoming_bytes.saturating_mul(DISK_BYTES_PER_BYTE).saturating_add(self.spare_disk_bytes)
    }
}

impl Partition {
    /// The size on disk of what a node must receive to become a voter.
    fn bytes_to_copy(&self, node: usize) -> u64 {
        if self.voters.contains(&node) { 0 } else { self.disk_bytes }
    }
}

impl Node {
    /// Whether it makes all its partitions refuse writes.
    pub(super) fn has_full_disk(&self) -> bool {
        self.free_bytes == Some(0)
    }

    fn is_within(&self, more_bytes: u64, percent: u8) -> bool {
        let limit = i128::from(self.quota_bytes) * i128::from(percent);
        self.quota_bytes == 0 || (self.bytes + i128::from(more_bytes)) * 100 <= limit
    }

    fn cost_of_last(&self) -> u64 {
        marginal_cost(self.partitions.len(), self.weight)
    }

    fn cost_of_next(&self) -> u64 {
        marginal_cost(self.partitions.len() + 1, self.weight)
    }
}

impl Layout {
    pub(super) fn add(&mut self, partition: usize, node: usize) {
        self.partitions[partition].target.push(node);
        if !self.partitions[partition].is_retired {
            self.nodes[node].partitions.push(partition);
        }
        self.nodes[node].bytes += i128::from(self.partitions[partition].bytes);
        let Node { incoming_bytes, .. } = &mut self.nodes[node];
        *incoming_bytes = incoming_bytes.saturating_add(self.partitions[partition].bytes_to_copy(node));
    }

    pub(super) fn remove(&mut self, partition: usize, node: usize) {
        self.partitions[partition].target.retain(|other| *other != node);
        self.nodes[node].partitions.retain(|other| *other != partition);
        self.nodes[node].bytes -= i128::from(self.partitions[partition].bytes);
        let Node { incoming_bytes, .. } = &mut self.nodes[node];
        *incoming_bytes = incoming_bytes.saturating_sub(self.partitions[partition].bytes_to_copy(node));
    }

    pub(super) fn transfer(&mut self, partition: usize, from: usize, to: usize) {
        self.remove(partition, from);
        self.add(partition, to);
    }

    /// Whether a node stays within the limit with a replica of the partition.
    pub(super) fn fits(&self, partition: usize, node: usize, limit: Limit) -> bool {
        self.nodes[node].is_within(self.partitions[partition].bytes, limit.quota_percent)
            && self.fits_on_disk(partition, node, limit)
    }

    fn fits_on_disk(&self, partition: usize, node: usize, limit: Limit) -> bool {
        let Node { free_bytes, incoming_bytes, .. } = self.nodes[node];
        let incoming_bytes = incoming_bytes.saturating_add(self.partitions[partition].bytes_to_copy(node));
        free_bytes.is_none_or(|free_bytes| limit.disk_bytes(incoming_bytes) <= free_bytes)
    }

    /// A node that would get another replica for balance if it had the disk space.
    pub(super) fn short_of_disk_space(&self) -> Option<NodeId> {
        let waits = |to: &usize| {
            let fuller =
                self.nodes.iter().enumerate().filter(|(_, it)| self.nodes[*to].cost_of_next() < it.cost_of_last());
            let mut held =
                fuller.flat_map(|(from, node)| node.partitions.iter().map(move |partition| (*partition, from)));
            held.any(|(partition, from)| {
                !self.fits_on_disk(partition, *to, BALANCE) && self.is_allowed(partition, from, *to)
            })
        };
        (0..self.nodes.len()).filter(|node| self.nodes[*node].keeps).find(waits).map(|node| self.nodes[node].id)
    }

    /// How many nodes of the partition's target are in the zone of `node`.
    pub(super) fn neighbours(&self, partition: usize, node: usize) -> usize {
        let zone = self.nodes[node].zone;
        self.partitions[partition].target.iter().filter(|other| self.nodes[**other].zone == zone).count()
    }

    /// Whether the zone of `to` may take a replica, which `from` gives up.
    pub(super) fn has_zone_capacity(&self, partition: usize, from: Option<usize>, to: usize) -> bool {
        let is_same_zone = from.is_some_and(|from| self.nodes[from].zone == self.nodes[to].zone);
        self.neighbours(partition, to) - usize::from(is_same_zone) < self.zone_replicas_max
    }

    /// The weighted rendezvous distance, −log₂(hash) ÷ weight for a hash between 0 and 1. A node is the nearest with a
    /// probability proportional to its weight. Integer arithmetic gives the same result on every platform.
    pub(super) fn distance(&self, partition: usize, node: usize) -> u64 {
        const FRACTION_BITS: u32 = 20;
        let node = &self.nodes[node];
        let hash = xxh3_64_with_seed(&node.id.0.to_le_bytes(), self.partitions[partition].id.0) | 1;
        let mut logarithm = u64::from(hash.ilog2());
        // The mantissa has 31 fractional bits. Squaring it yields the next bit of its logarithm.
        let mut mantissa = (hash << hash.leading_zeros()) >> 32;
        for _ in 0..FRACTION_BITS {
            mantissa = (mantissa * mantissa) >> 31;
            let bit = mantissa >> 32;
            logarithm = logarithm << 1 | bit;
            mantissa >>= bit;
        }
        (((64 << FRACTION_BITS) - logarithm) << 16) / u64::from(node.weight.max(1))
    }

    /// Relieves the nodes that are nearly full, and then evens out the numbers of replicas.
    pub(super) fn balance(&mut self) {
        loop {
            // Redirecting a copy that has not started is free, so that comes before any further copy.
            if !(self.shed() || self.even_out(0) || self.even_out(1) || self.cancel_needless_copies()) {
                return;
            }
        }
    }

    pub(super) fn may_move(&self, partition: usize, from: usize, to: usize) -> bool {
        self.nodes[to].gains && self.is_allowed(partition, from, to) && self.fits(partition, to, BALANCE)
    }

    /// Whether a replica may move if its destination can take it.
    fn is_allowed(&self, partition: usize, from: usize, to: usize) -> bool {
        let Partition { target, has_majority, .. } = &self.partitions[partition];
        *has_majority
            && self.nodes[from].is_live
            && !target.contains(&to)
            && self.has_zone_capacity(partition, Some(from), to)
    }

    /// By how much a move changes the number of copies that have yet to start.
    pub(super) fn added_copies(&self, partition: usize, from: usize, to: usize) -> i8 {
        let listed = &self.partitions[partition].listed;
        i8::from(listed.contains(&from)) - i8::from(listed.contains(&to))
    }

    /// Moves the largest replica that fits elsewhere from one node that is nearly full. Returns whether it did.
    pub(super) fn shed(&mut self) -> bool {
        let is_full = |node: &Node| node.has_full_disk() || !node.is_within(0, QUOTA_PERCENT_SHED);
        let full = (0..self.nodes.len()).filter(|node| is_full(&self.nodes[*node]));
        let held = full.flat_map(|from| self.nodes[from].partitions.iter().map(move |partition| (*partition, from)));
        let best = held
            .filter(|(partition, from)| self.partitions[*partition].bytes > 0 || self.nodes[*from].has_full_disk())
            .flat_map(|(partition, from)| (0..self.nodes.len()).map(move |to| (partition, from, to)))
            .filter(|(partition, from, to)| self.may_move(*partition, *from, *to))
            .min_by_key(|(partition, _, to)| {
                (Reverse(self.partitions[*partition].bytes), self.nodes[*to].cost_of_next())
            });
        best.map(|(partition, from, to)| self.transfer(partition, from, to)).is_some()
    }

    /// Moves replicas from the fullest nodes to the emptiest, with at most `copies_max` more copies for each move.
    /// Returns whether it moved any.
    fn even_out(&mut self, copies_max: i8) -> bool {
        let mut is_exhausted = vec![vec![false; self.nodes.len()]; self.nodes.len()];
        let mut has_moved = false;
        while let Some((partition, from, to)) = self.next_move(copies_max, &mut is_exhausted) {
            self.transfer(partition, from, to);
            has_moved = true;
        }
        has_moved
    }

    /// `is_exhausted` remembers the pairs of nodes between which no partition could move.
    fn next_move(&self, copies_max: i8, is_exhausted: &mut [Vec<bool>]) -> Option<(usize, usize, usize)> {
        let nodes = || self.nodes.iter().enumerate();
        let mut sources: Vec<_> = nodes().map(|(nth, node)| (Reverse(node.cost_of_last()), nth)).collect();
        let mut destinations: Vec<_> = nodes().map(|(nth, node)| (node.cost_of_next(), nth)).collect();
        sources.sort_unstable();
        destinations.sort_unstable();
        for (Reverse(saving), from) in sources {
            for &(_, to) in destinations.iter().take_while(|(cost, _)| *cost < saving) {
                if is_exhausted[from][to] {
                    continue;
                }
                let movable = self.nodes[from].partitions.iter().copied().filter(|partition| {
                    self.added_copies(*partition, from, to) <= copies_max && self.may_move(*partition, from, to)
                });
                let rank = |partition: &usize| (self.added_copies(*partition, from, to), self.distance(*partition, to));
                match movable.min_by_key(rank) {
                    Some(partition) => return Some((partition, from, to)),
                    None => is_exhausted[from][to] = true,
                }
            }
        }
        None
    }

    /// Leaves a replica where it is if its copy has not started and no longer improves the balance.
    fn cancel_needless_copies(&mut self) -> bool {
        let mut has_cancelled = false;
        for partition in 0..self.partitions.len() {
            let Partition { target, voters, listed, .. } = &self.partitions[partition];
            let unstarted = target.iter().filter(|node| !listed.contains(node));
            let needless = unstarted.flat_map(|from| voters.iter().map(move |to| (*from, *to))).find(|(from, to)| {
                self.may_move(partition, *from, *to)
                    && self.nodes[*to].cost_of_next() <= self.nodes[*from].cost_of_last()
            });
            if let Some((from, to)) = needless {
                self.transfer(partition, from, to);
                has_cancelled = true;
            }
        }
        has_cancelled
    }
}
