//! Whether group 0 has executed anything since its cluster was founded or restored.
//!
//! Invariant: a log counts as unused only if this replica has seen every entry of it. A member whose directory is empty
//! learns of the earlier use from the log or the snapshot that it needs before it can lead.

use base::{GroupId, NodeId};
use kernel::{EntryKind, Mark};

/// The number of epoch starts that a replica has committed, for as long as its log has nothing else.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Founding {
    epochs: Option<u64>,
}

impl Founding {
    /// For a replica whose state has this mark, if it has a state.
    pub(super) fn new(group: GroupId, mark: Option<&Mark>) -> Self {
        // Every position but the first has the ballot of a leader.
        let is_first = mark.is_some_and(|mark| mark.position.stamp.node == NodeId(0));
        Self { epochs: (group == GroupId::META && is_first).then_some(0) }
    }

    pub(super) fn on_committed(&mut self, kind: EntryKind) {
        self.epochs = match kind {
            EntryKind::EpochStart => self.epochs.map(|epochs| epochs + 1),
            EntryKind::Command | EntryKind::Config => None,
        };
    }

    /// From now on the log counts as used.
    pub(crate) const fn end(&mut self) {
        self.epochs = None;
    }

    /// Whether the log has only epoch starts.
    pub(crate) const fn is_unused(self) -> bool {
        self.epochs.is_some()
    }

    /// Whether the log has only the epoch start of its first leader.
    pub(crate) fn is_first_epoch(self) -> bool {
        self.epochs == Some(1)
    }
}
