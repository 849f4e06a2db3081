//! The partitioning that a member's flags describe.
//!
//! Invariant: a new cluster never gets a rule with stray white space or separators, but the members of a cluster that
//! has one still start with the flags that created it.

use std::path::Path;

use ctl::PartitionFlags;
use member::startup::parse_partitioning;
use placement::{PartitionMap, Partitioning};
use storage::DataDir;

/// What the member creates, or compares with its cluster. `is_joining` means that the cluster exists already.
pub(crate) fn partitioning(
    flags: &PartitionFlags,
    data_dir: &Path,
    is_joining: bool,
) -> Result<Option<Partitioning>, String> {
    let Some(literal) = flags.literal_partitioning() else { return flags.partitioning() };
    let identity = DataDir::identity_of(data_dir).map_err(|fault| fault.to_string())?;
    let founded = identity.map(|identity| parse_partitioning(identity.partitioning.as_deref())).transpose()?;
    choose(flags, literal, founded, is_joining)
}

/// Chooses between the intended and the `literal` reading of the flags. `founded` is what the data directory records.
fn choose(
    flags: &PartitionFlags,
    literal: Partitioning,
    founded: Option<Partitioning>,
    is_joining: bool,
) -> Result<Option<Partitioning>, String> {
    let intended = flags.partitioning();
    match founded {
        Some(founded) if founded.map == literal.map => {
            let rules: Vec<_> = literal.map.rules().map(ToString::to_string).collect();
            tracing::warn!(
                ?rules,
                "--partition-rule: the cluster was created with white space or a separator in a prefix, so that rule \
                 probably matches no key; `sinew partition split` can spread the intended directory"
            );
            Ok(Some(literal))
        }
        // The start rejects flags that differ from the cluster's, unless it has grown.
        Some(_) => intended.or(Ok(Some(literal))),
        // Either reading may be the cluster's. The rules are compared at the next start.
        None if is_joining => {
            let map = PartitionMap::new(literal.map.founding_count(), Vec::new()).map_err(|error| error.to_string())?;
            Ok(Some(Partitioning { map, ..literal }))
        }
        None => intended,
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use super::*;

    /// The result for four partitions with these rules, in a data directory that was created with `stored`.
    fn check(rules: &str, stored: Option<&str>, is_joining: bool) -> Result<String, String> {
        let command = PartitionFlags::augment_args(Command::new("serve"));
        let matches = command.get_matches_from(["serve", "--partitions=4", "--partition-rule", rules]);
        let flags = PartitionFlags::from_arg_matches(&matches).unwrap();
        let founded = stored.map(|stored| stored.parse().unwrap());
        choose(&flags, flags.literal_partitioning().unwrap(), founded, is_joining).map(|it| it.unwrap().to_string())
    }

    #[test]
    fn only_an_existing_cluster_has_literal_rules() {
        let (spaced, trimmed, joined) = ("4 1 %20b/=keys a/=keys", "4 1 a/=keys b/=keys", "4 1 a/=keys;b/=keys");
        assert_eq!(check("a/=keys, b/=keys", None, false).unwrap(), trimmed);
        assert_eq!(check("a/=keys, b/=keys", Some(trimmed), false).unwrap(), trimmed);
        assert_eq!(check("a/=keys, b/=keys", Some(spaced), false).unwrap(), spaced);
        assert!(check("a/=keys;b/=keys", None, false).unwrap_err().contains("several rules"));
        assert_eq!(check("a/=keys;b/=keys", Some(joined), false).unwrap(), joined);
        assert_eq!(check("a/=keys;b/=keys", Some("1 1"), false).unwrap(), joined);
        assert_eq!(check("a/=keys;b/=keys", None, true).unwrap(), "4 1");
    }
}
