//! Decides how much of the applied log is kept for followers that lag.

use std::collections::VecDeque;

use base::{Index, Instant};

use super::Groups;
use crate::protocol::Usage;

/// Samples of (index, bytes appended so far), one for about every `step_bytes` of log.
#[derive(Debug)]
pub(crate) struct Retention {
    step_bytes: u64,
    samples: VecDeque<(Index, u64)>,
    bytes: u64,
    sampled_at: u64,
    /// Of `bytes`, those that are compacted.
    dropped_bytes: u64,
    /// The entries up to this one were applied before the start, so their size is unknown. `None` once they are gone.
    unmeasured: Option<Index>,
}

/// What is kept is a multiple of about this part of it.
const STEPS: u64 = 64;
/// What an entry costs beside its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// On a full disk the logs keep at most the size of the data divided by this.
const DATA_BYTES_PER_RETAINED_BYTE: u64 = 4;

impl Retention {
    /// For a log that may keep at least `retained_bytes`, and is applied up to `applied`.
    pub(crate) fn new(retained_bytes: u64, applied: Index) -> Self {
        let step_bytes = (retained_bytes / STEPS).max(1);
        Self {
            dropped_bytes: 0,
            step_bytes,
            samples: VecDeque::new(),
            bytes: 0,
            sampled_at: 0,
            unmeasured: Some(applied),
        }
    }

    /// An entry went through apply.
    pub(crate) fn applied(&mut self, index: Index, payload_bytes: usize) {
        self.bytes += payload_bytes as u64 + ENTRY_OVERHEAD_BYTES;
        if self.bytes - self.sampled_at >= self.step_bytes {
            self.sampled_at = self.bytes;
            self.samples.push_back((index, self.bytes));
        }
    }

    /// Bytes of applied entries that the log has.
    pub(crate) const fn kept_bytes(&self) -> u64 {
        self.bytes - self.dropped_bytes
    }

    /// The highest index the log may start after: at most `checkpointed`, and with the bytes to retain left.
    pub(crate) fn compact_to(&mut self, checkpointed: Index, retained_bytes: u64) -> Option<Index> {
        let mut found = None;
        while let Some(&(index, bytes)) = self.samples.front() {
            if index > checkpointed || self.bytes - bytes < retained_bytes {
                break;
            }
            (found, self.dropped_bytes) = (Some(index), bytes);
            self.samples.pop_front();
        }
        found
    }
}

/// What the logs may keep while the disk is full, if that is less than `budget_bytes`. A node with much data keeps its
/// whole budget: a follower whose disk is full too would have no space for a snapshot.
pub(crate) fn reduced_budget(usage: &Usage, budget_bytes: u64) -> Option<u64> {
    // The size is zero until it has been measured.
    let is_full = usage.free_bytes == Some(0) && usage.used_bytes > 0;
    Some(usage.used_bytes / DATA_BYTES_PER_RETAINED_BYTE).filter(|bytes| is_full && *bytes < budget_bytes)
}

/// Compacts the logs to their shares of what the node retains for followers that lag.
pub(crate) fn compact_logs(groups: &mut Groups, now: Instant, budget_bytes: u64, reduced_bytes: Option<u64>) {
    let sizes = groups.iter().map(|group| group.retention.kept_bytes()).collect();
    let share = fair_share(sizes, reduced_bytes.unwrap_or(budget_bytes));
    groups.update_all(|group| {
        // A follower that has installed a snapshot continues with the log behind it. If that part were compacted
        // already, it would need another snapshot, and under steady writes never catch up.
        let sent = group.outgoing.values().filter_map(|outgoing| outgoing.mark.as_ref());
        let most = sent.map(|mark| mark.position.index).fold(group.checkpointed.min(group.applied), Ord::min);
        // An idle group would keep them forever.
        let unmeasured = group.retention.unmeasured.take_if(|index| reduced_bytes.is_some() && *index <= most);
        let Some(to) = group.retention.compact_to(most, share).or(unmeasured) else { return false };
        assert!(to <= group.checkpointed, "the log is compacted to {to}, past the checkpoint {}", group.checkpointed);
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
    fn busy_groups_share_the_budget_that_idle_ones_do_not_use() {
        assert_eq!(fair_share(vec![500], 100), 100);
        assert_eq!(fair_share(vec![0, 500, 10], 100), 90);
        assert_eq!(fair_share(vec![70, 500, 10], 100), 45);
        assert_eq!(fair_share(vec![70, 20, 10], 100), 100, "everything fits");
    }

    #[test]
    fn a_full_disk_reduces_the_budget_unless_there_is_much_data() {
        let reduced =
            |free_bytes, used_bytes| reduced_budget(&Usage { free_bytes, used_bytes, ..Usage::default() }, 64);
        assert_eq!([20, 256, 0].map(|used_bytes| reduced(Some(0), used_bytes)), [Some(5), None, None]);
        assert_eq!([Some(1), None].map(|free_bytes| reduced(free_bytes, 20)), [None, None]);
    }

    #[test]
    fn keeps_the_configured_bytes_and_never_passes_the_checkpoint() {
        const ENTRY_BYTES: u64 = 1024 * 1024;
        let mut retention = Retention::new(10 * ENTRY_BYTES, Index(0));
        for index in 1..=100 {
            retention.applied(Index(index), ENTRY_BYTES as usize);
        }
        assert_eq!(retention.compact_to(Index(30), 10 * ENTRY_BYTES), Some(Index(30)));
        let kept = retention.compact_to(Index(100), 10 * ENTRY_BYTES).expect("90 MiB may go");
        assert!((88..=90).contains(&kept.0), "kept from {kept}");
        assert_eq!(retention.compact_to(Index(100), 10 * ENTRY_BYTES), None, "asking twice moves nothing");
    }
}
