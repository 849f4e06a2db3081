//! The bounds on memory and on retained log that all groups of a node share.
//!
//! Invariant: all partitions together may hold about as much as a single group. Group 0 has its own limit, so that the
//! revision oracle and leases keep working under overload.

use base::{GroupId, Instant, limits};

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
    pub(crate) fn measure(groups: &Groups) -> Self {
        let partitions = groups.awake().filter(|group| group.id != GroupId::META);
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

/// Compacts the logs to their shares of what the node retains for followers that lag.
pub(crate) fn compact_logs(groups: &mut Groups, now: Instant, budget_bytes: u64) {
    let sizes = groups.iter().map(|group| group.retention.kept_bytes()).collect();
    let share = fair_share(sizes, budget_bytes);
    groups.update_all(|group| {
        // A follower that has installed a snapshot continues with the log behind it. If that part were compacted
        // already, it would need another snapshot, and under steady writes never catch up.
        let sent = group.outgoing.values().filter_map(|outgoing| outgoing.mark.as_ref());
        let most = sent.map(|mark| mark.position.index).fold(group.checkpointed.min(group.applied), Ord::min);
        let Some(to) = group.retention.compact_to(most, share) else { return false };
        if group.replica.is_quiesced() {
            // Its timer is stopped, so the new record would look like a disk stall.
            group.replica.tick(now);
        }
        group.replica.compact(to);
        true
    });
}

/// The most that each may keep of `budget`: what the small ones do not use goes to the others (max-min fairness).
fn fair_share(mut sizes: Vec<u64>, budget: u64) -> u64 {
    sizes.sort_unstable();
    let mut left = budget;
    for (before, size) in sizes.iter().enumerate() {
        let share = left / (sizes.len() - before) as u64;
        if *size > share {
            return share;
        }
        left -= size;
    }
    budget
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_groups_share_what_idle_ones_leave() {
        assert_eq!(fair_share(vec![500], 100), 100);
        assert_eq!(fair_share(vec![0, 500, 10], 100), 90);
        assert_eq!(fair_share(vec![70, 500, 10], 100), 45);
        assert_eq!(fair_share(vec![70, 20, 10], 100), 100, "everything fits");
    }
}
