//! Which partition holds a key: keys → directories → partitions.
//!
//! Invariant: the result depends only on the key, the founding partitions, the splits and the rules, and never changes
//! between releases: it determines where data is stored. Tests pin the hashes.
//!
//! A key belongs to a *directory*, the key's prefix up to its first `/`, or up to a later one where a
//! [`Rule`] says so. All keys of a directory are stored in one partition, so a list, a watch or a transaction inside it
//! concerns one replicated group. A split at a key divides a partition into two ranges instead, whatever the
//! directories, and a merge joins two neighbouring ranges.
//!
//! - `partition`: how many partitions there are, and their numbers.
//! - `rule`: which keys are colocated below a prefix, and `rule_set`: the rules in force.
//! - `split`: how the keys of a partition are divided among new ones.
//! - `lane`: jobs that are colocated with their target keys.
//! - `map`: the lookup of keys and ranges.
//! - `partitioning`: the settings that all members agree on.
//! - `table`: which members hold each partition.
//!
//! The rest of the crate decides which nodes hold a partition. That changes at run time:
//!
//! - `topology`: the replicated state, and `founding`: its first value.
//! - `report`: what each node reports about itself, and `cut`: where its samples would divide a partition.
//! - `layout`: where replicas and votes should be.
//! - `planner`: the steps that get them there.
//! - [`admin`]: the operator's changes.

pub mod admin;
mod cut;
mod founding;
mod lane;
mod layout;
mod map;
mod partition;
mod partitioning;
mod planner;
mod report;
mod rule;
mod rule_set;
mod split;
mod table;
mod topology;

pub use cut::{Cut, Halving};
pub use lane::{lane_beside, ordered_name};
pub use map::{BadRules, PartitionMap, Reach};
pub use partition::{BadPartitionCount, PARTITIONS_MAX, PartitionCount, PartitionId};
pub use partitioning::{BadPartitioning, Partitioning};
pub use planner::{Planner, Timing};
pub use report::{LeaderReport, Measure, Measures, ReplicaReport, Report};
pub use rule::{BadRule, Rule, Split};
pub use split::{BadSplit, Divider, Division, KeyRange, PartitionSplit};
pub use table::Table;
pub use topology::{
    Attempt, Auto, BadFactor, Factor, GRACE_PERIOD, Growth, Intent, JoinToken, NodeRecord, Recovery, Replacement,
    Replica, Role, Row, Topology, WEIGHT,
};
