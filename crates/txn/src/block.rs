//! The revisions of a transaction that writes at several consecutive ones, starting at its commit revision.
//!
//! Each prepare has one revision as usual, and any of them may turn out to be the highest. So the prepares that share a
//! request to the revision oracle get consecutive revisions, and unused ones follow the last:
//!
//! ```text
//!  size 4, three prepares:   10 11 12 | 13 14 15     a commit at 12 writes at 12 to 15
//!                            prepares | padding
//! ```
//!
//! Invariant: the block that starts at the revision of any prepare contains no revision of another request.

use base::planted::{Defect, planted};

use crate::transaction::TxnId;

/// A transaction that needs consecutive revisions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Block {
    /// The transaction.
    pub id: TxnId,
    /// The number of revisions at which it writes.
    pub size: u8,
}

impl Block {
    /// The number of revisions to leave unused after the last of its prepares in one request.
    #[must_use]
    pub fn padding(self) -> u8 {
        if planted(Defect::BlockWithoutPadding) { 0 } else { self.size.saturating_sub(1) }
    }
}
