//! Colocation rules: `PREFIX=PARTS` or `PREFIX=keys`.
//!
//! Invariant: a prefix is empty or ends with `/`, and a directory is never shorter than the prefix of its rule. So all
//! keys of a directory are under one rule, or a longer prefix begins inside the directory.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;

/// Maximum key parts that a rule may use.
const PARTS_MAX: u8 = 16;
/// Maximum length of a rule's prefix.
const PREFIX_BYTES_MAX: usize = 1024;

/// What is kept together below a prefix.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Split {
    /// Keys that share this many leading parts. A part ends with a `/`.
    Parts(u8),
    /// Nothing: each key is hashed on its own.
    Keys,
}

/// Determines how the keys under a prefix are distributed. If several rules match a key, the longest prefix wins.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Rule {
    prefix: Vec<u8>,
    split: Split,
}

/// Why a text is not a rule.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum BadRule {
    /// There is no `=`.
    #[error("{0:?} is not a rule for partitions: write PREFIX=PARTS or PREFIX=keys, for example /registry/=2")]
    NoEqualsSign(String),
    /// What follows the last `=` is neither a number in bounds nor `keys`.
    #[error("{rule:?} ends with {split:?}: after the last '=' write a number of parts from 1 to {PARTS_MAX}, or keys")]
    BadSplit {
        /// The rule as written.
        rule: String,
        /// What follows its last `=`.
        split: String,
    },
    /// The prefix ends within a part.
    #[error("the prefix {0:?} ends within a part of a key: end it with '/', or leave it empty for all keys")]
    BrokenPart(String),
    /// The prefix has more parts than the rule takes.
    #[error("{rule:?} takes fewer parts than its prefix has: take {parts} or more")]
    TooFewParts {
        /// The rule as written.
        rule: String,
        /// The parts of its prefix.
        parts: usize,
    },
    /// Several rules that are separated by something other than a comma, or where only one is expected.
    #[error("{0:?} looks like several rules: give one at a time, or separate them with commas in a list")]
    Several(String),
    /// The prefix is too long.
    #[error("the prefix of a rule has {0} bytes: at most {PREFIX_BYTES_MAX} are allowed")]
    LongPrefix(usize),
}

/// The end of the part that starts at `from`, after its `/`. A key's leading `/` does not end a part.
fn part_end(key: &[u8], from: usize) -> Option<usize> {
    let from = from.max(1);
    let slash = key.get(from..)?.iter().position(|byte| *byte == b'/')?;
    Some(from + slash + 1)
}

/// The beginning of `key` with this many parts; nothing if the key has fewer.
pub(crate) fn leading_parts(key: &[u8], parts: u8) -> Option<&[u8]> {
    let end = (0..parts).try_fold(0, |from, _| part_end(key, from))?;
    Some(&key[..end])
}

/// The number of parts that a key or prefix has in full.
pub(crate) fn part_count(key: &[u8]) -> usize {
    std::iter::successors(part_end(key, 0), |end| part_end(key, *end)).count()
}

impl Rule {
    /// The rule for these keys.
    ///
    /// # Errors
    /// The prefix ends within a part, is too long, or has more parts than the rule takes.
    pub fn new(prefix: impl Into<Vec<u8>>, split: Split) -> Result<Self, BadRule> {
        let rule = Self { prefix: prefix.into(), split };
        let prefix = &rule.prefix;
        if prefix.len() > PREFIX_BYTES_MAX {
            return Err(BadRule::LongPrefix(prefix.len()));
        }
        if prefix.last().is_some_and(|last| *last != b'/') {
            return Err(BadRule::BrokenPart(String::from_utf8_lossy(prefix).into_owned()));
        }
        if let Split::Parts(taken) = split {
            if !(1..=PARTS_MAX).contains(&taken) {
                return Err(BadRule::BadSplit { rule: rule.to_string(), split: taken.to_string() });
            }
            let parts = part_count(prefix);
            if parts > usize::from(taken) {
                return Err(BadRule::TooFewParts { rule: rule.to_string(), parts });
            }
        }
        Ok(rule)
    }

    /// Reads a rule from the command line, without the white space around it. Stored rules are read with [`FromStr`],
    /// which takes every character literally.
    ///
    /// # Errors
    /// The text is not a rule, or is probably several.
    pub fn from_argument(text: &str) -> Result<Self, BadRule> {
        let text = text.trim();
        let is_separator = |character: char| character.is_whitespace() || matches!(character, ',' | ';');
        let is_split = |split: &str| split == "keys" || split.parse::<u32>().is_ok();
        let ends_a_rule = |rest: &str| rest.split_once(is_separator).is_some_and(|(split, _)| is_split(split));
        if text.split('=').skip(1).any(ends_a_rule) {
            return Err(BadRule::Several(text.to_owned()));
        }
        text.parse()
    }

    /// The prefix of the keys that it applies to.
    #[must_use]
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// How they are spread.
    #[must_use]
    pub const fn split(&self) -> Split {
        self.split
    }

    /// Whether all keys under the prefix are one directory.
    pub(crate) fn keeps_prefix_together(&self) -> bool {
        matches!(self.split, Split::Parts(parts) if usize::from(parts) == part_count(&self.prefix))
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}=", String::from_utf8_lossy(&self.prefix))?;
        match self.split {
            Split::Parts(parts) => write!(f, "{parts}"),
            Split::Keys => f.write_str("keys"),
        }
    }
}

impl FromStr for Rule {
    type Err = BadRule;

    fn from_str(text: &str) -> Result<Self, BadRule> {
        // The last one: a prefix may have others in it.
        let (prefix, split) = text.rsplit_once('=').ok_or_else(|| BadRule::NoEqualsSign(text.to_owned()))?;
        let bad_split = || BadRule::BadSplit { rule: text.to_owned(), split: split.to_owned() };
        let split = match split {
            "keys" => Split::Keys,
            parts => Split::Parts(parts.parse().map_err(|_| bad_split())?),
        };
        Self::new(prefix, split)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_read_as_they_are_written() {
        for (text, prefix, split) in [
            ("/registry/=2", "/registry/", Split::Parts(2)),
            ("users/=keys", "users/", Split::Keys),
            ("=keys", "", Split::Keys),
            ("=3", "", Split::Parts(3)),
            ("a=b/=1", "a=b/", Split::Parts(1)),
            ("/=2", "/", Split::Parts(2)),
        ] {
            let rule: Rule = text.parse().unwrap();
            assert_eq!((rule.prefix(), rule.split(), rule.to_string()), (prefix.as_bytes(), split, text.to_owned()));
        }
    }

    #[test]
    fn a_malformed_rule_is_refused_with_advice() {
        let long = format!("{}/=keys", "x".repeat(PREFIX_BYTES_MAX));
        for (text, says) in [
            ("users/", "PREFIX=PARTS or PREFIX=keys"),
            ("users/=", "ends with \"\""),
            ("users/=0", "from 1 to 16"),
            ("users/=17", "from 1 to 16"),
            ("users/=300", "from 1 to 16"),
            ("users/=key", "ends with \"key\""),
            ("users=keys", "end it with '/'"),
            ("/registry/pods/=1", "take 2 or more"),
            (&long, "1025 bytes"),
        ] {
            let error = text.parse::<Rule>().unwrap_err().to_string();
            assert!(error.contains(says), "{text}: {error}");
        }
    }

    #[test]
    fn an_argument_is_one_rule_without_surrounding_white_space() {
        let check = |text| Rule::from_argument(text).map(|rule| rule.to_string());
        for text in [" a/=keys", "a/=2 ", "\ta b/=1\r\n", " =keys", "a=1/=2", "a=b c/=keys"] {
            assert_eq!(check(text), Ok(text.trim().to_owned()));
        }
        for text in ["a/=keys b/=keys", "a/=2;b/=2", "a/=2; b/=2", "=keys,b/=1", "a/=2\nb/=2", "a/=2;=keys"] {
            assert_eq!(check(text), Err(BadRule::Several(text.to_owned())));
        }
        for stored in [" a/=keys", "a/=keys;b/=keys"] {
            assert_eq!(stored.parse::<Rule>().unwrap().to_string(), stored);
        }
    }

    #[test]
    fn a_part_ends_with_a_slash_that_is_not_the_first_character() {
        for (key, parts, leading) in [
            ("/registry/pods/default", 1, Some("/registry/")),
            ("/registry/pods/default", 2, Some("/registry/pods/")),
            ("/registry/pods/default", 3, None),
            ("a/b", 1, Some("a/")),
            ("a", 1, None),
            ("/a", 1, None),
            ("//a", 1, Some("//")),
            ("a//b", 2, Some("a//")),
            ("", 1, None),
            ("/", 1, None),
        ] {
            assert_eq!(leading_parts(key.as_bytes(), parts), leading.map(str::as_bytes), "{key} {parts}");
        }
    }
}
