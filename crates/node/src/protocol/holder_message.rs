//! The messages that replace a look at a local replica, and their encoding. They require a placement table.
//!
//! Invariant: a response carries a hint, or a fact of a committed log that never becomes false. Any message may
//! therefore be lost, duplicated or delayed.

use base::codec::{put_list, put_varint, put_varint_signed};
use base::{DecodeError, GroupId, LeaseId, NodeId, Reader, Revision};
use mvcc::LeaseInstance;
use txn::TxnId;

/// A message between a holder of a partition and a node without a replica of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    /// Requests [`Message::Leaders`].
    FindLeaders,
    /// The partitions that the sender leads. It is also sent unsolicited, by a new leader and on a new connection.
    Leaders {
        /// A transaction that begins at this revision is newer than all that the sender's replicas know or forgot.
        newest: Revision,
        /// Each partition, with the round of the sender's ballot.
        led: Vec<(GroupId, u64)>,
    },
    /// Requests [`Message::Finished`].
    QueryFinished {
        /// A participant of all these transactions.
        group: GroupId,
        /// Each transaction, with its [`txn::Txn::begin`].
        txns: Vec<(TxnId, Revision)>,
    },
    /// The state of the requested transactions in the sender's replica.
    Finished {
        /// The participant.
        group: GroupId,
        /// Those that have finished there, or are forgotten.
        finished: Vec<TxnId>,
        /// The others.
        unfinished: Vec<TxnId>,
    },
    /// The response to a vote for a transaction that the sender began and no longer coordinates.
    Abandoned(TxnId),
    /// Requests [`Message::Ended`], now or when the ends are applied. It replaces the last request for this partition.
    QueryEnded {
        /// The partition.
        group: GroupId,
        /// The lease copies.
        copies: Vec<LeaseInstance>,
    },
    /// The sender's replica has applied the end of these copies. An empty list reports an entry that ended none of
    /// them, such as one that deleted only a part of their keys.
    Ended {
        /// The partition.
        group: GroupId,
        /// The lease copies.
        copies: Vec<LeaseInstance>,
    },
}

const FIND_LEADERS: u8 = 1;
const LEADERS: u8 = 2;
const QUERY_FINISHED: u8 = 3;
const FINISHED: u8 = 4;
const ABANDONED: u8 = 5;
const QUERY_ENDED: u8 = 6;
const ENDED: u8 = 7;

impl Message {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::FindLeaders => out.push(FIND_LEADERS),
            Self::Leaders { newest, led } => {
                out.push(LEADERS);
                put_varint_signed(out, newest.0);
                put_list(out, led.iter().copied(), |out, (group, round)| {
                    put_varint(out, group.0);
                    put_varint(out, round);
                });
            }
            Self::QueryFinished { group, txns } => {
                out.push(QUERY_FINISHED);
                put_varint(out, group.0);
                put_list(out, txns.iter().copied(), |out, (id, begin)| {
                    put_txn(out, id);
                    put_varint_signed(out, begin.0);
                });
            }
            Self::Finished { group, finished, unfinished } => {
                out.push(FINISHED);
                put_varint(out, group.0);
                put_list(out, finished.iter().copied(), put_txn);
                put_list(out, unfinished.iter().copied(), put_txn);
            }
            Self::Abandoned(id) => {
                out.push(ABANDONED);
                put_txn(out, *id);
            }
            Self::QueryEnded { group, copies } => {
                out.push(QUERY_ENDED);
                put_varint(out, group.0);
                put_list(out, copies.iter().copied(), put_copy);
            }
            Self::Ended { group, copies } => {
                out.push(ENDED);
                put_varint(out, group.0);
                put_list(out, copies.iter().copied(), put_copy);
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8("holder message kind")? {
            FIND_LEADERS => Self::FindLeaders,
            LEADERS => Self::Leaders {
                newest: revision(reader)?,
                led: reader.list(|reader| Ok((group(reader)?, reader.varint("round of a ballot")?)))?,
            },
            QUERY_FINISHED => Self::QueryFinished {
                group: group(reader)?,
                txns: reader.list(|reader| Ok((txn(reader)?, revision(reader)?)))?,
            },
            FINISHED => {
                Self::Finished { group: group(reader)?, finished: reader.list(txn)?, unfinished: reader.list(txn)? }
            }
            ABANDONED => Self::Abandoned(txn(reader)?),
            QUERY_ENDED => Self::QueryEnded { group: group(reader)?, copies: reader.list(copy)? },
            ENDED => Self::Ended { group: group(reader)?, copies: reader.list(copy)? },
            _ => return Err(reader.error("holder message kind")),
        })
    }
}

fn put_txn(out: &mut Vec<u8>, id: TxnId) {
    put_varint(out, id.node.0);
    put_varint(out, id.number);
}

fn put_copy(out: &mut Vec<u8>, copy: LeaseInstance) {
    put_varint_signed(out, copy.id.0);
    put_varint(out, copy.instance);
}

fn group(reader: &mut Reader) -> Result<GroupId, DecodeError> {
    reader.varint("group").map(GroupId)
}

fn revision(reader: &mut Reader) -> Result<Revision, DecodeError> {
    reader.varint_signed("revision").map(Revision)
}

fn txn(reader: &mut Reader) -> Result<TxnId, DecodeError> {
    Ok(TxnId { node: NodeId(reader.varint("node of a transaction")?), number: reader.varint("transaction number")? })
}

fn copy(reader: &mut Reader) -> Result<LeaseInstance, DecodeError> {
    Ok(LeaseInstance { id: LeaseId(reader.varint_signed("lease")?), instance: reader.varint("number of a copy")? })
}
