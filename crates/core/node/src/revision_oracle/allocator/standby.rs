//! The oracle of a standby, where the importer chooses the revisions and the current one is the cursor of group 0.
//!
//! Invariant: a request gets a cursor that includes every import step that was complete when it arrived. The cursor
//! comes from the state machine, which may lag behind that of the member that acknowledged the step. So each request
//! waits until the entries that were in the leader's log are applied.

use base::planted::{Defect, planted};
use base::{Index, Revision};

use super::Request;

/// The state of the allocator while the cluster is a standby.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Standby {
    /// The cursor in the state machine of group 0.
    pub(super) cursor: Revision,
    /// The last index of the log of group 0.
    pub(super) appended: Index,
    /// The last index that its state machine has applied.
    pub(super) applied: Index,
    /// Confirmed requests, each with the index that must be applied first.
    pub(super) waiting: Vec<(Index, Request)>,
}

impl Standby {
    /// Takes newly confirmed requests, and returns those that get the cursor now. A request for revisions is dropped;
    /// its sender resends it.
    pub(super) fn take_due(&mut self, confirmed: impl Iterator<Item = Request>) -> Vec<Request> {
        self.waiting.extend(confirmed.map(|request| (self.appended, request)));
        let due = self.waiting.extract_if(.., |(end, _)| *end <= self.applied || planted(Defect::StaleImportCursor));
        let due = due.map(|(_, request)| request);
        let only_reads = |request: &Request| request.count() == 0 && request.names.is_empty();
        due.filter(|request| only_reads(request) || planted(Defect::RevisionsWhileImporting)).collect()
    }
}
