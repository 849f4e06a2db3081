//! The file in which `backup serve` records a restore, and by which `backup run` adopts an archive unattended.
//!
//! Invariant: only the restored cluster adopts the archive, only if nothing was stored there since the restore began,
//! and only once for each restore ID. In any other case, and without the file, the operator decides.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use archive::End;
use prost::Message as _;

use super::IDLE_INTERVAL;

/// A running backup stores a segment within this time, even if its cluster is idle.
const SILENCE_MS_MIN: u64 = IDLE_INTERVAL.as_millis() as u64 * 3 / 2;
/// An archive that ends this long ago needs no observation. S3 refuses clocks that are off by more than 15 minutes.
const ABANDONED_MS_MIN: u64 = 60 * 60 * 1000;

/// A restore from an archive.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Receipt {
    #[prost(string, tag = "1")]
    pub(super) archive: String,
    #[prost(fixed64, tag = "2")]
    pub(super) restore_id: u64,
    /// The restored cluster. Its ID depends on the seed and on its data directories, so no other cluster has it.
    #[prost(fixed64, tag = "3")]
    pub(super) cluster_id: u64,
    /// The first free number in the archive before the extraction.
    #[prost(uint64, tag = "4")]
    pub(super) sequence: u64,
    /// When that was read.
    #[prost(uint64, tag = "5")]
    pub(super) unix_ms: u64,
}

/// Whether a cluster adopts the archive of another.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It does, and the archive remembers this restore ID.
    Adopt(u64),
    /// The archive must remain unchanged for this much longer.
    Wait(Duration),
    /// It was not restored from the archive, as far as is known.
    Unrelated,
    /// The restore ID has been used for an adoption.
    Used,
    /// Another cluster has written to the archive since the restore.
    InUse,
}

impl Receipt {
    pub(super) fn read(path: &Path) -> io::Result<Option<Self>> {
        match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(Self::decode(&*bytes?).map_err(io::Error::other)?)),
        }
    }

    /// The file is written before the cluster exists, and read only afterwards.
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        std::fs::write(path, self.encode_to_vec())
    }

    pub(super) fn verdict(&self, archive: &str, end: &End, cluster_id: u64, now_ms: u64) -> Verdict {
        let remaining_ms = SILENCE_MS_MIN.saturating_sub(now_ms.saturating_sub(self.unix_ms));
        if self.archive != archive || self.cluster_id != cluster_id {
            Verdict::Unrelated
        } else if is_used(end, self.restore_id) {
            Verdict::Used
        } else if end.sequence != self.sequence {
            Verdict::InUse
        } else if remaining_ms > 0 && now_ms.saturating_sub(end.unix_ms()) < ABANDONED_MS_MIN {
            Verdict::Wait(Duration::from_millis(remaining_ms))
        } else {
            Verdict::Adopt(self.restore_id)
        }
    }
}

/// The archive lists a restore ID with its former histories, which may not adopt it again either.
pub(super) fn is_used(end: &End, restore_id: u64) -> bool {
    end.policy().is_some_and(|policy| policy.former_history_ids.contains(&restore_id))
}

#[cfg(test)]
mod tests {
    use archive::{Catalog, Mark, Policy, Segment};

    use super::*;

    const RESTORED_MS: u64 = 2 * ABANDONED_MS_MIN;

    /// Cluster 3 was restored with the ID 7 from the archive "a", when its next segment was 5.
    fn check(archive: &str, end: &End, cluster_id: u64, elapsed_ms: u64) -> Verdict {
        let receipt = Receipt { archive: "a".into(), restore_id: 7, cluster_id: 3, sequence: 5, unix_ms: RESTORED_MS };
        receipt.verdict(archive, end, cluster_id, RESTORED_MS + elapsed_ms)
    }

    fn end(sequence: u64, unix_ms: u64, former: u64) -> End {
        let policy = Some(Policy { former_history_ids: vec![former], ..Policy::default() });
        let next = Segment { marks: vec![Mark { unix_ms, revision: 1 }], policy, ..Segment::default() };
        End { catalog: Catalog::default(), next: Some(next), sequence }
    }

    #[test]
    fn an_archive_is_adopted_once_it_is_known_to_be_silent() {
        // The clock of its writer may be behind or ahead.
        for unix_ms in [RESTORED_MS, RESTORED_MS - 600_000, 2 * RESTORED_MS] {
            assert_eq!(check("a", &end(5, unix_ms, 1), 3, 60_000), Verdict::Wait(Duration::from_secs(30)));
            assert_eq!(check("a", &end(5, unix_ms, 1), 3, 90_000), Verdict::Adopt(7));
        }
        assert_eq!(check("a", &end(5, 0, 1), 3, 0), Verdict::Adopt(7));
    }

    #[test]
    fn no_silence_lets_a_drill_a_repetition_or_another_cluster_adopt() {
        for elapsed_ms in [0, 100 * ABANDONED_MS_MIN] {
            assert_eq!(check("a", &end(6, RESTORED_MS, 1), 3, elapsed_ms), Verdict::InUse);
            assert_eq!(check("a", &end(5, 0, 7), 3, elapsed_ms), Verdict::Used);
            assert_eq!(check("a", &end(5, 0, 1), 4, elapsed_ms), Verdict::Unrelated);
            assert_eq!(check("b", &end(5, 0, 1), 3, elapsed_ms), Verdict::Unrelated);
        }
    }
}
