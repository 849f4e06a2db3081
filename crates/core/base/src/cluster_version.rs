//! The cluster version: which commands, rows, messages and rules all members support.
//!
//! Invariant: the features of a version are used only after a log entry has raised the cluster to it, and that entry is
//! proposed only when every member, learners included, has announced support for it. So members of different releases
//! apply every command identically. The number is also the format of the data directory: a release that does not
//! support the version refuses to open the directory.

use std::fmt;

/// A cluster version. It never decreases.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The initial version of every cluster, which release 0.1 supports. Frozen.
    pub const FIRST: Self = Self(1);
    /// The version that release 0.2 supports. Frozen.
    pub const SECOND: Self = Self(2);
    /// The version that release 0.3 supports. Frozen.
    pub const THIRD: Self = Self(3);
    /// The version that release 0.4 supports. Frozen.
    pub const FOURTH: Self = Self(4);
    /// Small writes use a reserve while a member's quota is exhausted.
    pub const RESERVED_SPACE: Self = Self(2);
    /// Hashes of the store cover its history.
    pub const HISTORY_IN_HASHES: Self = Self(2);
    /// A log entry may have up to [`ENTRY_BYTES_MAX`](crate::limits::ENTRY_BYTES_MAX) bytes.
    pub const LARGE_ENTRIES: Self = Self(2);
    /// Users, roles, and commands that are executed on behalf of a user.
    pub const USERS: Self = Self(2);
    /// Members can connect to `https://` peer URLs.
    pub const PEER_TLS: Self = Self(2);
    /// Required to open the data of a cluster with several partitions.
    pub const PARTITIONS: Self = Self(2);
    /// The copies of a lease are sealed before a user without the root role revokes it.
    pub const SEALED_LEASES: Self = Self(3);
    /// The revision oracle reserves revisions with a command instead of deriving them from the log index.
    pub const RESERVED_REVISIONS: Self = Self(3);
    /// Requests for revisions name their partitions, and the revision oracle reports its grants to readers.
    pub const GRANTS: Self = Self(3);
    /// Members ping each other, so that a partition can be idle under any leader.
    pub const PINGS: Self = Self(3);
    /// Group 0 stores a topology, replicas move between members, and members call the holders of partitions.
    pub const TOPOLOGY: Self = Self(3);
    /// Members can connect to `unix://` and `unixs://` peer URLs.
    pub const UNIX_PEER_URLS: Self = Self(3);
    /// Cross-partition transactions can run in batches.
    pub const TRANSACTION_BATCHES: Self = Self(3);
    /// A store can import another, with its revisions.
    pub const IMPORT: Self = Self(3);
    /// The engine stores large values in files of their own.
    pub const BLOBS: Self = Self(3);
    /// A partition can be split into new groups.
    pub const SPLITS: Self = Self(3);
    /// The end of a lease may take no locks: the state machine skips the leases that open transactions use.
    pub const UNLOCKED_LEASE_ENDS: Self = Self(4);
    /// A write is not outdated by changes of other users and of roles that its user lacks.
    pub const UNRELATED_AUTH_CHANGES: Self = Self(4);
    /// The holder of a feed call reports the partitions that it has drained.
    pub const DRAINED_PARTITIONS: Self = Self(4);
    /// The holder of a partition passes the only read barrier of a linearizable read.
    pub const DIRECT_READS: Self = Self(4);
    /// Partitions can be split at keys and merged, also by the planner, and retired groups are removed.
    pub const KEY_RANGES: Self = Self(4);
    /// Keys with large values begin count buckets, and a bucket whose first key is deleted joins the previous one.
    pub const BUCKETS_BY_BYTES: Self = Self(4);
    /// Group 0 keeps the decisions of batches, so they run whichever nodes hold the partitions.
    pub const BATCHES_IN_GROUP_0: Self = Self(4);
    /// The copies of leases are sealed before their joint end, which then locks only their keys.
    pub const SEALED_ENDS: Self = Self(4);
    /// Group 0 stores limits for clients, and members report the usage of quotas to its leader.
    pub const LIMITS: Self = Self(4);
    /// Group 0 stores the progress of backups and of a standby, and the fence of a switch.
    pub const REPLICATION: Self = Self(4);
    /// Group 0 stores a journal of events.
    pub const EVENTS: Self = Self(4);
    /// Group 0 stores the history ID, that of a standby's source, the failures of copies, and the number of the fence.
    pub const HISTORY_ID: Self = Self(5);
    /// One split can have several bounds, and nodes report them.
    pub const SEVERAL_BOUNDS: Self = Self(5);
    /// A member sets a damaged engine aside, and requests snapshots for its replicas.
    pub const REPAIRS: Self = Self(5);
    /// The reach in a pong counts all members, and also decides who leads group 0. Nodes report broken links.
    pub const REACH_OF_ALL: Self = Self(5);
    /// Each store has the limit for the keys that the end of a lease deletes at once.
    pub const LEASE_END_LIMIT: Self = Self(5);
    /// A batch of transactions skips the requests with which it would replace too much in one partition.
    pub const BOUNDED_BATCHES: Self = Self(5);
    /// The list of events shows the quotas that refuse writes.
    pub const QUOTA_EVENTS: Self = Self(5);
    /// Learners of group 0 catch up before they list or revoke leases, so they may receive grants with a delay.
    pub const DEFERRED_GRANTS: Self = Self(5);
    /// A leader reminds a follower of what it has acknowledged, and members verify their replicas for each other.
    pub const DAMAGE_CHECKS: Self = Self(6);
    /// The revision oracle responds at once, and the requester confirms its leader with the voters of group 0.
    pub const REQUESTER_CONFIRMS: Self = Self(6);
    /// A call carries the grants of its revision, so the holder sends no request to the revision oracle.
    pub const GRANTS_IN_CALLS: Self = Self(6);
    /// Lease requests can end when a copy is submitted, or when the keys of a closing lease are deleted.
    pub const OVERLAPPING_LEASE_STEPS: Self = Self(6);
    /// The topology names the zones that are preferred for leaders.
    pub const LEADER_ZONES: Self = Self(6);
    /// A cross-partition transaction gets its revision first, and conflicts queue in the state machine.
    pub const ORDERED_TRANSACTIONS: Self = Self(6);
    /// Leaders pass on the ages of revisions and of ended jobs, and schedules store the periods that they have missed.
    pub const RUNNING_TIME: Self = Self(6);
    /// A partition keeps the records of commits beside its keys.
    pub const COMMIT_RECORDS: Self = Self(6);
    /// Jobs can be queues, and a member's read can skip the count of its range.
    pub const QUEUES: Self = Self(6);
    /// Every node compresses the snapshots that it receives, and reports the size of its replicas on disk.
    pub const DISK_SIZES: Self = Self(6);
    /// Values count towards the limit of a delete only with `prev_kv`, and may be copied to history ahead of it.
    /// Holders withhold them from a watch until it has reserved memory.
    pub const LARGE_DELETES: Self = Self(6);
    /// A leader whose state machine is stuck requests the applied indexes of the other voters.
    pub const STUCK_LEADERS: Self = Self(6);
    /// The lowest version at which a cluster serves clients. A leader raises an older cluster to it before it does
    /// anything else, and no member of an older release is accepted as a peer.
    pub const BASELINE: Self = Self(6);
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
