//! Lease requests: served from the lease timers if this node leads group 0, and forwarded to the leader otherwise. The
//! leader also proposes the expiries and checkpoints that its timers call for.
//!
//! Invariant: a client gets exactly one response. Its request may be resent on the way, which is harmless.

use base::limits::LEASE_BATCH_MAX;
use base::planted::{Defect, planted};
use base::{Ballot, GroupId, Index, Instant, LeaseId, NodeId};
use kernel::{ReadId, Refusal, Role};
use mvcc::{Lease, LeaseChange};

use crate::forward::{Forwarded, Forwards};
use crate::group::{Group, Groups, Pace};
use crate::lease::{self, Confirmation, FinishedRound, LeaseRequest, Leases, NOT_HERE};
use crate::partitioned::Partitioned;
use crate::protocol::{LeaseReply, LeaseRequestKind, PeerMessage, ReplyTo, Response, Uncertainty};
use crate::turn::Turn;

/// The leases of group 0, and the requests of local clients that were forwarded to its leader.
#[derive(Debug)]
pub(crate) struct LeaseRequests {
    leases: Leases,
    forwards: Forwards<LeaseRequest>,
    /// Forwarded requests for copies are paced like the writes that need them.
    copies_pace: Pace,
}

impl LeaseRequests {
    pub(crate) fn new(seed: u64) -> Self {
        Self { leases: Leases::default(), forwards: Forwards::new(seed), copies_pace: Pace::of_writes() }
    }

    pub(crate) fn on_loaded(
        &mut self,
        turn: &Turn,
        partitioned: Option<&mut Partitioned>,
        group: GroupId,
        leases: Vec<Lease>,
    ) {
        if let Some(partitioned) = partitioned {
            partitioned.lease_copies.load(group, &leases);
        }
        if group == GroupId::META {
            self.leases.load(turn.now, leases);
        }
    }

    pub(crate) fn on_changed(
        &mut self,
        turn: &Turn,
        partitioned: Option<&mut Partitioned>,
        group: GroupId,
        changes: Vec<LeaseChange>,
    ) {
        if let Some(partitioned) = partitioned {
            for change in &changes {
                partitioned.lease_copies.change(group, change);
            }
        }
        if group == GroupId::META {
            self.leases.change(turn.now, changes);
        }
    }

    /// No lease expires while the cluster is a standby or fenced.
    pub(crate) fn set_paused(&mut self, now: Instant, is_importing: bool, is_fenced: bool) {
        self.leases.set_paused(now, is_importing, is_fenced);
    }

    /// No expiry is proposed while group 0 is sealed for a split, because it would be rejected.
    pub(crate) const fn set_sealed(&mut self, is_sealed: bool) {
        self.leases.set_sealed(is_sealed);
    }

    pub(crate) fn on_applied(&mut self, group: GroupId, index: Index) {
        if group == GroupId::META {
            self.leases.applied(index);
        }
    }

    /// Takes the result of a leadership confirmation. Returns false if it was not requested for leases.
    pub(crate) fn take_confirmation(&mut self, group: &Group, read: ReadId, at: Option<Index>) -> bool {
        group.id == GroupId::META && self.leases.confirmed(read, at.map(|at| at.min(group.read_index_of_leases())))
    }

    /// `promised` is the promise of the node that has forwarded the request.
    pub(crate) fn on_request(
        &mut self,
        turn: &mut Turn,
        partitioned: Option<&Partitioned>,
        group: GroupId,
        request: LeaseRequest,
        promised: Option<Ballot>,
    ) {
        // The client's node makes the copy and must hold the partition. The leader of group 0 only notes it.
        let has_partition = request.kind.wanted_copy().is_none_or(|(partition, _)| {
            partitioned.is_some_and(|all| all.lease_copies.has(partition))
                || matches!(request.reply, ReplyTo::Remote(..)) && turn.is_absent(partition)
        });
        if group != GroupId::META || turn.groups.get(group).is_none() || !has_partition {
            request.respond(turn, NOT_HERE);
        } else if !self.leases.arrive(request, confirmation(turn, request, promised)) {
            request.respond(turn, LeaseReply::Refused(Refusal::Overloaded));
        } else if request.kind.wanted_copy().is_some() {
            self.copies_pace.wait(turn.now);
        }
    }

    /// Handles the response to a forwarded request. If that node does not lead, the request is parked and resent.
    pub(crate) fn on_reply(
        &mut self,
        turn: &mut Turn,
        partitioned: Option<&mut Partitioned>,
        from: NodeId,
        id: u64,
        reply: LeaseReply,
    ) {
        let Some(Forwarded { request, .. }) = self.forwards.take(id, from) else { return };
        match (reply, partitioned) {
            (LeaseReply::Refused(Refusal::NotLeader(_) | Refusal::NotReady), _) => self.leases.park(request),
            (_, Some(partitioned)) => partitioned.lease_copies.respond(turn, request, reply),
            (_, None) => request.respond(turn, reply),
        }
    }

    /// Parks the requests that were forwarded to a node whose connection broke.
    pub(crate) fn on_peer_lost(&mut self, node: NodeId) {
        self.forwards.lost(node).into_iter().for_each(|forwarded| self.leases.park(forwarded.request));
    }

    /// Parks the requests that were forwarded to a node other than the group's current leader.
    pub(crate) fn on_status_changed(&mut self, turn: &Turn, id: GroupId) {
        let leader = turn.groups.get(id).and_then(|group| group.remote_leader(turn.config.id));
        self.forwards.misdirected(id, leader).into_iter().for_each(|forwarded| self.leases.park(forwarded.request));
    }

    /// Responds to the requests whose deadline has passed, and retries the parked ones. A forwarded request times out
    /// on the node of its client.
    pub(crate) fn expire(&mut self, turn: &mut Turn, partitioned: Option<&mut Partitioned>) {
        let now = turn.now;
        let forwarded = self.forwards.expire(now).into_iter().map(|forwarded| forwarded.request);
        let about_copies = partitioned.into_iter().flat_map(|partitioned| partitioned.lease_copies.expire(now));
        for request in forwarded.chain(self.leases.expire(now)).chain(about_copies) {
            let ReplyTo::Local(ticket) = request.reply else { continue };
            // A host waits for the end of a lease only after proposing its revocation, which may have been applied.
            let has_started =
                matches!(request.kind, LeaseRequestKind::WaitUntilEnded | LeaseRequestKind::WaitUntilDeleted);
            turn.reply(ticket, if has_started { Response::Unknown(Uncertainty::Timeout) } else { Response::TimedOut });
        }
        self.leases.unpark();
    }

    /// Does the lease work that is due. Runs at the end of every turn, and is cheap when nothing is due.
    pub(crate) fn advance(&mut self, turn: &mut Turn, partitioned: Option<&mut Partitioned>) {
        let Some(meta) = turn.groups.get(GroupId::META) else { return };
        if planted(Defect::StaleExpiry) && meta.leading().is_none() && self.leases.leads() {
            return self.leases.expire_as_former_leader(turn);
        }
        self.leases.lead(turn.now, meta.leading());
        let mut about_copies = Vec::new();
        match meta.role() {
            Role::Leader => {
                self.copies_pace.suspend();
                if partitioned.is_some() {
                    about_copies = self.leases.take_immediate();
                }
                about_copies.extend(self.lead(turn));
            }
            // Until its epoch start is applied, it can neither serve nor refuse a request.
            Role::LeaderElect => self.copies_pace.suspend(),
            Role::Follower | Role::PreCandidate | Role::Candidate => {
                let (leader, promised) = (meta.replica.leader(), meta.replica.ballot());
                if !self.waits_for_more(turn.now, partitioned.as_deref()) {
                    self.forward(turn, leader, promised);
                }
            }
        }
        match partitioned {
            Some(Partitioned { lease_copies, transactions, oracle, .. }) => {
                lease_copies.advance(turn, &mut self.leases, transactions, oracle, about_copies);
            }
            // Without partitions a lease ends in one step, so there is nothing to wait for.
            None => {
                for request in about_copies {
                    request.respond(turn, self.leases.time_to_live(turn.now, request.lease));
                }
            }
        }
    }

    /// Finishes the current round and starts the next. Returns the confirmed requests that concern lease copies.
    fn lead(&mut self, turn: &mut Turn) -> Vec<LeaseRequest> {
        let (now, leases) = (turn.now, &mut self.leases);
        let Some(meta) = turn.groups.get_mut(GroupId::META) else { return Vec::new() };
        leases.tick(now);
        let FinishedRound { replies, about_copies, mut expired } = leases.finish_round(now, meta.applied);
        if planted(Defect::UnconfirmedExpiry) {
            expired.extend(leases.take_unconfirmed(now));
        }
        let mut is_dirty = !expired.is_empty();
        for batch in expired {
            let index = meta.propose(now, lease::expiry(&batch));
            leases.expiry_proposed(now, batch, index);
        }
        let times = leases.take_checkpoints(now);
        if !times.is_empty() {
            let index = meta.propose(now, lease::checkpoint(&times));
            leases.checkpoints_proposed(now, &times, index);
            is_dirty = true;
        }
        if leases.wants_round(now)
            && let Some(read) = meta.confirm_leadership(now, &mut turn.next_read)
        {
            leases.start_round(now, read);
            is_dirty = true;
        }
        if is_dirty {
            turn.groups.mark_dirty(GroupId::META);
        }
        replies.into_iter().for_each(|(request, reply)| request.respond(turn, reply));
        about_copies
    }

    /// Whether the requests wait until further ones can share their message. Only those for copies do.
    fn waits_for_more(&mut self, now: Instant, partitioned: Option<&Partitioned>) -> bool {
        let Some(partitioned) = partitioned else { return false };
        if self.copies_pace.is_at_rest() {
            return false;
        }
        if self.forwards.requests().all(|request| request.kind.wanted_copy().is_none()) {
            self.copies_pace.finish(now);
        }
        self.copies_pace.spacing = partitioned.oracle.queueing_delay();
        self.copies_pace.due().is_some_and(|due| now < due) && self.leases.wants_only_copies()
    }

    /// Forwards the requests of local clients to the leader if it is reachable, and parks them otherwise.
    fn forward(&mut self, turn: &mut Turn, leader: Option<NodeId>, promised: Ballot) {
        let (group, leader) = (GroupId::META, leader.filter(|leader| *leader != turn.config.id));
        let reachable = leader.filter(|leader| turn.peers.is_connected(*leader));
        let mut requests = Vec::new();
        for request in self.leases.take_arrived() {
            match (request.reply, reachable) {
                _ if request.is_for_retired(turn) => request.respond(turn, NOT_HERE),
                (ReplyTo::Remote(..), _) => request.respond(turn, LeaseReply::Refused(Refusal::NotLeader(leader))),
                (ReplyTo::Local(_), Some(node)) => {
                    let id =
                        self.forwards.add(Forwarded { group, node, deadline: request.deadline, bytes: 0, request });
                    requests.push((id, request.lease, request.kind));
                }
                (ReplyTo::Local(_), None) => self.leases.park(request),
            }
        }
        match requests.iter().filter(|(.., kind)| kind.wanted_copy().is_some()).count() {
            0 => self.copies_pace.suspend(),
            copies => self.copies_pace.start(turn.now, copies),
        }
        let Some(node) = reachable else { return };
        if lease::sends_batches(turn) {
            for batch in requests.chunks(LEASE_BATCH_MAX) {
                turn.send(node, PeerMessage::LeaseRequests { promised, requests: batch.to_vec() });
            }
        } else {
            for (id, lease, kind) in requests {
                turn.send(node, PeerMessage::LeaseRequest { id, group, lease, kind });
            }
        }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.forwards.is_empty() || self.leases.has_waiters()
    }

    pub(crate) fn waits_for_apply(&self, groups: &Groups) -> bool {
        self.leases.waits_for_apply() && groups.get(GroupId::META).is_some_and(|meta| meta.applied < meta.handed)
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.leases.next_deadline().into_iter().chain(self.copies_pace.due()).min()
    }

    /// When a lease expires by this node's timer.
    pub(crate) fn deadline(&self, lease: LeaseId) -> Option<Instant> {
        self.leases.deadline(lease)
    }

    pub(crate) fn check(&self) {
        self.leases.check();
    }
}

/// The confirmation that a forwarded request brings with it, if its sender and this leader are a quorum. A request for
/// a copy usually needs none, and would only wait for it to be applied.
fn confirmation(turn: &Turn, request: LeaseRequest, promised: Option<Ballot>) -> Option<Confirmation> {
    let (ReplyTo::Remote(from, _), None) = (request.reply, request.kind.wanted_copy()) else { return None };
    let meta = turn.groups.get(GroupId::META)?;
    let ballot = promised.filter(|promised| meta.replica.is_confirmed_by(from, *promised))?;
    Some(Confirmation { ballot, at: meta.read_index_of_leases() })
}
