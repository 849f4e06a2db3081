//! What splits and merges have made of the partitions: the tree of the map, and the role of each group.
//!
//! Invariant: the topology keeps no history beyond the groups that still exist. A range that is split or merged is
//! replaced in the list of its parent, so the tree depends only on the live partitions and on how keys are hashed.

use std::collections::BTreeSet;
use std::ops::Range;

use base::GroupId;
use bytes::Bytes;

use super::{Row, Topology};
use crate::partition::PartitionId;
use crate::split::{Division, KeyRange, PartitionSplit};

/// Numbers are never used twice, so merges leave the upper half to splits.
const MERGE_NUMBERS_END: u16 = 1 << 15;

/// What a group is for.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Role {
    /// Keys are routed to it. Group 0 has this role unless it has been split.
    Live,
    /// No key has been routed to it yet: it is a target of the current attempt, or of a later one.
    Target,
    /// No key will be routed to it again: it has been split or merged, or its attempt was aborted. Transactions may
    /// still name it.
    Retired,
}

/// The groups that a split or a merge involves.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Replacement {
    /// The partition that is split, or the two that are merged, in key order.
    pub sources: Vec<PartitionId>,
    /// The partitions that get their keys.
    pub targets: Vec<PartitionId>,
}

impl Replacement {
    pub(super) fn of(split: &PartitionSplit) -> Self {
        Self { sources: vec![split.source], targets: split.targets.clone() }
    }
}

impl Topology {
    /// What a group is for. The result does not say whether the group exists.
    #[must_use]
    pub fn role(&self, group: GroupId) -> Role {
        let is_group = |partition: &PartitionId| partition.group() == group;
        if self.splits.iter().any(|split| is_group(&split.source)) {
            Role::Retired
        } else if !self.is_created_by_split(group) || self.splits.iter().any(|it| it.targets.iter().any(is_group)) {
            Role::Live
        } else if group.0 >= self.created.end.into()
            || self.attempt().is_some_and(|it| it.split.targets.iter().any(is_group))
        {
            Role::Target
        } else {
            Role::Retired
        }
    }

    /// Whether a group is retired and has no replicas any more. It then has no record of a transaction either.
    #[must_use]
    pub fn is_removed(&self, group: GroupId) -> bool {
        group != GroupId::META && !self.rows.contains_key(&group) && self.role(group) == Role::Retired
    }

    /// Whether it is the first topology of a cluster, with bounds or automatic splits. Group 0 lacks those until the
    /// planner has stored a topology, which it therefore does at once.
    #[must_use]
    pub const fn has_unstored_layout(&self) -> bool {
        self.version == 1 && (self.auto.is_some() || !self.splits.is_empty())
    }

    /// The rows of the live partitions.
    pub fn live_rows(&self) -> impl Iterator<Item = (GroupId, &Row)> {
        self.rows.iter().map(|(group, row)| (*group, row)).filter(|(group, _)| self.role(*group) == Role::Live)
    }

    /// The live partitions that could be merged, each pair in key order.
    pub fn neighbours(&self) -> impl Iterator<Item = [PartitionId; 2]> {
        let ordered = self.splits.iter().filter(|split| split.division.is_ordered());
        let is_leaf = |partition: &PartitionId| self.splits.iter().all(|split| split.source != *partition);
        let pairs = ordered.flat_map(|split| split.targets.windows(2)).map(|pair| [pair[0], pair[1]]);
        pairs.filter(move |pair| pair.iter().all(is_leaf))
    }

    /// Whether a split at this key would leave both targets a range.
    pub(crate) fn can_divide(&self, partition: PartitionId, key: &Bytes) -> bool {
        let range =
            |(split, position): (usize, usize)| KeyRange::default().of_target(&self.splits[split].division, position);
        let KeyRange { start, end } = self.position_of_range(partition).map_or_default(range);
        start < key && end.is_none_or(|end| *key < end)
    }

    pub(crate) const fn has_numbers_for_merges(&self) -> bool {
        self.created.end < MERGE_NUMBERS_END
    }

    /// Deletes the row of a retired group, and what only its replicas needed.
    pub(crate) fn remove_group(&mut self, group: GroupId) {
        assert_eq!(self.role(group), Role::Retired, "{group} is removed");
        self.rows.remove(&group);
        let exists = |source: &PartitionId| source.group() == GroupId::META || self.rows.contains_key(&source.group());
        self.replacements.retain(|replacement| replacement.sources.iter().any(exists));
    }

    /// Makes the targets of a split or a merge live instead of its sources.
    pub(super) fn replace(&mut self, replacement: Replacement, split: PartitionSplit) {
        let count = replacement.sources.len();
        match self.position_of_range(split.source).filter(|_| split.division.is_ordered()) {
            Some((parent, at)) => {
                let PartitionSplit { targets, division: Division::Bounds(bounds), .. } = &mut self.splits[parent]
                else {
                    unreachable!("the parent of a range has bounds")
                };
                assert!(targets[at..].starts_with(&replacement.sources), "{replacement:?} joins no neighbours");
                bounds.splice(at..at + count - 1, split.division.bounds().iter().cloned());
                targets.splice(at..at + count, split.targets);
            }
            None => self.splits.push(split),
        }
        (self.epoch, self.merges) = (self.epoch + 1, self.merges + u32::from(count > 1));
        self.replacements.push(replacement);
    }

    /// Makes these splits part of a first topology, whose rows are their live targets.
    pub(crate) fn begin_with(&mut self, splits: &[PartitionSplit]) {
        let numbers = || splits.iter().flat_map(|split| &split.targets).map(|target| target.0);
        if let Some((first, last)) = numbers().min().zip(numbers().max()) {
            self.splits = splits.to_vec();
            (self.epoch, self.attempts, self.created) = (1, 1, first..last.saturating_add(1));
        }
    }

    /// The numbers of the groups with [`Role::Retired`], in ascending order.
    pub(super) fn retired_numbers(&self) -> impl Iterator<Item = Range<u64>> {
        let inner = self.splits.iter().map(|split| u64::from(split.source.0));
        let founding = inner.filter(|source| !self.is_created_by_split(GroupId(*source))).collect::<BTreeSet<_>>();
        let kept = self.rows.keys().filter(|it| self.is_created_by_split(**it) && self.role(**it) != Role::Retired);
        let mut start = u64::from(self.created.start);
        let ends = kept.map(|group| group.0).chain([self.created.end.into()]);
        let created = ends.map(move |end| std::mem::replace(&mut start, end + 1)..end);
        founding.into_iter().map(|source| source..source + 1).chain(created).filter(|numbers| !numbers.is_empty())
    }

    /// The position in `splits` of the split that has the bounds of a partition, and its position among the targets.
    fn position_of_range(&self, partition: PartitionId) -> Option<(usize, usize)> {
        let mut ordered = self.splits.iter().enumerate().filter(|(_, split)| split.division.is_ordered());
        ordered.find_map(|(nth, split)| Some((nth, split.targets.iter().position(|target| *target == partition)?)))
    }
}
