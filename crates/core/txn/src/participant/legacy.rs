//! The rules of a leader whose partition may have open records of [`Isolation::Locking`](crate::Isolation::Locking).
//!
//! Earlier releases have written them, and no leader of this one adds any. Recovery ends them. Until then, the state
//! machine does not protect their keys, and they may commit at a revision above their own. So the leader
//! - lets a conflicting write wait until their end is *applied*, because an entry that is only appended can be lost
//!   while a later one survives;
//! - ignores ordered prepares, whose revisions they could pass. The coordinators resend those;
//! - appends an end after the revision requests that were in flight when it arrived, because their revisions could be
//!   below the transaction's.
//!
//! Other writes proceed, since another participant of such a transaction may be lost for a long time.
//!
//! Invariant: a partition never has open transactions of both kinds. These rules apply from the start of a participant,
//! and end with its first ordered record, or with an ordered prepare that finds it idle.

use std::ops::{Bound, RangeInclusive};

use base::planted::{Defect, planted};

use super::Participant;
use crate::footprint::Footprint;

impl<W> Participant<W> {
    /// Ends these rules for an ordered prepare, if that is safe. Returns whether they have ended.
    pub(super) fn maybe_leave_legacy(&mut self) -> bool {
        if self.is_idle() || planted(Defect::OrderedBesideLocks) {
            self.is_legacy = false;
        }
        !self.is_legacy
    }

    /// Whether a write of these keys must wait for a locking record.
    pub(super) fn is_locked(&self, footprint: &Footprint) -> bool {
        self.is_legacy && self.keys.conflicts(footprint, Bound::Unbounded).next().is_some()
    }
}

/// Whether an end must wait for one of these revision requests. `awaited` is the last one that it waits for, and is set
/// by the first call.
pub(super) fn delays_end(requests: Option<&RangeInclusive<u64>>, awaited: &mut Option<u64>) -> bool {
    let Some(requests) = requests else { return false };
    let newest = if planted(Defect::EndAfterOldestRequest) { requests.start() } else { requests.end() };
    *awaited.get_or_insert(*newest) >= *requests.start() && !planted(Defect::EndOvertakesRevisions)
}
