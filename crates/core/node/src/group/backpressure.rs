//! Refuses writes and slows leaders down while the groups of a node together hold too many unapplied bytes.
//!
//! A follower that cannot keep up delays its acknowledgements, so that the leader's window fills. Dropping the entries
//! is the last resort, because the leader then resends a whole window with every heartbeat.
//!
//! Invariant: all partitions together may hold about as much as a single group. Group 0 has its own limit, so that the
//! revision oracle and leases keep working under overload. So has a replica that is being filled, so that a move does
//! not cause the writes of other partitions to be refused.

use base::{GroupId, limits};
use kernel::{Body, Message};

use super::{Group, Groups};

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
        self.is_backlogged(group) || group != GroupId::META && self.pending_bytes > limits::UNCOMMITTED_BYTES_MAX
    }

    /// Whether a follower has to drop the entries of its leader, which resends them.
    pub(crate) fn refuses_entries(self, group: GroupId) -> bool {
        self.is_backlogged(group) && self.pending_bytes > 2 * limits::UNCOMMITTED_BYTES_MAX
    }

    fn is_backlogged(self, group: GroupId) -> bool {
        group != GroupId::META && self.backlog_bytes > limits::APPLY_BACKLOG_BYTES_MAX
    }
}

impl Group {
    /// Keeps a response from acknowledging more entries while too many wait to be applied. The response to a later
    /// heartbeat acknowledges them.
    pub(crate) fn limit_acknowledgement(&mut self, message: &mut Message, load: Load, entries_max: u64) {
        let Body::AppendReply { ok: true, matched, .. } = &mut message.body else { return };
        // Entries that are not committed may be waiting for this very acknowledgement.
        let is_full = self.applied < self.handed && self.replica.unapplied_bytes() > limits::APPLY_BACKLOG_BYTES_MAX;
        // A replica that waits for its state applies nothing, and there may be many.
        let waiting_bytes =
            if self.replica.lacks_state() { self.replica.unapplied_bytes().max(load.pending_bytes) } else { 0 };
        if is_full
            || waiting_bytes > limits::APPLY_BACKLOG_BYTES_MAX
            || self.is_behind(entries_max)
            || load.is_backlogged(self.id)
        {
            *matched = self.acknowledged.max(self.applied).min(*matched);
        }
        self.acknowledged = self.acknowledged.max(*matched);
    }
}
