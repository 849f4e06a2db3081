//! The operations of a run as clients observed them: requests and replies.

use base::{Consistency, LeaseId, NodeId, Revision};
use bytes::Bytes;
use mvcc::{Command, Outcome, RangeRequest, RangeResponse, Reject, Txn};
use node::LeaseTimes;

/// A request as it was sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClientRequest {
    /// A command that goes through the log.
    Write(Command),
    /// A read, linearizable or serializable as the request specifies.
    Read(RangeRequest),
    /// A read with an explicit consistency level.
    ReadAt(Consistency, RangeRequest),
    /// A linearizable read-only transaction.
    ReadTxn(Txn),
    /// A renewal of a lease.
    KeepAlive(LeaseId),
    /// Acquires a lock for the lifetime of a lease.
    Lock {
        /// The name.
        name: Bytes,
        /// The lease.
        lease: LeaseId,
    },
    /// Releases a lock.
    Unlock {
        /// The holder's key.
        key: Bytes,
    },
}

/// A lock that was granted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Held {
    /// A revision at which it was held.
    pub revision: Revision,
    /// The holder's key.
    pub key: Bytes,
    /// The key's create revision. In the reply to an unlock, 0 if the key no longer existed.
    pub token: Revision,
}

/// The result of a request, as far as the client knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClientReply {
    /// The outcome of a command, rejections included.
    Outcome(Outcome),
    /// The response to a read.
    Range(RangeResponse),
    /// The remaining time of a lease. `None` if the lease does not exist.
    Lease(Option<LeaseTimes>),
    /// A lock that was granted or released. `None` if the lease had ended.
    Lock(Option<Held>),
    /// A read that was rejected.
    Rejected(Reject),
    /// The request was certainly not applied.
    NotApplied,
    /// The request may or may not have been applied.
    Unknown,
}

/// A request and its reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The client that sent it.
    pub client: u64,
    /// The node that it was sent to.
    pub node: NodeId,
    /// The connection number: the life of the node in which the request arrived.
    pub connection: u64,
    /// The world time of the invocation.
    pub called_at: u64,
    /// The world time of the reply. `None` if the client received none.
    pub returned_at: Option<u64>,
    /// The request.
    pub request: ClientRequest,
    /// The reply.
    pub reply: ClientReply,
}

impl Operation {
    /// Whether the client received a response from the store.
    #[must_use]
    pub const fn is_done(&self) -> bool {
        matches!(
            self.reply,
            ClientReply::Outcome(_)
                | ClientReply::Range(_)
                | ClientReply::Lease(_)
                | ClientReply::Lock(_)
                | ClientReply::Rejected(_)
        )
    }
}
