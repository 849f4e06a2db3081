//! Which partition holds a key: keys → directories → partitions.
//!
//! Invariant: the answer depends on the key, the number of partitions and the rules alone, and never changes between
//! releases: stored data is placed by it. Tests pin the hashes.
//!
//! A key belongs to a *directory*, the beginning of the key up to its first `/`, or up to a later one where a
//! [`Rule`] says so. All keys of a directory lie in one partition, so a list, a watch or a transaction inside it
//! concerns one replicated group.
//!
//! - `partition`: how many partitions there are, and their numbers.
//! - `rule`: what belongs together below a prefix.
//! - `lane`: jobs that lie beside the keys that they are about.
//! - `map`: the lookup of keys and ranges.
//! - `partitioning`: the settings that all members agree on.

mod lane;
mod map;
mod partition;
mod partitioning;
mod rule;

pub use lane::lane_beside;
pub use map::{BadRules, PartitionMap, Reach};
pub use partition::{BadPartitionCount, PARTITIONS_MAX, PartitionCount, PartitionId};
pub use partitioning::{BadPartitioning, Partitioning};
pub use rule::{BadRule, Rule, Split};
