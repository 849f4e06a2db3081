//! The partitioning settings that all members agree on when the cluster is created.
//!
//! They are written as one line of text: the number of partitions, the revision before the first one that the revision
//! oracle issues, the word `ranges` if a restore has divided a single founding partition, and the rules. In a
//! rule, `%`, spaces and anything but printable ASCII are encoded as `%XX`.
//!
//! ```text
//! 16 1 /registry/=2 users/=keys
//! ```

use std::fmt;
use std::str::FromStr;

use base::Revision;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use thiserror::Error;

use crate::map::PartitionMap;
use crate::partition::PartitionCount;
use crate::rule::Rule;

/// What is written `%XX` in a rule.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// Marks [`Partitioning::is_divided`].
const DIVIDED: &str = "ranges";

/// How the keys of a cluster are spread, and where its revisions begin. Fixed when the cluster is founded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Partitioning {
    /// The map from keys to partitions.
    pub map: PartitionMap,
    /// With several partitions: the revision before the first one that the revision oracle issues.
    pub start: Revision,
    /// Whether the only founding partition never existed, because the first topology has a split of it.
    pub is_divided: bool,
}

impl Default for Partitioning {
    fn default() -> Self {
        Self::new(PartitionMap::default(), Revision(1))
    }
}

impl Partitioning {
    /// That of a cluster that is founded with exactly the partitions of `map`.
    #[must_use]
    pub const fn new(map: PartitionMap, start: Revision) -> Self {
        Self { map, start, is_divided: false }
    }

    /// The revision after which the revision oracle starts; `None` if group 0 has the keys at first.
    #[must_use]
    pub fn oracle_start(&self) -> Option<Revision> {
        (self.is_divided || self.map.has_several()).then_some(self.start)
    }

    /// The text that members compare; none with one partition, where nothing is to be agreed on.
    #[must_use]
    pub fn agreement(&self) -> Option<String> {
        self.oracle_start().map(|_| self.to_string())
    }

    /// A description for messages: `16 partitions with the rules /registry/=2, users/=keys`.
    #[must_use]
    pub fn describe(&self) -> String {
        let rules: Vec<_> = self.map.rules().map(ToString::to_string).collect();
        let (count, s) = (self.map.founding_count(), if self.map.has_several() { "s" } else { "" });
        match &rules[..] {
            [] if self.is_divided => "ranges of keys".to_owned(),
            [] => format!("{count} partition{s}"),
            [rule] => format!("{count} partition{s} with the rule {rule}"),
            rules => format!("{count} partition{s} with the rules {}", rules.join(", ")),
        }
    }
}

/// A text that is not a valid [`Partitioning`].
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{0:?} is not a valid partitioning")]
pub struct BadPartitioning(String);

impl fmt::Display for Partitioning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.map.founding_count(), self.start)?;
        if self.is_divided {
            write!(f, " {DIVIDED}")?;
        }
        self.map.rules().try_for_each(|rule| write!(f, " {}", utf8_percent_encode(&rule.to_string(), ESCAPED)))
    }
}

impl FromStr for Partitioning {
    type Err = BadPartitioning;

    fn from_str(text: &str) -> Result<Self, BadPartitioning> {
        let parse = || {
            let mut words = text.split(' ').peekable();
            let count: PartitionCount = words.next()?.parse().ok()?;
            let start = words.next()?.parse().ok().map(Revision)?;
            let is_divided = words.next_if(|word| *word == DIVIDED && count == PartitionCount::ONE).is_some();
            let rule = |word| percent_decode_str(word).decode_utf8().ok()?.parse::<Rule>().ok();
            let map = PartitionMap::new(count, words.map(rule).collect::<Option<_>>()?).ok()?;
            Some(Self { map, start, is_divided })
        };
        parse().ok_or_else(|| BadPartitioning(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_agreed_partitioning_round_trips_as_text() {
        for text in ["1 1", "16 1", "1 7 ranges", "4 1000000001 /registry/=2 a%20b%25/=keys %C3%A9/=1", "2 1 =keys"] {
            assert_eq!(text.parse::<Partitioning>().expect("sound").to_string(), text);
        }
        assert_eq!(Partitioning::default().agreement(), None);
        let words = |text: &str| text.parse::<Partitioning>().expect("sound").describe();
        assert_eq!(
            ["1 1", "4 1 =keys", "4 1 a/=1 b/=2"].map(words),
            ["1 partition", "4 partitions with the rule =keys", "4 partitions with the rules a/=1, b/=2"]
        );
        for text in ["", "16", "3 1", "2 1 ranges", "16 x", "16 1 ", "16 1 a=keys", "1 1 =keys", "16 1 %ff/=keys"] {
            assert!(text.parse::<Partitioning>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_rule_that_changes_nothing_is_not_part_of_the_agreement() {
        assert_eq!("16 1 =1".parse::<Partitioning>().expect("sound").to_string(), "16 1");
    }
}
