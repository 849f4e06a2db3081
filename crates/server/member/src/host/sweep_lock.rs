//! Keeps the sweep away from a group whose rows are being replaced by a snapshot, or deleted.
//!
//! Invariant: a step of the sweep is written to the rows that it was computed from, or to their successors by apply. On
//! the rows of a snapshot it would move the sweep's position past history that their sender had not swept yet. The
//! write would also wait for the whole installation, and with it the flushes on which all other groups depend.

use base::GroupId;
use parking_lot::{Mutex, MutexGuard};

#[derive(Debug, Default)]
pub(crate) struct SweepLock {
    /// The group whose rows are being replaced. Locked for the duration of a step.
    excluded: Mutex<Option<GroupId>>,
}

impl SweepLock {
    /// Returns a guard to hold while one step is computed and written, or `None` if the group must be swept later.
    pub(super) fn begin_step(&self, group: GroupId) -> Option<MutexGuard<'_, Option<GroupId>>> {
        Some(self.excluded.lock()).filter(|excluded| **excluded != Some(group))
    }

    /// Runs `look` with the group that is excluded, if any. No exclusion begins or ends meanwhile.
    pub(super) fn with_excluded<T>(&self, look: impl FnOnce(Option<GroupId>) -> T) -> T {
        look(*self.excluded.lock())
    }

    /// Waits for the current step, and runs `replace` while the group is not swept. Only one thread may call this.
    pub(super) fn exclude<T>(&self, group: GroupId, replace: impl FnOnce() -> T) -> T {
        *self.excluded.lock() = Some(group);
        let replaced = replace();
        *self.excluded.lock() = None;
        replaced
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_replaced_group_is_excluded_and_only_meanwhile() {
        let lock = SweepLock::default();
        let may_sweep = |group| lock.begin_step(GroupId(group)).is_some();
        assert_eq!(lock.exclude(GroupId(1), || [1, 2].map(may_sweep)), [false, true]);
        assert!(may_sweep(1));
    }
}
