//! A replica without its clock, for a model checker that enumerates all states.
//!
//! A replica compares instants to evaluate a few conditions: whether an election or a heartbeat is due, a transfer has
//! timed out, the leader or a quorum was heard from recently, or the disk has stalled. A checker must explore both
//! outcomes at every step, regardless of *when* they change. [`Replica::assume`] sets every instant in the replica,
//! relative to one constant `now`, so that the conditions have the desired values. Two replicas that differ only in
//! time then become equal. It also erases the election jitter, the numbers of completed batches and the nodes of
//! replicas outside the membership, which only the host reads.
//!
//! Invariant: no safety decision depends on what is erased here. No lease depends on the clock, so whatever a checker
//! assumes could happen in a cluster with sufficiently slow or fast clocks.

use base::{Instant, Prng};

use crate::replica::{Replica, RoleState};

/// What is assumed about the time that has passed since anything happened at a replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Lapse {
    /// None: every replica that was ever heard was heard just now, and nothing is due.
    Nothing,
    /// An election timeout has passed, but no replica has checked its clock yet: a leader may be voted out.
    Silence,
    /// An election timeout: a follower is to campaign, a leader has lost its quorum.
    Election,
    /// A heartbeat is due, and everyone was heard.
    Heartbeat,
    /// A handover takes too long, and everyone was heard.
    Transfer,
}

impl Replica {
    /// Puts the replica at `now` as if `lapse` had passed. `now` must be more than an election timeout.
    pub fn assume(&mut self, now: Instant, lapse: Lapse) {
        let timeout = self.config.election_timeout;
        assert!(now > Instant(0) + timeout, "{now:?} is not later than the timeout {timeout:?}");
        let has_contact = matches!(lapse, Lapse::Nothing | Lapse::Heartbeat | Lapse::Transfer);
        let last_contact = if has_contact { now } else { now - timeout };
        let due = |is_due: bool| if is_due { now } else { now + timeout };
        self.now = now;
        self.random = Prng::new(0);
        self.contacts.clear();
        self.last_contact = self.last_contact.map(|_| last_contact);
        self.election_deadline = due(lapse == Lapse::Election);
        self.durable.assume_just_issued(now);
        self.forwards.assume_deadline(due(lapse == Lapse::Election));
        if let RoleState::Leader(leadership) = &mut self.role {
            leadership.heartbeat_at = due(matches!(lapse, Lapse::Election | Lapse::Heartbeat));
            leadership.prefer_at = now + timeout;
            if let Some(transfer) = &mut leadership.transfer {
                transfer.deadline = due(matches!(lapse, Lapse::Election | Lapse::Transfer));
            }
            for (_, peer) in leadership.peers.iter_mut() {
                peer.last_contact = last_contact;
            }
        }
    }
}
