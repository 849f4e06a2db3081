//! The cluster level: which commands, rows, messages and rules all members understand.
//!
//! Invariant: the features of a level are used only after a log entry has raised the cluster to it, and that entry is
//! proposed only when every member, learners included, has announced that it understands the level. So members of two
//! releases decide the same about every command. The number is also the format of the data directory: a release that
//! does not know the level refuses the directory.

use std::fmt;

/// A cluster level. They only grow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// Where every cluster begins: what release `4e58c20` understands. Frozen.
    pub const FIRST: Self = Self(1);
    /// What release `b16d0fc` understands. Frozen: a new command, row, message or apply-time rule needs a higher level.
    pub const SECOND: Self = Self(2);
    /// From here on small writes are taken out of a reserve while a member's quota is used up.
    pub const RESERVED_SPACE: Self = Self(2);
    /// From here on fingerprints of the store cover its history.
    pub const HISTORY_IN_HASHES: Self = Self(2);
    /// From here on a log entry may have [`ENTRY_BYTES_MAX`](crate::limits::ENTRY_BYTES_MAX) bytes.
    pub const LARGE_ENTRIES: Self = Self(2);
    /// From here on there may be users and roles, and commands that are done for a user.
    pub const USERS: Self = Self(2);
    /// A member that understands this one takes in messages on the connections that it made.
    pub const HEARS_ANSWERS: Self = Self(2);
    /// From here on members ask each other at their peer ports what clients may ask, too, and may speak TLS there.
    pub const QUESTIONS_AT_PEER_PORTS: Self = Self(2);
    /// What a release must understand to open the data of a cluster with several partitions.
    pub const PARTITIONS: Self = Self(2);
    /// From here on the copies of a lease are sealed before a user without the root role revokes it.
    pub const SEALED_LEASES: Self = Self(3);
    /// From here on the clock of several partitions reserves revisions by a command, and no longer by log index.
    pub const RESERVED_REVISIONS: Self = Self(3);
    /// The highest that this program understands.
    pub const LATEST: Self = Self(3);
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
