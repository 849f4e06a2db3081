//! The bodies of the planted lease defects. They run only when [`base::planted`] enables the defect.

use base::limits::LEASE_BATCH_MAX;
use base::{GroupId, Instant};
use mvcc::LeaseInstance;

use super::{Leases, expiry};
use crate::protocol::{NO_REPLY, PeerMessage};
use crate::turn::Turn;

impl Leases {
    /// `UnconfirmedExpiry`: takes a batch of expired leases without confirming leadership.
    pub(crate) fn take_unconfirmed(&mut self, now: Instant) -> Option<Vec<LeaseInstance>> {
        Some(self.timers.take_due(now, LEASE_BATCH_MAX)).filter(|expired| !expired.is_empty())
    }

    /// `StaleExpiry`: the timers keep running after leadership is lost, and expiries are forwarded to the new leader.
    pub(crate) fn expire_as_former_leader(&mut self, turn: &mut Turn) {
        self.tick(turn.now);
        if let Some(leader) = turn.groups.get(GroupId::META).and_then(|meta| meta.remote_leader(turn.config.id))
            && let Some(expired) = self.take_unconfirmed(turn.now)
        {
            turn.send(leader, PeerMessage::Forward { id: NO_REPLY, group: GroupId::META, payload: expiry(&expired) });
        }
    }
}
