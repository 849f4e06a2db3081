//! Partition counts and partition identifiers.
//!
//! Invariant: a partition has the number of its group. A cluster with one partition stores all data in group 0. With
//! more, the partitions are the groups from 1 on, and group 0 holds no client keys and hosts the revision oracle.

use std::fmt;
use std::str::FromStr;

use base::GroupId;
use thiserror::Error;

/// The most partitions that a cluster can have. With retired partitions and the targets of a split, it has up to twice
/// as many groups, whose numbers may be as high as [`u16::MAX`].
pub const PARTITIONS_MAX: u16 = 256;

/// A part of the keys, replicated by a group of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PartitionId(pub u16);

impl PartitionId {
    /// The group that replicates it.
    #[must_use]
    pub const fn group(self) -> GroupId {
        GroupId(self.0 as u64)
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// How many partitions a cluster is founded with: 1, or a power of two up to [`PARTITIONS_MAX`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct PartitionCount(u16);

/// A number of partitions that no cluster can have.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("a cluster cannot have {0:?} partitions: choose 1, 2, 4, 8, 16, 32, 64, 128 or 256")]
pub struct BadPartitionCount(String);

impl PartitionCount {
    /// All data in one partition: exactly etcd.
    pub const ONE: Self = Self(1);

    /// This many partitions.
    ///
    /// # Errors
    /// The number is neither 1 nor a power of two up to [`PARTITIONS_MAX`].
    pub fn new(count: u16) -> Result<Self, BadPartitionCount> {
        let is_possible = count.is_power_of_two() && count <= PARTITIONS_MAX;
        if is_possible { Ok(Self(count)) } else { Err(BadPartitionCount(count.to_string())) }
    }

    /// The number.
    #[must_use]
    pub const fn get(self) -> u16 {
        self.0
    }

    /// Every partition, in ascending order.
    pub fn partitions(self) -> impl Iterator<Item = PartitionId> {
        let first = u16::from(self != Self::ONE);
        (first..first + self.0).map(PartitionId)
    }

    /// The partition of everything with this hash. When the number of partitions doubles, half of what a partition has
    /// stays where it is.
    pub(crate) fn partition_of(self, hash: u64) -> PartitionId {
        if self == Self::ONE {
            return PartitionId(0);
        }
        let nth = hash & u64::from(self.0 - 1);
        PartitionId(1 + u16::try_from(nth).expect("below the number of partitions"))
    }
}

impl Default for PartitionCount {
    fn default() -> Self {
        Self::ONE
    }
}

impl fmt::Display for PartitionCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl FromStr for PartitionCount {
    type Err = BadPartitionCount;

    fn from_str(text: &str) -> Result<Self, BadPartitionCount> {
        let count = text.parse().map_err(|_| BadPartitionCount(text.to_owned()))?;
        Self::new(count).map_err(|_| BadPartitionCount(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_is_one_or_a_power_of_two_up_to_256() {
        for good in ["1", "2", "64", "256"] {
            assert_eq!(good.parse::<PartitionCount>().unwrap().to_string(), good);
        }
        for bad in ["0", "3", "512", "65536", "-1", "", "two", "1.0"] {
            let error = bad.parse::<PartitionCount>().unwrap_err().to_string();
            assert!(error.contains(&format!("{bad:?}")) && error.contains("choose 1, 2, 4"), "{error}");
        }
    }

    #[test]
    fn one_partition_is_group_0_and_more_begin_at_group_1() {
        let groups = |count: u16| -> Vec<u64> {
            PartitionCount::new(count).unwrap().partitions().map(|partition| partition.group().0).collect()
        };
        assert_eq!(groups(1), [0]);
        assert_eq!(groups(4), [1, 2, 3, 4]);
        assert_eq!(groups(256).last(), Some(&256));
    }

    #[test]
    fn doubling_the_count_moves_keys_only_to_new_partitions() {
        for hash in (0..1000u64).map(|n| n.wrapping_mul(0x9E37_79B9_7F4A_7C15)) {
            for count in [2, 4, 128] {
                let before = PartitionCount::new(count).unwrap().partition_of(hash);
                let after = PartitionCount::new(2 * count).unwrap().partition_of(hash);
                assert!(after == before || after.0 == before.0 + count, "{before} of {count}, then {after}");
            }
        }
    }
}
