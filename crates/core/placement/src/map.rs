//! The map from keys and ranges to partitions: a tree whose roots are the founding partitions, and in which each
//! split has replaced a leaf by its targets.
//!
//! Invariant: every key of a range is in one of the partitions returned for that range. A split moves only the keys of
//! its source.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64;

use crate::lane::JOBS_PREFIX;
use crate::partition::{PARTITIONS_MAX, PartitionCount, PartitionId};
use crate::rule::{Rule, Split};
use crate::rule_set::{RuleSet, is_default};
use crate::split::{BadSplit, Divider, Division, KeyRange, PartitionSplit, overlaps};

/// Maximum rules per cluster. Each key is compared with all of them.
const RULES_MAX: usize = 64;

/// Maps a cluster's keys to partitions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartitionMap {
    founding_count: PartitionCount,
    /// The rules from the cluster's creation, and those that were added for empty prefixes. Both apply at every level.
    founded: Vec<Rule>,
    added: Vec<Rule>,
    splits: Vec<PartitionSplit>,
    /// The rules that choose a founding partition, and those after the last split, whose directories are the smallest.
    root_rules: Arc<RuleSet>,
    rules: Arc<RuleSet>,
    /// The inner nodes of the tree, by source.
    dividers: BTreeMap<PartitionId, Divider>,
    leaves: BTreeSet<PartitionId>,
    /// The range of each partition, live or not, that has a bound.
    ranges: BTreeMap<PartitionId, KeyRange>,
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
    /// The first rule of a split would keep keys together that the second has placed apart.
    #[error("{0} would join keys that {1} keeps apart, and a split can only divide them: take more parts, or keys")]
    Joins(Rule, Rule),
    /// The first rule, which is to be added, covers the prefix of the second, which belongs to a split.
    #[error("{0} covers the keys that were split by {1}: choose a longer or another prefix")]
    CoversSplit(Rule, Rule),
}

/// The partitions that a range of keys can touch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reach {
    /// This one alone.
    One(PartitionId),
    /// At least two but not all, in ascending order.
    Several(Arc<[PartitionId]>),
    /// Any of them.
    All,
}

impl Reach {
    /// Whether `partition` may hold a key of the range.
    #[must_use]
    pub fn contains(&self, partition: PartitionId) -> bool {
        match self {
            Self::One(only) => *only == partition,
            Self::Several(partitions) => partitions.binary_search(&partition).is_ok(),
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
        check_rules(&rules, count != PartitionCount::ONE)?;
        Ok(Self::build(count, in_order(rules), Vec::new(), &[]))
    }

    /// This map with more rules, which do not move what exists. A cluster that was founded with one partition needs
    /// its splits first. See [`Self::check_addition`] for a rule that is not in force yet.
    ///
    /// # Errors
    /// Rules contradict each other, or are not allowed.
    pub fn with_added(&self, added: impl IntoIterator<Item = Rule>) -> Result<Self, BadRules> {
        let added: Vec<Rule> = self.added.iter().cloned().chain(added).collect();
        check_rules(&[&self.founded[..], &added].concat(), self.has_several())?;
        Ok(Self::build(self.founding_count, self.founded.clone(), in_order(added), &self.splits))
    }

    /// The map with the same founding partitions and added rules after exactly these splits, oldest first.
    ///
    /// # Errors
    /// A split does not follow from the ones before it.
    pub fn with_splits(&self, splits: &[PartitionSplit]) -> Result<Self, BadSplit> {
        let mut map = Self::build(self.founding_count, self.founded.clone(), self.added.clone(), &[]);
        for split in splits {
            map.apply(map.divider(split)?);
        }
        Ok(map)
    }

    /// The function that divides the keys of a live partition among the targets of `split`. This map must have all
    /// earlier splits and all added rules.
    ///
    /// # Errors
    /// The source is not live, or the targets are too few, too many or not new.
    pub fn divider(&self, split: &PartitionSplit) -> Result<Divider, BadSplit> {
        let is_new = |target: &&PartitionId| target.0 > 0 && !self.has(**target);
        let is_valid = self.is_live(split.source)
            && split.division.fits(split.targets.len())
            && split.targets.iter().filter(is_new).collect::<BTreeSet<_>>().len() == split.targets.len()
            && self.leaves.len() - 1 + split.targets.len() <= usize::from(PARTITIONS_MAX);
        if is_valid { Ok(self.unchecked_divider(split)) } else { Err(BadSplit(split.source)) }
    }

    /// Checks a rule that an operator wants to add for a prefix without keys.
    ///
    /// # Errors
    /// It contradicts another rule, or is not allowed.
    pub fn check_addition(&self, rule: &Rule) -> Result<(), BadRules> {
        check_rules(&self.rules().chain([rule]).cloned().collect::<Vec<_>>(), self.has_several())?;
        self.with_added([rule.clone()])?;
        // It would apply above that split too, and scatter its directories.
        let mut of_splits = self.splits.iter().flat_map(|split| split.division.rules());
        match of_splits.find(|other| other.prefix().starts_with(rule.prefix())) {
            Some(other) => Err(BadRules::CoversSplit(rule.clone(), other.clone())),
            None => Ok(()),
        }
    }

    /// Checks the rules of a new split. They may only divide directories, so that each still lies in one partition.
    pub(crate) fn check_division(&self, rules: &[Rule]) -> Result<(), BadRules> {
        check_rules(rules, true)?;
        for rule in rules {
            let present = self.rule_of(rule.prefix());
            let divides = match (present.split(), rule.split()) {
                (_, Split::Keys) => true,
                (Split::Keys, Split::Parts(_)) => false,
                (Split::Parts(before), Split::Parts(after)) => after >= before,
            };
            if !divides {
                return Err(BadRules::Joins(rule.clone(), present.clone()));
            }
        }
        let count = self.rules.with(rules).given().count();
        if count > RULES_MAX { Err(BadRules::TooMany(count)) } else { Ok(()) }
    }

    /// The number of partitions that the cluster was founded with.
    #[must_use]
    pub const fn founding_count(&self) -> PartitionCount {
        self.founding_count
    }

    /// The live partitions, in ascending order.
    pub fn partitions(&self) -> impl ExactSizeIterator<Item = PartitionId> + Clone {
        self.leaves.iter().copied()
    }

    /// Whether keys are routed to this partition.
    #[must_use]
    pub fn is_live(&self, partition: PartitionId) -> bool {
        self.leaves.contains(&partition)
    }

    /// Whether there is more than one live partition.
    #[must_use]
    pub fn has_several(&self) -> bool {
        self.leaves.len() > 1
    }

    /// The inner nodes of the tree; see [`crate::Topology::splits`].
    #[must_use]
    pub fn splits(&self) -> &[PartitionSplit] {
        &self.splits
    }

    /// The live partitions that hold the keys that `partition` had in the earlier map `before`, in ascending order:
    /// itself if it is still live, and none if it never was.
    #[must_use]
    pub fn successors(&self, before: &Self, partition: PartitionId) -> Vec<PartitionId> {
        if self.has(partition) {
            return self.leaves_below(&[partition]);
        }
        // Only a range leaves the tree. The split that had its bounds now has those of its successors.
        let replacing = before.splits.iter().filter(|split| split.division.is_ordered()).find_map(|split| {
            let position = split.targets.iter().position(|target| *target == partition)?;
            Some(
                self.dividers.get(&split.source)?.targets_in(&KeyRange::default().of_target(&split.division, position)),
            )
        });
        self.leaves_below(replacing.unwrap_or_default())
    }

    /// Whether a partition is a leaf or an inner node of the tree.
    fn has(&self, partition: PartitionId) -> bool {
        self.is_live(partition) || self.dividers.contains_key(&partition)
    }

    fn leaves_below(&self, partitions: &[PartitionId]) -> Vec<PartitionId> {
        let (mut found, mut pending) = (Vec::new(), partitions.to_vec());
        while let Some(next) = pending.pop() {
            match self.dividers.get(&next) {
                Some(divider) => pending.extend(&divider.split.targets),
                None => found.extend(self.leaves.get(&next)),
            }
        }
        found.sort_unstable();
        found
    }

    /// The rules that operators have given, as far as they change anything; longest prefix first. A rule of a split
    /// replaces an earlier one for the same prefix.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.rules.given()
    }

    /// The rules that were added at run time; longest prefix first.
    #[must_use]
    pub fn added_rules(&self) -> &[Rule] {
        &self.added
    }

    /// The rule for a key in the last split and all later ones.
    #[must_use]
    pub fn rule_of(&self, key: &[u8]) -> &Rule {
        self.rules.rule_of(key)
    }

    /// The directory of a key, or `None` if the key is hashed on its own.
    #[must_use]
    pub fn directory_of<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        self.rules.directory_of(key)
    }

    /// The rule that has placed a key, and its directory by that rule. During a growth, and after one was cancelled,
    /// this differs from [`Self::rule_of`] in the partitions that were not split. `None` if only bounds have placed it.
    #[must_use]
    pub fn placement_of<'a>(&self, key: &'a [u8]) -> Option<(&Rule, Option<&'a [u8]>)> {
        let (mut partition, mut rules) = (self.root_of(key), None);
        while let Some(divider) = self.dividers.get(&partition) {
            match &divider.split.division {
                Division::Prefix(rule) if !key.starts_with(rule.prefix()) => {}
                Division::Hash(_) | Division::Prefix(_) => rules = Some(&divider.rules),
                Division::Bounds(_) => {}
            }
            partition = divider.target_of(key);
        }
        let has_rules = self.founding_count != PartitionCount::ONE || self.range_of(partition).is_none();
        let rules = rules.or(has_rules.then_some(&self.root_rules))?;
        Some((rules.rule_of(key), rules.directory_of(key)))
    }

    /// The range of a partition, if a split has given it a bound. Hashing may leave it only some of those keys.
    #[must_use]
    pub fn range_of(&self, partition: PartitionId) -> Option<&KeyRange> {
        self.ranges.get(&partition)
    }

    /// The lower bound of a partition, if it has no key of the range from `key` to `range_end` below that, and the
    /// bound is inside that range.
    #[must_use]
    pub fn later_start(&self, partition: PartitionId, key: &[u8], range_end: &[u8]) -> Option<&Bytes> {
        let (start, end) = (&self.range_of(partition)?.start, Some(range_end).filter(|end| *end != [0]));
        (*key < **start && end.is_none_or(|end| **start < *end) && !overlaps(JOBS_PREFIX, key, end)).then_some(start)
    }

    /// Whether there are several partitions, and no key is hashed.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        let has_only_bounds = self.splits.iter().all(|split| split.division.is_ordered());
        self.founding_count == PartitionCount::ONE && self.has_several() && has_only_bounds
    }

    /// The map of a new cluster whose only founding partition is divided at these keys, which are in ascending order.
    ///
    /// # Errors
    /// The keys are out of order, or too many.
    pub fn ordered(bounds: Vec<Bytes>) -> Result<Self, BadSplit> {
        let targets = (1..=u16::MAX).take(bounds.len() + 1).map(PartitionId).collect();
        let split = PartitionSplit { source: PartitionId(0), targets, division: Division::Bounds(bounds) };
        Self::default().with_splits(if split.targets.len() > 1 { std::slice::from_ref(&split) } else { &[] })
    }

    /// The partitions in which one of [`Self::rules`] applies, in ascending order; `None` if it places all its keys.
    #[must_use]
    pub fn scope_of(&self, rule: &Rule) -> Option<Vec<PartitionId>> {
        let has_rule = |rules: &RuleSet| rules.given().any(|given| given == rule);
        // The source of a split by prefix has all keys of its rule.
        let is_own = |split: &PartitionSplit| matches!(&split.division, Division::Prefix(own) if own == rule);
        if has_rule(&self.root_rules) || self.splits.iter().any(is_own) {
            return None;
        }
        let applies =
            |divider: &&Divider| matches!(divider.split.division, Division::Hash(_)) && has_rule(&divider.rules);
        let sources = self.dividers.values().filter(applies).map(|divider| divider.split.source);
        let scope: BTreeSet<_> = sources.flat_map(|source| self.leaves_below(&[source])).collect();
        (scope != self.leaves).then(|| scope.into_iter().collect())
    }

    /// The partition that holds a key.
    #[must_use]
    pub fn partition_of(&self, key: &[u8]) -> PartitionId {
        let mut partition = self.root_of(key);
        while let Some(divider) = self.dividers.get(&partition) {
            partition = divider.target_of(key);
        }
        partition
    }

    /// The partitions that may hold keys from `key` on and below `range_end`, as etcd names ranges: an empty end means
    /// `key` alone, an end of one zero byte means all keys from `key` on. Exact for a range inside one directory, and
    /// where only bounds place its keys. A range without any key reaches the partition of `key`, so that some partition
    /// serves it.
    #[must_use]
    pub fn partitions_of(&self, key: &[u8], range_end: &[u8]) -> Reach {
        let end = Some(range_end).filter(|end| *end != [0]);
        let has_one_key_at_most = |end: &[u8]| end <= key || end.strip_suffix(&[0]) == Some(key);
        if !self.has_several() || end.is_some_and(has_one_key_at_most) {
            return Reach::One(self.partition_of(key));
        }
        let is_spread = self.founding_count != PartitionCount::ONE && !self.root_rules.is_one_directory(key, end);
        if is_spread && self.splits.is_empty() {
            return Reach::All;
        }
        let mut pending = if is_spread { self.founding_count.partitions().collect() } else { vec![self.root_of(key)] };
        let mut found = Vec::new();
        while let Some(next) = pending.pop() {
            match self.dividers.get(&next) {
                Some(divider) => pending.extend(divider.targets_of(key, end)),
                None => found.push(next),
            }
        }
        self.reach(found)
    }

    /// The partitions that are in any of these reaches. Without one, it is the partition of the empty key.
    #[must_use]
    pub fn union(&self, reaches: &[Reach]) -> Reach {
        match reaches {
            [] => return self.partitions_of(b"", b""),
            [first, rest @ ..] if rest.iter().all(|next| next == first) => return first.clone(),
            _ => {}
        }
        let mut found = Vec::new();
        for reach in reaches {
            match reach {
                Reach::One(partition) => found.push(*partition),
                Reach::Several(partitions) => found.extend_from_slice(partitions),
                Reach::All => return Reach::All,
            }
        }
        self.reach(found)
    }

    /// The reach of at least one live partition.
    fn reach(&self, mut partitions: Vec<PartitionId>) -> Reach {
        partitions.sort_unstable();
        partitions.dedup();
        match partitions[..] {
            [only] => Reach::One(only),
            _ if partitions.len() == self.leaves.len() => Reach::All,
            _ => Reach::Several(partitions.into()),
        }
    }

    fn root_of(&self, key: &[u8]) -> PartitionId {
        if self.founding_count == PartitionCount::ONE {
            return PartitionId(0);
        }
        self.founding_count.partition_of(xxh3_64(&self.root_rules.name_of(key)))
    }

    /// The rules and the splits must have been checked.
    fn build(founding_count: PartitionCount, founded: Vec<Rule>, added: Vec<Rule>, splits: &[PartitionSplit]) -> Self {
        let rules = Arc::new(RuleSet::new(&founded, &added));
        let mut map = Self {
            founding_count,
            founded,
            added,
            splits: Vec::new(),
            root_rules: Arc::clone(&rules),
            rules,
            dividers: BTreeMap::new(),
            leaves: founding_count.partitions().collect(),
            ranges: BTreeMap::new(),
        };
        for split in splits {
            map.apply(map.unchecked_divider(split));
        }
        map
    }

    fn unchecked_divider(&self, split: &PartitionSplit) -> Divider {
        let rules = match split.division.rules() {
            [] => Arc::clone(&self.rules),
            rules => Arc::new(self.rules.with(rules)),
        };
        Divider { split: split.clone(), rules }
    }

    fn apply(&mut self, divider: Divider) {
        let PartitionSplit { source, targets, division } = &divider.split;
        let whole = self.ranges.get(source).cloned().unwrap_or_default();
        let ranges = targets.iter().zip(0..).map(|(target, position)| (*target, whole.of_target(division, position)));
        self.ranges.extend(ranges.filter(|(_, range)| *range != KeyRange::default()));
        self.leaves.remove(&divider.split.source);
        self.leaves.extend(&divider.split.targets);
        self.splits.push(divider.split.clone());
        self.rules = Arc::clone(&divider.rules);
        self.dividers.insert(divider.split.source, divider);
    }
}

fn check_rules(rules: &[Rule], has_several_partitions: bool) -> Result<(), BadRules> {
    if rules.len() > RULES_MAX {
        return Err(BadRules::TooMany(rules.len()));
    }
    for (nth, rule) in rules.iter().enumerate() {
        if !has_several_partitions {
            return Err(BadRules::OnePartition(rule.clone()));
        }
        if rule.prefix().starts_with(JOBS_PREFIX) {
            return Err(BadRules::Jobs(rule.clone()));
        }
        if let Some(other) = rules[..nth].iter().find(|other| other.prefix() == rule.prefix()) {
            return Err(BadRules::Twice(other.clone(), rule.clone()));
        }
    }
    Ok(())
}

/// The rules that change anything, longest prefix first, so that maps that behave alike are equal.
fn in_order(mut rules: Vec<Rule>) -> Vec<Rule> {
    rules.retain(|rule| !is_default(rule));
    rules.sort_by_key(|rule| std::cmp::Reverse(rule.prefix().len()));
    rules
}

#[cfg(test)]
#[path = "map_tests.rs"]
mod tests;
