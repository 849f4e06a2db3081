//! The outputs of a node, which its host carries out.
//!
//! The host carries out the effects of a turn in order, with two exceptions. `Persist` may still be in progress while
//! later effects run, because no effect that depends on it is issued before [`crate::Event::Persisted`]. The `Apply`s
//! of a group run in order, but concurrently with everything else. If an effect fails with a [`Fault`](base::Fault),
//! the host stops the node.

use std::sync::Arc;

use base::{GroupId, Lsn, NodeId, Revision};
use bytes::Bytes;
use kernel::{LoadRequest, Mark, Record, Refusal};
use placement::Topology;

use super::{ForwardResult, KnownGrants, PeerMessage, SnapshotId, Ticket, TxnView};
use crate::moves::ReplicaChange;

/// Where the response to a request goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReplyTo {
    /// A client of this node.
    Local(Ticket),
    /// Another node, which forwarded the request of one of its clients under this id.
    Remote(NodeId, u64),
}

impl ReplyTo {
    /// The response to a write that was not applied, with the kernel's reason.
    pub(crate) fn refused(self, refusal: Refusal) -> Effect {
        self.respond(Response::Refused(refusal), ForwardResult::Refused(refusal))
    }

    /// The response to a write that must be authorized again.
    pub(crate) fn users_changed(self) -> Effect {
        self.respond(Response::UsersChanged, ForwardResult::UsersChanged)
    }

    fn respond(self, response: Response, reply: ForwardResult) -> Effect {
        match self {
            Self::Local(ticket) => Effect::Reply(ticket, response),
            Self::Remote(node, id) => Effect::Send(node, PeerMessage::ForwardReply { id, reply }),
        }
    }
}

/// The granted and the remaining time of a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseTimes {
    /// The seconds that it was granted for.
    pub ttl_s: i64,
    /// Whole seconds remaining; 0 if it has expired and is about to be deleted.
    pub remaining_s: i64,
}

/// One committed command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommittedCommand {
    /// The encoded command.
    pub payload: Bytes,
    /// The client of this node that waits for the outcome, if there is one.
    pub reply: Option<Ticket>,
    /// The log position after it, for a batch that ends here.
    pub mark: Mark,
}

/// Why the outcome of a write is not known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Uncertainty {
    /// The write was proposed, but not committed in time.
    Timeout,
    /// The write was forwarded to the leader, and the connection broke.
    ConnectionLost,
    /// The write was proposed, but this node missed the decision: a snapshot replaced the log there, or the leader's
    /// response came too late.
    LeaderFailed,
}

/// The response to a [`crate::Request`]. A successful write has none: the host gets its outcome by applying the command
/// on the client's node; see [`CommittedCommand::reply`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    /// The local state is recent enough for the read: read it now.
    ReadReady,
    /// The local state of all requested groups is recent enough: read them now, at this revision.
    ReadReadyAt(Revision),
    /// The requested keys can be read now, at this revision. Open transactions may still write the listed keys there.
    KeysReadyAt(Revision, Vec<(GroupId, Arc<txn::OpenWrites>)>),
    /// The revision oracle's current revision, and the grants that it has reported to this node.
    Granted(Revision, Box<KnownGrants>),
    /// The cross-partition transaction has committed.
    Committed {
        /// The revision of all its writes.
        revision: Revision,
        /// What each partition read and compared, see [`mvcc::cross_partition`].
        evaluations: Vec<Bytes>,
    },
    /// The cross-partition transaction was not applied, because what the partitions read and compared does not allow
    /// it.
    Aborted {
        /// What each partition read and compared.
        evaluations: Vec<Bytes>,
    },
    /// What this node knows of transactions over several partitions.
    Transactions(Vec<TxnView>),
    /// Done; there is no result.
    Done,
    /// The lease's times as the leader has them; `None` if there is no such lease.
    Lease(Option<LeaseTimes>),
    /// Not applied. For a request about a partition, `NotLeader(None)` means that this node has no replica of it, or
    /// has just dropped it; another holder may serve the request.
    Refused(Refusal),
    /// Not applied: no leader was found in time.
    TimedOut,
    /// Not applied: the entry was replaced by another leader's.
    Superseded,
    /// Not applied: users or roles may have changed since the write was
    /// [authorized](crate::revision_oracle::authorized_at).
    UsersChanged,
    /// The request may have been applied, so it must never be retried silently.
    Unknown(Uncertainty),
}

/// The outputs of a node, which its host carries out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Make these records durable as one batch, then report [`crate::Event::Persisted`].
    Persist(Lsn, Vec<(GroupId, Vec<Record>)>),
    /// Send this message if the node is connected; it may be lost.
    Send(NodeId, PeerMessage),
    /// Execute the commands in order and store their effects and the mark in one atomic batch, then report
    /// [`crate::Event::Applied`]. A batch that [is full](mvcc::Apply::is_full) ends early, with the mark of its last
    /// command; that position is not reported.
    Apply {
        /// The group.
        group: GroupId,
        /// The commands.
        commands: Vec<CommittedCommand>,
        /// The log position after the last of them.
        mark: Mark,
    },
    /// Read entries from the log for a follower that lags, and report [`crate::Event::Loaded`].
    Load(GroupId, LoadRequest),
    /// Respond to a client.
    Reply(Ticket, Response),
    /// Pin a consistent view of the group's state, to be sent as a snapshot.
    SnapshotOpen(GroupId, SnapshotId),
    /// Read the next chunk of a pinned view.
    SnapshotRead(SnapshotId),
    /// Release a pinned view.
    SnapshotClose(SnapshotId),
    /// Store a chunk of an incoming snapshot; chunk 0 starts over.
    SnapshotWrite {
        /// The group.
        group: GroupId,
        /// The snapshot transfer.
        id: SnapshotId,
        /// Number of the chunk, from 0.
        sequence: u64,
        /// Encoded rows.
        chunk: Bytes,
    },
    /// All chunks are stored: make the snapshot the group's state, atomically and durably, after the group's earlier
    /// `Apply`s or instead of those that damage blocks. The node issues no `Apply` for this group until the host
    /// reports the result; other groups continue.
    SnapshotInstall {
        /// The group.
        group: GroupId,
        /// The snapshot transfer.
        id: SnapshotId,
        /// The mark of the new state.
        mark: Mark,
        /// What [`crate::replay_onto`] must first apply to the snapshot, if a damaged replica has overtaken it.
        replay: Option<Box<kernel::Replay>>,
    },
    /// Delete a partly received snapshot.
    SnapshotDiscard(SnapshotId),
    /// Create, delete or found the replica of a partition, then report [`crate::Event::ReplicaChanged`]. The node has
    /// already dropped the old replica, and issues no other effect for this group meanwhile. Earlier effects of the
    /// group complete first, so their clients get their outcomes.
    ChangeReplica {
        /// The partition.
        group: GroupId,
        /// What to do.
        change: ReplicaChange,
        /// The topology that requires it. The host stores it durably, in one step with its list of replicas, unless it
        /// has stored a newer one.
        topology: Arc<Topology>,
    },
}
