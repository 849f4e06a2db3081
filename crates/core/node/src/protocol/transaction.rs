//! Cross-partition transactions: the request of a client, and the reports for operators.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{GroupId, Revision};
use bytes::Bytes;
use txn::{CommitProtocol, Footprint, Txn, TxnId};

/// A cross-partition transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transact {
    /// How its decision is recorded.
    pub protocol: CommitProtocol,
    /// See [`mvcc::cross_partition::fails_early`].
    pub fails_early: bool,
    /// What each partition executes.
    pub parts: BTreeMap<GroupId, TxnPart>,
}

/// One partition's part of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnPart {
    /// The keys that it uses.
    pub footprint: Footprint,
    /// Its operations, encoded by [`mvcc::cross_partition::Part`].
    pub operations: Bytes,
}

impl From<&mvcc::cross_partition::Part> for TxnPart {
    fn from(part: &mvcc::cross_partition::Part) -> Self {
        Self { footprint: part.footprint(), operations: part.encode() }
    }
}

/// Selects the transactions to report.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnQuery {
    /// All that are open or wait for their admission or revision.
    Open,
    /// The one with this id, even if it finished recently.
    Named(TxnId),
    /// The one that recently committed, or failed early, at this revision.
    CommittedAt(Revision),
}

/// This node's view of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnView {
    /// The transaction.
    pub txn: Txn,
    /// How long it has been open; `None` if it has finished on this node.
    pub age: Option<Duration>,
    /// Its state in each participant that this node holds.
    pub parts: Vec<TxnPartView>,
    /// What its client waited for, if the client is or was on this node.
    pub course: Option<TxnCourse>,
}

/// The state of a transaction in one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnPartView {
    /// The partition's group.
    pub group: GroupId,
    /// Its progress there.
    pub progress: TxnProgress,
    /// Set if this node leads the partition.
    pub at_leader: Option<TxnAtLeader>,
}

/// The progress of a transaction in one partition, as applied on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnProgress {
    /// It has not prepared, or its record was deleted.
    Unknown,
    /// It waits at the leader for its admission.
    Waiting,
    /// The leader has named it to the revision oracle, and it has no record yet.
    Named,
    /// It is queued at this revision, and its vote depends on earlier records.
    Queued(Revision),
    /// It is queued at this revision, has voted, and waits for the decision.
    Voted(Revision),
    /// It committed at this revision, and writes when the earlier conflicting records have finished.
    Decided(Revision),
    /// It is a locking transaction of an earlier release, and has prepared at this revision.
    Prepared(Revision),
    /// It committed at this revision.
    Committed(Revision),
    /// It had no effect.
    Aborted,
}

/// What only the leader of a partition knows about a transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TxnAtLeader {
    /// Transactions that it waits for; only the earliest are listed.
    pub waits_for: Vec<TxnId>,
    /// Transactions that wait for it.
    pub waiting: Vec<TxnId>,
    /// The number of further such transactions.
    pub waiting_omitted: usize,
    /// Single-partition writes that wait for it, which they do only for a locking transaction.
    pub waiting_writes: usize,
    /// When it completed each step.
    pub steps: TxnSteps,
}

/// When a transaction completed its steps in a partition, measured from when the leader received it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TxnSteps {
    /// It was admitted, and so named to the oracle.
    pub admitted: Option<Duration>,
    /// It received its revision.
    pub stamped: Option<Duration>,
    /// The partition voted.
    pub prepared: Option<Duration>,
    /// It wrote or aborted, and released its keys.
    pub finished: Option<Duration>,
}

/// What the client of a transaction waited for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TxnCourse {
    /// The number of attempts: one, plus one for each restart.
    pub tries: u32,
    /// Rounds of messages to partitions before the decision.
    pub rounds: u32,
    /// The time from the request to the decision.
    pub took: Duration,
    /// Whether a false compare ended it at once. Its records then show an abort.
    pub has_failed_early: bool,
}

/// A request that has long waited for conflicting transactions, at a leader or in the queue of its partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnWait {
    /// The partition's group.
    pub group: GroupId,
    /// The key of the conflict; `None` if it waits only for capacity, or behind other waiting requests.
    pub key: Option<Bytes>,
    /// The time since the leader received it.
    pub duration: Duration,
}
