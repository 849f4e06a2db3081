//! Refuses writes and entries while the groups of a node together hold too many unapplied bytes.
//!
//! Invariant: all partitions together may hold about as much as a single group. Group 0 has its own limit, so that the
//! revision oracle and leases keep working under overload. So has a replica that is being filled, so that a move does
//! not cause the writes of other partitions to be refused.

use base::{GroupId, limits};

use super::Groups;

/// Payload bytes that all partitions held at the end of the last turn.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// In their logs and not applied, or waiting for a leader.
    pending_bytes: usize,
    /// Committed and not applied.
    backlog_bytes: usize,
}

impl Load {
    pub(crate) fn measure(groups: &Groups, is_absent: impl Fn(GroupId) -> bool) -> Self {
        let partitions = groups.awake().filter(|group| group.id != GroupId::META && !is_absent(group.id));
        partitions.fold(Self::default(), |load, group| Self {
            pending_bytes: load.pending_bytes + group.replica.unapplied_bytes() + group.parked_bytes,
            backlog_bytes: load.backlog_bytes + group.backlog_bytes,
        })
    }

    /// Whether a group has to refuse new writes.
    pub(crate) fn refuses_writes(self, group: GroupId) -> bool {
        self.refuses_entries(group) || group != GroupId::META && self.pending_bytes > limits::UNCOMMITTED_BYTES_MAX
    }

    /// Whether a follower has to drop the entries of its leader, which resends them.
    pub(crate) fn refuses_entries(self, group: GroupId) -> bool {
        group != GroupId::META && self.backlog_bytes > limits::APPLY_BACKLOG_BYTES_MAX
    }
}
