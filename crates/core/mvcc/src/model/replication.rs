//! The commands about copies of the cluster outside it: the history ID by which they recognize it, reports of backups
//! and standbys, the fence of a switch, and the start of a restored cluster.
//!
//! Invariant: repeating a command has no further effect. `metadata::replication` stores the state.

use base::{ClusterVersion, HistoryId, Revision, codec};

pub(crate) const FENCE: u8 = 4;
pub(crate) const NUMBERED_FENCE: u8 = 9;

/// How far a copy has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyProgress {
    /// The copy is complete up to this revision; 0 if it has nothing yet.
    pub revision: Revision,
    /// When the source was at that revision, by the clock of the proposer.
    pub unix_ms: u64,
    /// A greater lag needs attention.
    pub lag_ms_max: u64,
}

/// A change of the [`Replication`](crate::Replication) state. Its outcome says whether it was accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicationChange {
    /// Records the progress of the backup to this archive. Refused if there are too many others.
    Backup(String, CopyProgress),
    /// Removes a backup. Refused if there is none with this archive.
    Forget(String),
    /// Records the progress of this cluster as a standby.
    Standby(CopyProgress),
    /// Sets the fence in favour of the cluster with this ID, or lifts it. Refused if it is set for another cluster,
    /// or if it would lift the fence of a committed switch.
    Fence(Option<u64>),
    /// Commits the switch to the cluster with this ID, or revokes that. Refused unless the fence is set for it.
    Commit(Option<u64>),
    /// Stores the history ID. Refused if another one is stored.
    History(HistoryId),
    /// Like [`Self::Backup`], and replaces the failure of that backup. An empty text means that there is none.
    BackupReport(String, CopyProgress, String),
    /// Like [`Self::Standby`], with the failure and the history of the source. A report from another history than the
    /// first has no effect, and one without a revision leaves the progress as it is.
    StandbyReport(CopyProgress, String, Option<HistoryId>),
    /// Like setting a [`Self::Fence`], which also gets a number. Refused if it is set for another history.
    NumberedFence(u64, Option<HistoryId>),
    /// Like a [`Self::Commit`], but refused if the fence has another history or another number than those given.
    NumberedCommit(u64, Option<HistoryId>, Option<u64>),
    /// Stops every replica that was restored from another source than this one. The others raise their revision and
    /// their compaction floor to the given revision, if there is one. Refused after the first, and after a history ID.
    Restored(u32, Option<Revision>),
}

impl ReplicationChange {
    /// The lowest cluster version at which a leader may append it.
    pub(crate) const fn since(&self) -> ClusterVersion {
        match self {
            Self::Backup(..)
            | Self::Forget(_)
            | Self::Standby(_)
            | Self::Fence(_)
            | Self::Commit(_)
            | Self::History(_)
            | Self::BackupReport(..)
            | Self::StandbyReport(..)
            | Self::NumberedFence(..)
            | Self::NumberedCommit(..) => ClusterVersion::BASELINE,
            Self::Restored(..) => ClusterVersion::RESTORES,
        }
    }
}

codec!(struct CopyProgress { revision, unix_ms, lag_ms_max });
codec!(enum ReplicationChange {
    1 => Backup(archive, progress),
    2 => Forget(archive),
    3 => Standby(progress),
    FENCE => Fence(standby),
    5 => Commit(standby),
    6 => History(history),
    7 => BackupReport(archive, progress, failure),
    8 => StandbyReport(progress, failure, source),
    NUMBERED_FENCE => NumberedFence(standby, history),
    10 => NumberedCommit(standby, history, number),
    11 => Restored(source, revision),
});

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Command, TopologyChange};

    const HISTORY: HistoryId = HistoryId::new(9).unwrap();

    fn check(command: Command, version: u32, golden: &'static [u8], changes_permissions: bool) {
        let golden = Bytes::from_static(golden);
        assert_eq!((command.encode(), command.since()), (golden.clone(), ClusterVersion(version)));
        assert_eq!(crate::changes_permissions(&golden), changes_permissions);
        assert!((0..golden.len()).all(|end| Command::decode(golden.slice(..end)).is_err()));
        assert_eq!(Command::decode(golden), Ok(command));
    }

    #[test]
    fn commands_have_these_bytes_and_only_the_fence_outdates_permissions() {
        use ReplicationChange as Change;
        let progress = CopyProgress { revision: Revision(3), unix_ms: 4, lag_ms_max: 5 };
        for (change, version, golden) in [
            (Change::Backup("a".into(), progress), 6, &b"\x01\x19\x01\x01a\x06\x04\x05"[..]),
            (Change::Forget("a".into()), 6, b"\x01\x19\x02\x01a"),
            (Change::Standby(progress), 6, b"\x01\x19\x03\x06\x04\x05"),
            (Change::Fence(Some(7)), 6, b"\x01\x19\x04\x01\x07"),
            (Change::Fence(None), 6, b"\x01\x19\x04\0"),
            (Change::Commit(Some(7)), 6, b"\x01\x19\x05\x01\x07"),
            (Change::History(HISTORY), 6, b"\x01\x19\x06\x09"),
            (Change::BackupReport("a".into(), progress, "x".into()), 6, b"\x01\x19\x07\x01a\x06\x04\x05\x01x"),
            (Change::StandbyReport(progress, "x".into(), Some(HISTORY)), 6, b"\x01\x19\x08\x06\x04\x05\x01x\x01\x09"),
            (Change::NumberedFence(7, Some(HISTORY)), 6, b"\x01\x19\x09\x07\x01\x09"),
            (Change::NumberedCommit(7, None, Some(2)), 6, b"\x01\x19\x0a\x07\0\x01\x02"),
            (Change::Restored(7, Some(Revision(3))), 7, b"\x01\x19\x0b\x07\x01\x06"),
        ] {
            let is_fence = matches!(change, Change::Fence(_) | Change::NumberedFence(..));
            check(Command::Replication(Box::new(change)), version, golden, is_fence);
        }
    }

    #[test]
    fn a_recovery_has_these_bytes() {
        let change = TopologyChange { version: 7, topology: "t".into(), founders: Vec::new(), step: None };
        check(Command::Recovery(Box::new(change), HISTORY), 6, b"\x01\x1b\x07\x01t\0\0\x09", false);
    }
}
