//! Everything that can happen to a node: [`Event`] is its only input.

use base::{ClusterVersion, GroupId, Index, LeaseId, Lsn, NodeId, ReplicaId, Synced};
use bytes::Bytes;
use kernel::{Entry, Mark};
use mvcc::{Lease, LeaseChange, TxnRecords, TxnStep};
use txn::TxnId;

use super::{PeerMessage, Transact, TxnQuery};

/// The number of a client request in progress on this node. The host chooses it; the request is answered exactly once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// The number of a snapshot transfer between two nodes; the sending process never uses one twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SnapshotId(pub u64);

/// What a client wants from a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Replicate and apply this command.
    Propose {
        /// The group.
        group: GroupId,
        /// The encoded command.
        payload: Bytes,
    },
    /// Report when the local state contains everything acknowledged before now. Answered with
    /// [`crate::Response::ReadReady`].
    Read {
        /// The group.
        group: GroupId,
    },
    /// Report a revision at which the local state of all these groups contains everything acknowledged before now, and
    /// at or below which nothing will appear any more. Answered with [`crate::Response::ReadReadyAt`]. Only with
    /// several partitions, see [`crate::NodeConfig::partitions`].
    ReadPartitions {
        /// The groups, none of them group 0. Without any, the answer is the clock's present revision alone.
        groups: Vec<GroupId>,
    },
    /// Carry out a transaction over several partitions. Answered with [`crate::Response::Committed`], or with
    /// [`crate::Response::Aborted`] if it cannot run. Only with several partitions.
    Transact(Box<Transact>),
    /// Report on a transaction over several partitions, or on all that are open. Answered with
    /// [`crate::Response::Transactions`].
    Transactions(TxnQuery),
    /// End a transaction over several partitions that may have lost its coordinator. Answered with
    /// [`crate::Response::Done`] when that has begun, or with an empty [`crate::Response::Transactions`] if this node
    /// does not know the id.
    EndTransaction(TxnId),
    /// Hand leadership to the given node, or to the best follower.
    TransferLeadership {
        /// The group.
        group: GroupId,
        /// The new leader; `None` for the best follower.
        to: Option<NodeId>,
    },
    /// Change the members of a group. Only the group's leader can; answered as soon as the change has begun.
    Reconfigure {
        /// The group.
        group: GroupId,
        /// What changes.
        change: Reconfiguration,
    },
    /// A request about a lease, served by the leader, whose timers decide when leases end. Answered with
    /// [`crate::Response::Lease`], see [`LeaseAsk`].
    Lease {
        /// Group 0, which has all leases.
        group: GroupId,
        /// The lease.
        lease: LeaseId,
        /// What is wanted.
        ask: LeaseAsk,
    },
}

/// A change to the members of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reconfiguration {
    /// Add a node that receives the log and does not vote. Its replica id equals the node id.
    AddLearner(NodeId),
    /// Make a learner a voter.
    Promote(NodeId),
    /// Remove a node from the group.
    Remove(NodeId),
}

/// The kind of a lease request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseAsk {
    /// Renew the lease: it gets its full time to live again.
    KeepAlive,
    /// Report the time that the lease has left.
    TimeToLive,
    /// Copy the lease to a partition before a key there is attached to it. Answered with [`crate::Response::Done`] when
    /// this node has applied that, and with no lease if there is none of that id.
    ///
    /// The host asks this for each lease that a write names and the partition does not know, and then proposes the
    /// write. If the write is rejected because of an unknown lease, the host asks again and proposes it again.
    EnsureCopy {
        /// The partition.
        partition: GroupId,
        /// Hosts pass 0. The node asks again with the number of a copy that has ended.
        newer_than: u64,
    },
    /// Answered once the keys of the lease are deleted in every partition. The host waits for this before it answers a
    /// revocation, also one that failed. If the answer has times, they are those of a newer lease with the same id.
    WaitUntilEnded,
}

/// Everything that can happen to a node.
#[derive(Debug)]
pub enum Event {
    /// Time has passed. The host sends this at [`crate::Node::next_deadline`] or earlier.
    Tick,
    /// The connection to this peer is established: messages to it may arrive.
    PeerConnected(NodeId),
    /// The connection to this peer is lost, possibly with messages that were under way.
    PeerLost(NodeId),
    /// A message from a peer, whose identity the connection has authenticated.
    Peer(NodeId, PeerMessage),
    /// A request of a client.
    Request(Ticket, Request),
    /// Every [`crate::Effect::Persist`] up to this number is on stable storage.
    Persisted(Synced<Lsn>),
    /// Every [`crate::Effect::Apply`] up to this index has been carried out.
    Applied {
        /// The group.
        group: GroupId,
        /// Last index applied.
        index: Index,
    },
    /// All leases in the group's state machine. The host sends this at start before any other event, and after the
    /// installation of a snapshot, before [`Event::SnapshotInstalled`].
    LeasesLoaded {
        /// The group.
        group: GroupId,
        /// All leases.
        leases: Vec<Lease>,
    },
    /// The changes that an [`crate::Effect::Apply`] made to leases, in order. The host sends this before the
    /// [`Event::Applied`] that covers it.
    LeasesChanged {
        /// The group.
        group: GroupId,
        /// The changes.
        changes: Vec<LeaseChange>,
    },
    /// What the state machine of a partition keeps about transactions over several partitions. The host sends this like
    /// [`Event::LeasesLoaded`], but only with several partitions.
    TransactionsLoaded {
        /// The group.
        group: GroupId,
        /// All transaction records.
        kept: TxnRecords,
    },
    /// What an [`crate::Effect::Apply`] did to transactions over several partitions, in order. The host sends this
    /// before the [`Event::Applied`] that covers it.
    TransactionsChanged {
        /// The group.
        group: GroupId,
        /// The steps.
        steps: Vec<TxnStep>,
    },
    /// The revisions that are reserved for the clock in the group's state machine. The host sends this like
    /// [`Event::LeasesLoaded`].
    ReservationLoaded {
        /// The group.
        group: GroupId,
        /// See [`mvcc::reserved_revisions`].
        reserved: Option<base::Revision>,
    },
    /// The cluster level that the group's state machine has reached. The host sends this at start, after the
    /// installation of a snapshot, and when an [`crate::Effect::Apply`] has raised it.
    ClusterVersionReached {
        /// The group.
        group: GroupId,
        /// The version.
        version: ClusterVersion,
    },
    /// Answer to [`crate::Effect::Load`]: entries of the log for a follower that lags.
    Loaded {
        /// The group.
        group: GroupId,
        /// The follower.
        to: ReplicaId,
        /// Consecutive entries; empty if the log no longer has them.
        entries: Vec<Entry>,
    },
    /// The engine's state up to this index survives a crash without the log.
    Checkpointed {
        /// The group.
        group: GroupId,
        /// The index.
        index: Index,
    },
    /// Answer to [`crate::Effect::SnapshotOpen`]: a consistent view is pinned.
    SnapshotOpened {
        /// The snapshot transfer.
        id: SnapshotId,
        /// What the view contains.
        mark: Mark,
    },
    /// Answer to [`crate::Effect::SnapshotRead`].
    SnapshotChunk {
        /// The snapshot transfer.
        id: SnapshotId,
        /// Encoded rows.
        chunk: Bytes,
        /// Nothing comes after this chunk.
        last: bool,
    },
    /// Answer to [`crate::Effect::SnapshotWrite`].
    SnapshotWritten {
        /// The snapshot transfer.
        id: SnapshotId,
        /// Number of the chunk, from 0.
        sequence: u64,
    },
    /// Answer to [`crate::Effect::SnapshotInstall`]: the engine now serves the snapshot's state, durably.
    SnapshotInstalled {
        /// The snapshot transfer.
        id: SnapshotId,
    },
    /// The host gave up on a snapshot, outgoing or incoming, for example because of a damaged chunk. The node starts
    /// over.
    SnapshotFailed {
        /// The snapshot transfer.
        id: SnapshotId,
    },
}
