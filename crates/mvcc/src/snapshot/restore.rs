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

/// The value of a row in the new cluster, or `None` if the row is dropped: the old cluster's log position, members,
/// alarms, partition rules, reserved revisions, topology, origin, import, splits, fence and token secret. `bump` is
/// added to the revision.
pub fn restored(row_key: &Bytes, row: Bytes, bump: i64) -> Result<Option<Bytes>, Fault> {
    if is_dropped_on_restore(row_key) {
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
