//! Outcomes: the results of applying a command, both the response to the client and the changes for watches.
//!
//! Invariant: an outcome is a function of the log prefix, so every member computes the same one.

use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;

use crate::model::import::ImportCursor;
use crate::model::reject::Reject;
use crate::model::split::{MergeProgress, SplitState};

/// A key with everything stored about it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// Revision of the put that created it.
    pub create_revision: Revision,
    /// Revision of the last put.
    pub mod_revision: Revision,
    /// Puts since creation: 1 when just created.
    pub version: i64,
    /// The lease it is attached to; 0 is none.
    pub lease: LeaseId,
    /// The value.
    pub value: Bytes,
}

/// What happened to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// Created or overwritten.
    Put,
    /// Deleted.
    Delete,
}

/// One change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// What happened.
    pub kind: EventKind,
    /// The pair as put; of a delete the key and `mod_revision` alone.
    pub kv: KeyValue,
    /// The pair before this revision; none for a key that was just created, or when it has been compacted.
    pub prev_kv: Option<KeyValue>,
}

impl Event {
    /// The size of the previous value, if this is a delete that has one.
    #[must_use]
    pub fn deleted_value_bytes(&self) -> Option<usize> {
        match self.kind {
            EventKind::Put => None,
            EventKind::Delete => self.prev_kv.as_ref().map(|kv| kv.value.len()),
        }
    }
}

/// Everything that happened at one revision, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The revision.
    pub revision: Revision,
    /// The events; never empty.
    pub events: Vec<Event>,
}

impl Change {
    /// The memory that it takes, roughly.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let pair = |kv: &KeyValue| kv.key.len() + kv.value.len();
        let event = |event: &Event| size_of_val(event) + pair(&event.kv) + event.prev_kv.as_ref().map_or(0, pair);
        self.events.iter().map(event).sum()
    }
}

/// The response to a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The revision for the response header: that of the command if it changed anything, otherwise the current one.
    pub revision: Revision,
    /// The body of the response.
    pub result: OutcomeResult,
}

/// The response to a command, by kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutcomeResult {
    /// The command was applied, but its response would be too large. A retry would apply it again.
    ResponseTooLarge,
    /// A put.
    Put(PutResult),
    /// A delete.
    DeleteRange(DeleteResult),
    /// A transaction.
    Txn(TxnResult),
    /// A settlement: the revision of the commit, or `None` if it has not happened and never will.
    Settled(Option<Revision>),
    /// A compaction.
    Compact(CompactResult),
    /// A lease grant.
    LeaseGrant(LeaseGrantResult),
    /// A lease revocation.
    LeaseRevoke,
    /// A revocation whose end these [noted partitions](crate::Lease::noted) have yet to apply. Its client gets
    /// [`Self::LeaseRevoke`] after that.
    LeaseClosing(Vec<(GroupId, u64)>),
    /// Expiring, ending or removing leases: how many were affected.
    LeaseExpire(u64),
    /// Checkpointing, noting or copying leases: how many were written.
    LeaseCheckpoint(u64),
    /// Sealing the copy of a lease: whether there was a copy to seal.
    LeaseSeal(bool),
    /// Raising or clearing an alarm: whether its state changed.
    Alarm(bool),
    /// A change to a member record.
    Member,
    /// Raising the cluster version.
    ClusterVersion,
    /// Reserving revisions.
    ReserveRevisions,
    /// Whether the topology was replaced. If not, another change came first, and nothing has changed.
    Topology(bool),
    /// Whether the limits have changed. If not, there are too many, or none has the name to remove.
    Limit(bool),
    /// A report of progress or a change of the fence: whether it was accepted.
    Replication(bool),
    /// Entries for the journal of events: whether they were appended.
    Journal(bool),
    /// A change to users or roles.
    Auth,
    /// A step of a partition rule. The rule's status is in the store.
    Rule,
    /// A step of a cross-partition transaction. Its result is reported as a [`TxnStep`](crate::TxnStep).
    Transaction,
    /// A step of an import: the cursor after it.
    Import(ImportCursor),
    /// A step of a split: the state of the store after it.
    Split(SplitState),
    /// What the target of a merge has received after a step: from the source of the step, and from the other one.
    Merge(Option<MergeProgress>, Option<MergeProgress>),
    /// The command was rejected and changed nothing.
    Rejected(Reject),
}

/// The response to a put.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PutResult {
    /// The pair that was replaced, if requested.
    pub prev_kv: Option<KeyValue>,
}

/// The response to a delete.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DeleteResult {
    /// Number of keys deleted.
    pub deleted: i64,
    /// The deleted pairs in key order, if requested.
    pub prev_kvs: Vec<KeyValue>,
}

/// The response to a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TxnResult {
    /// Whether all compares held.
    pub succeeded: bool,
    /// One response for each operation of the chosen list.
    pub responses: Vec<OpOutcome>,
}

/// The response to one operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpOutcome {
    /// Revision for the operation's own header. A nested transaction has 0 there: etcd leaves that header empty.
    pub revision: Revision,
    /// The body of the response.
    pub result: OpResult,
}

/// The response to one operation of a transaction, by kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpResult {
    /// A read.
    Range(RangeResult),
    /// A put.
    Put(PutResult),
    /// A delete.
    DeleteRange(DeleteResult),
    /// A nested transaction.
    Txn(TxnResult),
}

/// The response to a read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangeResult {
    /// The pairs, sorted as requested.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit cut pairs off.
    pub more: bool,
    /// The number of keys in the range at that revision, regardless of limit and filters.
    pub count: i64,
}

/// The response to a compaction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CompactResult {
    /// The floor that now holds.
    pub compacted: Revision,
}

/// The response to a grant of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeaseGrantResult {
    /// The lease.
    pub id: LeaseId,
    /// Seconds it lives without a renewal.
    pub ttl_s: i64,
}
