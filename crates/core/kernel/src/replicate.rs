//! What a leader sends at the end of a turn. Each follower gets the new entries that fit its window, so all proposals
//! of a turn travel in one message. An empty append is sent only if there is information to send but no entry.
//! A learner gets [deferred](Replica::propose_deferred) entries only with its heartbeats.

use base::limits::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX};
use base::planted::{Defect, planted};
use base::{Ballot, Index, ReplicaId};

use crate::conditional_commit::completes_quorum;
use crate::config::Config;
use crate::entries::Entries;
use crate::entry::{Entry, Position};
use crate::leader::Leadership;
use crate::log::Log;
use crate::membership::Membership;
use crate::message::{Body, Message, NO_REPLY};
use crate::progress::{Load, Mode, Progress};
use crate::ready::LoadRequest;
use crate::replica::{Replica, RoleState};

/// Payload bytes asked of the node's log at a time.
const LOAD_BYTES_MAX: usize = 4 * APPEND_BYTES_MAX;

impl Replica {
    /// Sends what is due to every follower.
    pub(crate) fn flush_appends(&mut self) {
        let conditional = self.conditional_commit();
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let membership = self.timeline.effective();
        let commits = Commits {
            membership,
            leader: self.config.replica,
            commit: self.commit,
            conditional,
            expects_proposals: self.expects_proposals,
            at_heartbeat: leadership.commit_at_heartbeat,
        };
        let Leadership { peers, confirm_seq, epoch_start, preferred, urgent, conditional_sent, .. } =
            leadership.as_mut();
        let mut turn = Turn {
            log: &self.log,
            commits,
            sync_index: *epoch_start,
            preferred: *preferred,
            confirm_seq,
            config: &self.config,
            ballot: self.promised,
            messages: &mut self.out.messages,
            loads: &mut self.out.loads,
            snapshots: &mut self.out.snapshots_to_send,
            slice: None,
        };
        for (id, peer) in peers.iter_mut() {
            if !can_wait(membership, id, peer, *urgent, self.commit) {
                turn.serve(id, peer);
                *conditional_sent = peer.conditional_sent.max(*conditional_sent);
            }
        }
        if self.lacks_state {
            self.out.snapshots_to_send.clear();
        }
    }

    /// Whether the next turn has something for a follower.
    pub(crate) fn has_appends(&self) -> bool {
        let RoleState::Leader(leadership) = &self.role else { return false };
        let commits = Commits {
            membership: self.timeline.effective(),
            leader: self.id(),
            commit: self.commit,
            conditional: self.conditional_commit(),
            expects_proposals: self.expects_proposals,
            at_heartbeat: leadership.commit_at_heartbeat,
        };
        leadership.peers.iter().any(|(id, peer)| {
            if can_wait(commits.membership, id, peer, leadership.urgent, self.commit) {
                return false;
            }
            let waits_for_load = peer.load != Load::Idle && peer.loaded.is_empty();
            let behind = peer.next <= self.log.last() && !waits_for_load;
            peer.heartbeat_due || peer.confirm_due || (behind && peer.is_open()) || commits.are_due(id, peer)
        })
    }

    /// Handles entries that the host loaded for follower `to`: consecutive, starting at the requested index. The host
    /// must respond to every request. An empty result means that the load failed; the next heartbeat retries it.
    pub fn loaded(&mut self, now: base::Instant, to: ReplicaId, entries: Vec<Entry>) {
        self.advance(now);
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let Some(peer) = leadership.peers.get_mut(to) else { return };
        let Load::Pending(from) = peer.load else { return };
        peer.load = match entries.first() {
            None => Load::Failed,
            Some(first) if first.index == from => Load::Idle,
            // It was requested in an earlier ballot.
            Some(_) => return,
        };
        let log = &self.log;
        let fits = |(index, entry): (u64, &Entry)| {
            entry.index == Index(index)
                && log.stamp(entry.index) == Some(entry.stamp)
                && log.origin(entry.index) == Some(entry.origin)
        };
        // The log may have changed meanwhile. Entries that do not match are requested again.
        if (peer.next.0..).zip(&entries).all(fits) {
            peer.loaded = entries.into();
        }
    }

    /// Whether this replica leads, and waits for `to` to install a snapshot.
    #[must_use]
    pub fn awaits_snapshot(&self, to: ReplicaId) -> bool {
        let RoleState::Leader(leadership) = &self.role else { return false };
        leadership.peers.get(to).is_some_and(|peer| peer.mode == Mode::Snapshot || peer.needs_repair)
    }

    /// The index up to which `to` has acknowledged the log in this ballot. `None` if this replica does not lead, or has
    /// received no acknowledgement yet.
    #[must_use]
    pub fn matched(&self, to: ReplicaId) -> Option<Index> {
        let RoleState::Leader(leadership) = &self.role else { return None };
        leadership.peers.get(to).map(|peer| peer.matched).filter(|matched| matched.0 > 0)
    }

    /// The snapshot for `to` could not be delivered.
    pub fn snapshot_failed(&mut self, to: ReplicaId) {
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let Some(peer) = leadership.peers.get_mut(to) else { return };
        peer.needs_repair = false;
        if peer.mode == Mode::Snapshot {
            let next = peer.matched.next();
            // Wait for a heartbeat: a follower that cannot take a snapshot now should not be offered one at once.
            peer.restart(Mode::Probe { waiting: true }, next);
        }
    }

    /// A follower installed a snapshot that this leader, or one before it, sent.
    pub(crate) fn on_snapshot_installed(&mut self, from: ReplicaId, ballot: Ballot, position: Position) {
        let (last, base) = (self.log.last(), self.log.base().index);
        if ballot != self.promised || position.index > last {
            return;
        }
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let Some(peer) = leadership.peers.get_mut(from) else { return };
        peer.last_contact = self.now;
        let was_requested = std::mem::take(&mut peer.needs_repair);
        if peer.acknowledged(position.index, Index(0), base) || was_requested {
            if peer.mode == Mode::Snapshot {
                // The log was compacted past the snapshot while it was in flight: this takes another one.
                let next = peer.matched.next();
                peer.restart(Mode::Probe { waiting: false }, next);
            }
            self.advance_commit();
            self.maybe_hand_over();
        }
    }
}

/// Whether a follower is a learner that lacks only deferred entries and their commit, and needs no other message.
fn can_wait(membership: &Membership, id: ReplicaId, peer: &Progress, urgent: Index, commit: Index) -> bool {
    let needed = urgent.max(peer.awaited);
    let has_needed = peer.next > needed && peer.commit_sent >= commit.min(needed);
    let is_due = peer.heartbeat_due || peer.confirm_due;
    has_needed && !is_due && peer.mode == Mode::Replicate && !membership.learners.is_empty() && !membership.is_voter(id)
}

/// What a leader can announce to its followers.
struct Commits<'a> {
    membership: &'a Membership,
    leader: ReplicaId,
    commit: Index,
    conditional: Option<Index>,
    expects_proposals: bool,
    /// See [`Leadership::commit_at_heartbeat`].
    at_heartbeat: Index,
}

impl Commits<'_> {
    /// The conditional commit for a follower that has been sent the entries up to `last`, if there is one. A probe has
    /// none, so that a member of an older release can read it, and learns from the log why it must stop.
    fn conditional(&self, follower: ReplicaId, peer: &Progress, last: Index) -> Option<Index> {
        if peer.mode != Mode::Replicate && !planted(Defect::ConditionalOfOldStamp) {
            return None;
        }
        let index = self.conditional?.min(last);
        (index > self.commit && completes_quorum(self.membership, self.leader, follower)).then_some(index)
    }

    /// Whether a follower needs a message only to learn of commits. That is useless during a probe or a snapshot.
    fn are_due(&self, id: ReplicaId, peer: &Progress) -> bool {
        if peer.mode != Mode::Replicate {
            return false;
        }
        let commits_itself = peer.conditional_sent >= self.commit && peer.matched >= self.at_heartbeat;
        if peer.commit_sent < self.commit && !commits_itself {
            return true;
        }
        !self.expects_proposals
            && self.conditional(id, peer, peer.next.prev()).is_some_and(|index| index > peer.conditional_sent)
    }
}

/// One turn's sending.
struct Turn<'a> {
    log: &'a Log,
    commits: Commits<'a>,
    sync_index: Index,
    preferred: u8,
    confirm_seq: &'a mut u64,
    config: &'a Config,
    ballot: Ballot,
    messages: &'a mut Vec<Message>,
    loads: &'a mut Vec<LoadRequest>,
    snapshots: &'a mut Vec<ReplicaId>,
    slice: Option<Slice>,
}

/// The last slice taken from the log: entries starting at `from`, up to `bytes_max`. They are sent at once.
struct Slice {
    from: Index,
    bytes_max: usize,
    bytes: usize,
    /// The position of the message that holds them.
    message: usize,
}

impl Turn<'_> {
    fn serve(&mut self, id: ReplicaId, peer: &mut Progress) {
        if peer.heartbeat_due && peer.mode == (Mode::Probe { waiting: true }) {
            peer.mode = Mode::Probe { waiting: false };
        }
        if peer.heartbeat_due && (peer.load == Load::Failed || planted(Defect::LoadRepeated)) {
            peer.load = Load::Idle;
        }
        let wants_reply = peer.heartbeat_due || peer.confirm_due;
        let mut said = false;
        while peer.next <= self.log.last() && peer.is_open() {
            if peer.next <= self.log.base().index {
                peer.become_snapshot();
                self.snapshots.extend((!peer.needs_repair).then_some(id));
                break;
            }
            if peer.mode != Mode::Replicate && peer.next < self.log.cached_from() {
                // Nothing is read from the disk for a follower that may be down, or may need other entries.
                let number = self.next_number();
                self.append(id, peer, Entries::default(), 0, number);
                peer.sent(peer.next.prev(), 0, number);
                said = true;
                break;
            }
            let (entries, bytes) = self.next_entries(id, peer);
            if entries.is_empty() {
                break;
            }
            said = true;
            let number = self.next_number();
            self.append(id, peer, entries, bytes, number);
        }
        // Entries wait for the follower's disk before they are acknowledged, an empty append does not: a read must not.
        if peer.confirm_due || (!said && (peer.heartbeat_due || self.commits.are_due(id, peer))) {
            let number = if wants_reply { self.next_number() } else { NO_REPLY };
            self.append(id, peer, Entries::default(), 0, number);
        }
        peer.heartbeat_due = false;
        peer.confirm_due = false;
    }

    /// The next entries for `peer` and their payload bytes, from memory or from a finished load; else they are asked of
    /// the host.
    fn next_entries(&mut self, id: ReplicaId, peer: &mut Progress) -> (Entries, usize) {
        let bytes_max = peer.window().min(APPEND_BYTES_MAX);
        if peer.next >= self.log.cached_from() {
            return self.cached_entries(peer.next, bytes_max);
        }
        if !peer.loaded.is_empty() {
            return sized(take_loaded(peer, bytes_max).into());
        }
        if peer.load == Load::Idle {
            peer.load = Load::Pending(peer.next);
            let until = self.log.cached_from();
            self.loads.push(LoadRequest { to: id, from: peer.next, until, bytes_max: LOAD_BYTES_MAX });
        }
        (Entries::default(), 0)
    }

    /// Cached entries starting at `from`. Followers that keep up need the same slice, so it is computed once.
    fn cached_entries(&mut self, from: Index, bytes_max: usize) -> (Entries, usize) {
        if let Some(slice) = &self.slice
            && (slice.from, slice.bytes_max) == (from, bytes_max)
            && let Some(Body::Append { entries, .. }) = self.messages.get(slice.message).map(|message| &message.body)
        {
            return (entries.clone(), slice.bytes);
        }
        let (entries, bytes) = sized(self.log.slice(from, bytes_max, APPEND_ENTRIES_MAX));
        assert!(!entries.is_empty(), "the log holds {from}, but nothing of it can be sent");
        self.slice = Some(Slice { from, bytes_max, bytes, message: self.messages.len() });
        (entries, bytes)
    }

    fn next_number(&mut self) -> u64 {
        *self.confirm_seq += 1;
        *self.confirm_seq
    }

    fn append(&mut self, id: ReplicaId, peer: &mut Progress, entries: Entries, bytes: usize, confirm_seq: u64) {
        // During a snapshot only the base can be compared. A match there shows that the follower has caught up.
        let meets = if peer.mode == Mode::Snapshot { self.log.base().index } else { peer.next.prev() };
        let prev = self.log.position(meets).unwrap_or(self.log.base());
        let count = entries.len() as u64;
        let commit = self.commits.commit;
        let conditional = self.commits.conditional(id, peer, Index(meets.0 + count));
        let body = Body::Append {
            prev,
            entries,
            commit,
            conditional: conditional.map_or(0, |index| u32::try_from(index.0 - commit.0).unwrap_or(u32::MAX)),
            sync_index: self.sync_index,
            confirm_seq,
            preferred: self.preferred,
        };
        let &Config { group, protocol, replica: from, .. } = self.config;
        self.messages.push(Message { group, protocol, from, to: id, ballot: self.ballot, body });
        peer.commit_sent = commit;
        peer.conditional_sent = peer.conditional_sent.max(conditional.unwrap_or_default());
        if count > 0 {
            peer.sent(Index(meets.0 + count), bytes, confirm_seq);
        }
    }
}

/// `entries` with their payload bytes.
fn sized(entries: Entries) -> (Entries, usize) {
    let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
    (entries, bytes)
}

/// Takes entries off a finished load.
fn take_loaded(peer: &mut Progress, bytes_max: usize) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut bytes = 0;
    while let Some(entry) = peer.loaded.front() {
        bytes += entry.payload.len();
        if entries.len() >= APPEND_ENTRIES_MAX || (bytes > bytes_max && !entries.is_empty()) {
            break;
        }
        entries.extend(peer.loaded.pop_front());
    }
    entries
}
