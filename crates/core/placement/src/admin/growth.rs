//! The operator's requests for more or fewer partitions, and their progress.
//!
//! Invariant: repeating a request is safe. It resumes its growth, or changes nothing if that has finished.

use std::collections::BTreeSet;

use base::GroupId;
use bytes::Bytes;

use super::cluster::Cluster;
use super::refusal::Refusal;
use crate::cut::BOUND_BYTES_MAX;
use crate::lane::JOBS_PREFIX;
use crate::layout::{Obstacle, place_targets};
use crate::map::{PartitionMap, Reach};
use crate::partition::{PARTITIONS_MAX, PartitionId};
use crate::rule::Rule;
use crate::split::Division;
use crate::topology::{Auto, Factor, Growth, Role, Topology};

/// How far the copy of an attempt has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CopyProgress {
    /// An estimate of the size of the sources.
    pub bytes: u64,
    /// An estimate of the part of it that the targets have.
    pub copied_bytes: u64,
}

impl Topology {
    /// Checks that keys may be hashed, by a growth, a split or a new rule.
    pub fn check_hashing(&self) -> Result<(), Refusal> {
        self.auto.map_or(Ok(()), |_| Err(Refusal::Automatic))
    }
}

impl Cluster {
    /// Splits every partition, so that there are `to` of them. `map` is any map of this cluster with its added rules.
    /// Without a `factor`, the cluster keeps its own.
    pub fn grow(
        &self,
        map: &PartitionMap,
        to: u16,
        rules: &[Rule],
        factor: Option<Factor>,
    ) -> Result<Topology, Refusal> {
        self.topology.check_hashing()?;
        let map = map.with_splits(&self.topology.splits)?;
        let is_new = |rule: &&Rule| map.rule_of(rule.prefix()) != *rule;
        let new_rules: Vec<Rule> = rules.iter().filter(is_new).cloned().collect();
        if let Some(growth) = &self.topology.growth {
            let has_rules = |known: &[Rule]| new_rules.iter().all(|rule| known.contains(rule));
            let is_same = growth.goal == to && matches!(&growth.division, Division::Hash(known) if has_rules(known));
            return self.resume(growth, is_same, factor);
        }
        let count = live_count(&map);
        if to > PARTITIONS_MAX {
            return Err(Refusal::TooManyPartitions(to.into()));
        }
        if to < count || !to.is_multiple_of(count) {
            return Err(Refusal::NotMultiple { count, to });
        }
        if to == count {
            return match new_rules.into_iter().next() {
                Some(rule) => Err(Refusal::RuleWithoutGrowth(rule)),
                None => self.set(factor, None),
            };
        }
        map.check_division(&new_rules)?;
        self.start(Growth::new(to, map.partitions().collect(), to / count, Division::Hash(new_rules)), factor)
    }

    /// Spreads the keys under the prefix of `rule` over `into` new partitions. The other keys of their partition get
    /// one more. See [`Self::grow`] for the other arguments.
    pub fn split(
        &self,
        map: &PartitionMap,
        rule: &Rule,
        into: u16,
        factor: Option<Factor>,
    ) -> Result<Topology, Refusal> {
        self.topology.check_hashing()?;
        let map = map.with_splits(&self.topology.splits)?;
        let (division, targets) = (Division::Prefix(rule.clone()), usize::from(into) + 1);
        if let Some(growth) = &self.topology.growth {
            let is_same = growth.division == division && usize::from(growth.targets_per_split) == targets;
            return self.resume(growth, is_same, factor);
        }
        if map.splits().iter().any(|split| split.division == division && split.targets.len() == targets) {
            return self.set(factor, None);
        }
        if into < 2 {
            return Err(Refusal::TooFewTargets(into));
        }
        let goal = goal_of(&map, into)?;
        let Some((_, parts)) = rule.prefix().split_last() else { return Err(Refusal::NoPrefix(rule.clone())) };
        map.check_division(std::slice::from_ref(rule))?;
        let Reach::One(source) = map.partitions_of(rule.prefix(), &[parts, b"0"].concat()) else {
            return Err(Refusal::AlreadySpread(rule.clone()));
        };
        if rule.keeps_prefix_together() {
            return Err(Refusal::SpreadsNothing(rule.clone()));
        }
        self.start(Growth::new(goal, vec![source], into + 1, division), factor)
    }

    /// Divides the partition that holds `keys` into one for its keys below them, and one that starts at each. Keys at
    /// which a partition already starts are ignored. See [`Self::grow`] for the other arguments.
    pub fn split_at(&self, map: &PartitionMap, keys: &[Bytes], factor: Option<Factor>) -> Result<Topology, Refusal> {
        keys.iter().try_for_each(|key| check_bound(key))?;
        let map = map.with_splits(&self.topology.splits)?;
        let is_new = |key: &&Bytes| map.range_of(map.partition_of(key)).is_none_or(|range| range.start != **key);
        let bounds: BTreeSet<Bytes> = keys.iter().filter(is_new).cloned().collect();
        let mut sources = bounds.iter().map(|key| map.partition_of(key));
        let Some(source) = sources.next() else { return self.set(factor, None) };
        if let Some(other) = sources.find(|other| *other != source) {
            return Err(Refusal::BoundsApart(source, other));
        }
        let added = u16::try_from(bounds.len()).unwrap_or(u16::MAX);
        let division = Division::Bounds(bounds.into_iter().collect());
        if let Some(growth) = &self.topology.growth {
            return self.resume(growth, growth.division == division, factor);
        }
        let goal = goal_of(&map, added)?;
        self.start(Growth::new(goal, vec![source], added + 1, division), factor)
    }

    /// Replaces two neighbouring ranges, given in any order, by one. See [`Self::grow`] for `map`.
    pub fn merge(&self, map: &PartitionMap, [one, other]: [PartitionId; 2]) -> Result<Topology, Refusal> {
        let (topology, map) = (&self.topology, map.with_splits(&self.topology.splits)?);
        let is_same = |pair: &[PartitionId]| pair == [one, other] || pair == [other, one];
        if topology.replacements.iter().any(|replacement| is_same(&replacement.sources)) {
            return Ok(topology.next());
        }
        if let Some(gone) = [one, other].into_iter().find(|partition| !map.is_live(*partition)) {
            let is_replaced = topology.role(gone.group()) == Role::Retired;
            return Err(if is_replaced { Refusal::Replaced(gone) } else { Refusal::NoSuchPartition(gone) });
        }
        let sources = topology.neighbours().find(|pair| is_same(pair)).ok_or(Refusal::NotAdjacent(one, other))?;
        if let Some(growth) = &topology.growth {
            return self.resume(growth, growth.is_merge() && growth.pending == sources, None);
        }
        match live_count(&map) - 1 {
            0 | 1 => Err(Refusal::LastPartitions),
            _ if !topology.has_numbers_for_merges() => Err(Obstacle::NoNumbers.into()),
            goal => self.start(Growth::merge(goal, sources), None),
        }
    }

    /// Lets the planner split and merge partitions by these settings. `None` ends that, and cancels what it has begun.
    pub fn automate(&self, auto: Option<Auto>, factor: Option<Factor>) -> Result<Topology, Refusal> {
        let mut next = self.set(factor, None)?;
        match (auto, &self.topology.growth) {
            (Some(_), Some(growth)) if !growth.division.is_ordered() => return Err(Refusal::Growing(growth.goal)),
            (Some(auto), _) => {
                auto.check().map_err(Refusal::BadAuto)?;
                next = self.managed(next);
            }
            (None, _) if next.auto.is_some() => {
                next.abort_attempt("");
                next.growth = None;
            }
            (None, _) => {}
        }
        next.auto = auto;
        Ok(next)
    }

    /// Drops the growth, and aborts its attempt. Splits that have finished remain.
    pub fn cancel_growth(&self) -> Result<Topology, Refusal> {
        let mut next = self.topology.next();
        next.abort_attempt("");
        next.growth.take().ok_or(Refusal::NotGrowing)?;
        Ok(next)
    }

    /// An estimate of the size of one replica of each of these partitions.
    #[must_use]
    pub fn partition_bytes(&self, partitions: &[PartitionId]) -> Vec<u64> {
        let observed = self.observed();
        partitions.iter().map(|partition| observed.bytes(partition.group())).collect()
    }

    /// The progress of the current attempt, or the size of the next one.
    #[must_use]
    pub fn copy_progress(&self) -> CopyProgress {
        let observed = self.observed();
        let sources = self.topology.growth.iter().flat_map(Growth::sources);
        let bytes = sources.fold(0_u64, |sum, source| sum.saturating_add(observed.bytes(source.group())));
        let targets = self.topology.attempt().into_iter().flat_map(|attempt| &attempt.split.targets);
        let copied_bytes = targets.fold(0_u64, |sum, target| sum.saturating_add(observed.bytes(target.group())));
        CopyProgress { bytes, copied_bytes: copied_bytes.min(bytes) }
    }

    /// Why the planner cannot start the next attempt of a growth.
    pub(super) fn growth_obstacle(&self) -> Option<Obstacle> {
        let growth = self.topology.growth.as_ref().filter(|it| it.attempt.is_none() && !it.is_stopped())?;
        self.check_sources(&self.topology, &Growth { pending: growth.sources().to_vec(), ..growth.clone() }).err()
    }

    fn resume(&self, growth: &Growth, is_same: bool, factor: Option<Factor>) -> Result<Topology, Refusal> {
        if !is_same {
            return Err(if growth.is_merge() { Refusal::Merging } else { Refusal::Growing(growth.goal) });
        }
        let mut next = self.set(factor, None)?;
        if growth.is_stopped() {
            self.check_sources(&next, growth)?;
        }
        next.growth = Some(Growth { failures: 0, ..growth.clone() });
        Ok(next)
    }

    fn start(&self, growth: Growth, factor: Option<Factor>) -> Result<Topology, Refusal> {
        let mut next = self.managed(self.set(factor, None)?);
        self.check_sources(&next, &growth)?;
        next.growth = Some(growth);
        Ok(next)
    }

    /// Checks that each attempt of a growth could start now. They run one at a time, so their sizes do not add up.
    pub(super) fn check_sources(&self, topology: &Topology, growth: &Growth) -> Result<(), Obstacle> {
        let observed = self.observed();
        let topology = self.completed(topology, &observed);
        let mut attempts = growth.pending.chunks(growth.sources().len().max(1));
        attempts
            .try_for_each(|sources| place_targets(&topology, &observed, sources, growth.targets_per_split).map(drop))
    }
}

/// Aborts the attempt in progress if `group` is one of its sources or targets.
pub(super) fn abort_if_involved(topology: &mut Topology, group: GroupId, reason: &str) {
    if topology.attempted().is_some_and(|it| it.targets.iter().chain(&it.sources).any(|it| it.group() == group)) {
        topology.abort_attempt(reason);
    }
}

fn check_bound(key: &[u8]) -> Result<(), Refusal> {
    match key {
        [] | [0] => Err(Refusal::EmptyBound),
        key if key.len() > BOUND_BYTES_MAX => Err(Refusal::LongBound(key.len())),
        key if key.starts_with(JOBS_PREFIX) => Err(Refusal::BoundInJobs),
        _ => Ok(()),
    }
}

/// The number of partitions after this many have been added.
fn goal_of(map: &PartitionMap, added: u16) -> Result<u16, Refusal> {
    let goal = u32::from(live_count(map)) + u32::from(added);
    u16::try_from(goal).ok().filter(|goal| *goal <= PARTITIONS_MAX).ok_or(Refusal::TooManyPartitions(goal))
}

pub(super) fn live_count(map: &PartitionMap) -> u16 {
    u16::try_from(map.partitions().len()).expect("a map has a limited number of partitions")
}
