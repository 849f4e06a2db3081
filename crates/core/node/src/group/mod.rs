//! A group on this node: its replica, the progress of its state machine, and the requests that wait for either.
//!
//! - `set`: all groups of the node, and which of them a turn visits.
//! - `leader_hints`: the leaders of the partitions that the node does not hold.
//! - `backpressure`: the limits on memory that all groups share.
//! - `proposals`, `reads`: the writes that wait to be committed, and the reads that wait for a confirmation.
//! - `batching`: when the next round of writes or reads may start.
//! - `membership`, `leader_transfer`: membership changes, and the target of a leadership transfer.
//! - `lag`: whether this replica stays behind its leader, or its state machine is stuck.
//! - `log_retention`, `log_sizes`, `snapshot_flow_control`: catching up followers that lag.
//! - `auth_changes`: the users and roles that group 0 has changed recently.
//! - `founding`: whether group 0 has executed anything yet.

mod auth_changes;
mod backpressure;
mod batching;
mod founding;
mod lag;
mod leader_hints;
mod leader_order;
mod leader_transfer;
mod log_retention;
mod log_sizes;
mod membership;
mod proposals;
mod reads;
mod set;
mod snapshot_flow_control;

use std::collections::{BTreeMap, VecDeque};

use base::planted::{Defect, planted};
use base::{Ballot, ClusterVersion, GroupId, Index, Instant, NodeId, ReplicaId, Threshold, limits};
use bytes::Bytes;
use kernel::{Committed, Mark, ReadId, Refusal, Replica, Role};
use mvcc::Scope;

use crate::protocol::{
    CommittedCommand, Effect, ForwardResult, NO_REPLY, PeerMessage, ReplyTo, Response, SnapshotId, Ticket, Uncertainty,
};
use auth_changes::AuthChanges;
pub(crate) use backpressure::Load;
pub(crate) use batching::Pace;
pub(crate) use founding::Founding;
use lag::{Lag, Stall};
pub(crate) use leader_hints::LeaderHints;
pub(crate) use leader_order::LeaderOrder;
pub(crate) use log_retention::LogRetention;
use log_sizes::LogSizes;
use proposals::Proposals;
pub(crate) use reads::Reader;
use reads::Reads;
pub(crate) use set::Groups;
pub(crate) use snapshot_flow_control::{Acked, Incoming, Outgoing, SendAction, SendPhase};

/// A local client's write that is parked until a leader is known, or was forwarded to the leader.
#[derive(Debug)]
pub(crate) struct LocalWrite {
    pub(crate) ticket: Ticket,
    pub(crate) payload: Bytes,
    pub(crate) deadline: Instant,
}

/// A write that waits for its round. It is certainly not applied yet.
#[derive(Debug)]
pub(crate) struct Queued {
    pub(crate) reply: ReplyTo,
    pub(crate) payload: Bytes,
    pub(crate) deadline: Instant,
}

/// A client waits for leadership to move away from this node.
#[derive(Debug)]
pub(crate) struct Transfer {
    pub(crate) ticket: Ticket,
    pub(crate) deadline: Instant,
}

#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) id: GroupId,
    pub(crate) replica: Replica,
    pub(crate) proposals: Proposals,
    /// Writes on their way into the log of this leader.
    queue: Vec<Queued>,
    queue_bytes: usize,
    write_pace: Pace,
    pub(crate) read_pace: Pace,
    /// The last index proposed here.
    proposed: Index,
    /// In group 0, the last one that changes leases.
    leases_changed_at: Index,
    pub(crate) reads: Reads,
    parked: VecDeque<LocalWrite>,
    parked_bytes: usize,
    pub(crate) transfers: Vec<Transfer>,
    /// The writes that this replica has proposed and the read rounds that it has started, as a measure of its load.
    pub(crate) requests: u64,
    /// The cluster version in effect.
    pub(crate) version: ClusterVersion,
    /// A copy of [`Groups::supported`]. It may be above `version`, because each group raises its own.
    supported: ClusterVersion,
    /// The last entry proposed here to raise the version.
    version_proposed_at: Option<(Index, Ballot)>,
    pub(crate) founding: Founding,
    log_sizes: LogSizes,
    /// The index after which each replica that may lag needs the log, as of the last compaction.
    needed_after: BTreeMap<ReplicaId, Index>,
    /// Maintained only in group 0.
    pub(crate) auth_changes: AuthChanges,
    pub(crate) outgoing: BTreeMap<SnapshotId, Outgoing>,
    pub(crate) incoming: Option<Incoming>,
    /// When other replicas last requested a snapshot for their repair, if they did so recently.
    pub(crate) repair_requests: BTreeMap<ReplicaId, Instant>,
    /// Last index whose effects are in the state machine.
    pub(crate) applied: Index,
    pub(crate) lag: Lag,
    pub(crate) stall: Stall,
    /// Last index whose effects are durable in the state machine, as far as the host has reported.
    pub(crate) checkpointed: Index,
    /// The last entry that the host cannot read from its log.
    pub(crate) unreadable: Index,
    /// The index of the membership in effect when colocation last compared it.
    pub(crate) members_at: Index,
    /// Last index handed to the host for apply; `applied <= handed`.
    pub(crate) handed: Index,
    /// The highest index that this replica has acknowledged to any leader.
    acknowledged: Index,
    /// Batches handed to the host and not yet applied: their last index and payload bytes.
    backlog: VecDeque<(Index, usize)>,
    backlog_bytes: usize,
}

/// With more bytes than this unapplied, [`Event::Applied`](crate::Event::Applied) must not be delayed, because it frees
/// capacity.
const URGENT_BACKLOG_BYTES: usize = 256 * 1024;

impl Group {
    fn new(id: GroupId, replica: Replica, applied: Index, log_sizes: LogSizes) -> Self {
        Self {
            id,
            founding: Founding::new(id, replica.mark_of_state()),
            replica,
            proposals: Proposals::default(),
            queue: Vec::new(),
            queue_bytes: 0,
            write_pace: Pace::of_writes(),
            read_pace: Pace::of_reads(),
            proposed: Index(0),
            leases_changed_at: Index(0),
            reads: Reads::default(),
            parked: VecDeque::new(),
            parked_bytes: 0,
            transfers: Vec::new(),
            requests: 0,
            version: ClusterVersion::FIRST,
            supported: ClusterVersion::BASELINE,
            version_proposed_at: None,
            log_sizes,
            needed_after: BTreeMap::new(),
            auth_changes: AuthChanges::after(applied),
            outgoing: BTreeMap::new(),
            incoming: None,
            repair_requests: BTreeMap::new(),
            applied,
            lag: Lag::default(),
            stall: Stall::default(),
            checkpointed: Index(0),
            unreadable: Index(0),
            members_at: Index(0),
            handed: applied,
            acknowledged: Index(0),
            backlog: VecDeque::new(),
            backlog_bytes: 0,
        }
    }

    /// Queues a write for the next round.
    pub(crate) fn enqueue(&mut self, now: Instant, queued: Queued) {
        self.write_pace.wait(now);
        self.queue_bytes += queued.payload.len();
        self.queue.push(queued);
        self.replica.set_expects_proposals(true);
    }

    /// The writes to propose now: none, or all that wait.
    pub(crate) fn take_due_writes(&mut self, now: Instant) -> Vec<Queued> {
        if self.is_committed() {
            self.write_pace.finish(now);
        }
        let is_early = self.write_pace.due().is_none_or(|due| now < due);
        if is_early && !Threshold::QueuedBytes.record(self.queue_bytes >= Threshold::QueuedBytes.get()) {
            return Vec::new();
        }
        self.write_pace.start(now, self.queue.len());
        self.queue_bytes = 0;
        self.replica.set_expects_proposals(false);
        std::mem::take(&mut self.queue)
    }

    /// When the replica needs a tick, or the next round of writes or reads is due.
    fn next_deadline(&self) -> Instant {
        self.write_pace.due().into_iter().chain(self.read_pace.due()).fold(self.replica.next_deadline(), Instant::min)
    }

    /// Appends a command, unless this leader is not ready or a member may be unable to apply it. That refusal is
    /// temporary, as for a new leader, because the proposer may have applied a higher cluster version before this node.
    fn append(&mut self, now: Instant, payload: Bytes) -> Result<(Index, Ballot), Refusal> {
        let supported = self.supported.max(self.version);
        if !self.is_ready() || supported < ClusterVersion::LATEST && mvcc::since(&payload) > supported {
            return Err(Refusal::NotReady);
        }
        let scope = if self.id == GroupId::META { mvcc::scope(&payload) } else { Scope::Keys };
        if scope == Scope::Keys {
            return self.replica.propose(now, payload);
        }
        let (index, origin) = match mvcc::is_bookkeeping(&payload) {
            true => self.replica.propose_deferred(now, payload)?,
            false => self.replica.propose(now, payload)?,
        };
        if scope == Scope::Leases {
            self.leases_changed_at = index;
        } else if !planted(Defect::PermissionsCommittedEarly) {
            // The revision oracle acts on changes of permissions and partitions when this leader commits them.
            self.replica.commit_at_leader_first();
        }
        Ok((index, origin))
    }

    /// On the leader of group 0: an index up to which the log has every change of leases that a replica has committed.
    pub(crate) fn read_index_of_leases(&self) -> Index {
        let commit = self.replica.commit_index();
        if planted(Defect::RenewalAtLeaderCommit) {
            return commit;
        }
        self.replica.read_index().min(self.leases_changed_at).max(commit)
    }

    /// Whether the group has the version at which it may serve. Appending the raise is not enough: in Multi-Paxos an
    /// entry can be lost while a later one survives. An unused cluster first decides whether it skips the baseline.
    pub(crate) fn is_ready(&self) -> bool {
        self.version >= ClusterVersion::BASELINE && !self.founding.is_unused() || planted(Defect::ServesBelowBaseline)
    }

    /// Whether this replica leads, and has applied all entries of its predecessors and its own last raise.
    pub(crate) fn may_propose_version(&self) -> bool {
        let is_pending = |(index, ballot): (Index, Ballot)| ballot == self.replica.ballot() && index > self.applied;
        self.replica.role() == Role::Leader && !self.version_proposed_at.is_some_and(is_pending)
    }

    /// Proposes a cluster version. It is the only command above the current version.
    pub(crate) fn propose_version(&mut self, now: Instant, version: ClusterVersion) {
        self.version_proposed_at = self.replica.propose(now, mvcc::Command::ClusterVersion(version).encode()).ok();
        if let Some((index, _)) = self.version_proposed_at {
            self.proposed = index;
            self.replica.commit_at_leader_first();
        }
    }

    /// Proposes a command of the node itself. Returns its index, or `None` if it was refused.
    pub(crate) fn propose(&mut self, now: Instant, payload: Bytes) -> Option<Index> {
        (self.proposed, _) = self.append(now, payload).ok()?;
        Some(self.proposed)
    }

    /// Proposes `entry` for a client's write, or responds with the refusal. Returns the write if it must be routed
    /// again.
    pub(crate) fn propose_write(
        &mut self,
        now: Instant,
        entry: Bytes,
        write: Queued,
        effects: &mut Vec<Effect>,
    ) -> Option<Queued> {
        let (index, origin) = match self.append(now, entry) {
            Ok(position) => position,
            Err(Refusal::NotLeader(_) | Refusal::NotReady) => return Some(write),
            Err(refusal) => {
                effects.push(write.reply.refused(refusal));
                return None;
            }
        };
        self.proposed = index;
        self.requests += 1;
        assert!(index > self.handed, "proposed at {index}, but the entries up to {} are settled", self.handed);
        match write.reply {
            ReplyTo::Local(ticket) => {
                let added = self.proposals.add(index, origin, ticket, write.deadline);
                assert!(added, "the kernel assigned {index}@{origin} twice");
            }
            ReplyTo::Remote(node, id) => {
                self.replica.expedite(node, index);
                if id != NO_REPLY {
                    // It follows the append on the same connection, and arrives before the index can be applied.
                    let reply = ForwardResult::Accepted { index, origin };
                    effects.push(Effect::Send(node, PeerMessage::ForwardReply { id, reply }));
                }
            }
        }
        None
    }

    /// Starts a leadership confirmation under the id `next`, and advances `next`. `None` if it is refused.
    pub(crate) fn confirm_leadership(&mut self, now: Instant, next: &mut ReadId) -> Option<ReadId> {
        if self.leads() && !self.is_ready() {
            return None;
        }
        let id = *next;
        self.replica.read(now, id).ok()?;
        next.0 += 1;
        self.requests += 1;
        Some(id)
    }

    /// Whether everything that this leader proposed is committed.
    pub(crate) fn is_committed(&self) -> bool {
        self.proposed <= self.replica.commit_index()
    }

    /// Payload bytes of writes for which no leader was found yet.
    pub(crate) fn parked_bytes(&self) -> usize {
        self.parked_bytes
    }

    /// Keeps a write until a leader is found.
    pub(crate) fn park(&mut self, parked: LocalWrite) {
        self.parked_bytes += parked.payload.len();
        self.parked.push_back(parked);
    }

    /// All parked writes, to be routed again.
    pub(crate) fn unpark(&mut self) -> VecDeque<LocalWrite> {
        self.parked_bytes = 0;
        std::mem::take(&mut self.parked)
    }

    /// Responds to the requests whose deadline has passed, with what is known about their outcome.
    pub(crate) fn expire(&mut self, now: Instant, is_reachable: impl Fn(NodeId) -> bool, effects: &mut Vec<Effect>) {
        for ticket in self.proposals.expire(now) {
            effects.push(Effect::Reply(ticket, Response::Unknown(Uncertainty::Timeout)));
        }
        for reader in self.reads.expire(now) {
            effects.push(Effect::Reply(reader.ticket, Response::TimedOut));
        }
        while let Some(parked) = self.parked.pop_front_if(|parked| parked.deadline <= now) {
            self.parked_bytes -= parked.payload.len();
            effects.push(Effect::Reply(parked.ticket, Response::TimedOut));
        }
        // Without a quorum no leader can be elected, and a member that is shutting down should not wait for one.
        let is_futile = !self.transfers.is_empty() && !self.replica.is_quorum(is_reachable);
        for transfer in self.transfers.extract_if(.., |transfer| is_futile || transfer.deadline <= now) {
            effects.push(Effect::Reply(transfer.ticket, Response::TimedOut));
        }
    }

    /// Responds to all waiting requests, because the replica is deleted. Only a proposal may have been applied.
    pub(crate) fn close(mut self, effects: &mut Vec<Effect>) {
        let unknown = |ticket| Effect::Reply(ticket, Response::Unknown(Uncertainty::LeaderFailed));
        effects.extend(self.proposals.into_tickets().map(unknown));
        let readers = self.reads.expire(Instant(u64::MAX)).into_iter().map(|reader| reader.ticket);
        let parked = self.parked.iter().map(|write| write.ticket);
        let local = readers.chain(parked).chain(self.transfers.iter().map(|transfer| transfer.ticket));
        let waiting = local.map(ReplyTo::Local).chain(self.queue.iter().map(|write| write.reply));
        effects.extend(waiting.map(|reply| reply.refused(Refusal::NotLeader(None))));
    }

    /// Whether a turn may have work to do here. `version_max` is the cluster version that this node supports.
    fn is_busy(&self, version_max: ClusterVersion) -> bool {
        let is_electing = !matches!(self.replica.role(), Role::Leader | Role::Follower);
        let may_raise_version = self.version < version_max && self.leads();
        is_electing
            || may_raise_version
            || self.replica.is_writing()
            || self.replica.has_ready()
            || self.applied < self.handed
            || !self.is_committed()
            || !self.write_pace.is_at_rest()
            || !self.read_pace.is_at_rest()
            || !self.proposals.is_empty()
            || self.has_waiters()
    }

    /// Whether anything here has a deadline of its own.
    pub(crate) fn has_waiters(&self) -> bool {
        !(self.parked.is_empty()
            && self.reads.is_empty()
            && self.transfers.is_empty()
            && self.outgoing.is_empty()
            && self.incoming.is_none()
            && self.repair_requests.is_empty()
            && !self.replica.needs_repair())
    }

    /// Whether so much is committed and not yet applied that more would only pile up in memory.
    pub(crate) fn is_behind(&self, entries_max: u64) -> bool {
        self.handed.0 - self.applied.0 > entries_max || self.backlog_bytes > limits::APPLY_BACKLOG_BYTES_MAX
    }

    /// Whether something waits for more to be applied: a request, a change of the members or of the version, or
    /// capacity in the backlog.
    pub(crate) fn waits_for_apply(&self) -> bool {
        let changes = || self.replica.role() == Role::LeaderElect || self.replica.membership().is_joint();
        self.applied < self.handed
            && (self.backlog_bytes > URGENT_BACKLOG_BYTES
                || !self.reads.is_empty()
                || !self.transfers.is_empty()
                || !self.is_ready()
                || changes())
    }

    /// The state machine has applied all entries up to `index`. Responds to the reads that waited for them.
    pub(crate) fn on_applied(&mut self, index: Index, effects: &mut Vec<Effect>) {
        assert!(index <= self.handed, "applied {index} past handed {}", self.handed);
        self.applied = self.applied.max(index);
        while let Some((_, bytes)) = self.backlog.pop_front_if(|(last, _)| *last <= index) {
            self.backlog_bytes -= bytes;
        }
        self.replica.applied(index);
        effects.extend(self.reads.applied(index).into_iter().map(Reader::ready));
    }

    /// Turns committed entries into one `Apply`, and settles the proposals that waited for their slots.
    pub(crate) fn apply(&mut self, committed: &mut Vec<Committed>, mark: Mark, effects: &mut Vec<Effect>) {
        let mut commands = Vec::with_capacity(committed.iter().map(|committed| committed.entries.len()).sum());
        let mut bytes = 0;
        for (run, entry) in committed.iter().flat_map(|run| run.entries.iter().map(move |entry| (run, entry))) {
            bytes += entry.payload.len();
            assert_eq!(entry.index, self.handed.next(), "entries are handed out in order");
            self.handed = entry.index;
            self.log_sizes.applied(entry.index, entry.payload.len());
            if self.id == GroupId::META {
                self.auth_changes.record(entry);
                self.founding.on_committed(entry.kind);
            }
            let settled = self.proposals.settle(entry.index, entry.origin);
            for loser in settled.losers {
                effects.push(Effect::Reply(loser, Response::Superseded));
            }
            match (entry.kind, run.effective) {
                (kernel::EntryKind::Command, true) => {
                    let mark = if planted(Defect::FullBatchHasLastMark) { mark.clone() } else { run.mark_after(entry) };
                    commands.push(CommittedCommand { payload: entry.payload.clone(), reply: settled.winner, mark });
                }
                // A fenced command is a no-op on every replica: not applied.
                (kernel::EntryKind::Command, false) => {
                    effects.extend(settled.winner.map(|winner| Effect::Reply(winner, Response::Superseded)));
                }
                (kernel::EntryKind::EpochStart | kernel::EntryKind::Config, _) => {
                    // A peer reported a position that holds no command.
                    let unknown = Response::Unknown(Uncertainty::LeaderFailed);
                    effects.extend(settled.winner.map(|winner| Effect::Reply(winner, unknown)));
                }
            }
        }
        committed.clear();
        assert_eq!(mark.position.index, self.handed, "the mark must be at the last entry");
        self.backlog.push_back((self.handed, bytes));
        self.backlog_bytes += bytes;
        effects.push(Effect::Apply { group: self.id, commands, mark });
    }

    /// A snapshot has replaced the state. The outcomes of the proposals that it covers are unknown.
    pub(crate) fn on_installed(&mut self, now: Instant, ballot: Ballot, mark: Mark, effects: &mut Vec<Effect>) {
        // It includes the entries that damage has blocked.
        self.on_applied(self.handed, effects);
        let index = mark.position.index.max(self.handed);
        self.applied = index;
        self.handed = index;
        self.founding.end();
        for ticket in self.proposals.drain_through(index) {
            effects.push(Effect::Reply(ticket, Response::Unknown(Uncertainty::LeaderFailed)));
        }
        self.replica.snapshot_installed(now, ballot, mark);
        effects.extend(self.reads.applied(index).into_iter().map(Reader::ready));
    }

    /// On the leader: whether a follower is too far behind for the log, or needs a repair.
    pub(crate) fn needs_snapshot(&self, follower: ReplicaId) -> bool {
        self.replica.awaits_snapshot(follower) || self.repair_requests.contains_key(&follower)
    }

    /// Whether proposals belong here: the replica leads, or is about to.
    pub(crate) fn leads(&self) -> bool {
        matches!(self.replica.role(), Role::Leader | Role::LeaderElect)
    }

    /// The role of the replica, except that a leader stays elected until the group [is ready](Self::is_ready).
    pub(crate) fn role(&self) -> Role {
        match self.replica.role() {
            Role::Leader if !self.is_ready() => Role::LeaderElect,
            role => role,
        }
    }

    /// The ballot this replica leads in, once its epoch start is applied and the group is ready.
    pub(crate) fn leading(&self) -> Option<Ballot> {
        (self.role() == Role::Leader).then(|| self.replica.ballot())
    }

    /// The node that leads, unless it is `me`.
    pub(crate) fn remote_leader(&self, me: NodeId) -> Option<NodeId> {
        self.replica.leader().filter(|leader| *leader != me)
    }

    /// Panics if an invariant is violated.
    fn check(&self) {
        self.replica.check();
        assert!(self.applied <= self.handed, "applied {} past handed {}", self.applied, self.handed);
        assert!(self.id != GroupId::META || !self.replica.is_quiesced(), "group 0 is quiesced");
        assert_eq!(self.queue_bytes, self.queue.iter().map(|write| write.payload.len()).sum(), "queued bytes");
        assert_eq!(self.parked_bytes, self.parked.iter().map(|write| write.payload.len()).sum(), "parked bytes");
        assert_eq!(self.backlog_bytes, self.backlog.iter().map(|(_, bytes)| bytes).sum(), "unapplied bytes");
    }
}
