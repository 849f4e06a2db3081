//! Commands: the requests that can change the store, in the form in which the log replicates them.
//!
//! Invariant: every replica applies a command in the same way, so nothing in it depends on the node that proposed it.
//! `command_codec` has the encoding, and `validate` the checks that precede a proposal.

use base::{ClusterVersion, GroupId, HistoryId, LeaseId, NodeId, Revision};
use bytes::Bytes;

use crate::model::alarm::Alarm;
use crate::model::auth::{AuthChange, ByUser, Need};
use crate::model::commit_record::CommitRecord;
use crate::model::import::Import;
use crate::model::journal::JournalAppend;
use crate::model::limit::LimitChange;
use crate::model::member::MemberRecord;
use crate::model::replication::ReplicationChange;
use crate::model::rule_step::RuleStep;
use crate::model::split::SplitStep;

/// A request that may change the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Writes one key.
    Put(Put),
    /// Deletes the keys of a range.
    DeleteRange(DeleteRange),
    /// Compares, then one of two lists of operations, atomically at one revision.
    Txn(Txn),
    /// Finds out whether the transaction with this record has committed, and prevents that otherwise.
    Settle(Box<CommitRecord>),
    /// Raises the compaction floor.
    Compact(Compact),
    /// Grants a lease.
    LeaseGrant(LeaseGrant),
    /// Revokes a lease at a client's request.
    LeaseRevoke(LeaseRevoke),
    /// Expires leases whose TTL has elapsed.
    LeaseExpire(LeaseExpire),
    /// Records the remaining TTL of leases.
    LeaseCheckpoint(LeaseCheckpoint),
    /// Propagates a lease, or its end, to the partitions that hold its keys. Only with several partitions.
    LeaseStep(LeaseStep),
    /// Sets the bytes of keys that the end of a lease deletes at once in this group; see [`crate::lease_end_limit`].
    LeaseEndLimit(u32),
    /// Raises or clears an alarm.
    Alarm(AlarmChange),
    /// Changes the member records.
    Member(MemberChange),
    /// Raises the cluster version to one that all members support. Does not advance the revision.
    ClusterVersion(ClusterVersion),
    /// Allows the revision oracle to allocate revisions up to this one. Only with several partitions.
    ReserveRevisions(Revision),
    /// Replaces the topology.
    Topology(Box<TopologyChange>),
    /// Replaces the topology with one that recovers a partition and, only if that succeeds, the history ID.
    Recovery(Box<TopologyChange>, HistoryId),
    /// Sets or removes a limit for clients.
    Limit(Box<LimitChange>),
    /// Records the history ID or the progress of a backup or a standby, or sets the fence.
    Replication(Box<ReplicationChange>),
    /// Records what has happened to the cluster.
    Journal(Box<JournalAppend>),
    /// Changes users or roles, or enables or disables authentication.
    Auth(AuthChange),
    /// Runs a command on behalf of a user, if the user has permission.
    ByUser(Box<ByUser>),
    /// Runs a command at a revision assigned in advance.
    Stamped(Box<Stamped>),
    /// Adds or decides a partition rule. Only with several partitions.
    Rule(RuleStep),
    /// Advances a cross-partition transaction by one step. Only with several partitions.
    Transaction(txn::Entry),
    /// A step of an import. Never stamped.
    Import(Box<Import>),
    /// A step of a split. Never stamped, and conflicts with no transaction.
    Split(Box<SplitStep>),
}

/// The pattern of the commands that only change the settings of the cluster. They have no keys, need no revision, disk
/// space or validation, and are applied by a standby and by a sealed source too.
#[macro_export]
macro_rules! cluster_setting {
    () => {
        $crate::Command::Alarm(_)
            | $crate::Command::Member(_)
            | $crate::Command::ClusterVersion(_)
            | $crate::Command::LeaseEndLimit(_)
            | $crate::Command::ReserveRevisions(_)
            | $crate::Command::Topology(_)
            | $crate::Command::Recovery(..)
            | $crate::Command::Limit(_)
            | $crate::Command::Journal(_)
            | $crate::Command::Replication(_)
    };
}

/// A command with its revision. With several partitions, no group counts revisions itself: the revision oracle
/// allocates them, so they ascend in each log, with gaps.
///
/// Everything that the command writes is written at that revision, even if it ends several leases, so one revision
/// suffices whatever the command finds when it runs. The revision is consumed even if nothing is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stamped {
    /// The revision.
    pub revision: Revision,
    /// The number of [partition rules](crate::AddedRules) known to the node that routed the command.
    pub rules: u32,
    /// The command; never stamped itself.
    pub command: Command,
}

/// Changes the member records. Changes neither the revision nor the set of voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberChange {
    /// The members known to the proposer, which are stored if there are no records yet.
    pub founders: Vec<MemberRecord>,
    /// What changes.
    pub step: MemberStep,
}

/// Replaces the topology by compare-and-swap, together with a change of the member records. Does not advance the
/// revision. The outcome says whether it was replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopologyChange {
    /// The version of the new topology. A stored one must have the version before it.
    pub version: u64,
    /// The topology, which is opaque here except for its format.
    pub topology: Bytes,
    /// The members known to the proposer, which are stored if there are no records yet.
    pub founders: Vec<MemberRecord>,
    /// The member that changes with it. Removing a member that is already removed is no error.
    pub step: Option<MemberStep>,
}

/// One change of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberStep {
    /// Adds a member.
    Add(MemberRecord),
    /// Replaces the peer URLs of a member.
    Update(NodeId, Vec<String>),
    /// Removes a member.
    Remove(NodeId),
}

/// Raises or clears an alarm. Does not advance the revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AlarmChange {
    /// The alarm.
    pub alarm: Alarm,
    /// Raise it, or clear it.
    pub raise: bool,
}

/// Grants a lease. Does not advance the revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeaseGrant {
    /// Never 0: the proposing node chooses an id if the client did not.
    pub id: LeaseId,
    /// Time to live in seconds. The proposing node has raised it to the minimum that the cluster supports.
    pub ttl_s: i64,
}

/// Ends a lease: all keys attached to it are deleted, at one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeaseRevoke {
    /// The lease.
    pub id: LeaseId,
}

/// One grant of a lease: a later lease with the same id is another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct LeaseInstance {
    /// The lease.
    pub id: LeaseId,
    /// Which grant, see [`Lease`](crate::Lease).
    pub instance: u64,
}

/// Expires leases in this order, each at its own revision if it has keys (see [`Stamped`] for the exception). A lease
/// that no longer exists, or was granted again, is skipped. So is every lease after
/// [`LEASE_EXPIRE_KEYS_MAX`](base::limits::LEASE_EXPIRE_KEYS_MAX) keys have been deleted: the proposer sees that it
/// still exists.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LeaseExpire {
    /// The leases that the leader considers expired.
    pub leases: Vec<LeaseInstance>,
}

/// Records the remaining TTL of leases, so that a new leader does not restart them at their full TTL.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LeaseCheckpoint {
    /// Leases with their remaining seconds; 0 clears an earlier checkpoint.
    pub leases: Vec<(LeaseInstance, i64)>,
}

/// A step in propagating leases to the partitions that hold their keys; see [`crate::metadata::lease`]. Every step is
/// harmless if it is duplicated or delayed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseStep {
    /// In group 0: records that these partitions are about to receive keys of these leases, and assigns a number to
    /// each copy. Leases that have ended are skipped, and so are partitions that a split has retired.
    Note(Vec<(LeaseInstance, GroupId)>),
    /// In a partition: creates copies with these numbers as their instances. A copy is skipped if the partition has
    /// seen leases end up to its number.
    Copy(Vec<LeaseInstance>),
    /// In a partition: ends the copies with numbers up to these, and deletes their keys. Bounded like [`LeaseExpire`]:
    /// the proposer sees which copies remain.
    End(Vec<LeaseInstance>),
    /// In group 0: removes these leases, whose end all partitions have applied.
    Remove(Vec<LeaseInstance>),
    /// In a partition: the copy with a number up to this one accepts no more keys.
    Seal(LeaseInstance),
    /// In group 0: a [`LeaseRevoke`] that is rejected if the lease, or a copy of it, has a number above this one.
    Revoke(LeaseInstance),
    /// Only in old logs. In a partition: seals the copies, and reports their keys as [`crate::SealedCopies`].
    SealAll(Vec<LeaseInstance>),
}

/// Writes one key.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Put {
    /// The key, not empty.
    pub key: Bytes,
    /// The value; may be empty.
    pub value: Bytes,
    /// The lease the key becomes attached to; 0 detaches it.
    pub lease: LeaseId,
    /// Return the pair that was replaced.
    pub prev_kv: bool,
    /// Keep the value, change the lease alone; the key must exist.
    pub ignore_value: bool,
    /// Keep the lease, change the value alone; the key must exist.
    pub ignore_lease: bool,
}

/// Deletes the keys of a range.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DeleteRange {
    /// First key.
    pub key: Bytes,
    /// See [`Span::new`](crate::Span::new).
    pub range_end: Bytes,
    /// Return the deleted pairs.
    pub prev_kv: bool,
}

/// Raises the compaction floor: revisions below it can no longer be read, the state at it still can.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Compact {
    /// The new floor.
    pub revision: Revision,
}

/// Compares, then one of two lists of operations.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Txn {
    /// All must hold for `success` to be chosen.
    pub compares: Vec<Compare>,
    /// Runs when every compare holds.
    pub success: Vec<Op>,
    /// Runs otherwise.
    pub failure: Vec<Op>,
}

impl Command {
    /// The cluster version that all members must support before a leader appends it. Every peer supports the baseline.
    /// [`since`](crate::since) must decode each kind of command that can need more.
    #[must_use]
    pub fn since(&self) -> ClusterVersion {
        match self {
            Self::ClusterVersion(version) => ClusterVersion::BASELINE.max(*version),
            Self::Replication(change) => change.since().max(ClusterVersion::BASELINE),
            Self::ByUser(request) => request.command.since(),
            Self::Stamped(stamped) => stamped.command.since(),
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Settle(_)
            | Self::Compact(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_)
            | Self::LeaseExpire(_)
            | Self::LeaseCheckpoint(_)
            | Self::LeaseStep(_)
            | Self::LeaseEndLimit(_)
            | Self::Alarm(_)
            | Self::Member(_)
            | Self::Auth(_)
            | Self::Rule(_)
            | Self::Transaction(_)
            | Self::ReserveRevisions(_)
            | Self::Topology(_)
            | Self::Recovery(..)
            | Self::Limit(_)
            | Self::Journal(_)
            | Self::Import(_)
            | Self::Split(_) => ClusterVersion::BASELINE,
        }
    }

    /// Whether it touches only a few keys that it names, so that its cost hardly depends on what is stored.
    #[must_use]
    pub fn is_point(&self) -> bool {
        match self {
            Self::Put(_) | Self::LeaseGrant(_) => true,
            Self::DeleteRange(delete) => delete.range_end.is_empty(),
            Self::Txn(txn) => txn.steps() <= POINT_STEPS_MAX && txn.is_point(),
            // A lease may have any number of keys, and the user must be allowed to write all of them.
            Self::ByUser(request) => {
                let is_bounded = |need: &Need| !matches!(need, Need::Attached(..) | Need::AllAttached(_));
                request.command.is_point() && request.command.needs().iter().all(is_bounded)
            }
            Self::Stamped(stamped) => stamped.command.is_point(),
            _ => false,
        }
    }

    /// Whether it may write pairs or commit records, so that it needs a revision.
    #[must_use]
    pub fn needs_revision(&self) -> bool {
        match self {
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Settle(_)
            | Self::LeaseRevoke(_)
            | Self::LeaseExpire(_)
            | Self::LeaseStep(LeaseStep::End(_)) => true,
            Self::Compact(_)
            | Self::LeaseGrant(_)
            | Self::LeaseCheckpoint(_)
            | Self::LeaseStep(_)
            | Self::Rule(_)
            | Self::Import(_)
            | Self::Split(_)
            | Self::Auth(_)
            | cluster_setting!() => false,
            Self::Transaction(entry) => matches!(entry, txn::Entry::Prepare(_)),
            Self::ByUser(request) => request.command.needs_revision(),
            Self::Stamped(stamped) => stamped.command.needs_revision(),
        }
    }

    /// Whether it concerns the whole cluster, and so is valid only in group 0.
    pub(crate) fn is_about_cluster(&self) -> bool {
        match self {
            Self::Alarm(_)
            | Self::Member(_)
            | Self::Auth(_)
            | Self::ReserveRevisions(_)
            | Self::Topology(_)
            | Self::Recovery(..)
            | Self::Limit(_)
            | Self::Journal(_)
            | Self::Replication(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_)
            | Self::LeaseExpire(_)
            | Self::LeaseCheckpoint(_)
            | Self::LeaseStep(LeaseStep::Note(_) | LeaseStep::Remove(_) | LeaseStep::Revoke(_)) => true,
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Settle(_)
            | Self::Compact(_)
            | Self::LeaseStep(LeaseStep::Copy(_) | LeaseStep::End(_) | LeaseStep::Seal(_) | LeaseStep::SealAll(_))
            | Self::ClusterVersion(_)
            | Self::LeaseEndLimit(_)
            | Self::Rule(_)
            | Self::Transaction(_)
            | Self::ByUser(_)
            | Self::Stamped(_) => false,
            Self::Import(step) => !matches!(**step, Import::Changes(_) | Import::Open { .. }),
            Self::Split(step) => step.switch().is_some(),
        }
    }

    /// Whether a store that imports rejects it with [`Reject::Importing`](crate::Reject::Importing).
    #[must_use]
    pub fn is_refused_by_standby(&self) -> bool {
        match self {
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Settle(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_)
            | Self::LeaseExpire(_)
            | Self::LeaseCheckpoint(_)
            | Self::LeaseStep(_)
            | Self::Rule(_)
            | Self::Transaction(_)
            | Self::Stamped(_) => true,
            // Users must be able to authenticate.
            Self::Auth(change) => !matches!(change, AuthChange::Secret(_)),
            Self::Compact(_) | Self::Import(_) | Self::Split(_) | cluster_setting!() => false,
            Self::ByUser(request) => request.command.is_refused_by_standby(),
        }
    }

    /// Whether a fenced cluster rejects it with [`Reject::Fenced`](crate::Reject::Fenced): the writes of clients, and
    /// expiries. The steps that complete an earlier write continue.
    #[must_use]
    pub fn is_refused_by_fence(&self) -> bool {
        match self {
            Self::ByUser(request) => request.command.is_refused_by_fence(),
            _ => matches!(self, Self::LeaseExpire(_)) || self.is_of_clients(),
        }
    }
}

/// The maximum number of compares and operations in a transaction that counts as a point command.
const POINT_STEPS_MAX: usize = 8;

impl Txn {
    /// Its commit record, if it has one.
    #[must_use]
    pub fn record(&self) -> Option<&CommitRecord> {
        match self.success.last()? {
            Op::Record(record) => Some(record),
            Op::Txn(nested) => nested.record(),
            Op::Range(_) | Op::Put(_) | Op::DeleteRange(_) | Op::Empty => None,
        }
    }

    /// Comparisons and operations, nested ones included.
    fn steps(&self) -> usize {
        let ops = self.success.iter().chain(&self.failure);
        let step = |op: &Op| if let Op::Txn(nested) = op { nested.steps() } else { 1 };
        self.compares.len() + ops.map(step).sum::<usize>()
    }

    fn is_point(&self) -> bool {
        let compares = self.compares.iter().all(|compare| compare.range_end.is_empty());
        compares
            && self.success.iter().chain(&self.failure).all(|op| match op {
                // An older revision may be after many newer ones.
                Op::Range(range) => range.range_end.is_empty() && range.revision.0 <= 0,
                Op::Put(_) | Op::Record(_) | Op::Empty => true,
                Op::DeleteRange(delete) => delete.range_end.is_empty(),
                Op::Txn(nested) => nested.is_point(),
            })
    }

    /// Whether no path can write: such a transaction needs no log entry (see [`read_txn`](crate::read_txn)).
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Range(_) => true,
            Op::Txn(nested) => nested.is_read_only(),
            Op::Put(_) | Op::DeleteRange(_) | Op::Record(_) | Op::Empty => false,
        })
    }
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// A read; sees the operations before it.
    Range(RangeRequest),
    /// A write.
    Put(Put),
    /// A delete.
    DeleteRange(DeleteRange),
    /// A nested transaction; its compares see the state before the outermost one.
    Txn(Txn),
    /// Writes a commit record, and has no response. It must come last in the success branch, at each level.
    Record(Box<CommitRecord>),
    /// The request named no operation. Validation rejects it; the variant exists so that errors come in etcd's order.
    Empty,
}

/// A condition on one key, or on every key of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compare {
    /// First key.
    pub key: Bytes,
    /// See [`Span::new`](crate::Span::new).
    pub range_end: Bytes,
    /// How the stored field relates to the operand in `target`.
    pub result: CompareResult,
    /// The field, with the operand to compare it to.
    pub target: CompareTarget,
}

/// The relation "stored field *relation* operand".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareResult {
    /// Equal.
    Equal,
    /// Stored is greater.
    Greater,
    /// Stored is less.
    Less,
    /// Different.
    NotEqual,
}

/// A field of a key, with the operand to compare it to. A missing key has all numbers zero.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CompareTarget {
    /// Number of puts since creation.
    Version(i64),
    /// Revision of creation.
    CreateRevision(Revision),
    /// Revision of the last put.
    ModRevision(Revision),
    /// The value; a missing key never passes, whatever the relation.
    Value(Bytes),
    /// The attached lease.
    Lease(LeaseId),
}

/// A read. Never in the log by itself, but transactions carry it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangeRequest {
    /// First key.
    pub key: Bytes,
    /// See [`Span::new`](crate::Span::new).
    pub range_end: Bytes,
    /// Most pairs to return; 0 or less means all.
    pub limit: i64,
    /// Read the state at this revision; 0 or less means the latest.
    pub revision: Revision,
    /// Direction of the sort.
    pub sort_order: SortOrder,
    /// Field of the sort.
    pub sort_target: SortTarget,
    /// A possibly stale response from the contacted node is acceptable. The caller is responsible for routing.
    pub serializable: bool,
    /// Leave out values.
    pub keys_only: bool,
    /// Only count.
    pub count_only: bool,
    /// Stop reading at the limit, and leave the count unspecified. Clients cannot set this. Members do so only in
    /// read-only requests.
    pub skips_count: bool,
    /// Leave out pairs modified before; 0 switches the filter off.
    pub min_mod_revision: Revision,
    /// Leave out pairs modified after; 0 switches the filter off.
    pub max_mod_revision: Revision,
    /// Leave out pairs created before; 0 switches the filter off.
    pub min_create_revision: Revision,
    /// Leave out pairs created after; 0 switches the filter off.
    pub max_create_revision: Revision,
}

/// Direction of a sort.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SortOrder {
    /// Key order; ascending if the target is not the key.
    #[default]
    None,
    /// Smallest first.
    Ascend,
    /// Largest first.
    Descend,
    /// A number the protocol does not define; rejected by validation.
    Unknown,
}

/// Field of a sort.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SortTarget {
    /// The key, bytewise.
    #[default]
    Key,
    /// The version.
    Version,
    /// The revision of creation.
    Create,
    /// The revision of the last put.
    Mod,
    /// The value, bytewise.
    Value,
    /// A number the protocol does not define; rejected by validation.
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_that_names_all_its_keys_is_a_point() {
        let key = || Bytes::from_static(b"k");
        let delete = |range_end: &'static [u8]| DeleteRange { key: key(), range_end: range_end.into(), prev_kv: false };
        let range = |range_end: &'static [u8], revision| {
            Op::Range(RangeRequest {
                key: key(),
                range_end: range_end.into(),
                revision: Revision(revision),
                ..RangeRequest::default()
            })
        };
        let compare = |range_end: &'static [u8]| Compare {
            key: key(),
            range_end: range_end.into(),
            result: CompareResult::Equal,
            target: CompareTarget::Version(0),
        };
        let txn = |compare, op| Command::Txn(Txn { compares: vec![compare], success: vec![], failure: vec![op] });
        let nested = |op| Op::Txn(Txn { success: vec![op], ..Txn::default() });
        for (command, is_point) in [
            (Command::Put(Put { key: key(), ..Put::default() }), true),
            (Command::DeleteRange(delete(b"")), true),
            (Command::DeleteRange(delete(b"l")), false),
            (txn(compare(b""), range(b"", 0)), true),
            (txn(compare(b"l"), range(b"", 0)), false),
            (txn(compare(b""), range(b"l", 0)), false),
            (txn(compare(b""), range(b"", 7)), false),
            (txn(compare(b""), nested(Op::DeleteRange(delete(b"")))), true),
            (txn(compare(b""), nested(Op::DeleteRange(delete(b"l")))), false),
            (Command::Txn(Txn { compares: vec![compare(b""); POINT_STEPS_MAX], ..Txn::default() }), true),
            (Command::Txn(Txn { compares: vec![compare(b""); POINT_STEPS_MAX + 1], ..Txn::default() }), false),
            (Command::LeaseRevoke(LeaseRevoke { id: LeaseId(1) }), false),
        ] {
            assert_eq!(command.is_point(), is_point, "{command:?}");
        }
    }
}
