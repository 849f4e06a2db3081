//! The commands about copies of the cluster outside it: reports of backups and standbys, and the fence of a switch.
//!
//! Invariant: repeating a command has no further effect. `metadata::replication` stores the state.

use base::{Revision, codec};

pub(crate) const FENCE: u8 = 4;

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
}

codec!(struct CopyProgress { revision, unix_ms, lag_ms_max });
codec!(enum ReplicationChange {
    1 => Backup(archive, progress),
    2 => Forget(archive),
    3 => Standby(progress),
    FENCE => Fence(standby),
    5 => Commit(standby),
});

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::Command;

    #[test]
    fn commands_have_these_bytes_and_only_the_fence_outdates_permissions() {
        let progress = CopyProgress { revision: Revision(3), unix_ms: 4, lag_ms_max: 5 };
        for (change, golden) in [
            (ReplicationChange::Backup("a".into(), progress), &b"\x01\x19\x01\x01a\x06\x04\x05"[..]),
            (ReplicationChange::Forget("a".into()), b"\x01\x19\x02\x01a"),
            (ReplicationChange::Standby(progress), b"\x01\x19\x03\x06\x04\x05"),
            (ReplicationChange::Fence(Some(7)), b"\x01\x19\x04\x01\x07"),
            (ReplicationChange::Fence(None), b"\x01\x19\x04\0"),
            (ReplicationChange::Commit(Some(7)), b"\x01\x19\x05\x01\x07"),
        ] {
            let is_fence = matches!(change, ReplicationChange::Fence(_));
            let (command, golden) = (Command::Replication(Box::new(change)), Bytes::from_static(golden));
            assert_eq!((command.encode(), command.since()), (golden.clone(), base::ClusterVersion(4)));
            assert_eq!(crate::changes_permissions(&golden), is_fence);
            assert!((0..golden.len()).all(|end| Command::decode(golden.slice(..end)).is_err()));
            assert_eq!(Command::decode(golden), Ok(command));
        }
    }
}
