//! Quiescence: an idle group stops its heartbeats and election timers, and its host detects failures instead.
//!
//! ```text
//!  leader: take_idle_followers ──offer──► follower: quiesce ──answer──► leader: follower_quiesced
//! ```
//!
//! The offer replaces a heartbeat, and is repeated like one until every follower has responded or is known to be down.
//! A message or a request wakes a replica. So does its host, when it loses or regains contact with another node.
//!
//! Invariant: only timers change here, and safety depends on no timer. A quiesced leader still needs a quorum before it
//! commits or reads.

use base::{Ballot, Index, Instant, NodeId, ReplicaId};

use crate::progress::{Mode, Progress};
use crate::quorum::has_quorum;
use crate::replica::{Replica, RoleState};

impl Replica {
    /// Whether the timers of this replica are stopped.
    #[must_use]
    pub const fn is_quiesced(&self) -> bool {
        self.is_quiesced
    }

    /// Cancels the heartbeats that are due to fully caught-up followers, and returns those followers. The host offers
    /// them quiescence at [`Replica::ballot`] and [`Replica::commit_index`].
    pub fn take_idle_followers(&mut self) -> Vec<ReplicaId> {
        let (is_idle, commit) = (self.is_idle_leader(), self.commit);
        let RoleState::Leader(leadership) = &mut self.role else { return Vec::new() };
        let mut idle = Vec::new();
        for (id, peer) in leadership.peers.iter_mut() {
            peer.is_quiesced = false;
            if is_idle && has_everything(peer, commit) && std::mem::take(&mut peer.heartbeat_due) {
                idle.push(id);
            }
        }
        idle
    }

    /// Takes the offer of the leader of `ballot`. False if this replica needs a heartbeat instead.
    pub fn quiesce(&mut self, now: Instant, ballot: Ballot, commit: Index) -> bool {
        self.advance(now);
        let accepts = matches!(self.role, RoleState::Follower)
            && self.leader.is_some()
            && self.promised == ballot
            && self.durable.promised() == ballot
            && self.removed.is_none()
            && !self.needs_repair()
            // The message with the commit index may have been lost, or the offer may be late.
            && self.commit == commit
            && self.log.last() == commit;
        self.is_quiesced |= accepts;
        accepts
    }

    /// The follower on `node` has accepted an offer.
    pub fn follower_quiesced(&mut self, now: Instant, node: NodeId, ballot: Ballot, commit: Index) {
        self.advance(now);
        let (now, is_led, is_current) = (self.now, self.promised == ballot, self.commit == commit);
        if let Some(peer) = self.peer_on(node).filter(|_| is_led) {
            peer.last_contact = now;
            peer.is_quiesced |= is_current;
        }
    }

    /// The follower on `node` runs its election timer: it gets a heartbeat now.
    pub fn follower_awake(&mut self, now: Instant, node: NodeId) {
        self.advance(now);
        self.wake_leader();
        if let Some(peer) = self.peer_on(node) {
            (peer.is_quiesced, peer.heartbeat_due) = (false, true);
        }
    }

    /// Quiesces a leader if a quorum has, and all other followers are down. The host wakes it when one of them returns.
    pub fn maybe_quiesce_leader(&mut self, is_down: impl Fn(NodeId) -> bool) {
        let RoleState::Leader(leadership) = &self.role else { return };
        let is_quiesced = |peer: &Progress| peer.is_quiesced && has_everything(peer, self.commit);
        let is_missing = |id, peer: &Progress| {
            self.now.since(peer.last_contact) >= self.config.election_timeout && self.node_of(id).is_some_and(&is_down)
        };
        let agrees = |id| id == self.id() || leadership.peers.get(id).is_some_and(is_quiesced);
        self.is_quiesced |= self.is_idle_leader()
            && leadership.peers.iter().all(|(id, peer)| is_quiesced(peer) || is_missing(id, peer))
            && has_quorum(self.timeline.effective(), agrees);
    }

    /// Restarts the timers of a quiesced replica, as if each node had sent its last heartbeat or response at
    /// `last_contact`.
    pub fn wake(&mut self, now: Instant, last_contact: impl Fn(NodeId) -> Instant) {
        if !std::mem::take(&mut self.is_quiesced) {
            return;
        }
        self.advance(now);
        let next_heartbeat = self.next_heartbeat();
        let RoleState::Leader(leadership) = &mut self.role else {
            let last_contact = last_contact(self.promised.node);
            self.last_contact = Some(last_contact);
            return self.start_election_timer(last_contact);
        };
        leadership.heartbeat_at = next_heartbeat;
        for (id, peer) in leadership.peers.iter_mut() {
            if std::mem::take(&mut peer.is_quiesced)
                && let Some(node) = self.timeline.effective().nodes.get(&id)
            {
                peer.last_contact = peer.last_contact.max(last_contact(*node));
            }
        }
    }

    /// Wakes a leader that has work. Its quiesced followers are alive, or the host would have woken it.
    #[inline]
    pub(crate) fn wake_leader(&mut self) {
        if self.is_quiesced && self.is_leader() {
            let now = self.now;
            self.wake(now, |_| now);
        }
    }

    /// Whether this replica leads, and waits for no follower, disk or successor.
    fn is_idle_leader(&self) -> bool {
        let RoleState::Leader(leadership) = &self.role else { return false };
        self.commit == self.log.last()
            && !self.is_writing()
            && !self.timeline.effective().is_joint()
            && leadership.transfer.is_none()
            && !leadership.reads.are_under_way()
            && !self.has_startable_reads()
            && leadership.preferred <= self.config.leader_priority
    }

    fn peer_on(&mut self, node: NodeId) -> Option<&mut Progress> {
        let (id, _) = self.timeline.all().flat_map(|members| &members.nodes).filter(|(_, at)| **at == node).last()?;
        let RoleState::Leader(leadership) = &mut self.role else { return None };
        leadership.peers.get_mut(*id)
    }
}

fn has_everything(peer: &Progress, commit: Index) -> bool {
    peer.mode == Mode::Replicate
        && peer.matched == commit
        && peer.commit_sent.max(peer.conditional_sent) == commit
        && !peer.confirm_due
        && !peer.needs_repair
}
