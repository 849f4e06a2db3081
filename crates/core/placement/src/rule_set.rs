//! The rules in force at one level of the map: for the founding partitions, or for one split.
//!
//! Invariant: a rule that is added at run time moves no lane of jobs.

use std::borrow::Cow;
use std::cmp::Reverse;

use crate::lane::{JOBS_PREFIX, directory_beside};
use crate::rule::{Rule, Split, leading_parts};

/// Assigns keys to directories.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RuleSet {
    /// Longest prefix first; the last one is for all keys.
    all: Vec<Rule>,
    /// The same without the rules that were added at run time. These place the lanes of jobs.
    fixed: Vec<Rule>,
}

impl RuleSet {
    /// The built-in rules, those of the cluster's creation, and the added ones.
    pub(crate) fn new(founded: &[Rule], added: &[Rule]) -> Self {
        let built_in = |prefix, parts| Rule::new(prefix, Split::Parts(parts)).expect("a built-in rule is valid");
        let fixed = overlaid(founded, &[built_in(JOBS_PREFIX, 2)]);
        let has_default = fixed.last().is_some_and(|rule| rule.prefix().is_empty());
        let fixed = if has_default { fixed } else { overlaid(&fixed, &[built_in(b"", 1)]) };
        Self { all: overlaid(&fixed, added), fixed }
    }

    /// These rules and those of a split, which replace any for the same prefix.
    pub(crate) fn with(&self, rules: &[Rule]) -> Self {
        Self { all: overlaid(&self.all, rules), fixed: overlaid(&self.fixed, rules) }
    }

    /// The rules that operators have given, as far as they change anything; longest prefix first.
    pub(crate) fn given(&self) -> impl Iterator<Item = &Rule> {
        self.all.iter().filter(|rule| rule.prefix() != JOBS_PREFIX && !is_default(rule))
    }

    pub(crate) fn rule_of(&self, key: &[u8]) -> &Rule {
        rule_among(&self.all, key)
    }

    pub(crate) fn directory_of<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        directory_by(self.rule_of(key), key)
    }

    /// What is hashed to place a key: its directory, the directory that its lane names, or the key itself.
    pub(crate) fn name_of<'a>(&self, key: &'a [u8]) -> Cow<'a, [u8]> {
        let directory = self.directory_of(key).unwrap_or(key);
        let Some(mut beside) = directory_beside(directory) else { return Cow::Borrowed(directory) };
        // A lane that names another lane is placed by that name, to avoid following a chain.
        beside.truncate(directory_by(rule_among(&self.fixed, &beside), &beside).map_or(beside.len(), <[u8]>::len));
        Cow::Owned(beside)
    }

    /// Whether all keys from `key` on and below `end` belong to one directory. `None` is the end of all keys.
    pub(crate) fn is_one_directory(&self, key: &[u8], end: Option<&[u8]>) -> bool {
        let (Some(directory), Some(end)) = (self.directory_of(key), end) else { return false };
        // A directory ends with a slash. The next byte is a zero, with which the end of its prefix is written.
        let (_, parts) = directory.split_last().expect("a directory has a slash");
        let is_below_end = end.starts_with(directory) || end.strip_prefix(parts) == Some(b"0");
        // A longer prefix with a rule of its own may begin in between.
        let begins_inside = |rule: &Rule| {
            let prefix = rule.prefix();
            prefix.len() > directory.len() && prefix.starts_with(directory) && key < prefix && prefix < end
        };
        is_below_end && !self.all.iter().any(begins_inside)
    }
}

/// Whether this is the rule for keys that have no other.
pub(crate) fn is_default(rule: &Rule) -> bool {
    rule.prefix().is_empty() && rule.split() == Split::Parts(1)
}

/// Both lists, longest prefix first and otherwise in order. `newer` wins where both have a prefix.
fn overlaid(older: &[Rule], newer: &[Rule]) -> Vec<Rule> {
    let kept = older.iter().filter(|rule| newer.iter().all(|other| other.prefix() != rule.prefix()));
    let mut rules: Vec<Rule> = kept.chain(newer).cloned().collect();
    rules.sort_by_key(|rule| Reverse(rule.prefix().len()));
    rules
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
