//! Histories: the requests of clients, and the outcomes they saw.
//!
//! Invariant: an outcome claims no more than the client knows. `Done` and `Failed` are certain; everything else is
//! `Unknown`, and an unknown write may take effect at any later time, or never. Keys that a history names do not exist
//! before its first operation, and only operations of the history write them.

mod bytes;
mod file;
mod request;
mod response;
mod show;
mod span;

use serde::{Deserialize, Serialize};

pub use bytes::Bytes;
pub use file::{FORMAT, LINE_BYTES_MAX, ReadError, Reader, VERSION, Writer, read};
pub use request::{
    Compact, Compare, CompareResult, CompareTarget, DeleteRange, Lease, Level, Lock, Op, Put, Range, Request,
    SortOrder, SortTarget, Txn, Watch,
};
pub use response::{Event, KeyValue, Outcome, Response, WatchBatch};
pub use span::{Bounds, Span};

/// A revision of the store.
pub type Revision = i64;

/// A recorded history.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct History {
    /// What holds for all of it.
    pub header: Header,
    /// The requests and their outcomes, in any order.
    pub operations: Vec<Operation>,
}

/// What holds for a whole history. Only what a checker needs and cannot see in the operations.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Header {
    /// Names of the nodes, for messages: the node 0 of an operation is the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The store's revision before the first operation; 1 for a fresh store, 0 when not known.
    #[serde(default)]
    pub start_revision: Revision,
    /// Whether every revision must be accounted for.
    #[serde(default)]
    pub numbering: Numbering,
    /// Keys whose values mean something to a checker.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workloads: Vec<Workload>,
}

/// How revisions are numbered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Numbering {
    /// Increasing, with gaps: other clients write too, or the numbering is unknown.
    #[default]
    Rising,
    /// Each modification takes the next number, and all of them, from `start_revision` on, are in this history.
    Dense,
    /// Increasing, with gaps, because several partitions share them; all modifications from `start_revision` on are in
    /// this history. Leases are stored apart from the keys, so the revision in a lease response is unrelated to those
    /// of keys.
    Sparse,
}

impl Numbering {
    /// Whether every modification is in the history, ends of leases included.
    #[must_use]
    pub const fn has_all_writes(self) -> bool {
        match self {
            Self::Rising => false,
            Self::Dense | Self::Sparse => true,
        }
    }
}

/// A workload whose values have a meaning to a checker. Its keys are identified by a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Workload {
    /// Values are lists: decimal numbers between commas, each appended at most once by one transaction, which reads
    /// the list it extends.
    ListAppend {
        /// The prefix of its keys.
        prefix: Bytes,
    },
    /// Values are decimal balances; transactions move amounts, and the sum of all accounts never changes once they are
    /// there.
    Bank {
        /// The prefix of its keys.
        prefix: Bytes,
        /// Number of accounts.
        accounts: u64,
        /// The sum.
        total: i64,
    },
    /// Keys come in pairs, `…/a` and `…/b`, or `…a/` and `…b/`; a transaction that saw neither, or an empty range where
    /// both would be, creates one. There are never both.
    WriteSkew {
        /// The prefix of its keys.
        prefix: Bytes,
    },
    /// Keys are created, each on its own, and never changed: all reads must agree on the order, which respects time.
    LongFork {
        /// The prefix of its keys.
        prefix: Bytes,
    },
    /// Keys that only holders of a lock write: values are their fencing tokens, decimal numbers, and never fall.
    Fence {
        /// The prefix of its keys.
        prefix: Bytes,
    },
}

/// One request and its outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// Unique in the history; messages name it.
    pub id: u64,
    /// The client that sent the request.
    pub client: u64,
    /// The node that received it.
    pub node: u64,
    /// Number of the client's connection to that node. A connection recreated has another number: what a node promises
    /// from one response to the next (serializable reads never go back) holds within a connection.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub connection: u64,
    /// When the request was about to be sent: nanoseconds of one monotonic clock that all clients share.
    pub invoked: u64,
    /// When the response arrived; `None` if none did. For an unknown outcome it bounds nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returned: Option<u64>,
    /// The request.
    pub request: Request,
    /// The outcome.
    pub outcome: Outcome,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature that serde requires")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Operation {
    /// The revision in the response's header, if there was a response.
    #[must_use]
    pub fn revision(&self) -> Option<Revision> {
        match &self.outcome {
            Outcome::Done { revision, .. } => Some(*revision),
            Outcome::Failed { .. } | Outcome::Unknown => None,
        }
    }

    /// The response, if there was one.
    #[must_use]
    pub fn response(&self) -> Option<&Response> {
        match &self.outcome {
            Outcome::Done { response, .. } => Some(response),
            Outcome::Failed { .. } | Outcome::Unknown => None,
        }
    }

    /// Whether the outcome is unknown.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        self.outcome == Outcome::Unknown
    }

    /// Checks that the record is well formed, regardless of the store's behaviour.
    ///
    /// # Errors
    /// A description of the problem, without its location.
    pub fn validate(&self) -> Result<(), String> {
        if let Some(returned) = self.returned
            && returned < self.invoked
        {
            return Err(format!("returned ({returned}) before it was invoked ({})", self.invoked));
        }
        match &self.outcome {
            Outcome::Unknown => Ok(()),
            Outcome::Failed { .. } if self.returned.is_none() => Err("failed, but `returned` is missing".to_owned()),
            Outcome::Failed { .. } => Ok(()),
            Outcome::Done { .. } if self.returned.is_none() => Err("done, but `returned` is missing".to_owned()),
            Outcome::Done { response, .. } => response.matches_request(&self.request),
        }
    }
}

impl History {
    /// Checks that all records are well formed, regardless of the store's behaviour.
    ///
    /// # Errors
    /// A sentence that names the operation.
    pub fn validate(&self) -> Result<(), String> {
        let mut ids = std::collections::BTreeSet::new();
        for operation in &self.operations {
            if !ids.insert(operation.id) {
                return Err(format!("operation {} appears twice", operation.id));
            }
            operation.validate().map_err(|reason| format!("operation {}: {reason}", operation.id))?;
        }
        Ok(())
    }
}
