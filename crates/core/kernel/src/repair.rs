//! A replica that has lost its state machine but not its log, as after damage to the host's storage engine.
//!
//! Its promises and entries are intact, so it votes and acknowledges like any other replica. It hands out nothing until
//! it has installed a snapshot, which its host requests from the leader.
//!
//! Invariant: such a replica commits nothing as a leader, and accepts no proposal. It campaigns only in place of a
//! candidate that cannot get the entries that it lacks from here, because the group may have no other way to get them.
//! It then leads until a voter has them. If it has also lost its mark, and with it the membership, it first fetches a
//! mark from that candidate.

use base::planted::{Defect, planted};
use base::{Ballot, Index, Instant, ReplicaId};

use crate::entry::{Mark, Position};
use crate::membership::Timeline;
use crate::message::Body;
use crate::policy::History;
use crate::replica::{Replica, RoleState};

impl Mark {
    /// The mark from which `replica` continues without its state: the `last` one that its host can still read, or else
    /// the `base` of its log.
    #[must_use]
    pub fn without_state(last: Option<Self>, replica: ReplicaId, base: Position) -> Self {
        // A replica that was created during the repair must not inherit the mark of its predecessor.
        let is_own = |mark: &Self| mark.membership.contains(replica) && mark.position.index >= base.index.max(Index(1));
        last.filter(is_own).unwrap_or_else(|| Self { position: base, ..Self::default() })
    }
}

impl Replica {
    /// Whether this replica waits for a snapshot, see [`Recovered::lacks_state`](crate::Recovered::lacks_state).
    #[must_use]
    pub const fn lacks_state(&self) -> bool {
        self.lacks_state
    }

    /// The mark after the last entry handed out, unless the state is lost. Such a replica has applied nothing, whatever
    /// its mark says, and no read may be served from it.
    #[must_use]
    pub const fn mark_of_state(&self) -> Option<&Mark> {
        if self.lacks_state { None } else { Some(self.timeline.mark()) }
    }

    /// The follower `from` lacks its state. It gets a snapshot while replication continues.
    pub fn snapshot_requested(&mut self, now: Instant, from: ReplicaId) {
        self.advance(now);
        self.wake_leader();
        let is_sent = self.awaits_snapshot(from);
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let Some(peer) = leadership.peers.get_mut(from) else { return };
        peer.lacks_state = true;
        if !is_sent {
            self.out.snapshots_to_send.push(from);
        }
    }

    /// The mark that the host must store with a snapshot. If the snapshot ends at a committed entry of this log, it has
    /// the stamp of that entry here. With a higher one, a restart would discard the acknowledged entries after it.
    #[must_use]
    pub fn mark_to_install(&self, mut mark: Mark) -> Mark {
        if let Some(own) = self.log.position(mark.position.index).filter(|own| own.index <= self.commit) {
            mark.position = own;
        }
        mark
    }

    /// Whether the membership was lost with the state. Such a replica cannot campaign.
    pub(crate) fn lacks_membership(&self) -> bool {
        self.lacks_state && self.timeline.mark().membership.nodes.is_empty()
    }

    /// Responds with its own mark, or with that at `base` if that is later: after a restart, this replica may not know
    /// that those entries are committed.
    pub(crate) fn on_fetch_mark(&mut self, from: ReplicaId, ballot: Ballot, base: Position) {
        let mut timeline = self.timeline.clone();
        if self.has_history(base) {
            let later = self.log.iter_from(timeline.mark().position.index.next());
            later.take_while(|entry| entry.index <= base.index).for_each(|entry| _ = timeline.hand_out(entry));
        }
        if timeline.mark().membership.is_sound() {
            self.send(from, ballot, Body::FetchMarkReply { mark: timeline.mark().clone() });
        }
    }

    /// Continues from the mark of another replica, as if it had been salvaged here.
    pub(crate) fn on_fetch_mark_reply(&mut self, mark: Mark) {
        let index = mark.position.index;
        if self.lacks_membership() && !self.installing && self.has_history(mark.position) {
            self.commit = self.commit.max(index);
            self.log.apply_to(index);
            self.timeline = Timeline::new(mark, self.log.iter_from(index.next()));
        }
    }

    /// Whether this log reaches a `committed` position, with the committed entries before it.
    fn has_history(&self, committed: Position) -> bool {
        let own = self.log.stamp(committed.index);
        self.config.protocol.history(own, committed.stamp) == History::Same
            || (planted(Defect::MarkOfOtherHistory) && own.is_some())
    }

    /// Tells the voters that have the whole log to campaign. Those that lack their state ignore this.
    pub(crate) fn pass_on_leadership(&mut self) {
        let last = self.log.last_position();
        let voters = self.timeline.effective().all_voters();
        let successors: Vec<_> = voters.filter(|voter| self.matched(*voter) == Some(last.index)).collect();
        for to in successors {
            self.send(to, self.promised, Body::TimeoutNow { last });
        }
    }
}
