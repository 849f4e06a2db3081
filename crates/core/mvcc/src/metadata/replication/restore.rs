//! What a store was restored from: one row in each group that a restore has written (decision 0075).
//!
//! Members are restored separately, so the row may differ between the replicas of a group. It moves with the other rows
//! in a snapshot between members, and therefore always describes the rows beside it.
//!
//! Invariant: no snapshot file has the row.

use base::{DecodeError, Fault, Revision, codec};
use bytes::Bytes;

use crate::store::engine::{Batch, View};
use crate::store::keys;

/// The restore that has created a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restore {
    /// A hash of the restored data, and of the flags that affect it.
    pub source: u32,
    /// The cluster serves no client below this revision. `None` if it keeps the revisions of its source.
    pub revision: Option<Revision>,
    /// Whether the row is the one that a leader has proposed. Only that of group 0 ever is.
    pub is_confirmed: bool,
}

codec!(struct Restore { source, revision, is_confirmed });

impl Restore {
    /// Reads the row, if the store has one.
    ///
    /// # Errors
    /// The row is malformed.
    pub fn load(view: &dyn View) -> Result<Option<Self>, Fault> {
        let corrupt = |error: DecodeError| Fault::corrupt("row mrestore", error.to_string());
        view.get(keys::RESTORE)?.map(|row| codec::decode(row, "restore").map_err(corrupt)).transpose()
    }

    /// The batch that writes the row.
    #[must_use]
    pub fn batch(&self) -> Batch {
        Batch { rows: vec![(Bytes::from_static(keys::RESTORE), Some(codec::encode(self)))] }
    }

    /// Checks that the store was restored from the same source as the cluster.
    ///
    /// # Errors
    /// [`Fault::Refused`] if it was not. The member must stop.
    pub fn check_source(&self, of_cluster: u32) -> Result<(), Fault> {
        if self.source == of_cluster {
            return Ok(());
        }
        Err(Fault::Refused(format!(
            "this member was restored from another snapshot than the first leader of its cluster, or with another \
             --bump-revision, --mark-compacted or --standby (hash {:08x} here, {of_cluster:08x} there). Nothing was \
             deleted. Stop all members, and restore each into an empty directory, from the same file and with the \
             same flags. If a majority is running with the right data, you can instead replace this member",
            self.source
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::engine::{Engine as _, MemEngine};

    #[test]
    fn the_row_has_these_bytes_and_is_in_no_snapshot_file() {
        let engine = MemEngine::new();
        assert_eq!(Restore::load(&*engine.view()), Ok(None));
        let restore = Restore { source: 7, revision: Some(Revision(300)), is_confirmed: false };
        engine.write(restore.batch()).unwrap();
        let golden = Bytes::from_static(b"\x07\x01\xd8\x04\0");
        assert_eq!(engine.view().get(b"mrestore"), Ok(Some(golden.clone())));
        assert_eq!(Restore::load(&*engine.view()), Ok(Some(restore)));
        assert_eq!(crate::saved_value(b"mrestore", golden.clone()), None);
        assert!(crate::is_dropped_on_restore(b"mrestore"));

        engine.write(Batch { rows: vec![(Bytes::from_static(keys::RESTORE), Some(golden.slice(..3)))] }).unwrap();
        assert!(Restore::load(&*engine.view()).is_err());
    }
}
