//! The operator's requests for more partitions, and their progress.
//!
//! Invariant: repeating a request is safe. It resumes its growth, or changes nothing if that has finished.

use base::GroupId;
use bytes::Bytes;

use super::cluster::Cluster;
use super::refusal::{BOUND_BYTES_MAX, Refusal};
use crate::lane::JOBS_PREFIX;
use crate::layout::{Obstacle, place_targets};
use crate::map::{PartitionMap, Reach};
use crate::partition::{PARTITIONS_MAX, PartitionId};
use crate::rule::Rule;
use crate::split::Division;
use crate::topology::{Factor, Growth, Topology};

/// How far the copy of an attempt has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CopyProgress {
    /// An estimate of the size of the source.
    pub bytes: u64,
    /// An estimate of the part of it that the targets have.
    pub copied_bytes: u64,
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

    /// Divides the partition that holds `key` into one for its keys below that, and one for the others. See
    /// [`Self::grow`] for the other arguments.
    pub fn split_at(&self, map: &PartitionMap, key: &Bytes, factor: Option<Factor>) -> Result<Topology, Refusal> {
        match &key[..] {
            [] | [0] => return Err(Refusal::EmptyBound),
            key if key.len() > BOUND_BYTES_MAX => return Err(Refusal::LongBound(key.len())),
            key if key.starts_with(JOBS_PREFIX) => return Err(Refusal::BoundInJobs),
            _ => {}
        }
        let (map, division) = (map.with_splits(&self.topology.splits)?, Division::Bounds(vec![key.clone()]));
        if let Some(growth) = &self.topology.growth {
            return self.resume(growth, growth.division == division, factor);
        }
        let source = map.partition_of(key);
        if map.range_of(source).is_some_and(|range| range.start == key) {
            return self.set(factor, None);
        }
        self.start(Growth::new(goal_of(&map, 1)?, vec![source], 2, division), factor)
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
        let source = self.topology.growth.as_ref().and_then(|growth| growth.pending.first());
        let bytes = source.map_or(0, |source| observed.bytes(source.group()));
        let targets = self.topology.attempt().into_iter().flat_map(|attempt| &attempt.split.targets);
        let copied_bytes = targets.fold(0_u64, |sum, target| sum.saturating_add(observed.bytes(target.group())));
        CopyProgress { bytes, copied_bytes: copied_bytes.min(bytes) }
    }

    /// Why the planner cannot start the next attempt of a growth.
    pub(super) fn growth_obstacle(&self) -> Option<Obstacle> {
        let growth = self.topology.growth.as_ref().filter(|it| it.attempt.is_none() && !it.is_stopped())?;
        self.check_sources(&self.topology, growth.pending.first().copied(), growth.targets_per_split).err()
    }

    fn resume(&self, growth: &Growth, is_same: bool, factor: Option<Factor>) -> Result<Topology, Refusal> {
        if !is_same {
            return Err(Refusal::Growing(growth.goal));
        }
        let mut next = self.set(factor, None)?;
        if growth.is_stopped() {
            self.check_sources(&next, growth.pending.iter().copied(), growth.targets_per_split)?;
        }
        next.growth = Some(Growth { failures: 0, ..growth.clone() });
        Ok(next)
    }

    fn start(&self, growth: Growth, factor: Option<Factor>) -> Result<Topology, Refusal> {
        let mut next = self.managed(self.set(factor, None)?);
        self.check_sources(&next, growth.pending.iter().copied(), growth.targets_per_split)?;
        next.growth = Some(growth);
        Ok(next)
    }

    /// Checks that each source could be split now. They are split one at a time, so their sizes do not add up.
    fn check_sources(
        &self,
        topology: &Topology,
        sources: impl IntoIterator<Item = PartitionId>,
        targets: u16,
    ) -> Result<(), Obstacle> {
        let observed = self.observed();
        let topology = self.completed(topology, &observed);
        sources.into_iter().try_for_each(|source| place_targets(&topology, &observed, source, targets).map(drop))
    }
}

/// Aborts the attempt in progress if `group` is its source or one of its targets.
pub(super) fn abort_if_involved(topology: &mut Topology, group: GroupId, reason: &str) {
    let split = topology.attempt().map(|attempt| &attempt.split);
    if split.is_some_and(|it| it.targets.iter().chain([&it.source]).any(|partition| partition.group() == group)) {
        topology.abort_attempt(reason);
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
