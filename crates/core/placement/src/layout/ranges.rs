//! Which partitions should be split or merged, by the settings of [`Auto`] and the measures of the nodes.
//!
//! Invariant: the result of a merge is below a quarter of every threshold for a split, so steady data and load lead to
//! a layout that no longer changes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base::GroupId;
use bytes::Bytes;

use super::observed::Combined;
use super::{Observed, is_serving, replica_count};
use crate::cut::{Cut, Halving};
use crate::partition::{PARTITIONS_MAX, PartitionId};
use crate::split::Division;
use crate::topology::{Auto, Growth, Role, Topology};

/// Two neighbours are merged below the thresholds divided by this.
const HYSTERESIS: u64 = 4;
/// Splits for the sake of the nodes end at this many partitions for each. Otherwise a queue, whose keys are always at
/// the end, would leave a trail of empty partitions.
const SPREAD_PER_NODE_MAX: usize = 2;
/// A split leaves no range above this part of a threshold. Sizes are estimates, so a new partition that is close to one
/// could be measured above it, and be copied again.
const FILL_PERCENT_MAX: u64 = 80;

/// Why a partition should be split.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Excess {
    /// It gets more requests than one node should lead.
    Load,
    /// It is larger than any partition should be.
    Size,
    /// It has more than one node's share of the data.
    Share,
}

/// The live partitions of a cluster with automatic splits, and their measures.
pub(crate) struct Ranges<'a> {
    topology: &'a Topology,
    auto: Auto,
    live: Vec<GroupId>,
    data: Combined<'a>,
    load: Combined<'a>,
    halvings: BTreeMap<GroupId, &'a [Halving]>,
    bytes: u64,
    rate: u64,
    nodes: usize,
}

impl<'a> Ranges<'a> {
    /// `None` without automatic splits, and while an available partition has not been measured.
    pub(crate) fn of(topology: &'a Topology, observed: &Observed<'a>) -> Option<Self> {
        let auto = topology.auto?;
        let (mut data, load) = (observed.combine(|it| &it.data), observed.combine(|it| &it.load));
        let mut live: Vec<GroupId> = topology.live_rows().map(|(group, _)| group).collect();
        if live.is_empty() && topology.role(GroupId::META) == Role::Live {
            live.push(GroupId::META);
        }
        data.retain(|group, _| live.binary_search(group).is_ok());
        let is_lost = |group| topology.rows.get(group).is_some_and(|row| !observed.has_majority(row.voters()));
        if !live.iter().all(|group| data.contains_key(group) || is_lost(group)) {
            return None;
        }
        let bytes = data.values().fold(0_u64, |sum, (largest, _)| sum.saturating_add(largest.amount));
        let rate = load.values().fold(0_u64, |sum, (_, rate)| sum.saturating_add(*rate));
        let nodes = topology.nodes.values().filter(|record| is_serving(record) && record.has_started).count();
        let halvings = observed.halvings(&data);
        Some(Self { topology, auto, live, data, load, halvings, bytes, rate, nodes })
    }

    /// The number of live partitions.
    pub(crate) fn count(&self) -> u16 {
        u16::try_from(self.live.len()).unwrap_or(u16::MAX)
    }

    /// The number of serving nodes.
    pub(crate) const fn nodes(&self) -> usize {
        self.nodes
    }

    /// The size of all data.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The partitions that should be split, the most urgent first, and where.
    pub(crate) fn excesses(&self) -> Vec<(PartitionId, Excess, &'a Cut)> {
        let may_spread = self.bytes >= self.auto.spread_bytes && self.live.len() < SPREAD_PER_NODE_MAX * self.nodes;
        let share = self.share_of(self.bytes).filter(|_| may_spread);
        let busy = self.load.iter().filter(|(_, (_, rate))| self.rate_max().is_some_and(|max| *rate > max));
        let busy = busy.map(|(group, (largest, rate))| (Excess::Load, Reverse(*rate), *group, &largest.cut));
        let large = self.data.iter().filter_map(|(group, (largest, _))| {
            let excess = match largest.amount {
                bytes if bytes > self.bytes_max() => Excess::Size,
                bytes if bytes > share? => Excess::Share,
                _ => return None,
            };
            Some((excess, Reverse(largest.amount), *group, &largest.cut))
        });
        let mut found: Vec<_> = busy.chain(large).filter(|it| self.live.binary_search(&it.2).is_ok()).collect();
        found.sort_by_key(|(excess, amount, group, _)| (*excess, *amount, *group));
        let numbered =
            |(excess, _, group, cut): (_, _, GroupId, _)| Some((PartitionId(group.0.try_into().ok()?), excess, cut));
        found.into_iter().filter_map(numbered).collect()
    }

    /// The request for a split at this key, and at all others that the data calls for, so that it is copied only once.
    /// `None` if the cluster is at its limit or the key is outside the partition.
    pub(crate) fn split(&self, partition: PartitionId, key: &Bytes) -> Option<Growth> {
        let added_max = usize::from(PARTITIONS_MAX.saturating_sub(self.count()));
        let is_inside = |key: &&Bytes| self.topology.can_divide(partition, key);
        if added_max == 0 || !is_inside(&key) {
            return None;
        }
        let others = self.bounds_for_data(partition.group()).filter(|other| *other != key).filter(is_inside);
        let bounds: BTreeSet<Bytes> = std::iter::once(key).chain(others).take(added_max).cloned().collect();
        let added = u16::try_from(bounds.len()).expect("the number of partitions is limited");
        let division = Division::Bounds(bounds.into_iter().collect());
        Some(Growth::new(self.count() + added, vec![partition], added + 1, division))
    }

    /// The neighbours that are small and idle enough for a merge.
    pub(crate) fn mergeable(&self) -> Vec<[PartitionId; 2]> {
        if self.count() <= 2 || !self.topology.has_numbers_for_merges() {
            return Vec::new();
        }
        let share = self.share_of(self.bytes).filter(|_| self.bytes >= self.auto.spread_bytes / HYSTERESIS);
        let bytes_max = self.bytes_max().min(share.unwrap_or(u64::MAX)) / HYSTERESIS;
        let rate_max = self.rate_max().unwrap_or(u64::MAX) / HYSTERESIS;
        let is_small = |pair: &[PartitionId; 2]| {
            let [lower, upper] = pair.map(|partition| self.measures(partition.group()));
            lower.zip(upper).is_some_and(|(lower, upper)| {
                lower.0.saturating_add(upper.0) <= bytes_max && lower.1.saturating_add(upper.1) <= rate_max
            })
        };
        self.topology.neighbours().filter(is_small).collect()
    }

    /// A partition's part of the data and of the load. Each adds up to 1 once the cluster has enough of it to matter.
    /// The number of partitions counts as another quarter of data.
    pub(super) fn share(&self, partition: GroupId) -> [f64; 2] {
        let (bytes, rate) = self.measures(partition).unwrap_or_default();
        let part = |amount: u64, total: u64, total_min: u64| amount as f64 / total.max(total_min).max(1) as f64;
        let data = part(bytes, self.bytes, self.auto.spread_bytes) + 0.25 / self.live.len() as f64;
        [data, part(rate, self.rate, self.auto.split_rate)]
    }

    /// The bounds that the size of a partition and the number of nodes call for, the most important first. Nodes that
    /// are still joining count, or each of them could cause another copy.
    fn bounds_for_data(&self, partition: GroupId) -> impl Iterator<Item = &Bytes> {
        let filled = |bytes: u64| bytes / 100 * FILL_PERCENT_MAX;
        let bytes_max = filled(self.auto.split_bytes).max(self.bytes_for_limit());
        let nodes = self.topology.nodes.values().filter(|record| is_serving(record)).count();
        let may_spread =
            self.bytes >= self.auto.spread_bytes && replica_count(self.topology).is_some_and(|factor| nodes > factor);
        // The larger ranges of other partitions come first in the limited number of splits for spreading.
        let larger_elsewhere = move |bytes: u64| {
            let others = self.halvings.iter().filter(|(other, _)| **other != partition);
            others.flat_map(|(_, steps)| *steps).filter(|step| step.bytes > bytes).count()
        };
        let is_needed = move |(nth, step): &(usize, &Halving)| {
            step.bytes > bytes_max
                || may_spread
                    && step.bytes > filled(self.bytes / nodes as u64)
                    && self.live.len() + nth + larger_elsewhere(step.bytes) < SPREAD_PER_NODE_MAX * nodes
        };
        let steps = self.halvings.get(&partition).copied().unwrap_or_default();
        steps.iter().enumerate().take_while(is_needed).map(|(_, step)| &step.bound)
    }

    /// The size and the requests per second of a partition.
    fn measures(&self, partition: GroupId) -> Option<(u64, u64)> {
        Some((self.data.get(&partition)?.0.amount, self.load.get(&partition).map_or(0, |(_, rate)| *rate)))
    }

    /// With much data, partitions grow instead of their number.
    fn bytes_max(&self) -> u64 {
        self.auto.split_bytes.max(self.bytes_for_limit())
    }

    /// The size at which the data fills half of the partitions that a cluster can have.
    fn bytes_for_limit(&self) -> u64 {
        self.bytes / u64::from(PARTITIONS_MAX / 2)
    }

    fn rate_max(&self) -> Option<u64> {
        self.share_of(self.rate).map(|share| share.max(self.auto.split_rate))
    }

    /// One node's share of an amount; `None` if every node holds everything, so that splits spread nothing.
    fn share_of(&self, amount: u64) -> Option<u64> {
        replica_count(self.topology).filter(|factor| self.nodes > *factor).map(|_| amount / self.nodes as u64)
    }
}
