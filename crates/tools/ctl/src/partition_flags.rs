//! The flags that set the partitioning of a new cluster (`--partitions`, `--partition-rule`) and the commit protocol of
//! cross-partition transactions (`--commit-protocol`).

use std::str::FromStr;

use base::Revision;
use clap::Args;
use placement::{Auto, PartitionCount, PartitionMap, Partitioning, Rule};
use txn::CommitProtocol;

/// The partitioning flags of `serve`, `demo` and `snapshot restore`.
#[derive(Debug, Clone, Args, Default)]
pub struct PartitionFlags {
    /// Partitions (shards) of a new cluster; must be the same on all members. With `auto`, ranges of keys are split
    /// and merged as needed, as after `sinew partition auto`; later starts ignore it. With a number (1, 2, 4, ... 256),
    /// keys are hashed [default: 1, or what the cluster or snapshot has]
    #[arg(long, value_name = "auto|NUMBER", help_heading = "Cluster")]
    partitions: Option<Partitions>,
    /// Set how the keys under PREFIX are assigned to partitions. Keys that share their first N path components are
    /// stored together. For example, with /registry/=2, all keys under /registry/pods/ are in one partition. To spread
    /// the keys over all partitions, use the word `keys` instead of a number. An empty prefix matches all keys. By
    /// default, keys that share their first path component are stored together
    #[arg(long, value_name = "PREFIX=N", value_delimiter = ',', help_heading = "Cluster")]
    partition_rule: Vec<String>,
    /// Commit protocol for cross-partition transactions: parallel, two-phase or three-phase; a request can override it
    #[arg(long, value_name = "NAME", default_value_t, help_heading = "Cluster")]
    pub commit_protocol: CommitProtocol,
}

/// The value of `--partitions`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Partitions {
    Auto,
    Hashed(PartitionCount),
}

impl FromStr for Partitions {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "auto" => Ok(Self::Auto),
            _ => text.parse().map(Self::Hashed).map_err(|error| format!("{error}, or auto")),
        }
    }
}

impl PartitionFlags {
    /// The number of hashed partitions, if one is given.
    #[must_use]
    pub const fn count(&self) -> Option<PartitionCount> {
        if let Some(Partitions::Hashed(count)) = self.partitions { Some(count) } else { None }
    }

    /// The settings of automatic splits, if the flags ask for those.
    #[must_use]
    pub fn auto(&self) -> Option<Auto> {
        (self.partitions == Some(Partitions::Auto)).then(Auto::default)
    }

    /// The rules that the flags specify.
    ///
    /// # Errors
    /// One of them is not a rule, or the partitions are automatic.
    pub fn rules(&self) -> Result<Vec<Rule>, String> {
        if self.auto().is_some() && !self.partition_rule.is_empty() {
            return Err("--partition-rule hashes keys, and --partitions auto keeps them in order: omit one".to_owned());
        }
        let rules = self.partition_rule.iter().map(|text| Rule::from_argument(text));
        rules.collect::<Result<_, _>>().map_err(|error| format!("--partition-rule: {error}"))
    }

    /// The partitioning that the flags specify; `None` if they give neither a number nor a rule.
    ///
    /// # Errors
    /// The rules are invalid, or conflict.
    pub fn partitioning(&self) -> Result<Option<Partitioning>, String> {
        if self.count().is_none() && self.partition_rule.is_empty() {
            return Ok(None);
        }
        self.with_rules(self.rules()?).map(Some)
    }

    /// The partitioning that releases up to 0.3 create from these flags, if it is another one. They take white space
    /// and separators as part of a prefix.
    #[must_use]
    pub fn literal_partitioning(&self) -> Option<Partitioning> {
        let rules: Vec<Rule> = self.partition_rule.iter().map(|text| text.parse().ok()).collect::<Option<_>>()?;
        if self.rules().is_ok_and(|intended| intended == rules) { None } else { self.with_rules(rules).ok() }
    }

    fn with_rules(&self, rules: Vec<Rule>) -> Result<Partitioning, String> {
        let map = PartitionMap::new(self.count().unwrap_or_default(), rules);
        let map = map.map_err(|error| format!("--partition-rule: {error}"))?;
        Ok(Partitioning::new(map, Revision(1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_need_partitions() {
        let flags = |partitions: &str, rules: &[&str]| PartitionFlags {
            partitions: Some(partitions.parse().expect("a number of partitions")),
            partition_rule: rules.iter().map(|rule| (*rule).to_owned()).collect(),
            commit_protocol: CommitProtocol::default(),
        };
        assert_eq!(PartitionFlags::default().partitioning(), Ok(None));
        let some = flags("16", &["=keys"]).partitioning().expect("sound").expect("given");
        assert_eq!(some.to_string(), "16 1 =keys");
        let refused = flags("1", &["a/=keys"]).partitioning().expect_err("no partitions");
        assert!(refused.contains("--partition-rule: a/=keys has no effect with one partition"), "{refused}");
    }
}
