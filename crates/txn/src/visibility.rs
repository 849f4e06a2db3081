//! What reads and watches may see of a partition while transactions are open there.
//!
//! Invariant: a transaction commits at or above the revision at which it prepared. So below the lowest such revision,
//! `first_prepared`, nothing will appear any more. The rule knows no keys: it holds up the whole partition.

use base::Revision;
use base::planted::{Defect, planted};

/// Whether the partition may be read at `revision`, once its log is applied up to there.
#[must_use]
pub fn is_readable(first_prepared: Option<Revision>, revision: Revision) -> bool {
    first_prepared.is_none_or(|prepared| prepared > revision) || planted(Defect::ReadPastPrepared)
}

/// How far a partition is complete whose highest revision is `newest`. Watches get its changes up to there.
#[must_use]
pub fn complete_to(first_prepared: Option<Revision>, newest: Revision) -> Revision {
    match first_prepared {
        Some(prepared) if !planted(Defect::WatchPastPrepared) => newest.min(Revision(prepared.0 - 1)),
        _ => newest,
    }
}
