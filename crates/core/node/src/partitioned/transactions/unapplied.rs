//! The steps of transactions that a partition's leader has appended and not yet applied.
//!
//! Invariant: a repeated request adds nothing to the log while its first copy is unapplied. Coordinators resend after a
//! timeout, so a state machine would otherwise get more work the slower it is.

use std::collections::{BTreeSet, VecDeque};

use base::{Index, Instant};
use bytes::Bytes;

use crate::group::Group;

/// Valid for one leadership: the next leader may drop these entries.
#[derive(Debug, Default)]
pub(super) struct Unapplied {
    in_log_order: VecDeque<(Index, Bytes)>,
    payloads: BTreeSet<Bytes>,
}

impl Unapplied {
    /// Proposes `payload` unless it is in the log already. If the kernel refuses it, the coordinator repeats it.
    pub(super) fn propose_once(&mut self, now: Instant, group: &mut Group, payload: Bytes) {
        while let Some((_, applied)) = self.in_log_order.pop_front_if(|(index, _)| *index <= group.applied) {
            self.payloads.remove(&applied);
        }
        if !self.payloads.contains(&payload)
            && let Some(index) = group.propose(now, payload.clone())
        {
            self.in_log_order.push_back((index, payload.clone()));
            self.payloads.insert(payload);
        }
    }
}
