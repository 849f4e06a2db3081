//! Questions that only a confirmed leader may answer.
//!
//! Invariant: a question is answered only after a quorum has confirmed the leader on being asked *after* the question
//! came. One confirmation serves all questions that wait when it is asked for; at most one is under way.

use base::planted::{Defect, planted};
use kernel::ReadId;

/// The questions of one kind at one leader.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Confirmations<Q> {
    arrived: Vec<Q>,
    asked: Option<(ReadId, Vec<Q>)>,
}

impl<Q> Default for Confirmations<Q> {
    fn default() -> Self {
        Self { arrived: Vec::new(), asked: None }
    }
}

impl<Q> Confirmations<Q> {
    pub(super) fn arrive(&mut self, request: Q) {
        match &mut self.asked {
            Some((_, requests)) if planted(Defect::SettleOldProof) => requests.push(request),
            _ => self.arrived.push(request),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.asked.is_none() && self.arrived.is_empty()
    }

    /// Whether a confirmation is to be asked for.
    pub(super) fn is_due(&self) -> bool {
        self.asked.is_none() && !self.arrived.is_empty()
    }

    /// A confirmation is asked for, now.
    pub(super) fn ask(&mut self, id: ReadId) {
        assert!(self.asked.is_none(), "two confirmations under way");
        self.asked = Some((id, std::mem::take(&mut self.arrived)));
    }

    /// The word about a confirmation: the questions that may be answered. Those of a failed one are dropped, since this
    /// node leads no more: whoever asked repeats them.
    pub(super) fn confirmed(&mut self, id: ReadId, is_leader: bool) -> Vec<Q> {
        let requests = self.asked.take_if(|(asked, _)| *asked == id).map_or_else(Vec::new, |(_, requests)| requests);
        if is_leader { requests } else { Vec::new() }
    }
}
