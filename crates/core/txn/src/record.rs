//! A group's replicated transaction state: participant records and decision records.
//!
//! Invariant: outcomes never change, and a vote only gains its missing pairs. So any replica may report them at any
//! later time.

use std::sync::Arc;

use base::{Fault, Revision};
use bytes::Bytes;

use crate::footprint::Footprint;
use crate::transaction::{Txn, TxnId};

/// What a vote means to the coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum VoteKind {
    /// The transaction is [locking](crate::Isolation::Locking), and commits at the highest revision of all votes.
    Locking,
    /// The transaction is ordered, and commits only if all votes have this revision.
    Complete,
    /// The same, but earlier records may still change the pairs that the response needs. The vote becomes complete when
    /// the record writes.
    Incomplete,
    /// The evaluation alone determines the response, and nothing is written. The participant has aborted.
    Abort,
}

/// A participant's result for its part.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Vote {
    /// The revision at which it prepared.
    pub revision: Revision,
    /// What [`Store::evaluate`] found.
    pub evaluation: Bytes,
    /// What it means.
    pub kind: VoteKind,
}

/// How a transaction ended.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Outcome {
    /// Everywhere, at this revision.
    Committed {
        /// The revision of all its writes.
        revision: Revision,
        /// Selects the operations to apply; interpreted by [`Store::write`].
        branch: Bytes,
    },
    /// Nowhere.
    Aborted,
}

/// The place of an [ordered](crate::Isolation::Ordered) transaction in the queue of a participant.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Position {
    /// Its revision.
    pub revision: Revision,
    /// As in its prepare.
    pub fails_early: bool,
    /// Set once it is committed. It writes when the earlier conflicting records have finished.
    pub branch: Option<Bytes>,
}

/// The state of a transaction in one participant.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Progress {
    /// Prepared, and not finished.
    Open {
        /// The keys that it uses.
        footprint: Footprint,
        /// What it does, as [`Store::evaluate`] and [`Store::write`] read it.
        operations: Bytes,
        /// `None` if it holds locks instead.
        position: Option<Position>,
    },
    /// Finished.
    Closed(Outcome),
}

/// A transaction in the state of a participant.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Record {
    /// The transaction.
    pub txn: Txn,
    /// `None` while its compares depend on earlier records, and for good if it was ended before it voted.
    pub vote: Option<Vote>,
    /// Whether it is open or finished.
    pub progress: Progress,
}

impl Record {
    /// How the transaction ended; `None` while it is open.
    #[must_use]
    pub const fn outcome(&self) -> Option<&Outcome> {
        match &self.progress {
            Progress::Open { .. } => None,
            Progress::Closed(outcome) => Some(outcome),
        }
    }

    /// Its place in the queue, if it is ordered and open.
    #[must_use]
    pub const fn position(&self) -> Option<&Position> {
        match &self.progress {
            Progress::Open { position, .. } => position.as_ref(),
            Progress::Closed(_) => None,
        }
    }

    /// The keys that it uses, if it is open.
    #[must_use]
    pub const fn footprint(&self) -> Option<&Footprint> {
        match &self.progress {
            Progress::Open { footprint, .. } => Some(footprint),
            Progress::Closed(_) => None,
        }
    }

    /// The revision of its prepare, if it is open.
    #[must_use]
    pub fn open_at(&self) -> Option<Revision> {
        match &self.progress {
            Progress::Open { position: Some(position), .. } => Some(position.revision),
            Progress::Open { position: None, .. } => self.vote.as_ref().map(|vote| vote.revision),
            Progress::Closed(_) => None,
        }
    }

    /// The outcome, including that of a committed record that has yet to write.
    #[must_use]
    pub fn decided(&self) -> Option<Outcome> {
        let Some(Position { revision, branch, .. }) = self.position() else { return self.outcome().cloned() };
        Some(Outcome::Committed { revision: *revision, branch: branch.clone()? })
    }

    /// Whether it waits for earlier records in the queue, to vote or to write.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.position().is_some_and(|position| self.vote.is_none() || position.branch.is_some())
    }

    /// The same record after it has finished.
    #[must_use]
    pub fn closed(&self, outcome: Outcome) -> Self {
        Self { txn: self.txn.clone(), vote: self.vote.clone(), progress: Progress::Closed(outcome) }
    }
}

/// One attempt to decide a transaction: a Paxos ballot. The original coordinator uses the lowest one. Recovery uses a
/// higher one, after learning what was accepted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Attempt {
    /// Incremented to preempt other attempts.
    pub round: u64,
    /// The proposer: an identifier that is used for one recovery only.
    pub by: TxnId,
}

impl Attempt {
    /// That of the transaction's own coordinator.
    pub const FIRST: Self = Self { round: 0, by: TxnId { node: base::NodeId(0), number: 0 } };
    /// Higher than the first, and lower than all others.
    pub(crate) const SECOND: Self = Self { round: 1, by: TxnId { node: base::NodeId(0), number: 0 } };
}

/// The decision record of a transaction in one acceptor: a value that is written once (single-decree Paxos, Lamport
/// 2001). The acceptors are groups, so they never forget a promise.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Decision {
    /// Which transaction.
    pub txn: Txn,
    /// Lower attempts are refused.
    pub promised: Attempt,
    /// What was accepted last.
    pub accepted: Option<(Attempt, Outcome)>,
    /// An earlier decision record may have been forgotten after the transaction ended, or the accepted outcome comes
    /// from a proposer that was told so.
    pub is_late: bool,
}

/// The record of a transaction, as far as a node keeps it in memory.
#[derive(Clone, Copy, Debug)]
pub enum Status<'a> {
    /// There is none yet, or it was forgotten.
    Absent,
    /// The transaction has prepared.
    Open(&'a Arc<Record>),
    /// The transaction has finished. Its vote is only in the [`Store`].
    Closed {
        /// Whether it had prepared.
        has_voted: bool,
    },
}

/// What a [`Participant`](crate::Participant) needs of its group's applied state, all of which is in memory.
pub trait Lookup {
    /// The state of a transaction's record.
    fn status(&self, id: TxnId) -> Status<'_>;

    /// The outcome of a transaction whose record is closed.
    fn outcome(&self, id: TxnId) -> Option<Outcome>;

    /// The [`Store::floor`].
    fn forgotten_to(&self) -> Revision;
}

/// The state of a group, as far as transactions need it.
pub trait Store {
    /// The record of a transaction.
    ///
    /// # Errors
    /// The state cannot be read.
    fn record(&self, id: TxnId) -> Result<Option<Arc<Record>>, Fault>;

    /// Adds or replaces the record of a transaction.
    fn set_record(&mut self, record: Record);

    /// The decision record of a transaction.
    ///
    /// # Errors
    /// The state cannot be read.
    fn decision(&self, id: TxnId) -> Result<Option<Decision>, Fault>;

    /// Adds or replaces the decision record of a transaction.
    fn set_decision(&mut self, decision: Decision);

    /// Whether a transaction has an open record.
    fn is_open(&self, id: TxnId) -> bool;

    /// Removes the record and the decision record of a transaction. Returns its [`Txn::begin`] if it had either.
    fn remove(&mut self, id: TxnId) -> Option<Revision>;

    /// The highest [`Txn::begin`] of what was forgotten.
    fn floor(&self) -> Revision;

    /// Raises the floor.
    fn set_floor(&mut self, floor: Revision);

    /// Evaluates the compares of `operations` and the reads of both branches against the current state, without
    /// changing it.
    ///
    /// # Errors
    /// The state cannot be read, or the operations are malformed.
    fn evaluate(&self, operations: &Bytes) -> Result<Bytes, Fault>;

    /// Applies the operations that `branch` selects at `revision`, which may be lower than the revision of other keys.
    ///
    /// # Errors
    /// The state cannot be read, or the operations are malformed.
    fn write(&mut self, operations: &Bytes, branch: &Bytes, revision: Revision) -> Result<(), Fault>;
}
