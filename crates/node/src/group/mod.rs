//! A group on this node: its replica, how far its state machine is, and the requests that wait for either.

pub(crate) mod budget;
pub(crate) mod log_retention;
pub(crate) mod membership;
pub(crate) mod pace;
pub(crate) mod proposals;
pub(crate) mod reads;
pub(crate) mod set;
pub(crate) mod snapshot_transfer;

use std::collections::{BTreeMap, VecDeque};

use base::{Ballot, ClusterVersion, GroupId, Index, Instant, NodeId, Threshold, limits};
use bytes::Bytes;
use kernel::{Committed, Replica};

use crate::group::log_retention::Retention;
use crate::group::pace::Pace;
use crate::group::proposals::Proposals;
use crate::group::reads::Reads;
use crate::group::snapshot_transfer::{Incoming, Outgoing};
use crate::lease::Leases;
use crate::protocol::effect::{CommittedCommand, Effect, ReplyTo, Response, Uncertainty};
use crate::protocol::event::Ticket;
use crate::protocol::wire::{ForwardAnswer, PeerMessage};

/// A write of a local client that is parked until a leader is known, or is with the leader.
#[derive(Debug)]
pub(crate) struct LocalWrite {
    pub(crate) ticket: Ticket,
    pub(crate) payload: Bytes,
    pub(crate) deadline: Instant,
}

/// A write that waits for its round. Surely not done so far.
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
    pub(crate) write_pace: Pace,
    pub(crate) read_pace: Pace,
    /// The last index proposed here.
    proposed: Index,
    pub(crate) reads: Reads,
    parked: VecDeque<LocalWrite>,
    parked_bytes: usize,
    pub(crate) transfers: Vec<Transfer>,
    pub(crate) leases: Leases,
    /// The cluster level in force.
    pub(crate) level: ClusterVersion,
    /// The last entry that was to raise it.
    pub(crate) raising: Option<Index>,
    pub(crate) retention: Retention,
    pub(crate) outgoing: BTreeMap<crate::protocol::event::SnapshotId, Outgoing>,
    pub(crate) incoming: Option<Incoming>,
    /// Last index whose effects are in the state machine.
    pub(crate) applied: Index,
    /// Last index whose effects are durable in the state machine, as far as the host has said so.
    pub(crate) checkpointed: Index,
    /// The place of the membership in effect, as [`Node::finish_turn`](crate::Node::finish_turn) saw it last.
    pub(crate) members_at: Index,
    /// Last index handed to the host for apply; `applied <= handed`.
    pub(crate) handed: Index,
    /// Hand-outs not yet applied: their last index and payload bytes.
    backlog: VecDeque<(Index, usize)>,
    backlog_bytes: usize,
}

/// With more than this handed out and not applied, [`Event::Applied`](crate::Event::Applied) must not be late: it makes
/// room.
const HEEDED_BACKLOG_BYTES: usize = 256 * 1024;

impl Group {
    pub(crate) fn new(id: GroupId, replica: Replica, applied: Index, log_retained_bytes: u64) -> Self {
        Self {
            id,
            replica,
            proposals: Proposals::default(),
            queue: Vec::new(),
            queue_bytes: 0,
            write_pace: Pace::of_writes(),
            read_pace: Pace::of_reads(),
            proposed: Index(0),
            reads: Reads::default(),
            parked: VecDeque::new(),
            parked_bytes: 0,
            transfers: Vec::new(),
            leases: Leases::default(),
            level: ClusterVersion::FIRST,
            raising: None,
            retention: Retention::new(log_retained_bytes),
            outgoing: BTreeMap::new(),
            incoming: None,
            applied,
            checkpointed: Index(0),
            members_at: Index(0),
            handed: applied,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
        }
    }

    /// Takes a write in for the next round.
    pub(crate) fn enqueue(&mut self, now: Instant, queued: Queued) {
        self.write_pace.wait(now);
        self.queue_bytes += queued.payload.len();
        self.queue.push(queued);
    }

    /// The writes to propose now: none, or all that wait.
    pub(crate) fn take_due_writes(&mut self, now: Instant) -> Vec<Queued> {
        if self.is_decided() {
            self.write_pace.finish(now);
        }
        let is_early = self.write_deadline().is_none_or(|due| now < due);
        if is_early && !Threshold::QueuedBytes.record(self.queue_bytes >= Threshold::QueuedBytes.get()) {
            return Vec::new();
        }
        self.write_pace.start(now, self.queue.len());
        self.queue_bytes = 0;
        std::mem::take(&mut self.queue)
    }

    /// When [`Group::take_due_writes`] is due at the latest.
    pub(crate) fn write_deadline(&self) -> Option<Instant> {
        self.write_pace.due()
    }

    /// When the next confirmation for reads is due at the latest.
    pub(crate) fn read_deadline(&self) -> Option<Instant> {
        self.read_pace.due()
    }

    /// Proposes a command of the node's own. Its place in the log; nothing if the kernel did not take it.
    pub(crate) fn propose(&mut self, now: Instant, payload: Bytes) -> Option<Index> {
        let (index, _) = self.replica.propose(now, payload).ok()?;
        self.proposed(index);
        Some(index)
    }

    /// A write is in the log of this leader.
    pub(crate) fn proposed(&mut self, index: Index) {
        self.proposed = index;
    }

    /// Whether everything that this leader proposed is decided.
    pub(crate) fn is_decided(&self) -> bool {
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

    /// The next parked write whose time is up.
    pub(crate) fn expired_parked(&mut self, now: Instant) -> Option<LocalWrite> {
        let parked = self.parked.pop_front_if(|parked| parked.deadline <= now)?;
        self.parked_bytes -= parked.payload.len();
        Some(parked)
    }

    /// Whether anything here has a deadline of its own.
    pub(crate) fn has_waiters(&self) -> bool {
        !(self.parked.is_empty()
            && self.reads.is_empty()
            && self.transfers.is_empty()
            && !self.leases.has_waiters()
            && self.outgoing.is_empty()
            && self.incoming.is_none())
    }

    /// Payload bytes that are decided and not yet applied.
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.backlog_bytes
    }

    /// Whether so much is decided and not yet applied that more would only pile up in memory.
    pub(crate) fn is_behind(&self, entries_max: u64) -> bool {
        self.handed.0 - self.applied.0 > entries_max || self.backlog_bytes > limits::APPLY_BACKLOG_BYTES_MAX
    }

    /// Whether something waits for more to be applied: a request, a membership change, or room in the backlog.
    pub(crate) fn waits_for_apply(&self) -> bool {
        let changes = || self.replica.role() == kernel::Role::LeaderElect || self.replica.membership().is_joint();
        self.applied < self.handed
            && (self.backlog_bytes > HEEDED_BACKLOG_BYTES
                || !self.reads.is_empty()
                || self.leases.waits_for_apply()
                || !self.transfers.is_empty()
                || changes())
    }

    /// The state machine moved on.
    pub(crate) fn moved_to(&mut self, index: Index) {
        assert!(index <= self.handed, "applied {index} past handed {}", self.handed);
        self.applied = self.applied.max(index);
        while let Some((_, bytes)) = self.backlog.pop_front_if(|(last, _)| *last <= index) {
            self.backlog_bytes -= bytes;
        }
    }

    /// Turns decided entries into one `Apply`, and settles the proposals that waited for their slots.
    pub(crate) fn apply(&mut self, committed: &mut Vec<Committed>, mark: kernel::Mark, effects: &mut Vec<Effect>) {
        let mut commands = Vec::with_capacity(committed.iter().map(|committed| committed.entries.len()).sum());
        let mut bytes = 0;
        let entries =
            committed.iter().flat_map(|Committed { entries, effective }| entries.iter().map(|e| (e, *effective)));
        for (entry, effective) in entries {
            bytes += entry.payload.len();
            assert_eq!(entry.index, self.handed.next(), "entries are handed out in order");
            self.handed = entry.index;
            self.retention.applied(entry.index, entry.payload.len());
            let settled = self.proposals.settle(entry.index, entry.origin);
            for loser in settled.losers {
                effects.push(Effect::Reply(loser, Response::Superseded));
            }
            match (entry.kind, effective) {
                (kernel::EntryKind::Command, true) => {
                    commands.push(CommittedCommand { payload: entry.payload.clone(), reply: settled.winner });
                }
                // A fenced command is a no-op on every replica: surely not done.
                (kernel::EntryKind::Command, false) => {
                    effects.extend(settled.winner.map(|winner| Effect::Reply(winner, Response::Superseded)));
                }
                (kernel::EntryKind::EpochStart | kernel::EntryKind::Config, _) => {
                    // A peer told us a place that is no command's.
                    let unknown = Response::Unknown(Uncertainty::LeaderFailed);
                    effects.extend(settled.winner.map(|winner| Effect::Reply(winner, unknown)));
                }
            }
        }
        committed.clear();
        assert_eq!(mark.position.index, self.handed, "the mark names the last entry");
        self.backlog.push_back((self.handed, bytes));
        self.backlog_bytes += bytes;
        effects.push(Effect::Apply { group: self.id, commands, mark });
    }

    /// A snapshot became the state. What became of proposals below its end is not known here.
    pub(crate) fn installed(&mut self, index: Index, effects: &mut Vec<Effect>) {
        assert!(index > self.handed, "a snapshot at {index} over a state at {}", self.handed);
        self.applied = index;
        self.handed = index;
        for ticket in self.proposals.drain_through(index) {
            effects.push(Effect::Reply(ticket, Response::Unknown(Uncertainty::LeaderFailed)));
        }
    }

    /// Whether proposals belong here: the replica leads, or is about to.
    pub(crate) fn leads(&self) -> bool {
        matches!(self.replica.role(), kernel::Role::Leader | kernel::Role::LeaderElect)
    }

    /// The ballot this replica leads in, once its epoch start is applied.
    pub(crate) fn leading(&self) -> Option<Ballot> {
        (self.replica.role() == kernel::Role::Leader).then(|| self.replica.ballot())
    }

    /// The node that leads, if it is another one than `me`.
    pub(crate) fn remote_leader(&self, me: NodeId) -> Option<NodeId> {
        self.replica.leader().filter(|leader| *leader != me)
    }
}

/// The answer "surely not done" with the kernel's reason.
pub(crate) fn refused(reply: ReplyTo, why: kernel::Refusal) -> Effect {
    match reply {
        ReplyTo::Local(ticket) => Effect::Reply(ticket, Response::Refused(why)),
        ReplyTo::Remote(node, id) => {
            Effect::Send(node, PeerMessage::ForwardReply { id, answer: ForwardAnswer::Refused(why) })
        }
    }
}
