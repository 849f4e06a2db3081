//! The messages that replace a look at a local replica, and their encoding. They require a placement table.
//!
//! Invariant: a response carries a hint, or a fact of a committed log that never becomes false. Any message may
//! therefore be lost, duplicated or delayed.

use base::{GroupId, Revision, codec};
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
    /// The sender has dropped a prepare of this transaction, because it may lack the space for it.
    Declined(TxnId),
}

codec!(enum Message {
    1 => FindLeaders,
    2 => Leaders { newest, led },
    3 => QueryFinished { group, txns },
    4 => Finished { group, finished, unfinished },
    5 => Abandoned(id),
    6 => QueryEnded { group, copies },
    7 => Ended { group, copies },
    8 => Declined(id),
});
