//! The responses that clients received.
//!
//! Invariant: a response is recorded completely, as it came over the wire, never as it was expected.

use serde::{Deserialize, Serialize};

use super::{Bytes, Op, Request, Revision, Txn};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Outcome {
    /// The request succeeded.
    Done {
        /// The revision in the response's header.
        revision: Revision,
        /// The response.
        response: Response,
    },
    /// Certainly not applied.
    Failed {
        /// The error message.
        reason: String,
    },
    /// Applied at some time after it was invoked, or never.
    Unknown,
}

/// A pair with everything stored about it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value; empty when only keys were requested.
    #[serde(default)]
    pub value: Bytes,
    /// Revision of the put that created it.
    #[serde(rename = "create")]
    pub create_revision: Revision,
    /// Revision of the last put.
    #[serde(rename = "mod")]
    pub mod_revision: Revision,
    /// Puts since creation.
    pub version: i64,
    /// The lease; 0 is none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lease: i64,
}

/// A response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Response {
    /// To a read.
    Range {
        /// The pairs, in the order of the response.
        #[serde(default, skip_serializing_if = "is_default")]
        kvs: Vec<KeyValue>,
        /// Whether the limit cut pairs off.
        #[serde(default, skip_serializing_if = "is_default")]
        more: bool,
        /// All keys in the range, whatever limit and filters say.
        #[serde(default)]
        count: i64,
    },
    /// To a put.
    Put {
        /// The pair that was replaced, if requested and there.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        prev_kv: Option<KeyValue>,
    },
    /// To a delete.
    DeleteRange {
        /// Number of keys deleted.
        deleted: i64,
        /// The deleted pairs, if requested.
        #[serde(default, skip_serializing_if = "is_default")]
        prev_kvs: Vec<KeyValue>,
    },
    /// To a transaction.
    Txn {
        /// Whether all compares held.
        succeeded: bool,
        /// One response per operation of the chosen list.
        #[serde(default, skip_serializing_if = "is_default")]
        responses: Vec<Response>,
    },
    /// To a compaction.
    Compact {},
    /// What a watch delivered, in order.
    Watch {
        /// The deliveries.
        batches: Vec<WatchBatch>,
    },
    /// To a request about a lease.
    Lease {
        /// The lease ID.
        id: i64,
        /// Seconds to live; 0 or less when it does not exist.
        ttl: i64,
    },
    /// To a request about a lock.
    Lock {
        /// The holder's key.
        key: Bytes,
        /// The fencing token: the create revision of that key. In the response to a release 0, if it was gone already.
        token: Revision,
    },
}

/// One delivery of a watch.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WatchBatch {
    /// When it arrived, on the clock of the history.
    pub at: u64,
    /// The revision in the header.
    pub revision: Revision,
    /// Set in the first response: the watch is established.
    #[serde(skip_serializing_if = "is_default")]
    pub created: bool,
    /// The events. A batch without events that neither creates nor ends the watch is a progress notification:
    /// everything up to its revision has been delivered. A fragmented response is recorded as one batch.
    #[serde(skip_serializing_if = "is_default")]
    pub events: Vec<Event>,
    /// Set when the server ended the watch because it needs history below this floor.
    #[serde(skip_serializing_if = "is_default")]
    pub compact_revision: Revision,
    /// The reason, if the server cancelled the watch for any other cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cancelled: Option<String>,
}

impl WatchBatch {
    /// Whether the server ended the watch with it.
    #[must_use]
    pub fn is_end(&self) -> bool {
        self.compact_revision != 0 || self.cancelled.is_some()
    }
}

/// One change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Event {
    /// Created or overwritten.
    Put {
        /// The new pair.
        kv: KeyValue,
        /// The pair before.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        prev_kv: Option<KeyValue>,
    },
    /// Deleted.
    Delete {
        /// The key.
        key: Bytes,
        /// The revision of the delete.
        #[serde(rename = "mod")]
        mod_revision: Revision,
        /// The pair before.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        prev_kv: Option<KeyValue>,
    },
}

impl Event {
    /// The key that changed.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { kv, .. } => &kv.key,
            Self::Delete { key, .. } => key,
        }
    }

    /// The revision that changed it.
    #[must_use]
    pub fn revision(&self) -> Revision {
        match self {
            Self::Put { kv, .. } => kv.mod_revision,
            Self::Delete { mod_revision, .. } => *mod_revision,
        }
    }

    /// The pair before, if it was delivered.
    #[must_use]
    pub fn before(&self) -> Option<&KeyValue> {
        let (Self::Put { prev_kv, .. } | Self::Delete { prev_kv, .. }) = self;
        prev_kv.as_ref()
    }
}

impl Response {
    /// Whether this can be a response to `request` at all: the same kind, and as many parts.
    ///
    /// # Errors
    /// A description of the mismatch.
    pub fn matches_request(&self, request: &Request) -> Result<(), String> {
        match (request, self) {
            (Request::Range(_), Self::Range { .. })
            | (Request::Put(_), Self::Put { .. })
            | (Request::DeleteRange(_), Self::DeleteRange { .. })
            | (Request::Compact(_), Self::Compact {})
            | (Request::Watch(_), Self::Watch { .. })
            | (Request::Lease(_), Self::Lease { .. })
            | (Request::Lock(_), Self::Lock { .. }) => Ok(()),
            (Request::Txn(txn), Self::Txn { succeeded, responses }) => matches_txn(txn, *succeeded, responses),
            _ => Err("the response is of a different kind from the request".to_owned()),
        }
    }
}

fn matches_txn(txn: &Txn, succeeded: bool, responses: &[Response]) -> Result<(), String> {
    let ops = if succeeded { &txn.success } else { &txn.failure };
    if ops.len() != responses.len() {
        return Err(format!("{} responses to {} operations of the transaction", responses.len(), ops.len()));
    }
    for (op, response) in ops.iter().zip(responses) {
        match (op, response) {
            (Op::Range(_), Response::Range { .. })
            | (Op::Put(_), Response::Put { .. })
            | (Op::DeleteRange(_), Response::DeleteRange { .. }) => {}
            (Op::Txn(nested), Response::Txn { succeeded, responses }) => matches_txn(nested, *succeeded, responses)?,
            _ => return Err("a response in the transaction is of a different kind from its operation".to_owned()),
        }
    }
    Ok(())
}
