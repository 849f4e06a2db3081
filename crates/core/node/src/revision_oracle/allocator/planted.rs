//! The bodies of the planted allocator defects. They run only when [`base::planted`] enables the defect.

use base::{Ballot, Index};

use super::{Allocator, Windows};

impl Allocator {
    /// `ClockBeforeEpochStart`: a new leader assumes that the committed entries it knows are all there are.
    pub(super) fn windows_before_epoch_start(&self, origin: Ballot) -> Windows {
        let next = self.windows.map_or(Index(1), |windows| windows.last.next());
        Windows { origin, first: next, last: next, inherited: None, reserved: None }
    }

    /// `WindowNotDurable`: an extension is used as soon as it is proposed.
    pub(super) fn extend_before_commit(&mut self, index: Index) {
        if let Some(windows) = &mut self.windows {
            (windows.last, windows.reserved) = (windows.last.max(index), self.proposed);
        }
    }
}
