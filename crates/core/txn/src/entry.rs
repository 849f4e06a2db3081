//! The log entries and messages of the commit protocols.
//!
//! Invariant: a response states a fact of a committed log. It may be lost, duplicated or delayed, but is never wrong.
//! The exception is a vote to abort a transaction that has decision records, which is safe without an entry.

use base::{GroupId, NodeId, Revision};
use bytes::Bytes;

use crate::footprint::Footprint;
use crate::record::{Attempt, Outcome, Vote};
use crate::transaction::{Txn, TxnId};

/// How a transaction is isolated from those that conflict with it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Isolation {
    /// It has locked its keys and then taken a revision in each partition, and commits at the highest of them. Only
    /// earlier releases prepare such a transaction.
    Locking,
    /// It gets its final revision first, and waits in the state machine for the conflicting ones below that.
    Ordered {
        /// Its failure branch is empty, so a single false compare ends it.
        fails_early: bool,
    },
}

/// A participant's part of a transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Prepare {
    /// The transaction.
    pub txn: Txn,
    /// The keys that it uses here.
    pub footprint: Footprint,
    /// What it does here.
    pub operations: Bytes,
    /// The same in all its parts.
    pub isolation: Isolation,
}

impl Prepare {
    /// Whether it uses [`Isolation::Ordered`].
    #[must_use]
    pub const fn is_ordered(&self) -> bool {
        matches!(self.isolation, Isolation::Ordered { .. })
    }
}

/// An entry of a group's log.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Entry {
    /// Opens the record of the transaction, once. The only one with a revision.
    Prepare(Prepare),
    /// Ends it in this participant.
    Finish(Txn, Outcome),
    /// If it has not voted here, it never will. Under parallel commit recovery learns the outcome that way.
    Veto(Txn),
    /// Rejects lower attempts to decide, and returns what was accepted.
    Promise(Txn, Attempt),
    /// Accepts an outcome. The flag marks it as late: state of the transaction was forgotten earlier, so neither this
    /// entry nor anything derived from it proves the outcome.
    Accept(Txn, Attempt, Outcome, bool),
    /// Removes transactions that have finished in every participant.
    Forget(Vec<TxnId>),
    /// Examines the blocked records again, after an entry has released more of them than it could execute.
    Resume,
}

impl Entry {
    /// The transaction that it is about, if it is about one.
    #[must_use]
    pub const fn txn(&self) -> Option<&Txn> {
        match self {
            Self::Prepare(part) => Some(&part.txn),
            Self::Finish(txn, _) | Self::Veto(txn) | Self::Promise(txn, _) | Self::Accept(txn, ..) => Some(txn),
            Self::Forget(_) | Self::Resume => None,
        }
    }
}

/// A group's response about a transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Response {
    /// It has prepared.
    Prepared(Vote),
    /// It will never prepare, or the transaction has ended and been forgotten.
    Refused {
        /// The transaction may have ended and been forgotten.
        is_late: bool,
    },
    /// Nothing lower than this attempt is accepted any more.
    Promised {
        /// The attempt.
        attempt: Attempt,
        /// What was accepted before.
        accepted: Option<(Attempt, Outcome)>,
        /// Whether an earlier decision record may have been forgotten.
        is_late: bool,
    },
    /// The outcome of this attempt is accepted.
    Accepted(Attempt),
    /// An attempt was preempted by a higher one.
    Outbid {
        /// The rejected attempt.
        attempt: Attempt,
        /// A new attempt must be higher than this.
        promised: Attempt,
    },
    /// It has finished here, with this outcome unless that was forgotten.
    Closed(Option<Outcome>),
}

/// A message between nodes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message {
    /// Asks a group's leader to append this entry and return the result.
    Propose(GroupId, Entry),
    /// Asks a group's leader for the outcome, if the transaction has finished there.
    Inquire(GroupId, Txn),
    /// A group's response.
    Response(GroupId, TxnId, Response),
    /// Requests the vote on an ordered transaction for which another participant has voted at this revision. A leader
    /// that has missed the revision vetoes.
    Remind(GroupId, Txn, Revision),
}

impl Message {
    /// The transaction that a request is about, if it is about one.
    #[must_use]
    pub const fn txn(&self) -> Option<&Txn> {
        match self {
            Self::Propose(_, entry) => entry.txn(),
            Self::Inquire(_, txn) | Self::Remind(_, txn, _) => Some(txn),
            Self::Response(..) => None,
        }
    }
}

/// Where a message goes. It may be this node itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum To {
    /// To this node.
    Node(NodeId),
    /// To the leader of this group. The message is dropped if the leader is unknown.
    Leader(GroupId),
}
