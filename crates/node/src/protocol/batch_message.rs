//! The messages with which a node has another one run a transaction in a batch, and their encoding.
//!
//! Invariant: a request is sent once. Without a response, its outcome is unknown.

use base::{Code, DecodeError, GroupId, Reader, Revision, codec, put};
use bytes::Bytes;
use txn::CommitProtocol;

/// A message between the node of a client and the leader of group 0. It needs
/// [`base::ClusterVersion::TRANSACTION_BATCHES`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    /// Requests a transaction.
    Request {
        /// Unique like the id of a forwarded command.
        id: u64,
        /// How its decision is recorded.
        protocol: CommitProtocol,
        /// The [operations](crate::TxnPart::operations) in each partition.
        parts: Vec<(GroupId, Bytes)>,
    },
    /// Its result.
    Response {
        /// The id of the request.
        id: u64,
        /// The result.
        result: BatchResult,
    },
}

/// The result of one request in a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BatchResult {
    /// As [`crate::Response::Committed`].
    Committed(Revision, Vec<Bytes>),
    /// Not applied. The client's node runs it alone.
    Returned,
    /// It may have been applied.
    Unknown,
}

/// It follows the id, where a response has the tag of its result.
const REQUEST: u8 = 1;

codec!(enum BatchResult {
    2 => Committed(revision, evaluations),
    3 => Returned,
    4 => Unknown,
});

impl Code for Message {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Request { id, protocol, parts } => put!(out, id, REQUEST, protocol, parts),
            Self::Response { id, result } => put!(out, id, result),
        }
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let id = reader.read("id of a batched request")?;
        if reader.peek() != Some(REQUEST) {
            return Ok(Self::Response { id, result: reader.read("result of a batched request")? });
        }
        let (_, protocol, parts): (u8, _, _) = reader.read("batched request")?;
        Ok(Self::Request { id, protocol, parts })
    }
}
