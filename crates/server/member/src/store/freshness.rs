//! How recent the local replicas are, for all threads of a member. [`Freshness`] has the rules.

use base::{GroupId, Revision};
use parking_lot::Mutex;
use procedures::consistency::Freshness;
use tokio::sync::Notify;

/// The member's [`Freshness`], and the tasks that wait for it.
pub struct SharedFreshness {
    known: Mutex<Freshness>,
    /// Notified when commands were applied, and when the replicas change.
    pub(crate) advanced: Notify,
    /// Notified when the frontier is blocked by a gap.
    pub(crate) gap_found: Notify,
}

impl SharedFreshness {
    pub(super) fn new(freshness: Freshness) -> Self {
        Self { known: Mutex::new(freshness), advanced: Notify::new(), gap_found: Notify::new() }
    }

    /// Runs `with` on the freshness. It must not use the stores, whose lock comes first.
    pub(crate) fn with<T>(&self, with: impl FnOnce(&mut Freshness) -> T) -> T {
        with(&mut self.known.lock())
    }

    /// Records that a write in these groups is acknowledged to a client at this revision.
    pub(crate) fn acknowledged(&self, groups: &[GroupId], revision: Revision) {
        self.known.lock().acknowledge(groups, revision);
    }

    /// Records that a group has applied the commands with these revisions, and has reached `state`.
    pub(crate) fn applied(&self, group: GroupId, revisions: &[Revision], state: &mvcc::State) {
        self.known.lock().applied(group, revisions, state);
    }

    /// Records that the local replicas of these groups are complete up to this revision.
    pub(crate) fn completed(&self, groups: &[GroupId], revision: Revision) {
        self.known.lock().passed(groups, revision);
    }

    /// The highest revision at which all of several partitions are known to be complete here.
    pub fn complete_to(&self) -> Revision {
        self.known.lock().frontier().complete_to()
    }

    /// The highest revision that was acknowledged, or at which all partitions are complete.
    pub(crate) fn newest(&self) -> Revision {
        self.with(|known| known.known_revision())
    }

    /// The gap that blocks the frontier; see [`node::revision_oracle::Frontier::gap`]. A single partition has none.
    pub(crate) fn gap(&self) -> Option<Revision> {
        self.known.lock().frontier().gap()
    }

    /// Wakes the reads that wait for applied commands, and the task that passes gaps if there is a gap.
    pub(crate) fn report_applied(&self) {
        self.advanced.notify_waiters();
        if self.gap().is_some() {
            self.gap_found.notify_one();
        }
    }
}
