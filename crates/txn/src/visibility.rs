//! What reads and watches may see of a partition that has open transactions.
//!
//! Invariant: a transaction commits at or above its prepare revision, so no write can appear below the lowest such
//! revision, `first_prepared`. The rule ignores keys: it blocks the whole partition.

use base::Revision;
use base::planted::{Defect, planted};

/// Whether the partition may be read at `revision`, once its log is applied up to there.
#[must_use]
pub fn is_readable(first_prepared: Option<Revision>, revision: Revision) -> bool {
    first_prepared.is_none_or(|prepared| prepared > revision) || planted(Defect::ReadPastPrepared)
}

/// The revision up to which a partition at revision `newest` is complete. Watches receive changes up to it.
#[must_use]
pub fn complete_to(first_prepared: Option<Revision>, newest: Revision) -> Revision {
    match first_prepared {
        Some(prepared) if !planted(Defect::WatchPastPrepared) => newest.min(Revision(prepared.0 - 1)),
        _ => newest,
    }
}
