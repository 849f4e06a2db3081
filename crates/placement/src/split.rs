//! A split: one partition is replaced by several new ones, which divide its keys among them.
//!
//! Invariant: the target of a key depends only on the split, the rules and the key, and never changes between releases.
//! Every key has a target, even one that is not routed to the source, because the source may have its old history.

use std::sync::Arc;

use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::partition::PartitionId;
use crate::rule::Rule;
use crate::rule_set::RuleSet;

/// The replacement of one partition by others.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PartitionSplit {
    /// The partition that is replaced.
    pub source: PartitionId,
    /// The new partitions, at least two, in ascending order.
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
        let name = self.rules.name_of(key);
        let count = self.split.targets.len();
        let spread_over = match &self.split.division {
            Division::Hash(_) => count,
            Division::Prefix(rule) if name.starts_with(rule.prefix()) => count - 1,
            Division::Prefix(_) => return count - 1,
        };
        // The seed makes the choice independent of the hashes that led to the source.
        let hash = xxh3_64_with_seed(&name, u64::from(self.split.source.0) + 1);
        (hash % spread_over as u64) as usize
    }

    /// Whether all keys from `key` on and below `end` have the same target. `None` is the end of all keys.
    pub(crate) fn keeps_together(&self, key: &[u8], end: Option<&[u8]>) -> bool {
        let avoids = |prefix: &[u8]| end.is_some_and(|end| end <= prefix) || (key > prefix && !key.starts_with(prefix));
        let is_rest = match &self.split.division {
            Division::Hash(_) => false,
            // A lane of jobs follows its directory, which may have the prefix.
            Division::Prefix(rule) => avoids(rule.prefix()) && avoids(crate::lane::JOBS_PREFIX),
        };
        is_rest || self.rules.is_one_directory(key, end)
    }
}
