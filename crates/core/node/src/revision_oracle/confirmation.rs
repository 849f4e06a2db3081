//! Requests that only a confirmed leader may serve.
//!
//! Invariant: a request is served only after a leadership confirmation that started *after* the request arrived. One
//! confirmation serves all requests that wait when it starts, and at most one is in progress.

use base::planted::{Defect, planted};
use kernel::ReadId;

/// The requests of one kind on one leader.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Confirmations<Q> {
    arrived: Vec<Q>,
    requested: Option<(ReadId, Vec<Q>)>,
}

impl<Q> Default for Confirmations<Q> {
    fn default() -> Self {
        Self { arrived: Vec::new(), requested: None }
    }
}

impl<Q> Confirmations<Q> {
    pub(super) fn arrive(&mut self, request: Q) {
        match &mut self.requested {
            Some((_, requests)) if planted(Defect::SettleOldProof) => requests.push(request),
            _ => self.arrived.push(request),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requested.is_none() && self.arrived.is_empty()
    }

    /// Whether a confirmation should be requested.
    pub(super) fn is_due(&self) -> bool {
        self.requested.is_none() && !self.arrived.is_empty()
    }

    /// A confirmation was just requested.
    pub(super) fn on_requested(&mut self, id: ReadId) {
        assert!(self.requested.is_none(), "two oracle confirmations are in progress");
        self.requested = Some((id, std::mem::take(&mut self.arrived)));
    }

    /// Takes the result of a confirmation, and returns the requests that may be served. If it failed, this node has
    /// lost leadership: the requests are dropped, and their senders resend them.
    pub(super) fn confirmed(&mut self, id: ReadId, is_leader: bool) -> Vec<Q> {
        let requests =
            self.requested.take_if(|(requested, _)| *requested == id).map_or_default(|(_, requests)| requests);
        if is_leader { requests } else { Vec::new() }
    }
}
