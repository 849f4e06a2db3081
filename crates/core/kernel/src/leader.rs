//! The leader: proposals, counting acknowledgements, check-quorum, transfer of leadership.
//!
//! Invariant: the commit index advances only over entries that are durable on a quorum of the effective membership. The
//! leader counts itself only as far as its own writes are durable. `replicate.rs` decides what is sent to each
//! follower.

use std::time::Duration;

use base::limits::{ENTRY_BYTES_MAX, UNCOMMITTED_BYTES_MAX};
use base::planted::{Defect, planted};
use base::time::micros;
use base::{Ballot, Index, Instant, NodeId, ReplicaId};
use bytes::Bytes;

use crate::entry::{Entry, EntryKind, Position};
use crate::log::Log;
use crate::membership::epoch_start_payload;
use crate::message::Body;
use crate::peers::Peers;
use crate::policy::LeaderPhase;
use crate::progress::Progress;
use crate::quorum::{has_quorum, may_be_quorum, quorum_index};
use crate::read::ReadRounds;
use crate::ready::{Refusal, Role};
use crate::replica::{Replica, RoleState};

/// A voter that lags by more entries would hold up proposals for too long while it catches up.
const PREFERRED_LAG_MAX: u64 = 1024;
/// Election timeouts between two attempts to hand over to a preferred voter.
const PREFER_TIMEOUTS: u32 = 5;

/// The state that only a leader has.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Leadership {
    /// Index of the leader's first own entry, the epoch start; also the end of the log that the leader was elected
    /// with.
    pub(crate) epoch_start: Index,
    /// The index from which entries are sent to followers whose logs are not known yet.
    pub(crate) resume_from: Index,
    /// Everyone else in any membership that may be in effect.
    pub(crate) peers: Peers,
    /// The sequence number of the last append sent to any follower.
    pub(crate) confirm_seq: u64,
    pub(crate) heartbeat_at: Instant,
    pub(crate) transfer: Option<Transfer>,
    pub(crate) reads: ReadRounds,
    /// Highest leader priority among the voters heard.
    pub(crate) preferred: u8,
    /// The earliest time for the next transfer to a preferred voter.
    pub(crate) prefer_at: Instant,
    /// The last entry that learners get at once. Those after it wait for the next heartbeat.
    pub(crate) urgent: Index,
    /// See [`Replica::commit_at_leader_first`].
    pub(crate) unconditional: Index,
    /// The highest conditional commit that any follower was sent.
    pub(crate) conditional_sent: Index,
    /// The commit index at the last heartbeat. A follower that has not acknowledged it may have a slow disk, so it does
    /// not depend on conditional commits.
    pub(crate) commit_at_heartbeat: Index,
}

/// A transfer of leadership in progress. Meanwhile proposals are refused, not queued.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Transfer {
    pub(crate) to: ReplicaId,
    pub(crate) deadline: Instant,
    pub(crate) is_notified: bool,
}

impl Leadership {
    pub(crate) fn next_deadline(&self) -> Instant {
        self.transfer.as_ref().map_or(self.heartbeat_at, |transfer| self.heartbeat_at.min(transfer.deadline))
    }
}

/// A received [`Body::AppendReply`].
pub(crate) struct Reply {
    pub(crate) from: ReplicaId,
    pub(crate) ballot: Ballot,
    pub(crate) ok: bool,
    pub(crate) matched: Index,
    pub(crate) hint: Position,
    pub(crate) promised: Ballot,
    pub(crate) confirm_seq: u64,
    pub(crate) priority: u8,
}

impl Replica {
    /// Proposes a command, and returns the index and origin of its entry. The command took effect if the entry with
    /// that index *and origin* is committed and effective. It certainly did not if another entry is committed there.
    pub fn propose(&mut self, now: Instant, payload: Bytes) -> Result<(Index, Ballot), Refusal> {
        self.advance(now);
        let RoleState::Leader(leadership) = &self.role else { return Err(self.not_leader()) };
        let phase = if self.commit < leadership.epoch_start { LeaderPhase::Syncing } else { LeaderPhase::Active };
        if leadership.transfer.is_some() || self.lacks_state || !self.config.protocol.accepts_proposals(phase) {
            return Err(Refusal::NotReady);
        }
        if payload.len() > ENTRY_BYTES_MAX {
            return Err(Refusal::TooLarge);
        }
        let waiting = self.log.unapplied_bytes();
        if waiting > 0 && waiting + payload.len() > UNCOMMITTED_BYTES_MAX {
            return Err(Refusal::Overloaded);
        }
        Ok((self.append_own(EntryKind::Command, payload), self.promised))
    }

    /// Like [`Self::propose`], for a command that learners need not get before the next heartbeat. They count in no
    /// quorum, so that delays nothing but their own state machines. A learner gets it earlier with any later command,
    /// with a read index, or after [`Self::expedite`].
    pub fn propose_deferred(&mut self, now: Instant, payload: Bytes) -> Result<(Index, Ballot), Refusal> {
        let RoleState::Leader(leadership) = &self.role else { return Err(self.not_leader()) };
        let (urgent, position) = (leadership.urgent, self.propose(now, payload));
        if let RoleState::Leader(leadership) = &mut self.role {
            leadership.urgent = urgent;
        }
        position
    }

    /// The replica on `node` waits for the entries up to `index`, so it gets them and their commit at once.
    pub fn expedite(&mut self, node: NodeId, index: Index) {
        let membership = self.timeline.effective();
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let learner = membership.learners.iter().find(|learner| membership.nodes.get(learner) == Some(&node));
        if let Some(peer) = learner.and_then(|learner| leadership.peers.get_mut(*learner)) {
            peer.awaited = peer.awaited.max(index);
        }
    }

    /// Adds an own entry to the log. It goes to disk and followers with all others of the turn: see [`Self::seal`].
    pub(crate) fn append_own(&mut self, kind: EntryKind, payload: Bytes) -> Index {
        self.wake_leader();
        let index = self.log.last().next();
        let entry = Entry { index, stamp: self.promised, origin: self.promised, kind, payload };
        let changed = self.timeline.append(&entry);
        self.log.push(entry);
        if let RoleState::Leader(leadership) = &mut self.role {
            leadership.urgent = index;
        }
        if changed {
            self.sync_peers();
        }
        index
    }

    /// Leads the promised ballot. The first own entry is the epoch start: committing it commits everything before it,
    /// and until it is applied this leader serves no read and changes no membership.
    pub(crate) fn become_leader(&mut self, resume_from: Index) {
        assert!(self.promised.node == self.node(), "{} cannot lead {}", self.node(), self.promised);
        let epoch_start = self.log.last().next();
        self.leader = Some(self.id());
        self.last_contact = None;
        self.role = RoleState::Leader(Box::new(Leadership {
            epoch_start,
            resume_from,
            peers: Peers::default(),
            confirm_seq: 0,
            heartbeat_at: self.next_heartbeat(),
            transfer: None,
            reads: ReadRounds::default(),
            preferred: self.config.leader_priority,
            prefer_at: self.now + self.config.election_timeout,
            urgent: epoch_start,
            unconditional: Index(0),
            conditional_sent: Index(0),
            commit_at_heartbeat: Index(0),
        }));
        let payload = epoch_start_payload(epoch_start, self.timeline.effective());
        self.append_own(EntryKind::EpochStart, payload);
        self.sync_peers();
    }

    /// Steps down, keeping the ballot.
    pub(crate) fn step_down(&mut self) {
        self.become_follower(self.promised, None);
    }

    /// Tracks every replica in any membership that may be in effect. Replicas being removed are tracked until their
    /// removal is handed out, so that they learn of it.
    pub(crate) fn sync_peers(&mut self) {
        let own = self.id();
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let next = leadership.resume_from.max(self.log.base().index.next());
        let (timeline, now) = (&self.timeline, self.now);
        leadership.peers.retain(|peer| timeline.all().any(|membership| membership.contains(peer)));
        for peer in timeline.all().flat_map(|membership| membership.replicas()).filter(|peer| *peer != own) {
            leadership.peers.follow(peer, next, now);
        }
    }

    /// Groups other than 0 align their heartbeats, so that a node with hundreds of them wakes up once for all.
    pub(crate) fn next_heartbeat(&self) -> Instant {
        let interval = self.config.heartbeat_interval;
        let since_last = if self.config.group.0 == 0 { 0 } else { self.now.0 % micros(interval).max(1) };
        self.now + interval - Duration::from_micros(since_last)
    }

    /// Sends heartbeats, and checks quorum contact, the disk and any leadership transfer.
    pub(crate) fn tick_leader(&mut self) {
        let now = self.now;
        let RoleState::Leader(leadership) = &mut self.role else { return };
        if let Some(late) = leadership.transfer.take_if(|transfer| now >= transfer.deadline) {
            // The target did not catch up. If the protocol can elect a lagging replica, let it campaign anyway.
            if !late.is_notified && self.config.protocol.elects_laggards() {
                let last = self.log.last_position();
                self.send(late.to, self.promised, Body::TimeoutNow { last });
            }
        }
        let RoleState::Leader(leadership) = &mut self.role else { return };
        if now < leadership.heartbeat_at {
            return;
        }
        let next = self.next_heartbeat();
        let RoleState::Leader(leadership) = &mut self.role else { return };
        leadership.heartbeat_at = next;
        // A leader whose disk hangs must not keep the others from electing one whose disk writes.
        if self.is_disk_stalled() || !self.has_active_quorum() {
            return self.step_down();
        }
        let RoleState::Leader(leadership) = &mut self.role else { return };
        leadership.commit_at_heartbeat = self.commit;
        for (_, peer) in leadership.peers.iter_mut() {
            peer.heartbeat_due = true;
        }
        if let Some(transfer) = &mut leadership.transfer {
            transfer.is_notified = false;
        }
        if self.lacks_state {
            return self.pass_on_leadership();
        }
        self.maybe_hand_over();
        self.prefer_another();
        // A change of membership may have left the round without anyone to wait for.
        self.complete_reads();
    }

    /// Whether a quorum responded within an election timeout.
    fn has_active_quorum(&self) -> bool {
        let RoleState::Leader(leadership) = &self.role else { return false };
        has_quorum(self.timeline.effective(), |replica| {
            let last_contact = leadership.peers.get(replica).map(|peer| peer.last_contact);
            replica == self.id() || last_contact.is_some_and(|at| self.now.since(at) < self.config.election_timeout)
        })
    }

    /// Whether the nodes that `includes` accepts are a quorum of the membership in effect.
    pub fn is_quorum(&self, includes: impl Fn(NodeId) -> bool) -> bool {
        has_quorum(self.timeline.effective(), |replica| self.node_of(replica).is_some_and(&includes))
    }

    /// When the replica on `node` last responded to this leader. Unlike other messages, a response shows that the link
    /// works in both directions. `None` if this replica does not lead or `node` is not among its followers.
    #[must_use]
    pub fn last_response(&self, node: NodeId) -> Option<Instant> {
        let RoleState::Leader(leadership) = &self.role else { return None };
        let on_node = leadership.peers.iter().filter(|(id, _)| self.node_of(*id) == Some(node));
        on_node.map(|(_, peer)| peer.last_contact).max()
    }

    /// Whether the oldest write in flight is older than an election timeout.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.durable.oldest().is_some_and(|issued| self.now.since(issued) >= self.config.election_timeout)
    }

    /// Handles a response to an append.
    pub(crate) fn on_append_reply(&mut self, reply: &Reply) {
        let learnt = reply.promised > self.promised;
        self.learnt = self.learnt.max(reply.promised);
        let (last, base) = (self.log.last(), self.log.base().index);
        let RoleState::Leader(leadership) = &mut self.role else { return };
        if reply.ballot != self.promised {
            return;
        }
        if learnt {
            return self.on_higher_promise(reply.promised);
        }
        let Some(peer) = leadership.peers.get_mut(reply.from) else { return };
        if reply.ok && reply.matched > last {
            self.suspicious += 1;
            return;
        }
        let acknowledged = peer.matched;
        // A follower that may have lost entries may also have forgotten a vote, so its response confirms nothing.
        let is_doubtful = !reply.ok && reply.hint.index < acknowledged;
        if !is_doubtful {
            peer.last_contact = self.now;
            peer.confirmed = peer.confirmed.max(reply.confirm_seq);
        }
        peer.is_quiesced = false;
        peer.priority = reply.priority;
        if reply.ok {
            if peer.acknowledged(reply.matched, reply.hint.index.min(last), base) {
                if reply.matched > self.commit {
                    self.advance_commit();
                }
                self.maybe_hand_over();
            }
        } else {
            let meeting = meeting_point(&self.log, reply.hint);
            if planted(Defect::MatchOnReject) && peer.acknowledged(meeting, Index(0), base) {
                self.advance_commit();
            } else {
                peer.rejected(meeting, reply.confirm_seq, !self.config.protocol.keeps_stamps());
            }
        }
        if is_doubtful {
            self.send(reply.from, self.promised, Body::Reminder { matched: acknowledged });
        }
        self.complete_reads();
    }

    /// A replica promised a higher ballot and will never follow this one, so the leader must campaign again above it.
    /// It does not compete with its chosen successor: if it is nearer to the voters, it would win each time.
    fn on_higher_promise(&mut self, promised: Ballot) {
        let RoleState::Leader(leadership) = &self.role else { return };
        let successor = leadership.transfer.as_ref().and_then(|transfer| self.node_of(transfer.to));
        self.step_down();
        if successor != Some(promised.node) && self.may_campaign() {
            self.pre_campaign();
        }
    }

    /// Moves the commit index as far as a quorum reaches and the protocol allows.
    pub(crate) fn advance_commit(&mut self) {
        let RoleState::Leader(leadership) = &self.role else { return };
        let (own, persisted) = (self.id(), self.log.persisted());
        let membership = self.timeline.effective();
        let ahead = leadership.peers.iter().filter(|(_, peer)| peer.matched > self.commit).count();
        if self.lacks_state || !may_be_quorum(membership, ahead + usize::from(persisted > self.commit)) {
            return;
        }
        let matched = |replica: ReplicaId| {
            if replica == own || planted(Defect::RemovedCounts) && self.stands_in_for(replica) {
                return persisted;
            }
            leadership.peers.get(replica).map_or(Index(0), |peer| peer.matched)
        };
        let reached = quorum_index(membership, self.commit, matched);
        if reached <= self.commit {
            return;
        }
        let stamp = self.log.stamp(reached).expect("no follower matches beyond the leader's log");
        if self.config.protocol.may_commit(stamp, self.promised) || planted(Defect::CommitOldStamp) {
            self.commit = reached;
        }
    }

    /// Hands leadership to voter `to`: proposals are refused until it leads, or until an election timeout has passed.
    pub fn transfer_leadership(&mut self, now: Instant, to: ReplicaId) -> Result<(), Refusal> {
        if self.role() == Role::LeaderElect {
            return Err(Refusal::NotReady);
        }
        self.resign(now, to)
    }

    /// Like [`Self::transfer_leadership`], also before the epoch start is applied. It is for a leader whose state
    /// machine is stuck.
    pub fn resign(&mut self, now: Instant, to: ReplicaId) -> Result<(), Refusal> {
        self.advance(now);
        self.wake_leader();
        let RoleState::Leader(leadership) = &mut self.role else { return Err(self.not_leader()) };
        if self.commit < leadership.epoch_start || leadership.transfer.as_ref().is_some_and(|t| t.to != to) {
            return Err(Refusal::NotReady);
        }
        if to == self.config.replica || !self.timeline.effective().voters.contains(&to) {
            return Err(Refusal::BadMembership);
        }
        if leadership.peers.get(to).is_some_and(|peer| peer.needs_repair) {
            return Err(Refusal::NotReady);
        }
        if leadership.transfer.is_none() {
            let deadline = self.now + self.config.election_timeout;
            leadership.transfer = Some(Transfer { to, deadline, is_notified: false });
        }
        self.maybe_hand_over();
        Ok(())
    }

    /// Aborts a leadership transfer to `node`, whose process has stopped, as if its deadline had passed. Returns
    /// whether there was one.
    pub fn abort_transfer_to(&mut self, node: NodeId) -> bool {
        let RoleState::Leader(leadership) = &mut self.role else { return false };
        let nodes = &self.timeline.effective().nodes;
        leadership.transfer.take_if(|transfer| nodes.get(&transfer.to) == Some(&node)).is_some()
    }

    /// Starts a leadership transfer if a voter with a higher priority is able to lead.
    fn prefer_another(&mut self) {
        let now = self.now;
        let own = self.config.leader_priority;
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let membership = self.timeline.effective();
        let last_contact = |peer: &Progress| now.since(peer.last_contact) <= 2 * self.config.heartbeat_interval;
        let voters = leadership.peers.iter().filter(|(id, peer)| membership.voters.contains(id) && last_contact(peer));
        let best = voters.max_by_key(|(id, peer)| (peer.priority, std::cmp::Reverse(*id)));
        leadership.preferred = best.map_or(own, |(_, peer)| own.max(peer.priority));
        let Some((to, peer)) = best.filter(|(_, peer)| peer.priority > own && now >= leadership.prefer_at) else {
            return;
        };
        let behind = self.log.last().0 - peer.matched.0;
        let keeps_up = match self.config.protocol.elects_laggards() {
            true => peer.matched.next() >= self.log.cached_from(),
            false => behind <= PREFERRED_LAG_MAX,
        };
        let settled = membership.index <= self.commit && !membership.is_joint();
        if keeps_up && settled {
            leadership.prefer_at = now + PREFER_TIMEOUTS * self.config.election_timeout;
            // This fails while another transfer is in progress, and is retried later.
            let _ = self.transfer_leadership(now, to);
        }
    }

    /// Tells the chosen successor to campaign once it holds the whole log.
    pub(crate) fn maybe_hand_over(&mut self) {
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let Some(transfer) = leadership.transfer.as_mut().filter(|transfer| !transfer.is_notified) else { return };
        let (to, last) = (transfer.to, self.log.last_position());
        if leadership.peers.get(to).is_some_and(|peer| peer.matched == last.index) {
            transfer.is_notified = true;
            self.send(to, self.promised, Body::TimeoutNow { last });
        }
    }
}

/// The last index at which the leader's log may agree with a follower's log that contains `hint`, whose stamp is not
/// above the leader's at the rejected index. Nothing below the log's base can be compared: the result then precedes the
/// base, and the follower needs a snapshot.
fn meeting_point(log: &Log, hint: Position) -> Index {
    let mut index = hint.index.min(log.last());
    while log.stamp(index).is_some_and(|stamp| stamp > hint.stamp) {
        if index == log.base().index {
            return index.prev();
        }
        index = log.before_ballot_of(index);
    }
    index
}
