//! The names of the objects of an archive.
//!
//! Invariant: only a name exactly as Sinew writes it belongs to the archive. Other objects are never read or deleted.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use crate::error::Damage;
use crate::segment::Mark;
use crate::time;

/// The name of a snapshot. Names sort in the order in which their snapshots were begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotName {
    /// The last segment that was stored when the download began. The later ones have every change after the snapshot.
    pub sequence: u64,
    /// When the download ended, so the snapshot has nothing from after this time.
    pub unix_ms: u64,
    /// The revision of its contents.
    pub revision: i64,
    /// Whether the object is the file in gzip. Release 0.4 stored uncompressed snapshots.
    pub is_compressed: bool,
}

/// The objects of an archive, or those that were listed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Catalog {
    /// The sequence numbers of the segments.
    pub segments: BTreeSet<u64>,
    /// The snapshots.
    pub snapshots: BTreeSet<SnapshotName>,
    /// The size of all of them.
    pub bytes: u64,
}

/// The part of a subdirectory that is listed. Names begin with their padded sequence number, so they sort by it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Span {
    /// Both bounds are exclusive.
    pub(crate) after: Option<String>,
    before: Option<String>,
}

impl Span {
    /// The segments from this one on, or the snapshots that they continue.
    pub(crate) fn starting_at(sequence: u64) -> Self {
        Self { after: sequence.checked_sub(1).map(|previous| format!("{previous:012}")), before: None }
    }

    pub(crate) fn before(sequence: u64) -> Self {
        Self { after: None, before: Some(format!("{sequence:012}")) }
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.after.as_deref().is_none_or(|after| name > after) && !self.ends_before(name)
    }

    pub(crate) fn ends_before(&self, name: &str) -> bool {
        self.before.as_deref().is_some_and(|before| name >= before)
    }
}

impl SnapshotName {
    /// Its time and revision.
    #[must_use]
    pub const fn mark(&self) -> Mark {
        Mark { unix_ms: self.unix_ms, revision: self.revision }
    }

    /// Names it as the place of some damage.
    #[must_use]
    pub fn damage(&self, reason: &str) -> Damage {
        Damage { sequence: self.sequence, object: self.to_string(), reason: reason.to_owned() }
    }

    fn parse(name: &str) -> Option<Self> {
        let (stem, suffix) = name.strip_prefix("snapshots/")?.split_once(".snap")?;
        let (mut parts, is_compressed) = (stem.split('-'), !suffix.is_empty());
        let (sequence, unix_ms) = (parts.next()?.parse().ok()?, time::parse(parts.next()?)?);
        let parsed =
            Self { sequence, unix_ms, revision: parts.next()?.strip_prefix('r')?.parse().ok()?, is_compressed };
        (parsed.to_string() == name && sequence < u64::MAX).then_some(parsed)
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = time::format(self.unix_ms).replace(['-', ':'], "");
        let suffix = if self.is_compressed { ".gz" } else { "" };
        write!(out, "snapshots/{:012}-{time}-r{}.snap{suffix}", self.sequence, self.revision)
    }
}

impl Catalog {
    /// Adds an object, if its name is one of the archive's.
    pub(crate) fn add(&mut self, name: &str, bytes: u64) {
        let sequence = name.strip_prefix("changes/").and_then(|number| number.parse().ok());
        let is_own = match sequence.filter(|sequence| *sequence < u64::MAX && segment_name(*sequence) == name) {
            Some(sequence) => self.segments.insert(sequence),
            None => SnapshotName::parse(name).is_some_and(|snapshot| self.snapshots.insert(snapshot)),
        };
        self.bytes += if is_own { bytes } else { 0 };
    }

    /// The sequence number above all that any object names.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.segments.last().max(self.snapshots.last().map(|snapshot| &snapshot.sequence)).map_or(1, |last| last + 1)
    }

    /// The first segment that a restore can need.
    #[must_use]
    pub fn first_needed(&self) -> u64 {
        self.snapshots.first().map_or(u64::MAX, |oldest| oldest.sequence + 1)
    }

    /// The names of the objects that are older than a snapshot. Snapshots come first, so that an interrupted deletion
    /// leaves no snapshot without its segments.
    pub fn objects_before(&self, kept: SnapshotName) -> impl Iterator<Item = String> {
        let snapshots = self.snapshots.range(..kept).map(SnapshotName::to_string);
        snapshots.chain(self.segments.range(..kept.sequence).copied().map(segment_name))
    }

    /// The median time between consecutive snapshots; zero without two.
    #[must_use]
    pub fn snapshot_interval(&self) -> Duration {
        let pairs = self.snapshots.iter().zip(self.snapshots.iter().skip(1));
        let mut intervals_ms: Vec<_> = pairs.map(|(one, next)| next.unix_ms.saturating_sub(one.unix_ms)).collect();
        intervals_ms.sort_unstable();
        Duration::from_millis(intervals_ms.get(intervals_ms.len() / 2).copied().unwrap_or(0))
    }
}

pub(crate) fn segment_name(sequence: u64) -> String {
    format!("changes/{sequence:012}")
}

pub(crate) fn segment_damage(sequence: u64, reason: &str) -> Damage {
    Damage { sequence, object: segment_name(sequence), reason: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_belong_to_the_archive() {
        let mut catalog = Catalog::default();
        for name in [
            "changes/000000000007",
            "snapshots/000000000007-19700101T000001.500Z-r42.snap",
            "snapshots/000000000007-19700101T000001.500Z-r42.snap.gz",
            "snapshots/000000000007-19700101T000001.500Z-r42.snap.xz",
            "changes/7",
            "changes/+00000000008",
            "changes/000000000009.tmp",
            "changes/18446744073709551615",
            "other/changes/000000000001",
            "snapshots/000000000007-19700101T000001Z-r42.snap",
            "snapshots/000000000007-19700101T000001.500Z-r42-copy.snap",
        ] {
            catalog.add(name, 1);
        }
        let snapshots =
            [false, true].map(|is_compressed| SnapshotName { sequence: 7, unix_ms: 1500, revision: 42, is_compressed });
        assert_eq!(catalog, Catalog { segments: [7].into(), snapshots: snapshots.into(), bytes: 3 });
    }
}
