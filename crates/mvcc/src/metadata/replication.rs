//! The progress of backups and of a standby, and the fence: one row in group 0.
//!
//! Invariant: the row describes this cluster and not its data, so no snapshot and no recovered cluster has it.

use std::collections::BTreeMap;

use base::{DecodeError, Fault, codec};
use bytes::Bytes;

use crate::model::replication::{CopyProgress, ReplicationChange};
use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;

/// What a cluster knows about its copies, and about its source.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Replication {
    /// The last report for each archive.
    pub backups: BTreeMap<String, CopyProgress>,
    /// The last report about the import. It remains when that is finished.
    pub standby: Option<CopyProgress>,
    /// The cluster in whose favour this one refuses writes.
    pub fenced_for: Option<u64>,
    /// Whether that cluster may accept writes by now.
    pub is_committed: bool,
}

codec!(struct Replication { backups, standby, fenced_for, is_committed });

impl Replication {
    /// The maximum number of backups. Changing it needs a new cluster version.
    pub const BACKUPS_MAX: usize = 16;

    /// Reads the state from the store of group 0.
    ///
    /// # Errors
    /// The row is malformed.
    pub fn load(view: &dyn View) -> Result<Self, Fault> {
        let corrupt = |error: DecodeError| Fault::Corrupt { place: "row mcopies".into(), detail: error.to_string() };
        view.get(keys::REPLICATION)?.map_or(Ok(Self::default()), |row| codec::decode(row, "copies").map_err(corrupt))
    }

    /// Stages a change, and returns the state after it; `None` if it is refused.
    pub(crate) fn change(rows: &mut Staged, change: &ReplicationChange) -> Result<Option<Self>, Fault> {
        let mut state = Self::load(rows)?;
        if !state.apply(change) {
            return Ok(None);
        }
        rows.put(Bytes::from_static(keys::REPLICATION), codec::encode(&state));
        Ok(Some(state))
    }

    fn apply(&mut self, change: &ReplicationChange) -> bool {
        match change {
            ReplicationChange::Backup(archive, progress) => {
                // A process that restarts again and again without a usable snapshot must not reset the lag.
                let known = self.backups.entry(archive.clone()).or_insert(*progress);
                if progress.revision.0 > 0 {
                    *known = *progress;
                }
                self.backups.len() <= Self::BACKUPS_MAX
            }
            ReplicationChange::Forget(archive) => self.backups.remove(archive).is_some(),
            ReplicationChange::Standby(progress) => {
                self.standby = Some(*progress);
                true
            }
            ReplicationChange::Fence(standby) => {
                let before = std::mem::replace(&mut self.fenced_for, *standby);
                before == *standby || before.zip(*standby).is_none() && !self.is_committed
            }
            ReplicationChange::Commit(standby) => {
                self.is_committed = standby.is_some();
                standby.is_none() || *standby == self.fenced_for
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use base::Revision;

    use super::*;
    use crate::store::engine::{Engine as _, MemEngine};

    fn backup(archive: &str, revision: i64, unix_ms: u64) -> ReplicationChange {
        ReplicationChange::Backup(archive.into(), CopyProgress { revision: Revision(revision), unix_ms, lag_ms_max: 5 })
    }

    /// Whether the change is accepted. A refused one must leave the row as it is.
    fn check(rows: &mut Staged, change: &ReplicationChange) -> bool {
        let (before, after) = (Replication::load(rows).unwrap(), Replication::change(rows, change).unwrap());
        assert_eq!(&Replication::load(rows).unwrap(), after.as_ref().unwrap_or(&before));
        after.is_some()
    }

    #[test]
    fn the_row_has_these_bytes_and_a_report_without_a_revision_replaces_none() {
        let mut rows = Staged::new(MemEngine::new().view());
        for change in [backup("a", 0, 1), backup("a", 3, 4), backup("a", 0, 9), ReplicationChange::Fence(Some(7))] {
            assert!(check(&mut rows, &change));
        }
        assert_eq!(rows.get(b"mcopies"), Ok(Some(Bytes::from_static(b"\x01\x01a\x06\x04\x05\0\x01\x07\0"))));
    }

    #[test]
    fn a_switch_is_either_committed_or_given_up() {
        use ReplicationChange::{Commit, Fence};
        let mut rows = Staged::new(MemEngine::new().view());
        let given_up = [Fence(Some(7)), Commit(Some(8)), Fence(None), Commit(Some(7))];
        assert_eq!(given_up.map(|change| check(&mut rows, &change)), [true, false, true, false]);
        let committed = [Fence(Some(7)), Commit(Some(7)), Fence(Some(7)), Fence(None), Commit(None), Fence(None)];
        assert_eq!(committed.map(|change| check(&mut rows, &change)), [true, true, true, false, true, true]);
    }

    #[test]
    fn a_fence_for_another_cluster_and_too_many_backups_are_refused() {
        let mut rows = Staged::new(MemEngine::new().view());
        let fences = [Some(7), Some(7), Some(8), None, Some(8)].map(ReplicationChange::Fence);
        assert_eq!(fences.map(|fence| check(&mut rows, &fence)), [true, true, false, true, true]);
        assert!((0..Replication::BACKUPS_MAX).all(|number| check(&mut rows, &backup(&number.to_string(), 1, 1))));
        let forget = || ReplicationChange::Forget("7".into());
        let changes = [backup("new", 1, 1), backup("7", 2, 2), forget(), forget(), backup("new", 1, 1)];
        assert_eq!(changes.map(|change| check(&mut rows, &change)), [false, true, true, false, true]);
    }
}
