//! The names of periodic snapshots, and which of them form the *series* that `--keep` limits. See decision 0071.
//!
//! Invariant: a file is surplus only if every later one continues its history. Removing the surplus never makes an
//! earlier history look like a part of the series.

use std::fmt;
use std::time::Duration;

use base::HistoryId;
use jiff::Timestamp;
use procedures::backup::BUMP_REVISION;

/// Without history IDs, a revision that has risen by this much indicates a restore. It is less than a restore adds,
/// because the restored snapshot may be older than the last one in the directory.
const RESTORE_JUMP_MIN: i64 = BUMP_REVISION / 2;

/// The data that a snapshot is of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    pub(super) cluster: u64,
    /// `None` for etcd, for a cluster that has no history ID yet, and in the names of releases up to 0.6.
    pub(super) history: Option<HistoryId>,
}

/// The parts of a file name. Names sort by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    /// When the save began, in seconds since 1970.
    pub(super) time_s: u64,
    pub(super) revision: i64,
    pub(super) source: Source,
}

/// What becomes of the files in a directory after a new snapshot.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Retention {
    /// The snapshots to remove, oldest first.
    pub(super) surplus: Vec<Name>,
    /// The snapshots of other histories, oldest first. They are never removed.
    pub(super) foreign: Vec<Name>,
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = Timestamp::from_second(self.time_s.cast_signed()).unwrap_or(Timestamp::MAX);
        write!(out, "sinew-{}-r{}-{:016x}", time.strftime("%Y%m%dT%H%M%SZ"), self.revision, self.source.cluster)?;
        if let Some(history) = self.source.history {
            write!(out, "-h{history}")?;
        }
        out.write_str(".snap")
    }
}

impl Name {
    /// Parses a file name. Returns `None` unless it is exactly a name that a series produces.
    pub(super) fn read(text: &str) -> Option<Self> {
        let mut parts = text.strip_circumfix("sinew-", ".snap")?.split('-');
        let time_s = u64::try_from(parts.next()?.parse::<Timestamp>().ok()?.as_second()).ok()?;
        let revision = parts.next()?.strip_prefix('r')?.parse().ok()?;
        let cluster = u64::from_str_radix(parts.next()?, 16).ok()?;
        let history = match parts.next() {
            Some(part) => Some(part.strip_prefix('h')?.parse().ok()?),
            None => None,
        };
        let name = Self { time_s, revision, source: Source { cluster, history } };
        (name.to_string() == text).then_some(name)
    }

    /// Whether this snapshot has the history of the one before it, which is of the same cluster ID.
    fn continues(&self, previous: &Self) -> bool {
        let increase = self.revision.saturating_sub(previous.revision);
        match previous.source.history {
            // A disk that was reverted keeps its history ID.
            Some(history) => self.source.history == Some(history) && increase >= 0,
            None => (0..RESTORE_JUMP_MIN).contains(&increase),
        }
    }
}

/// How long to wait for the next snapshot of `source`. `now` is the time since 1970.
pub(super) fn pause(names: &[Name], source: Source, every: Duration, now: Duration) -> Duration {
    let times = names.iter().filter(|name| name.source == source).map(|name| Duration::from_secs(name.time_s));
    // Ignore names from the future, which come from a wrong clock.
    let last = times.filter(|time| *time <= now + every).max();
    last.map_or(Duration::ZERO, |last| (last + every).saturating_sub(now).min(every))
}

/// Decides which snapshots to remove so that `keep` remain in the series that ends with `new`, which is always kept.
/// Those with a later date are kept and not counted: after a clock was wrong, they would take the places of all recent
/// ones.
pub(super) fn retention(mut names: Vec<Name>, new: Name, keep: usize) -> Retention {
    names.retain(|name| *name != new && name.time_s <= new.time_s);
    names.sort_unstable();
    names.push(new);
    let mut foreign: Vec<Name> = names.extract_if(.., |name| name.source.cluster != new.source.cluster).collect();
    let begin = names.array_windows().rposition(|[previous, next]| !next.continues(previous)).map_or(0, |at| at + 1);
    let mut series = names.split_off(begin);
    // If only its revision shows that the series began, its first file is the evidence. Without it, the revision could
    // pass that of the earlier files, which would then count as part of the series.
    let needs_first = names.last().is_some_and(|last| [None, series[0].source.history].contains(&last.source.history));
    series.truncate(series.len().saturating_sub(keep.max(1)));
    foreign.append(&mut names);
    foreign.sort_unstable();
    Retention { surplus: series.into_iter().skip(usize::from(needs_first)).collect(), foreign }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time, the revision, and the history ID or 0.
    type File = (u64, i64, u64);

    fn name((time_s, revision, history): File) -> Name {
        Name { time_s, revision, source: Source { cluster: 0xab, history: HistoryId::new(history) } }
    }

    /// Saves these snapshots one after the other, and expects the times of those that remain, and of the foreign ones.
    #[track_caller]
    fn check(keep: usize, saved: &[File], remaining: &[u64], foreign: &[u64]) {
        let mut directory = Vec::new();
        let mut reported = Vec::new();
        for new in saved.iter().copied().map(name) {
            directory.push(new);
            let decided = retention(directory.clone(), new, keep);
            directory.retain(|name| !decided.surplus.contains(name));
            reported = decided.foreign;
        }
        let times = |names: &[Name]| names.iter().map(|name| name.time_s).collect::<Vec<_>>();
        assert_eq!(times(&directory), remaining);
        assert_eq!(times(&reported), foreign);
    }

    #[test]
    fn names_contain_time_revision_cluster_and_history() {
        for (time_s, history, text) in [
            (0, 0, "sinew-19700101T000000Z-r7-00000000000000ab.snap"),
            (951_782_399, 0, "sinew-20000228T235959Z-r7-00000000000000ab.snap"),
            (951_782_400, 0, "sinew-20000229T000000Z-r7-00000000000000ab.snap"),
            (1_767_225_599, 0xcd, "sinew-20251231T235959Z-r7-00000000000000ab-h00000000000000cd.snap"),
            (4_107_542_400, u64::MAX, "sinew-21000301T000000Z-r7-00000000000000ab-hffffffffffffffff.snap"),
        ] {
            let name = name((time_s, 7, history));
            assert_eq!(name.to_string(), text);
            assert_eq!(Name::read(text), Some(name));
        }
        for day in 0..200_000 {
            let name = name((day * 24 * 60 * 60, 7, day % 2));
            assert_eq!(Name::read(&name.to_string()), Some(name), "{name}");
        }
    }

    #[test]
    fn files_of_others_are_not_part_of_a_series() {
        for text in [
            "backup.snap",
            "sinew-00000000000000ab.part",
            "sinew-20000229T000000Z-r7-00000000000000ab.snap.old",
            "copy-sinew-20000229T000000Z-r7-00000000000000ab.snap",
            "sinew-20000229T000000Z-r07-00000000000000ab.snap",
            "sinew-20000230T000000Z-r7-00000000000000ab.snap",
            "sinew-19691231T235959Z-r7-00000000000000ab.snap",
            "sinew-20000229T000060Z-r7-00000000000000ab.snap",
            "sinew-20001329T000000Z-r7-00000000000000ab.snap",
            "sinew-20000229T000000Z-r7-ab.snap",
            "sinew-20000229T000000Z-r7-00000000000000ab-x.snap",
            "sinew-20000229T000000Z-r7-00000000000000ab-hcd.snap",
            "sinew-20000229T000000Z-r7-00000000000000ab-h0000000000000000.snap",
            "sinew-20000229T000000Z-r7-00000000000000ab-h00000000000000cd-x.snap",
            "sinew-2000022éT000000Z-r7-00000000000000ab.snap",
        ] {
            assert_eq!(Name::read(text), None, "{text}");
        }
    }

    #[test]
    fn the_next_snapshot_is_due_when_the_latest_of_its_history_is_old_enough() {
        let wait_s = |times: &[u64], history| {
            let names: Vec<Name> = times.iter().map(|time_s| name((*time_s, 7, 1))).collect();
            pause(&names, name((0, 0, history)).source, Duration::from_secs(100), Duration::from_secs(1000)).as_secs()
        };
        for (times, expected_s) in [
            (&[][..], 0),
            (&[950], 50),
            (&[800, 950, 700], 50),
            (&[900], 0),
            (&[100], 0),
            // The clock was set back a little, or a lot.
            (&[1010], 100),
            (&[5000], 0),
            (&[5000, 950], 50),
        ] {
            assert_eq!(wait_s(times, 1), expected_s, "{times:?}");
        }
        assert_eq!(wait_s(&[950], 2), 0);
    }

    #[test]
    fn the_oldest_snapshots_are_deleted_but_never_the_new_one() {
        let files = [(1, 7, 1), (2, 7, 1), (3, 8 + BUMP_REVISION, 1)];
        check(3, &files, &[1, 2, 3], &[]);
        check(2, &files, &[2, 3], &[]);
        check(1, &files, &[3], &[]);
        // The clock was set back.
        check(2, &[(8, 1, 1), (9, 2, 1), (1, 3, 1), (2, 4, 1), (3, 5, 1)], &[8, 9, 2, 3], &[]);
    }

    #[test]
    fn the_files_of_another_history_are_kept_whatever_the_revision() {
        check(2, &[(1, 7, 1), (2, 8, 1), (3, 8, 2), (4, 9, 2), (5, 9, 2)], &[1, 2, 4, 5], &[1, 2]);
        // The new cluster gets its ID late.
        check(1, &[(1, 7, 1), (2, 8, 0), (3, 8, 0), (4, 9, 2), (5, 9, 2)], &[1, 5], &[1]);
        // A file without an ID is from before the history in between.
        check(2, &[(1, 7, 0), (2, 8, 1), (3, 9, 2), (4, 9, 2), (5, 9, 2)], &[1, 2, 4, 5], &[1, 2]);
    }

    #[test]
    fn the_files_of_another_cluster_are_kept_and_do_not_interrupt_the_series() {
        let [old, mut other, new] = [(1, 7, 1), (2, 3, 1), (3, 8, 1)].map(name);
        other.source.cluster += 1;
        assert_eq!(retention(vec![new, other, old], new, 1), Retention { surplus: vec![old], foreign: vec![other] });
    }

    #[test]
    fn files_without_an_id_are_replaced_while_the_revision_continues() {
        check(2, &[(1, 7, 0), (2, 7, 0), (3, 900, 0)], &[2, 3], &[]);
        check(2, &[(1, 7, 0), (2, 7, 0), (3, 8, 1), (4, 9, 1)], &[3, 4], &[]);
    }

    #[test]
    fn files_from_before_a_lower_revision_are_kept_even_after_it_has_passed_theirs() {
        for (old, new) in [(0, 0), (0, 1), (1, 1)] {
            let files = [(1, 90, old), (2, 100, old), (3, 1, new), (4, 150, new), (5, 160, new), (6, 170, new)];
            check(2, &files, &[1, 2, 3, 5, 6], &[1, 2]);
        }
    }

    #[test]
    fn files_without_an_id_are_kept_after_the_restore_of_an_older_one() {
        let restored = 10 + BUMP_REVISION;
        for new in [0, 1] {
            let files = [(1, 10, 0), (2, 5000, 0), (3, restored, new), (4, restored, new), (5, restored, new)];
            check(2, &files, &[1, 2, 3, 4, 5], &[1, 2]);
        }
    }
}
