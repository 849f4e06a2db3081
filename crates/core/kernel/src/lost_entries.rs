//! Notices a replica whose log lacks entries that it has acknowledged, as after its disk was reverted to a snapshot.
//!
//! A rejection below a follower's acknowledgement proves nothing to the leader, because messages may be reordered. So
//! the leader reminds the follower, which compares that with its own log.
//!
//! Invariant: within a ballot, a log never loses what it has acknowledged, so no intact replica takes a reminder for a
//! loss. One that does neither votes, acknowledges nor confirms a leader any more. Its host must keep it stopped.

use base::planted::{Defect, planted};
use base::{Ballot, Index};

use crate::replica::Replica;

impl Replica {
    /// Whether this replica is known to have lost entries that it had acknowledged.
    #[must_use]
    pub const fn has_lost_entries(&self) -> bool {
        self.has_lost_entries
    }

    /// The leader of `ballot` has an acknowledgement up to `matched`. A later leader may have truncated those entries.
    pub(crate) fn on_reminder(&mut self, ballot: Ballot, matched: Index) {
        let is_current = ballot >= self.promised || planted(Defect::ReminderOfEarlierLeader);
        if is_current && matched > self.log.last() {
            self.has_lost_entries = true;
            self.become_follower(self.promised, None);
        }
    }
}
