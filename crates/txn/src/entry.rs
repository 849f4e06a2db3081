//! What groups write into their logs about transactions, and what nodes say to each other.
//!
//! Invariant: an answer is a fact of a decided log. It may be lost, repeated or late, and is never wrong.

use base::{GroupId, NodeId};
use bytes::Bytes;

use crate::footprint::Footprint;
use crate::record::{Attempt, Outcome, Vote};
use crate::transaction::{Txn, TxnId};

/// A participant's part of a transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Prepare {
    /// Which transaction.
    pub txn: Txn,
    /// What it locks here.
    pub footprint: Footprint,
    /// What it does here.
    pub operations: Bytes,
}

/// An entry of a group's log.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Entry {
    /// Votes for the transaction and locks its keys, once. The only one with a revision.
    Prepare(Prepare),
    /// Ends it in this participant.
    Finish(Txn, Outcome),
    /// If it has not prepared here, it never will. Under parallel commit recovery learns the outcome that way.
    Veto(Txn),
    /// Refuses lower attempts to decide, and tells what was accepted.
    Promise(Txn, Attempt),
    /// Accepts an outcome. The flag: something about the transaction was forgotten before, so this proves nothing, and
    /// neither does what others find out from it.
    Accept(Txn, Attempt, Outcome, bool),
    /// Drops what is over in every participant.
    Forget(Vec<TxnId>),
}

impl Entry {
    /// The transaction that it is about, if it is about one.
    #[must_use]
    pub const fn txn(&self) -> Option<&Txn> {
        match self {
            Self::Prepare(part) => Some(&part.txn),
            Self::Finish(txn, _) | Self::Veto(txn) | Self::Promise(txn, _) | Self::Accept(txn, ..) => Some(txn),
            Self::Forget(_) => None,
        }
    }
}

/// What a group says about a transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Answer {
    /// It has prepared.
    Prepared(Vote),
    /// It never will, or it was over and is forgotten.
    Refused {
        /// It may have been over.
        is_late: bool,
    },
    /// Nothing lower than this attempt is accepted any more.
    Promised {
        /// The attempt.
        attempt: Attempt,
        /// What was accepted before.
        accepted: Option<(Attempt, Outcome)>,
        /// See [`Decision::is_late`](crate::Decision::is_late).
        is_late: bool,
    },
    /// The outcome of this attempt is accepted.
    Accepted(Attempt),
    /// An attempt came too late.
    Outbid {
        /// That one.
        attempt: Attempt,
        /// It must be higher than this.
        promised: Attempt,
    },
    /// It is over here. How it ended, unless that is forgotten.
    Closed(Option<Outcome>),
}

/// A message between nodes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message {
    /// To the leader of a group: write this into the log, and tell what comes of it.
    Propose(GroupId, Entry),
    /// To the leader of a group: if this is over there, how did it end?
    Inquire(GroupId, Txn),
    /// What a group has to say.
    Answer(GroupId, TxnId, Answer),
}

/// Where a message goes. It may be this node itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum To {
    /// To this node.
    Node(NodeId),
    /// To whoever leads this group. If nobody is known to, it is lost.
    Leader(GroupId),
}
