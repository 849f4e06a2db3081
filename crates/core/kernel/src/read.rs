//! Linearizable reads without a log entry (ReadIndex; Raft thesis 6.4).
//!
//! The leader takes its [read index](Replica::read_index), and then has a quorum confirm its leadership. A confirmation
//! counts only if it responds to an append sent *after* the index was taken, which the append's sequence number proves.
//! The request id proves nothing, since requests may be repeated. One round serves all reads that are waiting when it
//! starts; later reads wait for the next. At most one round is in progress.
//!
//! A follower requests a read index from its leader under its own id, and times out after an election timeout. The
//! request also proves, for this one read, that the follower still follows the leader: with three members, no further
//! confirmation is needed.

use std::collections::{BTreeMap, VecDeque};

use base::limits::PENDING_READS_MAX;
use base::planted::{Defect, planted};
use base::{Ballot, Index, Instant, NodeId, Prng, ReplicaId};

use crate::leader::Leadership;
use crate::message::Body;
use crate::peers::Peers;
use crate::quorum::has_quorum;
use crate::ready::{ReadDone, ReadId, Refusal};
use crate::replica::{Replica, RoleState};

/// A request that waits for a read index.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Reader {
    Local(ReadId),
    Remote(ReplicaId, ReadId),
}

/// A leader's reads.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct ReadRounds {
    round: Option<Round>,
    queued: Vec<Reader>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Round {
    at: Index,
    /// Appends from this number on were sent after `at` was taken.
    confirm_from: u64,
    readers: Vec<Reader>,
    /// Whether all replicas were asked, not just a quorum.
    is_wide: bool,
}

impl ReadRounds {
    fn len(&self) -> usize {
        self.queued.len() + self.round.as_ref().map_or(0, |round| round.readers.len())
    }

    /// Whether a read is waiting for a confirmation.
    pub(crate) fn are_under_way(&self) -> bool {
        self.round.is_some()
    }

    /// Whether a new round can start.
    fn is_startable(&self) -> bool {
        self.round.is_none() && !self.queued.is_empty()
    }
}

/// A follower's forwarded reads. Batch ids are derived from the seed, so an earlier incarnation is unlikely to have
/// used them.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Forwards {
    numbers: Prng,
    collecting: Vec<ReadId>,
    requested: BTreeMap<ReadId, (Instant, Vec<ReadId>)>,
    /// Numbers in the order of their deadlines.
    order: VecDeque<(Instant, ReadId)>,
    waiting: usize,
}

impl Forwards {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            numbers: Prng::new(!seed),
            collecting: Vec::new(),
            requested: BTreeMap::new(),
            order: VecDeque::new(),
            waiting: 0,
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.order.front().map(|(deadline, _)| *deadline)
    }

    pub(crate) fn is_collecting(&self) -> bool {
        !self.collecting.is_empty()
    }

    /// For a model without time: every read in progress has until `deadline`.
    pub(crate) fn assume_deadline(&mut self, deadline: Instant) {
        self.requested.values_mut().for_each(|(at, _)| *at = deadline);
        self.order.iter_mut().for_each(|(at, _)| *at = deadline);
    }

    fn take(&mut self, number: ReadId) -> Vec<ReadId> {
        let Some((_, readers)) = self.requested.remove(&number) else { return Vec::new() };
        self.order.retain(|(_, requested)| *requested != number);
        self.waiting -= readers.len();
        readers
    }
}

impl Replica {
    /// Requests an index at which a read is linearizable. The result always arrives in `Ready::reads`, within about an
    /// election timeout. If the leader changes, the log may never reach that index, and the read needs a new one.
    pub fn read(&mut self, now: Instant, id: ReadId) -> Result<(), Refusal> {
        self.advance(now);
        if self.is_leader() {
            self.check_read()?;
            self.wake_leader();
            // The host lets its reads wait for the round in progress, but not for long.
            self.widen_round();
            self.queue_read(Reader::Local(id));
            return Ok(());
        }
        if self.leader.is_none() || self.removed.is_some() {
            return Err(self.not_leader());
        }
        if self.forwards.waiting + self.forwards.collecting.len() >= PENDING_READS_MAX {
            return Err(Refusal::Overloaded);
        }
        self.forwards.collecting.push(id);
        Ok(())
    }

    /// Sets whether some voters may be much farther away than others. A leader then requests each confirmation from all
    /// voters, so that it waits only for the nearest quorum.
    pub const fn set_distant_voters(&mut self, has_distant_voters: bool) {
        self.has_distant_voters = has_distant_voters;
    }

    /// Whether this replica can take one more read.
    fn check_read(&self) -> Result<(), Refusal> {
        let RoleState::Leader(leadership) = &self.role else { return Err(self.not_leader()) };
        // Before its epoch start is applied a leader does not know what was committed before it.
        if self.log.applied() < leadership.epoch_start && !planted(Defect::EarlyRead) {
            return Err(Refusal::NotReady);
        }
        if leadership.reads.len() >= PENDING_READS_MAX {
            return Err(Refusal::Overloaded);
        }
        Ok(())
    }

    fn queue_read(&mut self, reader: Reader) {
        if let RoleState::Leader(leadership) = &mut self.role {
            leadership.reads.queued.push(reader);
        }
    }

    /// Extends the round in progress to all replicas: those that were asked first may be slow or down.
    fn widen_round(&mut self) {
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let Leadership { reads, peers, .. } = leadership.as_mut();
        if let Some(round) = reads.round.as_mut().filter(|round| !round.is_wide) {
            round.is_wide = true;
            peers.iter_mut().for_each(|(_, peer)| peer.confirm_due |= peer.confirmed < round.confirm_from);
        }
    }

    /// Whether the next turn starts a round.
    pub(crate) fn has_startable_reads(&self) -> bool {
        matches!(&self.role, RoleState::Leader(leadership) if leadership.reads.is_startable())
    }

    /// At the end of a turn: starts a round for the queued reads, or sends the collected ones to the leader.
    pub(crate) fn start_reads(&mut self) {
        self.send_forwards();
        let at = self.read_index();
        let RoleState::Leader(leadership) = &mut self.role else { return };
        if !leadership.reads.is_startable() {
            return;
        }
        let readers = std::mem::take(&mut leadership.reads.queued);
        if self.is_sole_voter() {
            return self.respond_to_readers(&readers, Ok(at));
        }
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let confirm_from = if planted(Defect::LateConfirmation) { 1 } else { leadership.confirm_seq + 1 };
        leadership.reads.round = Some(Round { at, confirm_from, readers, is_wide: false });
        self.request_confirmations();
    }

    /// Asks just enough replicas for a quorum with this one, beginning with those that confirmed most recently, since
    /// they are most likely alive. If one of them does not answer, all are asked with the next heartbeat, or when more
    /// reads come. With [distant voters](Self::set_distant_voters), all voters get the request at once.
    fn request_confirmations(&mut self) {
        let own = self.id();
        let membership = self.timeline.effective();
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let peers = &mut leadership.peers;
        let requested = |peers: &Peers, replica| peers.get(replica).is_some_and(|peer| peer.confirm_due);
        while self.has_distant_voters || !has_quorum(membership, |replica| replica == own || requested(peers, replica))
        {
            let others = peers.iter_mut().filter(|(id, peer)| !peer.confirm_due && membership.is_voter(*id));
            let Some((_, peer)) = others.max_by_key(|(_, peer)| peer.confirmed) else { return };
            peer.confirm_due = true;
        }
    }

    /// Ends the round if a quorum confirmed it.
    pub(crate) fn complete_reads(&mut self) {
        let own = self.id();
        let RoleState::Leader(leadership) = &mut self.role else { return };
        let Leadership { reads, peers, .. } = leadership.as_mut();
        let Some(round) = &reads.round else { return };
        let confirmed = |replica: ReplicaId| {
            replica == own || peers.get(replica).is_some_and(|peer| peer.confirmed >= round.confirm_from)
        };
        if has_quorum(self.timeline.effective(), confirmed) {
            self.end_round();
        }
    }

    /// The round is confirmed.
    fn end_round(&mut self) {
        let RoleState::Leader(leadership) = &mut self.role else { return };
        if let Some(Round { at, readers, .. }) = leadership.reads.round.take() {
            self.respond_to_readers(&readers, Ok(at));
        }
    }

    /// Leadership is lost: no pending read can be confirmed any more.
    pub(crate) fn fail_reads(&mut self, leadership: Leadership) {
        let ReadRounds { round, queued } = leadership.reads;
        let refusal = Err(self.not_leader());
        let readers = round.map_or_default(|round| round.readers);
        self.respond_to_readers(&readers, refusal);
        self.respond_to_readers(&queued, refusal);
    }

    fn respond_to_readers(&mut self, readers: &[Reader], at: Result<Index, Refusal>) {
        for reader in readers {
            match *reader {
                Reader::Local(id) => self.out.reads.push(ReadDone { id, at }),
                Reader::Remote(to, id) => {
                    if let (Ok(index), Some(node)) = (at, self.node_of(to)) {
                        self.expedite(node, index);
                    }
                    self.send(to, self.promised, Body::ReadIndexReply { id, at });
                }
            }
        }
    }

    /// Handles a follower's request for a read index.
    ///
    /// A request in the leader's ballot also confirms the leader, for this one read: when the follower sent it, it had
    /// not promised a higher ballot. So any leader elected by a quorum that contains the follower or this leader was
    /// elected later, and nothing it committed was acknowledged when the read began. If the two are a quorum, no other
    /// replica needs to confirm. The request proves nothing for other reads, which may have begun after it was sent.
    pub(crate) fn on_read_index(&mut self, from: ReplicaId, ballot: Ballot, id: ReadId) {
        let own = self.id();
        let reader = Reader::Remote(from, id);
        match self.check_read() {
            Err(refusal) => self.respond_to_readers(&[reader], Err(refusal)),
            Ok(())
                if ballot == self.promised
                    && has_quorum(self.timeline.effective(), |replica| replica == own || replica == from) =>
            {
                self.respond_to_readers(&[reader], Ok(self.read_index()));
                if planted(Defect::RequestConfirmsAll) {
                    self.end_round();
                }
            }
            Ok(()) => self.queue_read(reader),
        }
    }

    /// Whether a host-level request from `node` confirms this leader by itself, like a follower's read index request.
    /// It does if the replica there had promised `ballot` when it was sent, and the two are a quorum. The confirmation
    /// holds only for that request.
    ///
    /// The request names no replica. That is safe because a successor on the same node can get this ballot only from a
    /// message or a snapshot that is addressed to it, and its sender then no longer counts the predecessor.
    #[must_use]
    pub fn is_confirmed_by(&self, node: NodeId, ballot: Ballot) -> bool {
        let (own, membership) = (self.id(), self.timeline.effective());
        let is_requester = |replica: ReplicaId| replica == own || membership.nodes.get(&replica) == Some(&node);
        self.check_read().is_ok() && ballot == self.promised && has_quorum(membership, is_requester)
    }

    /// Handles the response to a forwarded read. Unknown ids are ignored.
    pub(crate) fn on_read_index_reply(&mut self, number: ReadId, at: Result<Index, Refusal>) {
        for id in self.forwards.take(number) {
            self.out.reads.push(ReadDone { id, at });
        }
    }

    fn send_forwards(&mut self) {
        if self.forwards.collecting.is_empty() {
            return;
        }
        let readers = std::mem::take(&mut self.forwards.collecting);
        let Some(leader) = self.leader.filter(|_| !self.is_leader()) else {
            let at = Err(self.not_leader());
            self.out.reads.extend(readers.into_iter().map(|id| ReadDone { id, at }));
            return;
        };
        let number = ReadId(self.forwards.numbers.next_u64());
        let deadline = self.now + self.config.election_timeout;
        self.forwards.waiting += readers.len();
        self.forwards.requested.insert(number, (deadline, readers));
        self.forwards.order.push_back((deadline, number));
        self.send(leader, self.promised, Body::ReadIndex { id: number });
    }

    /// Fails the forwarded reads that have timed out.
    pub(crate) fn expire_forwards(&mut self) {
        while let Some((_, number)) = self.forwards.order.front().filter(|(deadline, _)| *deadline <= self.now).copied()
        {
            let at = Err(Refusal::NotLeader(None));
            let readers = self.forwards.take(number);
            self.out.reads.extend(readers.into_iter().map(|id| ReadDone { id, at }));
        }
    }

    /// Fails all forwarded reads, because the leader has changed.
    pub(crate) fn fail_forwards(&mut self) {
        let at = Err(self.not_leader());
        self.forwards.order.clear();
        self.forwards.waiting = 0;
        let requested = std::mem::take(&mut self.forwards.requested);
        let readers = requested.into_values().flat_map(|(_, readers)| readers);
        let collected = std::mem::take(&mut self.forwards.collecting);
        self.out.reads.extend(readers.chain(collected).map(|id| ReadDone { id, at }));
    }
}
