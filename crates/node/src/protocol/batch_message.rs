//! The messages with which a node has another one run a transaction in a batch, and their encoding.
//!
//! Invariant: a request is sent once. Without a response, its outcome is unknown.

use base::codec::{put_bytes, put_list, put_varint, put_varint_signed};
use base::{DecodeError, GroupId, Reader, Revision};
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

const REQUEST: u8 = 1;
const COMMITTED: u8 = 2;
const RETURNED: u8 = 3;
const UNKNOWN: u8 = 4;

impl Message {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let (Self::Request { id, .. } | Self::Response { id, .. }) = self;
        put_varint(out, *id);
        match self {
            Self::Request { protocol, parts, .. } => {
                out.extend([REQUEST, protocol_code(*protocol)]);
                put_list(out, parts, |out, (group, operations)| {
                    put_varint(out, group.0);
                    put_bytes(out, operations);
                });
            }
            Self::Response { result: BatchResult::Committed(revision, evaluations), .. } => {
                out.push(COMMITTED);
                put_varint_signed(out, revision.0);
                put_list(out, evaluations, |out, evaluation| put_bytes(out, evaluation));
            }
            Self::Response { result: BatchResult::Returned, .. } => out.push(RETURNED),
            Self::Response { result: BatchResult::Unknown, .. } => out.push(UNKNOWN),
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let id = reader.varint("id of a batched request")?;
        let result = match reader.u8("batch message kind")? {
            REQUEST => {
                let code = reader.u8("commit protocol")?;
                let protocol = CommitProtocol::ALL.into_iter().find(|protocol| protocol_code(*protocol) == code);
                let protocol = protocol.ok_or_else(|| reader.error("commit protocol"))?;
                let parts =
                    reader.list(|reader| Ok((GroupId(reader.varint("group")?), reader.bytes("operations")?)))?;
                return Ok(Self::Request { id, protocol, parts });
            }
            COMMITTED => {
                let revision = Revision(reader.varint_signed("revision")?);
                BatchResult::Committed(revision, reader.list(|reader| reader.bytes("evaluation"))?)
            }
            RETURNED => BatchResult::Returned,
            UNKNOWN => BatchResult::Unknown,
            _ => return Err(reader.error("batch message kind")),
        };
        Ok(Self::Response { id, result })
    }
}

const fn protocol_code(protocol: CommitProtocol) -> u8 {
    match protocol {
        CommitProtocol::Parallel => 1,
        CommitProtocol::TwoPhase => 2,
        CommitProtocol::ThreePhase => 3,
    }
}
