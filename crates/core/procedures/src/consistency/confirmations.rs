//! What a member knows about how recent the holders of partitions are, for reads at weak consistency levels.
//!
//! Invariant: the revision of a confirmation includes every write that was acknowledged before it was requested, and
//! some holder of the partition had applied all commands up to it. That holder can serve it without a leader, except
//! for the keys of open transactions.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{GroupId, Instant, Revision};

/// The last confirmation of each partition, and the last write that was acknowledged by all members.
#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    partitions: BTreeMap<GroupId, Confirmation>,
    visible: Revision,
}

#[derive(Debug, Clone, Copy)]
struct Confirmation {
    requested_at: Instant,
    revision: Revision,
    /// When this confirmation or a refresh of it was last requested.
    refreshed_at: Instant,
}

impl Confirmations {
    pub(crate) fn record(&mut self, partitions: &[GroupId], requested_at: Instant, revision: Revision) {
        let new = Confirmation { requested_at, revision, refreshed_at: requested_at };
        for partition in partitions {
            let known = self.partitions.entry(*partition).or_insert(new);
            if known.requested_at <= requested_at {
                *known = Confirmation { refreshed_at: known.refreshed_at.max(requested_at), ..new };
            }
        }
    }

    /// Forgets all partitions but these, which are in ascending order.
    pub(super) fn retain(&mut self, live: &[GroupId]) {
        self.partitions.retain(|partition, _| live.binary_search(partition).is_ok());
    }

    /// A revision that includes every write acknowledged `age_max` ago, if each partition was confirmed since then.
    pub(super) fn within(&self, now: Instant, partitions: &[GroupId], age_max: Duration) -> Option<Revision> {
        let recent = |partition| self.partitions.get(partition).filter(|known| now.since(known.requested_at) < age_max);
        partitions.iter().map(|partition| recent(partition).map(|known| known.revision)).min().flatten()
    }

    /// Records a refresh and returns true, unless one was requested for each partition within `interval`.
    pub(super) fn maybe_refresh(&mut self, now: Instant, partitions: &[GroupId], interval: Duration) -> bool {
        let mut known = partitions.iter().filter_map(|partition| self.partitions.get(partition));
        let is_due = known.any(|known| now.since(known.refreshed_at) >= interval);
        if is_due {
            for partition in partitions {
                self.partitions.entry(*partition).and_modify(|known| known.refreshed_at = now);
            }
        }
        is_due
    }

    /// The revision that reads at every level must include.
    pub(super) const fn visible(&self) -> Revision {
        self.visible
    }

    pub(crate) fn raise_visible(&mut self, revision: Revision) {
        self.visible = self.visible.max(revision);
    }
}
