//! The revisions reserved for the revision oracle of a cluster with several partitions: one row in group 0.
//!
//! Invariant: the row holds the highest reservation applied so far, so a member that starts from this state knows it
//! without reading the log. The oracle itself is in `node::revision_oracle`.

use base::{DecodeError, Fault, Revision, codec};
use bytes::Bytes;

use crate::model::outcome::OutcomeResult;
use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;

/// The highest revision that is reserved in `view`; `None` before the first reservation.
///
/// # Errors
/// The store is corrupt.
pub fn reserved_revisions(view: &dyn View) -> Result<Option<Revision>, Fault> {
    let corrupt = |error: DecodeError| Fault::corrupt("row mclock", error.to_string());
    view.get(keys::RESERVED_REVISIONS)?.map(|row| codec::decode(row, "reserved revision").map_err(corrupt)).transpose()
}

/// Applies [`Command::ReserveRevisions`](crate::Command::ReserveRevisions).
pub(crate) fn reserve(staged: &mut Staged, until: Revision) -> Result<OutcomeResult, Fault> {
    if reserved_revisions(staged)? < Some(until) {
        staged.put(Bytes::from_static(keys::RESERVED_REVISIONS), codec::encode(&until));
    }
    Ok(OutcomeResult::ReserveRevisions)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::engine::{Engine as _, MemEngine};

    #[test]
    fn the_row_has_these_bytes_and_only_grows() {
        let mut staged = Staged::new(MemEngine::new().view());
        assert_eq!(reserved_revisions(&staged), Ok(None));
        for until in [300, 7] {
            reserve(&mut staged, Revision(until)).unwrap();
            assert_eq!(staged.get(b"mclock"), Ok(Some(Bytes::from_static(b"\xd8\x04"))));
            assert_eq!(reserved_revisions(&staged), Ok(Some(Revision(300))));
        }
        staged.put(Bytes::from_static(keys::RESERVED_REVISIONS), Bytes::from_static(b"\xd8"));
        assert!(reserved_revisions(&staged).is_err());
    }
}
