//! Chooses the snapshot and the segments that restore a time or a revision.
//!
//! Invariant: the state for a time has no write from after that time, and lacks at most those of its last seconds.
//! Damage that could hide a later state is an error, and never makes a plan fall back to an earlier one.

use std::fmt;
use std::ops::RangeInclusive;

use base::HistoryId;

use crate::catalog::SnapshotName;
use crate::error::{Damage, Error};
use crate::objects::Archive;
use crate::segment::{Mark, Segment};
use crate::survey::{Range, Survey};
use crate::time;

/// A running backup records a mark every second. If the last one before a time is older than this, the backup was
/// interrupted, and the state at that time is known only if the revision has stayed the same.
const MARK_AGE_MS_MAX: u64 = 5_000;

/// The state to restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The newest.
    Latest,
    /// That at a revision.
    Revision(i64),
    /// That of the last mark at or before a time.
    Time(u64),
}

/// How to restore a state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The snapshots to begin from, best first.
    pub snapshots: Vec<SnapshotName>,
    /// The revision of the state.
    pub revision: i64,
    /// When the cluster had it, if the target is a time.
    pub unix_ms: Option<u64>,
    /// No segment above this one is needed.
    pub last_sequence: u64,
    /// The cluster, if it is known.
    pub cluster_id: Option<u64>,
    /// Its history, if that is known.
    pub history_id: Option<HistoryId>,
}

impl Target {
    /// Whether a segment reaches the target, so that no later one is needed. Its users and leases may be newer.
    #[must_use]
    pub fn is_reached_by(self, segment: &Segment) -> bool {
        match self {
            Self::Latest => false,
            Self::Revision(revision) => segment.through >= revision,
            Self::Time(unix_ms) => segment.last_mark().unix_ms >= unix_ms,
        }
    }

    fn is_at_or_after(self, mark: Mark) -> bool {
        match self {
            Self::Latest => true,
            Self::Revision(revision) => mark.revision <= revision,
            Self::Time(unix_ms) => mark.unix_ms <= unix_ms,
        }
    }

    fn is_in(self, range: &Range) -> bool {
        match self {
            Self::Latest => true,
            Self::Revision(revision) => (range.from().revision..=range.to.revision).contains(&revision),
            Self::Time(unix_ms) => (range.from().unix_ms..=range.to.unix_ms).contains(&unix_ms),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Latest => out.write_str("the latest state"),
            Self::Revision(revision) => write!(out, "revision {revision}"),
            Self::Time(unix_ms) => write!(out, "the state at {}", time::format(unix_ms)),
        }
    }
}

impl Archive {
    /// Plans the restore of a target. If several clusters had its revision, the newest is chosen.
    ///
    /// # Errors
    /// The target is not restorable, or the store failed.
    pub async fn plan(&self, survey: &Survey, target: Target) -> Result<Plan, Error> {
        let refuse = |damage: &[Damage]| {
            let (location, ranges) = (self.location(), survey.describe_ranges());
            let reasons: String = damage.iter().map(|found| format!("; {found}")).collect();
            let is_newer = survey.ranges.last().is_some_and(|last| match target {
                Target::Latest => false,
                Target::Revision(revision) => revision > last.to.revision,
                Target::Time(unix_ms) => unix_ms > last.to.unix_ms,
            });
            let hint = if is_newer { "\nIf the backup is running, try again after its next flush." } else { "" };
            Error::Refused(format!("{location} cannot restore {target}{reasons}. {ranges}{hint}"))
        };
        let range = survey.ranges.iter().rfind(|range| target.is_in(range)).ok_or_else(|| refuse(&survey.damage))?;
        let later = &survey.damage[survey.damage.partition_point(|found| found.sequence <= range.last_sequence)..];
        if target == Target::Latest && !later.is_empty() {
            return Err(refuse(later));
        }
        let mut snapshots = range.snapshots.clone();
        snapshots.retain(|snapshot| target.is_at_or_after(snapshot.mark()));
        snapshots.reverse();
        let (revision, unix_ms) = match target {
            Target::Latest => (range.to.revision, Some(range.to.unix_ms)),
            Target::Revision(revision) => (revision, None),
            Target::Time(unix_ms) => {
                let mark = self.last_mark(snapshots[0], range.last_sequence, unix_ms).await?;
                (mark.revision, Some(mark.unix_ms))
            }
        };
        // Two processes may have taken snapshots at once, whose revisions are not in the order of their names.
        snapshots.retain(|snapshot| snapshot.revision <= revision);
        let Range { last_sequence, cluster_id, history_id, .. } = *range;
        Ok(Plan { snapshots, revision, unix_ms, last_sequence, cluster_id, history_id })
    }

    /// The newest state that is known to have been reached by a time, from a snapshot of before that time on.
    async fn last_mark(&self, snapshot: SnapshotName, last_sequence: u64, unix_ms: u64) -> Result<Mark, Error> {
        if snapshot.sequence == last_sequence || snapshot.unix_ms == unix_ms {
            return Ok(snapshot.mark());
        }
        let is_reached = |segment: &Segment| Target::Time(unix_ms).is_reached_by(segment);
        let sequence = self.first_segment_where(snapshot.sequence + 1..=last_sequence, is_reached).await?;
        let marks = self.segment(sequence).await?.segment.marks;
        let (earlier, later) = marks.split_at(marks.partition_point(|mark| mark.unix_ms <= unix_ms));
        let earlier = earlier.iter().copied().chain([snapshot.mark()]);
        let last = earlier.max_by_key(|mark| (mark.revision, mark.unix_ms)).expect("one was added");
        match later.first() {
            Some(next) if next.revision > last.revision && unix_ms.saturating_sub(last.unix_ms) > MARK_AGE_MS_MAX => {
                Err(Error::Refused(format!(
                    "{} cannot restore {}: the backup recorded no times between {} (revision {}) and {} (revision {}), \
                     because it was not running or could not reach the cluster. Specify one of those times, or a \
                     revision between them",
                    self.location(),
                    Target::Time(unix_ms),
                    time::format(last.unix_ms),
                    last.revision,
                    time::format(next.unix_ms),
                    next.revision
                )))
            }
            _ => Ok(last),
        }
    }

    /// A binary search for the first segment with a property that all later ones have too, or else the last segment.
    /// A damaged one counts as having it, so it is returned only if it hides the result.
    ///
    /// # Errors
    /// The store failed.
    pub async fn first_segment_where(
        &self,
        segments: RangeInclusive<u64>,
        has_property: impl Fn(&Segment) -> bool,
    ) -> Result<u64, Error> {
        let (mut low, mut high) = segments.into_inner();
        while low < high {
            let middle = low.midpoint(high);
            match self.segment(middle).await {
                Ok(stored) if !has_property(&stored.segment) => low = middle + 1,
                Ok(_) | Err(Error::Damaged(_)) => high = middle,
                Err(error) => return Err(error),
            }
        }
        Ok(low)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::catalog::segment_name;
    use crate::{Location, Stored};

    /// Segments 1 to 6 and, after a gap, 7 to 9. Segment N ends at revision 10 N, with a mark at time 100 N.
    async fn archive(root: &Path) -> Archive {
        let archive = Archive::open(Location::Directory(root.into())).unwrap();
        let mut next = Segment::default();
        for sequence in 1..=9 {
            let mark = Mark { unix_ms: 100 * sequence, revision: 10 * sequence as i64 };
            if [1, 7].contains(&sequence) {
                next = Segment { sequence, chain: sequence, after: mark.revision, ..Segment::default() };
            }
            next.through = mark.revision;
            next.marks.push(mark);
            let encoded = next.encode_object().unwrap();
            assert_eq!(archive.create_segment(sequence, &encoded).await, Ok(true));
            assert_eq!(archive.create_segment(sequence, &encoded).await, Ok(false));
            next = Stored { segment: next, digest: encoded.digest() }.successor();
        }
        for (sequence, unix_ms, revision) in [(1, 150, 15), (4, 450, 45), (7, 750, 75)] {
            let name = SnapshotName { sequence, unix_ms, revision, is_compressed: true };
            archive.upload(name, &root.join(segment_name(1))).await.unwrap();
        }
        archive
    }

    /// The revision of the best snapshot, and that of the state.
    async fn check(archive: &Archive, target: Target) -> Result<(i64, i64), String> {
        let plan = archive.plan(&archive.survey().await.unwrap(), target).await;
        plan.map(|plan| (plan.snapshots[0].revision, plan.revision)).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_target_gets_the_last_state_at_or_before_it_unless_it_is_outside_the_ranges() {
        let root = tempfile::tempdir().unwrap();
        let archive = archive(root.path()).await;
        for (target, expected) in [
            (Target::Latest, (75, 90)),
            (Target::Revision(15), (15, 15)),
            (Target::Revision(44), (15, 44)),
            (Target::Revision(60), (45, 60)),
            (Target::Time(199), (15, 15)),
            (Target::Time(200), (15, 20)),
            (Target::Time(449), (15, 40)),
            (Target::Time(450), (45, 45)),
            (Target::Time(900), (75, 90)),
        ] {
            assert_eq!(check(&archive, target).await, Ok(expected), "{target}");
        }
        let outside = [14, 61, 74, 91].map(Target::Revision).into_iter().chain([149, 601, 749, 901].map(Target::Time));
        for target in outside {
            let error = check(&archive, target).await.unwrap_err();
            assert!(error.contains("revisions 15 to 60") && error.contains("revisions 75 to 90"), "{error}");
        }
    }

    #[tokio::test]
    async fn a_time_long_after_the_last_mark_is_refused_if_the_revision_has_changed_since() {
        let root = tempfile::tempdir().unwrap();
        let archive = archive(root.path()).await;
        let mut next = archive.segment(9).await.unwrap().successor();
        next.through = 95;
        next.marks.extend([Mark { unix_ms: 20_000, revision: 90 }, Mark { unix_ms: 40_000, revision: 95 }]);
        assert_eq!(archive.create_segment(10, &next.encode_object().unwrap()).await, Ok(true));
        for (unix_ms, revision) in [(19_000, 90), (20_000 + MARK_AGE_MS_MAX, 90), (40_000, 95)] {
            assert_eq!(check(&archive, Target::Time(unix_ms)).await, Ok((75, revision)), "{unix_ms}");
        }
        let error = check(&archive, Target::Time(20_001 + MARK_AGE_MS_MAX)).await.unwrap_err();
        assert!(error.contains("00:00:20.000Z (revision 90) and 1970-01-01T00:00:40.000Z (revision 95)"), "{error}");
    }

    #[tokio::test]
    async fn damage_is_named_where_it_hides_the_target_and_nowhere_else() {
        for (sequence, is_removed, target, expected) in [
            (9, false, Target::Latest, None),
            (8, true, Target::Latest, None),
            (3, true, Target::Latest, Some((75, 90))),
            (3, true, Target::Revision(21), None),
            (3, true, Target::Revision(20), Some((15, 20))),
            (4, true, Target::Revision(60), Some((45, 60))),
            (3, false, Target::Time(250), None),
            (4, false, Target::Time(250), Some((15, 20))),
        ] {
            let root = tempfile::tempdir().unwrap();
            let (archive, path) = (archive(root.path()).await, root.path().join(segment_name(sequence)));
            if is_removed { std::fs::remove_file(path) } else { std::fs::write(path, "damaged") }.unwrap();
            match check(&archive, target).await {
                Err(error) => assert!(expected.is_none() && error.contains(&segment_name(sequence)), "{error}"),
                Ok(found) => assert_eq!(Some(found), expected, "{target} without segment {sequence}"),
            }
        }
    }

    #[tokio::test]
    async fn a_snapshot_that_is_ahead_of_the_segments_is_restorable_alone() {
        let root = tempfile::tempdir().unwrap();
        let archive = archive(root.path()).await;
        let ahead = SnapshotName { sequence: 9, unix_ms: 950, revision: 95, is_compressed: true };
        archive.upload(ahead, &root.path().join(segment_name(1))).await.unwrap();
        assert_eq!(check(&archive, Target::Latest).await, Ok((95, 95)));
        assert!(check(&archive, Target::Revision(93)).await.is_err());
    }
}
