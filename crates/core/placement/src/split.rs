//! A split: one partition is replaced by others, which divide its keys among them.
//!
//! Invariant: the target of a key depends only on the split, the rules and the key, and never changes between releases.
//! Every key has a target, even one that is not routed to the source, because the source may have its old history.

use std::sync::Arc;

use bytes::Bytes;
use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::lane::{JOBS_PREFIX, ordered_name};
use crate::partition::PartitionId;
use crate::rule::Rule;
use crate::rule_set::RuleSet;

/// The replacement of one partition by others.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PartitionSplit {
    /// The partition that is replaced.
    pub source: PartitionId,
    /// The partitions that have its keys. They are in key order if it has bounds, and in ascending order otherwise.
    pub targets: Vec<PartitionId>,
    /// How the keys are divided.
    pub division: Division,
}

/// How a split divides the keys of its source. Its rules apply to this split and to all later ones.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Division {
    /// All directories are spread over all targets, with these additional rules.
    Hash(Vec<Rule>),
    /// The directories of this rule are spread over all targets but the last, which gets all other keys.
    Prefix(Rule),
    /// Each target but the first gets the keys from one of these on. They are in ascending order. When a target is
    /// split at a key or merged with its neighbour, this list changes, so it is only as long as the live partitions.
    Bounds(Vec<Bytes>),
}

/// The keys that the bounds of splits leave to a partition. Lanes of jobs are placed by their directories instead.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyRange {
    /// The first key; empty if there is no lower bound.
    pub start: Bytes,
    /// The key after the last, if there is an upper bound.
    pub end: Option<Bytes>,
}

/// A split that does not fit the map. Only damaged state contains one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("the split of partition {0} does not fit the partition map")]
pub struct BadSplit(pub PartitionId);

/// The function from the keys of a source to its targets; see [`crate::PartitionMap::divider`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Divider {
    pub(crate) split: PartitionSplit,
    pub(crate) rules: Arc<RuleSet>,
}

impl Division {
    /// The rules that it adds.
    #[must_use]
    pub fn rules(&self) -> &[Rule] {
        match self {
            Self::Hash(rules) => rules,
            Self::Prefix(rule) => std::slice::from_ref(rule),
            Self::Bounds(_) => &[],
        }
    }

    /// Its bounds; none if it hashes.
    #[must_use]
    pub fn bounds(&self) -> &[Bytes] {
        match self {
            Self::Hash(_) | Self::Prefix(_) => &[],
            Self::Bounds(bounds) => bounds,
        }
    }

    /// Whether it can divide keys among this many targets.
    pub(crate) fn fits(&self, targets: usize) -> bool {
        match self {
            Self::Hash(_) | Self::Prefix(_) => targets >= 2,
            Self::Bounds(bounds) => targets == bounds.len() + 1 && bounds.is_sorted_by(|a, b| a < b),
        }
    }

    /// Whether it keeps the keys in order, instead of hashing them.
    #[must_use]
    pub const fn is_ordered(&self) -> bool {
        matches!(self, Self::Bounds(_))
    }
}

impl KeyRange {
    /// The part of this range that a division leaves to the target at `position`.
    pub(crate) fn of_target(&self, division: &Division, position: usize) -> Self {
        let bounds = division.bounds();
        let start = position.checked_sub(1).and_then(|before| bounds.get(before));
        Self {
            start: start.map_or(&self.start, |start| start.max(&self.start)).clone(),
            end: bounds.get(position).into_iter().chain(&self.end).min().cloned(),
        }
    }
}

impl Divider {
    /// The target that gets `key`.
    #[must_use]
    pub fn target_of(&self, key: &[u8]) -> PartitionId {
        self.split.targets[self.position_of(key)]
    }

    /// The position of that target in [`PartitionSplit::targets`].
    #[must_use]
    pub fn position_of(&self, key: &[u8]) -> usize {
        let name = match &self.split.division {
            Division::Hash(_) | Division::Prefix(_) => self.rules.name_of(key),
            Division::Bounds(_) => ordered_name(key),
        };
        let count = self.split.targets.len();
        let spread_over = match &self.split.division {
            Division::Hash(_) => count,
            Division::Prefix(rule) if name.starts_with(rule.prefix()) => count - 1,
            Division::Prefix(_) => return count - 1,
            Division::Bounds(bounds) => return bounds.partition_point(|bound| **bound <= *name),
        };
        // The seed makes the choice independent of the hashes that led to the source.
        let hash = xxh3_64_with_seed(&name, u64::from(self.split.source.0) + 1);
        (hash % spread_over as u64) as usize
    }

    /// The targets whose bounds overlap a range, regardless of lanes.
    pub(crate) fn targets_in(&self, KeyRange { start, end }: &KeyRange) -> &[PartitionId] {
        let bounds = self.split.division.bounds();
        let last = bounds.partition_point(|bound| end.as_ref().is_none_or(|end| bound < end));
        &self.split.targets[bounds.partition_point(|bound| bound <= start).min(last)..=last]
    }

    /// The targets that may get keys from `key` on and below `end`. `None` is the end of all keys. The range
    /// must not be empty.
    pub(crate) fn targets_of(&self, key: &[u8], end: Option<&[u8]>) -> &[PartitionId] {
        let (targets, first) = (&self.split.targets, self.position_of(key));
        // A lane of jobs follows its directory, wherever that is.
        let has_lanes = overlaps(JOBS_PREFIX, key, end);
        let is_one_directory = || self.rules.is_one_directory(key, end);
        let is_together = match &self.split.division {
            Division::Hash(_) => is_one_directory(),
            Division::Prefix(rule) => !has_lanes && !overlaps(rule.prefix(), key, end) || is_one_directory(),
            Division::Bounds(_) if has_lanes => key.starts_with(JOBS_PREFIX) && is_one_directory(),
            Division::Bounds(bounds) => {
                return &targets[first..=bounds.partition_point(|bound| end.is_none_or(|end| **bound < *end))];
            }
        };
        if is_together { &targets[first..=first] } else { targets }
    }
}

/// Whether a key with this prefix can be at or above `key`, and below `end`.
pub(crate) fn overlaps(prefix: &[u8], key: &[u8], end: Option<&[u8]>) -> bool {
    end.is_none_or(|end| prefix < end) && (key <= prefix || key.starts_with(prefix))
}
