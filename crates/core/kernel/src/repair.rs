//! A replica whose state machine is damaged or lost, but whose log is intact. It votes and acknowledges like any other
//! replica, and its host requests a snapshot from the leader.
//!
//! A *damaged* replica keeps applying while the snapshot is in transit, and usually overtakes it. Its host then applies
//! the entries in between to the snapshot before it replaces the state, so the state never moves backwards.
//!
//! A replica that *lacks its state* hands out nothing until it has installed a snapshot. It commits nothing as a
//! leader, and accepts no proposal. It campaigns only in place of a candidate that cannot get the entries that it lacks
//! from here, because the group may have no other way to get them. It then leads until a voter has them. If it has also
//! lost its mark, and with it the membership, it first fetches a mark from that candidate.

use base::planted::{Defect, planted};
use base::{Ballot, Fault, Index, Instant, ReplicaId};
use bytes::Bytes;

use crate::entry::{Entry, EntryKind, Mark, Position};
use crate::membership::Timeline;
use crate::message::Body;
use crate::policy::History;
use crate::replica::{Replica, RoleState};

/// The entries that a damaged replica has handed out beyond the mark of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replay {
    timeline: Timeline,
    /// The entries before this index are read from the host's log.
    cached_from: Index,
    /// The others, which may not be durable yet.
    cached: Vec<Entry>,
}

impl Replay {
    /// The next commands that have an effect, or `None` after the last. `load` reads a prefix of the entries from its
    /// first index to before its second.
    ///
    /// # Errors
    /// That of `load`, or [`Fault::Refused`] if the log no longer has the entries.
    pub fn next_commands(
        &mut self,
        load: impl FnOnce(Index, Index) -> Result<Vec<Entry>, Fault>,
    ) -> Result<Option<Vec<Bytes>>, Fault> {
        let next = self.timeline.mark().position.index.next();
        let is_on_disk = next < self.cached_from;
        let entries = if is_on_disk { load(next, self.cached_from)? } else { std::mem::take(&mut self.cached) };
        if entries.is_empty() && !is_on_disk {
            return Ok(None);
        }
        if entries.is_empty() || !(next.0..).zip(&entries).all(|(index, entry)| entry.index.0 == index) {
            return Err(Fault::Refused(format!("the log no longer has entry {next}, which follows the snapshot")));
        }
        let mut commands = Vec::new();
        for entry in entries {
            if self.timeline.hand_out(&entry) && entry.kind == EntryKind::Command {
                commands.push(entry.payload);
            }
        }
        Ok(Some(commands))
    }
}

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

    /// Whether the state machine has lost rows, but can still be used.
    #[must_use]
    pub const fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    /// Whether this replica needs a snapshot although its log is complete.
    #[must_use]
    pub const fn needs_repair(&self) -> bool {
        self.lacks_state || self.is_damaged
    }

    /// The host has found that the state machine has lost rows, or that it has them again.
    pub fn set_damaged(&mut self, is_damaged: bool) {
        self.lacks_state |= is_damaged && planted(Defect::GivesUpBeforeFetching);
        self.is_damaged = is_damaged && !self.lacks_state;
    }

    /// Whether a snapshot at `index` repairs this replica. A leader does not reload the state on which it decides.
    pub(crate) fn is_repaired_by(&self, index: Index) -> bool {
        if self.lacks_state {
            return index >= self.timeline.mark().position.index;
        }
        self.is_damaged && !self.is_leader() && index >= self.log.base().index
    }

    /// What the host must apply to a [wanted](Self::wants_snapshot) snapshot that ends before the entries handed out
    /// do. It then stores the result with [`Self::mark`].
    #[must_use]
    pub fn replay_after(&self, snapshot: &Mark) -> Option<Replay> {
        let handed = self.timeline.mark().position.index;
        (snapshot.position.index < handed).then(|| {
            let cached_from = self.log.cached_from().max(snapshot.position.index.next());
            let cached = self.log.iter_from(cached_from).take_while(|entry| entry.index <= handed).cloned().collect();
            Replay { timeline: Timeline::new(snapshot.clone(), std::iter::empty()), cached_from, cached }
        })
    }

    /// The mark after the last entry handed out, unless the state is lost. Such a replica has applied nothing, whatever
    /// its mark says, and no read may be served from it.
    #[must_use]
    pub const fn mark_of_state(&self) -> Option<&Mark> {
        if self.lacks_state { None } else { Some(self.timeline.mark()) }
    }

    /// The follower `from` needs a repair. It gets a snapshot while replication continues.
    pub fn snapshot_requested(&mut self, now: Instant, from: ReplicaId) {
        self.advance(now);
        self.wake_leader();
        let is_sent = self.awaits_snapshot(from);
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let Some(peer) = leadership.peers.get_mut(from) else { return };
        peer.needs_repair = true;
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
