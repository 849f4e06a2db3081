//! Adapts the rows of a snapshot for a new cluster, and selects the rows that belong to a range of keys.
//!
//! Invariant: the new cluster's revision exceeds the snapshot's by a margin that covers what the old cluster wrote
//! afterwards, and everything below it is compacted. A client that uses a revision of the old cluster therefore gets a
//! compaction error, and never mistakes an old value for the current one. A standby is the exception: it
//! continues the old cluster, so it keeps the rows as they are, except for those that are dropped.

use base::planted::{Defect, planted};
use base::{Fault, Revision};
use bytes::Bytes;

use crate::model::span::Span;
use crate::model::split::SplitState;
use crate::store::engine::{Batch, View};
use crate::store::keys;
use crate::store::rows;
use crate::store::staged::Staged;
use crate::store::state::State;

/// The default increase of the revision in a restore, a recovery or a forced promotion, as recommended by etcd.
pub const BUMP_REVISION: i64 = 1_000_000_000;

/// The start of 2026, when the clock stands for revision 0.
const CLOCK_START_UNIX_MS: u64 = 1_767_225_600_000;
/// More than a cluster uses, so that its revision stays behind the clock.
const REVISIONS_PER_MS: u64 = 1000;
/// A clock beyond this, in the year 2168, is wrong. Half of the integers that a 64-bit float can represent remain.
const CLOCK_REVISION_MAX: i64 = 1 << 52;
/// How much slower than the clock the first revision rises while the clock is within the margin of a restore.
const MARGIN_SLOWDOWN: i64 = 10;

/// The revision at which a restored, recovered or promoted cluster begins at the time `unix_ms`. It is at least
/// `restored`, which includes the margin, and rises with the time, so that two restores of one snapshot differ.
#[must_use]
pub fn first_revision(restored: Revision, unix_ms: u64) -> Revision {
    let clock = unix_ms.saturating_sub(CLOCK_START_UNIX_MS).saturating_mul(REVISIONS_PER_MS);
    let Some(clock) = i64::try_from(clock).ok().filter(|clock| (1..=CLOCK_REVISION_MAX).contains(clock)) else {
        return restored;
    };
    // If the source was itself restored a few minutes ago, the margin is ahead of the clock.
    let elapsed = clock.saturating_sub(restored.0.saturating_sub(BUMP_REVISION)).max(0);
    Revision(clock.max(restored.0.saturating_add(elapsed / MARGIN_SLOWDOWN)))
}

/// The value of a row in the new cluster, or `None` if the row is dropped: the old cluster's log position, members,
/// alarms, partition rules, reserved revisions, topology, origin, import, splits, fence and token secret, and the
/// history, which is compacted. `bump` is added to the revision.
pub fn restored(row_key: &Bytes, row: Bytes, bump: i64) -> Result<Option<Bytes>, Fault> {
    if matches!(row_key.first(), Some(&(keys::HISTORY | keys::EVENT))) || is_dropped_on_restore(row_key) {
        return Ok(None);
    }
    if row_key != keys::STATE {
        return Ok(Some(row));
    }
    let state = State::read(row)?;
    let bump = if planted(Defect::RestoreWithoutBump) { 0 } else { bump.max(1) };
    let revision = Revision(state.revision.max(state.compacted).0.saturating_add(bump));
    Ok(Some(State { revision, compacted: revision, split: SplitState::Unused, ..state }.encode()))
}

/// Whether a row means nothing in a new cluster, see [`restored`].
#[must_use]
pub fn is_dropped_on_restore(row_key: &[u8]) -> bool {
    let is_left = [keys::MARK, keys::TOKEN_SECRET, keys::RULES, keys::RESERVED_REVISIONS, keys::TOPOLOGY, keys::ORIGIN]
        .contains(&row_key);
    is_left
        || row_key == keys::RETIRED
        || keys::is_operational(row_key)
        || keys::belongs_to_members(row_key)
        || keys::is_import(row_key)
}

/// The state among a snapshot's rows, if this row is it.
pub fn state_in(row_key: &Bytes, row: &Bytes) -> Result<Option<State>, Fault> {
    if row_key == keys::STATE { State::read(row.clone()).map(Some) } else { Ok(None) }
}

/// The rows of a snapshot file: those of `store`, and one that describes the cluster. Its content is the caller's.
#[must_use]
pub fn with_origin(store: Box<dyn View>, origin: Bytes) -> Box<dyn View> {
    Box::new(Staged::with(store, Batch { rows: vec![(Bytes::from_static(keys::ORIGIN), Some(origin))] }))
}

/// Whether this is the row that [`with_origin`] adds.
#[must_use]
pub fn is_origin(row_key: &[u8]) -> bool {
    row_key == keys::ORIGIN
}

/// Whether a row of a snapshot is needed to read the keys of `span` and their history: all rows about them, and those
/// that count keys.
pub fn is_about(span: &Span, row_key: &Bytes, row: &Bytes) -> Result<bool, Fault> {
    Ok(match row_key.first() {
        Some(&keys::CURRENT) => span.contains(&keys::user_key(row_key)),
        Some(&keys::HISTORY) => span.contains(&keys::read_history(row_key)?.key),
        Some(&keys::EVENT) => span.contains(&rows::read_event(row)?.key),
        Some(&keys::BUCKET) => true,
        _ => row_key == keys::STATE,
    })
}

/// Whether a row of a snapshot is needed to load its users and roles.
#[must_use]
pub fn is_about_users(row_key: &[u8]) -> bool {
    row_key == keys::AUTH || matches!(row_key.first(), Some(&(keys::USER | keys::ROLE)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first revision, some time after the start of 2026.
    fn check(restored: i64, elapsed_ms: u64) -> i64 {
        first_revision(Revision(restored), CLOCK_START_UNIX_MS + elapsed_ms).0
    }

    #[test]
    fn the_first_revision_follows_the_clock_and_also_rises_within_the_margin() {
        assert_eq!(check(7 + BUMP_REVISION, 86_400_000), 86_400_000_000);
        // The source was restored after one day, and is restored again and again.
        let restored = 86_400_000_000 + BUMP_REVISION;
        let firsts = [0, 1, 1_000_000, 1_111_111, 1_111_112].map(|later_ms| check(restored, 86_400_000 + later_ms));
        assert_eq!(firsts.map(|first| first - restored), [0, 100, 100_000_000, 111_111_100, 111_112_000]);
    }

    #[test]
    fn a_wrong_clock_neither_lowers_nor_overflows_the_revision() {
        let year_2170 = CLOCK_START_UNIX_MS + 144 * 31_557_600_000;
        for restored in [2, 1 << 50, i64::MAX].map(Revision) {
            for unix_ms in [0, CLOCK_START_UNIX_MS, year_2170, u64::MAX] {
                assert_eq!(first_revision(restored, unix_ms), restored, "at {unix_ms}");
            }
        }
        assert_eq!([check(1 << 50, 1), check(i64::MAX, 1)], [1 << 50, i64::MAX]);
    }

    #[test]
    fn a_restore_bumps_the_revision_compacts_history_and_drops_the_members() {
        let old = State { revision: Revision(7), keys: 3, split: SplitState::Opened, ..State::FRESH };
        let new = restored(&Bytes::from_static(keys::STATE), old.encode(), 1000).unwrap().unwrap();
        let expected = State { revision: Revision(1007), compacted: Revision(1007), keys: 3, ..State::FRESH };
        assert_eq!(State::read(new), Ok(expected));
        let row = Bytes::from_static(b"x");
        for gone in [&b"mmark"[..], b"n\0\0\0\0\0\0\0\x01", b"a\0\0\0\0\0\0\0\x01\x01", b"mtoken", b"mrules"] {
            assert_eq!(restored(&Bytes::copy_from_slice(gone), row.clone(), 1), Ok(None), "{gone:?}");
        }
        assert!(
            is_dropped_on_restore(b"mclock")
                && is_dropped_on_restore(b"mtopology")
                && is_dropped_on_restore(b"morigin")
                && is_dropped_on_restore(b"mcopies")
        );
        for kept in [&b"ckey"[..], b"l\0\0\0\0\0\0\0\x01", b"mlease", b"mauth", b"uroot"] {
            assert_eq!(restored(&Bytes::copy_from_slice(kept), row.clone(), 1), Ok(Some(row.clone())), "{kept:?}");
        }
        assert!(restored(&Bytes::from_static(keys::STATE), row, 1).is_err());
    }
}
