//! The map from keys and ranges to partitions.
//!
//! Invariant: every key of a range is in one of the partitions returned for that range.

use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64;

use crate::lane::{JOBS_PREFIX, directory_beside};
use crate::partition::{PartitionCount, PartitionId};
use crate::rule::{Rule, Split, leading_parts};

/// Maximum rules per cluster. Each key is compared with all of them.
const RULES_MAX: usize = 64;

/// Maps a cluster's keys to partitions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartitionMap {
    count: PartitionCount,
    /// Longest prefix first; the last one is for all keys.
    rules: Vec<Rule>,
    /// The rules from the cluster's creation, without those added later. They place the lanes of jobs, which therefore
    /// never move.
    founded: Vec<Rule>,
}

/// An invalid set of rules.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum BadRules {
    /// Two rules for the same keys.
    #[error("{0} and {1} are for the same keys: keep one of them")]
    Twice(Rule, Rule),
    /// A rule for the keys of jobs.
    #[error("{0} covers sinew-jobs/, where jobs are kept: choose another prefix")]
    Jobs(Rule),
    /// Too many rules.
    #[error("there are {0} rules for partitions: at most {RULES_MAX} are allowed")]
    TooMany(usize),
    /// Rules without partitions.
    #[error("{0} has no effect with one partition: leave the rule out, or ask for more partitions")]
    OnePartition(Rule),
}

/// The partitions that a range of keys can touch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    /// This one alone.
    One(PartitionId),
    /// Any of them.
    All,
}

impl Reach {
    /// Whether `partition` may hold a key of the range.
    #[must_use]
    pub fn contains(self, partition: PartitionId) -> bool {
        match self {
            Self::One(only) => only == partition,
            Self::All => true,
        }
    }
}

impl Default for PartitionMap {
    fn default() -> Self {
        Self::new(PartitionCount::ONE, Vec::new()).expect("an empty set of rules is valid")
    }
}

impl PartitionMap {
    /// The map of a cluster with `count` partitions and these rules. Without a rule a key belongs to the directory of
    /// its first part.
    ///
    /// # Errors
    /// Rules contradict each other, or are not allowed.
    pub fn new(count: PartitionCount, rules: Vec<Rule>) -> Result<Self, BadRules> {
        let mut all: Vec<Rule> = Vec::with_capacity(rules.len() + 2);
        if rules.len() > RULES_MAX {
            return Err(BadRules::TooMany(rules.len()));
        }
        for rule in rules {
            if count == PartitionCount::ONE {
                return Err(BadRules::OnePartition(rule));
            }
            if rule.prefix().starts_with(JOBS_PREFIX) {
                return Err(BadRules::Jobs(rule));
            }
            if let Some(other) = all.iter().find(|other| other.prefix() == rule.prefix()) {
                return Err(BadRules::Twice(other.clone(), rule));
            }
            all.push(rule);
        }
        let built_in = |prefix, parts| Rule::new(prefix, Split::Parts(parts)).expect("a built-in rule is valid");
        all.push(built_in(JOBS_PREFIX, 2));
        if all.iter().all(|rule| !rule.prefix().is_empty()) {
            all.push(built_in(b"", 1));
        }
        all.sort_by_key(|rule| std::cmp::Reverse(rule.prefix().len()));
        Ok(Self { count, founded: all.clone(), rules: all })
    }

    /// This map with more rules, which do not move what exists.
    ///
    /// # Errors
    /// Rules contradict each other, or are not allowed.
    pub fn with_added(&self, added: impl IntoIterator<Item = Rule>) -> Result<Self, BadRules> {
        let all = Self::new(self.count, self.rules().cloned().chain(added).collect())?;
        Ok(Self { founded: self.founded.clone(), ..all })
    }

    /// The number of partitions.
    #[must_use]
    pub const fn count(&self) -> PartitionCount {
        self.count
    }

    /// Whether there is more than one.
    #[must_use]
    pub fn has_several(&self) -> bool {
        self.count != PartitionCount::ONE
    }

    /// The rules that operators have given, as far as they change anything; longest prefix first.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        let is_built_in = |rule: &&Rule| {
            rule.prefix() == JOBS_PREFIX || (rule.prefix().is_empty() && rule.split() == Split::Parts(1))
        };
        self.rules.iter().filter(move |rule| !is_built_in(rule))
    }

    /// The rule that applies to a key.
    #[must_use]
    pub fn rule_of(&self, key: &[u8]) -> &Rule {
        rule_among(&self.rules, key)
    }

    /// The directory of a key, or `None` if the key is hashed on its own.
    #[must_use]
    pub fn directory_of<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        directory_by(self.rule_of(key), key)
    }

    /// The partition that holds a key.
    #[must_use]
    pub fn partition_of(&self, key: &[u8]) -> PartitionId {
        if self.count == PartitionCount::ONE {
            return PartitionId(0);
        }
        let directory = self.directory_of(key).unwrap_or(key);
        let Some(beside) = directory_beside(directory) else { return self.partition_by_name(directory) };
        // A lane that names another lane is placed by that name, to avoid following a chain.
        self.partition_by_name(directory_by(rule_among(&self.founded, &beside), &beside).unwrap_or(&beside))
    }

    fn partition_by_name(&self, directory: &[u8]) -> PartitionId {
        self.count.partition_of(xxh3_64(directory))
    }

    /// The partitions that may hold keys from `key` on and below `range_end`, as etcd names ranges: an empty end means
    /// `key` alone, an end of one zero byte means all keys from `key` on. Exact for a range inside one directory. A
    /// range without any key reaches the partition of `key`, so that some partition serves it.
    #[must_use]
    pub fn partitions_of(&self, key: &[u8], range_end: &[u8]) -> Reach {
        let is_single = range_end.is_empty() || range_end.strip_suffix(&[0]).is_some_and(|before| before == key);
        let is_open = range_end == [0];
        if self.count == PartitionCount::ONE || is_single && !(is_open && key.is_empty()) {
            return Reach::One(self.partition_of(key));
        }
        if !is_open && range_end <= key {
            return Reach::One(self.partition_of(key));
        }
        match self.directory_of(key) {
            Some(directory) if !is_open && self.is_inside(directory, key, range_end) => {
                Reach::One(self.partition_of(key))
            }
            _ => Reach::All,
        }
    }

    /// Whether all keys from `key`, which belongs to `directory`, to `range_end` belong to it.
    fn is_inside(&self, directory: &[u8], key: &[u8], range_end: &[u8]) -> bool {
        // A directory ends with a slash. The next byte is a zero, with which the end of its prefix is written.
        let (_, parts) = directory.split_last().expect("a directory has a slash");
        let is_below_end = range_end.starts_with(directory) || range_end.strip_prefix(parts) == Some(b"0");
        // A longer prefix with a rule of its own may begin in between.
        let is_split = |rule: &Rule| {
            let prefix = rule.prefix();
            prefix.len() > directory.len() && prefix.starts_with(directory) && key < prefix && prefix < range_end
        };
        is_below_end && !self.rules.iter().any(is_split)
    }
}

fn rule_among<'a>(rules: &'a [Rule], key: &[u8]) -> &'a Rule {
    let found = rules.iter().find(|rule| key.starts_with(rule.prefix()));
    found.expect("the last rule is for all keys")
}

fn directory_by<'a>(rule: &Rule, key: &'a [u8]) -> Option<&'a [u8]> {
    match rule.split() {
        Split::Parts(parts) => leading_parts(key, parts),
        Split::Keys => None,
    }
}

#[cfg(test)]
#[path = "map_tests.rs"]
mod tests;
