//! The options that distinguish handles on one connection.

use std::time::Duration;

use bytes::Bytes;

use crate::raw::history::Epoch;
use crate::raw::records::RECORDS;
use crate::raw::txn::Isolation;

/// What a read outside a transaction reflects at least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Consistency {
    /// Every write that was acknowledged before the read began.
    #[default]
    Strong,
    /// Every write that was acknowledged more than this long ago.
    Bounded(Duration),
    /// Everything that this client and its clones have read or written.
    Session,
    /// Exactly this revision, until it is compacted.
    Snapshot(i64),
    /// The local state of the member.
    Eventual,
}

/// Which members have a write when it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Ack {
    /// A majority has stored it.
    #[default]
    Majority,
    /// Every member has applied it. If one does not confirm that, the error has the outcome `Applied`.
    All,
}

/// How a write to several partitions is committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CommitProtocol {
    /// One round of log entries.
    Parallel,
    /// Two rounds. Only the loss of the deciding partition keeps keys blocked in others.
    TwoPhase,
    /// Two rounds. The loss of any one partition keeps no keys blocked in others.
    ThreePhase,
}

#[derive(Debug, Clone)]
pub(crate) struct Options {
    /// Replaces the connection's.
    pub(crate) timeout: Option<Duration>,
    pub(crate) consistency: Consistency,
    /// The revision that reads show, or 0 for the current one.
    pub(crate) revision: i64,
    /// What session reads reflect at least, besides the session of the connection.
    pub(crate) session_revision_min: i64,
    pub(crate) ack: Ack,
    pub(crate) commit_protocol: Option<CommitProtocol>,
    pub(crate) isolation: Isolation,
    /// The key and the token of each lock.
    pub(crate) fences: Vec<(Bytes, i64)>,
    /// The epoch of the oldest lock that this process holds, after which writes fail.
    pub(crate) lock_epoch: Option<Epoch>,
    /// The epoch after which all calls fail.
    pub(crate) pinned_epoch: Option<Epoch>,
    pub(crate) records_prefix: Bytes,
    /// Whether the records of all commits are keys, even if the server could keep them.
    pub(crate) has_explicit_records: bool,
    pub(crate) settles: bool,
    /// Whether it is used inside the body of one of the connection's transactions.
    pub(crate) is_nested: bool,
}

impl Consistency {
    /// The value in the metadata; `None` for the default, which every server has.
    pub(crate) fn value(self, session_revision: i64) -> Option<String> {
        match self {
            Self::Strong => None,
            Self::Bounded(age) => Some(format!("bounded={}ms", age.as_millis())),
            Self::Session => Some(format!("session={session_revision}")),
            Self::Snapshot(_) => Some("snapshot".to_owned()),
            Self::Eventual => Some("eventual".to_owned()),
        }
    }
}

impl CommitProtocol {
    pub(crate) const fn value(self) -> &'static str {
        match self {
            Self::Parallel => "parallel",
            Self::TwoPhase => "two-phase",
            Self::ThreePhase => "three-phase",
        }
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            timeout: None,
            consistency: Consistency::Strong,
            revision: 0,
            session_revision_min: 0,
            ack: Ack::Majority,
            commit_protocol: None,
            isolation: Isolation::Serializable,
            fences: Vec::new(),
            lock_epoch: None,
            pinned_epoch: None,
            records_prefix: RECORDS.into(),
            has_explicit_records: false,
            settles: true,
            is_nested: false,
        }
    }
}
