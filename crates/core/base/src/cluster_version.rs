//! The cluster version: which commands, rows, messages and rules all members support.
//!
//! Invariant: the features of a version are used only after a log entry has raised the cluster to it, and a member that
//! does not support the version stops at that entry. So members of different releases apply every command identically.
//! The number is also the format of the data directory: a release that does not support the version refuses to open the
//! directory.

use std::fmt;

/// A cluster version. It never decreases.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

/// The versions at which a cluster serves.
impl ClusterVersion {
    /// The lowest version at which a cluster serves clients. A leader raises an older cluster to it before it does
    /// anything else, and no member of an older release is accepted as a peer.
    pub const BASELINE: Self = Self(6);
    /// The first leader of a restored cluster has every member check its data, and raises the revision.
    pub const RESTORES: Self = Self(7);
    /// A node's report names its damaged replicas.
    pub const REPORTED_DAMAGE: Self = Self(7);
    /// Votes are stored without the pairs that they have read, and a waiting record is refused only when it would vote.
    pub const BOUNDED_QUEUES: Self = Self(7);
    /// Small records of transactions share rows.
    pub const RECORD_PAGES: Self = Self(7);
    /// A follower that is a quorum with its leader commits entries itself, and confirms its own lease requests.
    pub const CONDITIONAL_COMMITS: Self = Self(7);
    /// Queues store small tasks in one key, and can change their lanes. Jobs with a used name name their tasks
    /// differently, and the history is compacted before they fill the quota.
    pub const COMPACT_TASKS: Self = Self(7);
    /// Members fetch each other's busiest prefixes of the last hour.
    pub const PREFIX_HISTORY: Self = Self(7);
    /// The engine stores the header of a large value beside its reference.
    pub const BLOB_HEADERS: Self = Self(7);
    /// One message carries several lease requests or their responses, and one call reads several keys.
    pub const BATCHED_REQUESTS: Self = Self(7);
    /// The highest version that this binary supports. All lower ones are frozen, so a new command, log record, row,
    /// message or apply-time rule needs this one.
    pub const LATEST: Self = Self(7);
    /// The version of the previous release. A member of an older release cannot be a peer of this one.
    pub const PREVIOUS: Self = Self(Self::LATEST.0 - 1);

    /// The number of the release that introduced this version.
    #[must_use]
    pub fn release(self) -> String {
        format!("0.{}", self.0)
    }
}

/// The frozen versions of stored data. Only the formats and `mvcc::legacy` compare a version with these.
impl ClusterVersion {
    /// The version at the start of every log, which release 0.1 supports.
    pub const FIRST: Self = Self(1);
    /// The version that release 0.2 supports.
    pub const SECOND: Self = Self(2);
    /// The version that release 0.3 supports.
    pub const THIRD: Self = Self(3);
    /// The version that release 0.4 supports.
    pub const FOURTH: Self = Self(4);
    /// Small writes use a reserve while a member's quota is exhausted.
    pub const RESERVED_SPACE: Self = Self(2);
    /// Hashes of the store cover its history.
    pub const HISTORY_IN_HASHES: Self = Self(2);
    /// Required to open the data of a cluster with several partitions.
    pub const PARTITIONS: Self = Self(2);
    /// Group 0 stores a topology.
    pub const TOPOLOGY: Self = Self(3);
    /// A store can import another, with its revisions.
    pub const IMPORT: Self = Self(3);
    /// The engine stores large values in files of their own.
    pub const BLOBS: Self = Self(3);
    /// The end of a lease may take no locks: the state machine skips the leases that open transactions use.
    pub const UNLOCKED_LEASE_ENDS: Self = Self(4);
    /// A write is not outdated by changes of other users and of roles that its user lacks.
    pub const UNRELATED_AUTH_CHANGES: Self = Self(4);
    /// Partitions can be split at keys and merged, also by the planner, and retired groups are removed.
    pub const KEY_RANGES: Self = Self(4);
    /// Keys with large values begin count buckets, and a bucket whose first key is deleted joins the previous one.
    pub const BUCKETS_BY_BYTES: Self = Self(4);
    /// A member sets a damaged engine aside, and requests snapshots for its replicas.
    pub const REPAIRS: Self = Self(5);
    /// A batch of transactions skips the requests with which it would replace too much in one partition.
    pub const BOUNDED_BATCHES: Self = Self(5);
    /// The topology names the zones that are preferred for leaders.
    pub const LEADER_ZONES: Self = Self(6);
    /// A partition keeps the records of commits beside its keys.
    pub const COMMIT_RECORDS: Self = Self(6);
    /// Values count towards the limit of a delete only with `prev_kv`, and may be copied to history ahead of it.
    pub const LARGE_DELETES: Self = Self(6);
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "level {}", self.0)
    }
}
