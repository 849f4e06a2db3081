//! What may be stored at a cluster version.

use base::ClusterVersion;

/// The keys and fields that all members know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// Only those of release 0.6, to which the cluster can still return.
    Version6,
    /// All of them.
    Version7,
}

impl Layout {
    /// The layout of a cluster at this version.
    #[must_use]
    pub fn of(version: ClusterVersion) -> Self {
        if version >= ClusterVersion::COMPACT_TASKS { Self::Version7 } else { Self::Version6 }
    }
}
