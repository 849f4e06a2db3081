//! The inputs of a node: [`Event`], and the client [`Request`]s that it carries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{ClusterVersion, Fault, GroupId, Index, LeaseId, Lsn, NodeId, ReplicaId, Revision, Synced};
use bytes::Bytes;
use kernel::{Entry, Mark};
use mvcc::{Lease, LeaseChange, State, TxnRecords, TxnStep, View};
use placement::Topology;
use txn::TxnId;

use super::{CallGrants, PeerMessage, Transact, TxnQuery};
use crate::config::GroupStart;

/// Identifies a client request on this node. The host chooses it; the request gets exactly one response.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// Identifies a snapshot transfer between two nodes. The sending process never reuses one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SnapshotId(pub u64);

/// A client request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Replicate and apply this command.
    Propose {
        /// The group.
        group: GroupId,
        /// The encoded command.
        payload: Bytes,
    },
    /// Report when the local state contains everything acknowledged before now. The response is
    /// [`crate::Response::ReadReady`].
    Read {
        /// The group.
        group: GroupId,
    },
    /// Report a revision at which the local state of these groups contains every write acknowledged so far, and at or
    /// below which no more writes will appear. The response is [`crate::Response::ReadReadyAt`]. Requires
    /// [`crate::NodeConfig::partitions`].
    ReadPartitions {
        /// Partitions that this node holds. If there are none, the response is the oracle's current revision.
        groups: Vec<GroupId>,
    },
    /// [`Request::ReadPartitions`] for some keys: it waits only for the open transactions that may write one of them.
    /// If it passes others, the response is [`crate::Response::KeysReadyAt`].
    ReadKeys {
        /// Partitions that this node holds.
        groups: Vec<GroupId>,
        /// The keys.
        keys: Vec<txn::Span>,
    },
    /// [`Request::ReadPartitions`] or [`Request::ReadKeys`] at a revision that the oracle has already reported to some
    /// node. Later writes may have been acknowledged.
    ReadAt {
        /// Partitions that this node holds.
        groups: Vec<GroupId>,
        /// The keys, or `None` for all.
        keys: Option<Vec<txn::Span>>,
        /// The revision and its grants.
        grants: Arc<CallGrants>,
    },
    /// [`Request::ReadPartitions`] for no partition. The response is [`crate::Response::Granted`].
    ReadGrants,
    /// Allocate [`crate::revision_oracle::SKIPPED`] revisions that no write gets. The response is
    /// [`crate::Response::ReadReadyAt`] with the last of them, which is the revision of a partition that is founded
    /// again. Requires several partitions, and is refused on a standby.
    SkipRevisions,
    /// Run a cross-partition transaction. The response is [`crate::Response::Committed`], or
    /// [`crate::Response::Aborted`] if it cannot run. Requires several partitions.
    Transact(Box<Transact>),
    /// Report on a transaction over several partitions, or on all that are open. The response is
    /// [`crate::Response::Transactions`].
    Transactions(TxnQuery),
    /// End a transaction over several partitions that may have lost its coordinator. The response is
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
    /// Have the planner give this node a vote in group 0, so that it can be made the leader. Only the leader of group 0
    /// accepts this. It responds at once with [`crate::Response::Done`]; the membership shows whether the node got it.
    Nominate(NodeId),
    /// Change the members of a group. Only its leader accepts this, and responds as soon as the change has started.
    /// It is refused under a managed topology, where the planner chooses the members.
    Reconfigure {
        /// The group.
        group: GroupId,
        /// What changes.
        change: Reconfiguration,
    },
    /// A request about a lease, served by the leader, whose timers decide when leases end. The response is
    /// [`crate::Response::Lease`], see [`LeaseRequestKind`].
    Lease {
        /// Group 0, which has all leases.
        group: GroupId,
        /// The lease.
        lease: LeaseId,
        /// The kind of request.
        kind: LeaseRequestKind,
    },
}

impl Request {
    /// The read barrier for these partitions or some of their keys, at the revision of `grants` or the current one.
    #[must_use]
    pub fn barrier(groups: Vec<GroupId>, keys: Option<Vec<txn::Span>>, grants: Option<Arc<CallGrants>>) -> Self {
        match (grants, keys) {
            (Some(grants), keys) => Self::ReadAt { groups, keys, grants },
            (None, Some(keys)) => Self::ReadKeys { groups, keys },
            (None, None) => Self::ReadPartitions { groups },
        }
    }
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
pub enum LeaseRequestKind {
    /// Renew the lease: it gets its full time to live again.
    KeepAlive,
    /// Report the time that the lease has left.
    TimeToLive,
    /// Copy the lease to a partition before a key there is attached to it. The response is [`crate::Response::Done`]
    /// once this node has applied the copy, or no lease if the id does not exist.
    ///
    /// The host requests this before it repeats a write that was rejected for an unknown lease.
    EnsureCopy {
        /// The partition, which the client's node must hold.
        partition: GroupId,
        /// Hosts pass 0. The node retries with the number of a copy that has ended.
        newer_than: u64,
    },
    /// Wait until the lease's keys are deleted in every partition. The host does this before it responds to a
    /// revocation, even a failed one. If the response has times, they belong to a newer lease with the same id.
    WaitUntilEnded,
    /// Like [`Self::EnsureCopy`], but the response may come once the copy is sent to the partition's leader. The host
    /// requests this for each lease that a write names and the partition lacks, and then proposes the write.
    SubmitCopy {
        /// The partition, which the client's node must hold.
        partition: GroupId,
    },
    /// Like [`Self::WaitUntilEnded`], but the response may come before the lease's id is free.
    WaitUntilDeleted,
}

/// What the host knows about its ability to lead partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Condition {
    /// It can lead.
    #[default]
    Healthy,
    /// It has no disk space for writes, or waits for a leader of release 0.6 to raise the cluster version.
    RefusesWrites,
    /// It is shutting down. No later condition replaces this one.
    Stopping,
}

impl Condition {
    /// The condition after the host has reported `next`.
    pub(crate) fn followed_by(self, next: Self) -> Self {
        if self == Self::Stopping { self } else { next }
    }
}

/// What a split has done to the keys of a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyStatus {
    /// Nothing that clients notice.
    Served,
    /// They can be neither read nor written until the split is switched or aborted.
    Sealed,
    /// They have moved to other partitions.
    Retired,
}

impl KeyStatus {
    /// The status of a store in this state.
    #[must_use]
    pub fn of(state: &State) -> Self {
        match (state.is_retired(), state.is_sealed()) {
            (true, _) => Self::Retired,
            (false, true) => Self::Sealed,
            (false, false) => Self::Served,
        }
    }
}

/// The disk space that a node uses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// The storage quota; 0 if there is none.
    pub quota_bytes: u64,
    /// The part of the quota that is in use.
    pub used_bytes: u64,
    /// The disk space that it may still take, if that is known.
    pub free_bytes: Option<u64>,
    /// The same on the disk of the log, which may be another one.
    pub log_free_bytes: Option<u64>,
    /// The size of the state machines, without the writes that are not applied yet.
    pub stored_bytes: u64,
    /// An estimate of the size of each replica, including the received part of a snapshot.
    pub replica_bytes: BTreeMap<GroupId, u64>,
    /// The replicas that are known to have lost rows. The host repeats its report while there are any, because the node
    /// assumes that an installed snapshot has no damage.
    pub incomplete: BTreeSet<GroupId>,
    /// On the leader of group 0 below cluster version 7: the members that have just confirmed that they have no damage.
    pub intact_members: BTreeSet<NodeId>,
    /// What its [`Meter`](crate::measure::Meter) has found.
    pub measures: placement::Measures,
}

/// An input of a node.
#[derive(Debug)]
pub enum Event {
    /// Time has passed. The host sends this at [`crate::Node::next_deadline`] or earlier.
    Tick,
    /// The connection to this peer is established: messages to it may arrive.
    PeerConnected(NodeId),
    /// The connection to this peer is lost, possibly with messages in flight.
    PeerLost(NodeId),
    /// This peer has refused a new connection after one was lost, so its process has probably stopped. The host reports
    /// every refused attempt.
    PeerStopped(NodeId),
    /// A message from a peer, whose identity the connection has authenticated.
    Peer(NodeId, PeerMessage),
    /// The host's condition has changed. Where leaders are spread, a node that is not healthy transfers its
    /// partitions and is given none.
    ConditionChanged(Condition),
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
    /// The transaction records in a partition's state machine. The host sends this at the same times as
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
    /// What the oracle and the lease timers need from the group's state machine; see [`Event::reservation_of`]. The
    /// host sends this after each [`Event::LeasesLoaded`]. If group 0 was importing before an
    /// [`crate::Effect::Apply`], or that has changed its [`KeyStatus`] or the fence, the host also sends this between
    /// that one's [`Event::LeasesChanged`] and [`Event::Applied`].
    ReservationLoaded {
        /// The group.
        group: GroupId,
        /// See [`mvcc::reserved_revisions`].
        reserved: Option<Revision>,
        /// The revision of the import cursor, while the group is importing.
        import_cursor: Option<Revision>,
        /// Whether a split is taking the group's keys, or has taken them.
        keys: KeyStatus,
        /// Whether the cluster is fenced for a switch.
        is_fenced: bool,
    },
    /// The cluster version that the group's state machine has reached. The host sends this at start, after the
    /// installation of a snapshot, and when an [`crate::Effect::Apply`] has raised it.
    ClusterVersionReached {
        /// The group.
        group: GroupId,
        /// The version.
        version: ClusterVersion,
    },
    /// Group 0 has applied a topology, or installed a snapshot with one. The host sends this before all other events
    /// about that batch or snapshot, since it may make the node partitioned. The node ignores one that is not newer.
    TopologyChanged(Arc<Topology>),
    /// The host has measured its disk usage. It does so about once per second.
    UsageMeasured(Usage),
    /// The host reports its background work, about once per [`crate::budget::INTERVAL`].
    BackgroundWork(crate::budget::BackgroundWork),
    /// The response to [`crate::Effect::ChangeReplica`]. No event about the old replica follows it. If there is a new
    /// replica, the host next sends its leases, transactions, reservation and cluster version, as it does at startup.
    ReplicaChanged {
        /// The partition.
        group: GroupId,
        /// The new replica, unless the change was a deletion.
        start: Option<Box<GroupStart>>,
    },
    /// The response to [`crate::Effect::Load`]: entries of the log for a follower that lags.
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
    /// The host cannot read an entry of its log. The log is compacted past it as soon as a checkpoint covers it.
    EntryUnreadable {
        /// The group.
        group: GroupId,
        /// The index of the entry.
        index: Index,
    },
    /// The response to [`crate::Effect::SnapshotOpen`]: a consistent view is pinned.
    SnapshotOpened {
        /// The snapshot transfer.
        id: SnapshotId,
        /// What the view contains.
        mark: Mark,
    },
    /// The response to [`crate::Effect::SnapshotRead`].
    SnapshotChunk {
        /// The snapshot transfer.
        id: SnapshotId,
        /// Encoded rows.
        chunk: Bytes,
        /// Nothing comes after this chunk.
        last: bool,
    },
    /// The response to [`crate::Effect::SnapshotWrite`].
    SnapshotWritten {
        /// The snapshot transfer.
        id: SnapshotId,
        /// Number of the chunk, from 0.
        sequence: u64,
    },
    /// The response to [`crate::Effect::SnapshotInstall`]: the engine now serves the snapshot's state, durably.
    SnapshotInstalled {
        /// The snapshot transfer.
        id: SnapshotId,
    },
    /// The host has abandoned an outgoing or incoming snapshot, for example because of a corrupt chunk. The node starts
    /// over.
    SnapshotFailed {
        /// The snapshot transfer.
        id: SnapshotId,
    },
}

impl Event {
    /// The [`Event::ReservationLoaded`] for a view of a group's store.
    ///
    /// # Errors
    /// The store is corrupt.
    pub fn reservation_of(group: GroupId, view: &dyn View) -> Result<Self, Fault> {
        let import_cursor = mvcc::import_state(view)?.map(|import| import.cursor.revision);
        Ok(Self::ReservationLoaded {
            group,
            reserved: mvcc::reserved_revisions(view)?,
            import_cursor,
            keys: KeyStatus::of(&mvcc::state(view)?),
            is_fenced: mvcc::Replication::load(view)?.fenced_for.is_some(),
        })
    }
}
