//! The history ID, the progress of backups and of a standby, and the fence: one row in group 0. [`restore`] has the
//! state that precedes the history ID of a restored cluster.
//!
//! Invariant: the row describes this cluster and not its data, so no snapshot and no recovered cluster has it.

pub mod restore;

use std::collections::BTreeMap;

use base::{DecodeError, Fault, HistoryId, Reader, put};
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
    /// The identity of this cluster's history. This field and the following ones need cluster version 5.
    pub history: Option<HistoryId>,
    /// The history that is imported. It remains when the import is finished.
    pub source_history: Option<HistoryId>,
    /// The history of the cluster `fenced_for`, if it is known.
    pub fenced_for_history: Option<HistoryId>,
    /// The number of the last fence; 0 if none has had a number.
    pub fence_number: u64,
    /// What keeps failing, for each archive. The empty name stands for the import.
    pub failures: BTreeMap<String, String>,
}

impl Replication {
    /// The maximum number of backups. Changing it needs a new cluster version.
    pub const BACKUPS_MAX: usize = 16;

    /// Reads the state from the store of group 0.
    ///
    /// # Errors
    /// The row is malformed.
    pub fn load(view: &dyn View) -> Result<Self, Fault> {
        let corrupt = |error: DecodeError| Fault::corrupt("row mcopies", error.to_string());
        view.get(keys::REPLICATION)?.map_or(Ok(Self::default()), |row| Self::decode(row).map_err(corrupt))
    }

    /// Stages a change, and returns the state after it; `None` if it is refused.
    pub(crate) fn change(rows: &mut Staged, change: &ReplicationChange) -> Result<Option<Self>, Fault> {
        let mut state = Self::load(rows)?;
        if !state.apply(change) {
            return Ok(None);
        }
        rows.put(Bytes::from_static(keys::REPLICATION), state.encode());
        Ok(Some(state))
    }

    /// Stages a new history ID, because a recovery may have lost writes.
    pub(crate) fn replace_history(rows: &mut Staged, history: HistoryId) -> Result<(), Fault> {
        let state = Self { history: Some(history), ..Self::load(rows)? };
        rows.put(Bytes::from_static(keys::REPLICATION), state.encode());
        Ok(())
    }

    /// Omits the fields of cluster version 5 while all are empty, so that release 0.4 can read the row until then.
    fn encode(&self) -> Bytes {
        let (mut row, mut later) = (Vec::new(), Vec::new());
        put!(&mut row, self.backups, self.standby, self.fenced_for, self.is_committed);
        put!(&mut later, self.history, self.source_history, self.fenced_for_history, self.fence_number, self.failures);
        if later.iter().any(|byte| *byte != 0) {
            row.append(&mut later);
        }
        row.into()
    }

    fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let (length, mut reader, mut state) = (row.len(), Reader::new(row), Self::default());
        (state.backups, state.standby) = reader.read("progress of copies")?;
        (state.fenced_for, state.is_committed) = reader.read("fence")?;
        if reader.position() < length {
            (state.history, state.source_history, state.fenced_for_history) = reader.read("history IDs")?;
            state.fence_number = reader.read("number of the fence")?;
            state.failures = reader.read_last("failures of copies")?;
        }
        Ok(state)
    }

    /// Returns whether the change is accepted. If it is not, the state must be discarded.
    fn apply(&mut self, change: &ReplicationChange) -> bool {
        match change {
            ReplicationChange::History(history) => pin(&mut self.history, Some(*history)),
            ReplicationChange::Backup(archive, progress) => self.record_backup(archive, *progress),
            ReplicationChange::BackupReport(archive, progress, failure) => {
                self.record_failure(archive, failure);
                self.record_backup(archive, *progress)
            }
            ReplicationChange::Forget(archive) => {
                self.failures.remove(archive);
                self.backups.remove(archive).is_some()
            }
            ReplicationChange::Standby(progress) => {
                self.standby = Some(*progress);
                true
            }
            ReplicationChange::StandbyReport(progress, failure, source) => {
                if pin(&mut self.source_history, *source) {
                    self.record_failure("", failure);
                    self.standby = Some(*progress).filter(|progress| progress.revision.0 > 0).or(self.standby);
                }
                true
            }
            ReplicationChange::Fence(None) => {
                (self.fenced_for, self.fenced_for_history) = (None, None);
                !self.is_committed
            }
            ReplicationChange::Fence(Some(standby)) => self.set_fence(*standby),
            ReplicationChange::NumberedFence(standby, history) => {
                let is_set = self.set_fence(*standby);
                self.fence_number = self.fence_number.max(1);
                is_set && pin(&mut self.fenced_for_history, *history)
            }
            ReplicationChange::Commit(standby) => {
                self.is_committed = standby.is_some();
                standby.is_none() || *standby == self.fenced_for
            }
            ReplicationChange::NumberedCommit(standby, history, number) => {
                self.is_committed = true;
                self.fenced_for == Some(*standby)
                    && number.is_none_or(|number| number == self.fence_number)
                    && pin(&mut self.fenced_for_history, *history)
            }
            ReplicationChange::Restored(..) => unreachable!("the state machine applies it to another row"),
        }
    }

    fn record_backup(&mut self, archive: &str, progress: CopyProgress) -> bool {
        // A process that restarts again and again without a usable snapshot must not reset the lag.
        let known = self.backups.entry(archive.to_owned()).or_insert(progress);
        if progress.revision.0 > 0 {
            *known = progress;
        }
        self.backups.len() <= Self::BACKUPS_MAX
    }

    fn record_failure(&mut self, archive: &str, failure: &str) {
        if failure.is_empty() {
            self.failures.remove(archive);
        } else {
            self.failures.insert(archive.to_owned(), failure.to_owned());
        }
    }

    fn set_fence(&mut self, standby: u64) -> bool {
        // Once a fence has had a number, every later one counts, even if it was proposed at cluster version 4.
        if self.fenced_for.is_none() && self.fence_number > 0 {
            self.fence_number = self.fence_number.saturating_add(1);
        }
        pin(&mut self.fenced_for, Some(standby))
    }
}

/// Stores `given` if nothing is stored yet. Returns false if it contradicts the stored value.
fn pin<T: Copy + Eq>(stored: &mut Option<T>, given: Option<T>) -> bool {
    given.is_none_or(|given| *stored.get_or_insert(given) == given)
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
    fn the_row_of_version_5_has_these_bytes_and_the_first_history_wins() {
        use ReplicationChange::{History, NumberedFence, StandbyReport};
        let mut rows = Staged::new(MemEngine::new().view());
        let [own, source, standby] = [2, 3, 4].map(|number| HistoryId::new(number).unwrap());
        let progress = CopyProgress { revision: Revision(0), unix_ms: 1, lag_ms_max: 5 };
        let report = StandbyReport(progress, "x".into(), Some(source));
        let changes = [History(own), History(source), report, NumberedFence(7, Some(standby))];
        assert_eq!(changes.map(|change| check(&mut rows, &change)), [true, false, true, true]);
        let golden = Bytes::from_static(b"\0\0\x01\x07\0\x01\x02\x01\x03\x01\x04\x01\x01\0\x01x");
        assert_eq!(rows.get(b"mcopies"), Ok(Some(golden)));
    }

    #[test]
    fn a_delayed_fence_of_version_4_outdates_a_number() {
        use ReplicationChange::{Fence, NumberedCommit, NumberedFence};
        let mut rows = Staged::new(MemEngine::new().view());
        let commit = |number| NumberedCommit(7, None, Some(number));
        let changes = [Fence(Some(7)), NumberedFence(7, None), Fence(None), Fence(Some(7)), commit(1), commit(2)];
        assert_eq!(changes.map(|change| check(&mut rows, &change)), [true, true, true, true, false, true]);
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
