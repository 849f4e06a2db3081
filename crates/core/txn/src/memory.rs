//! An in-memory [`Store`], for hosts that have no engine.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Fault, Revision};
use bytes::Bytes;

use crate::record::{Decision, Lookup, Outcome, Record, Status, Store};
use crate::transaction::TxnId;

/// What transactions read and write: the part of a [`Store`] that differs.
pub trait Data {
    /// Evaluates operations as [`Store::evaluate`] does.
    ///
    /// # Errors
    /// The data cannot be read, or the operations are malformed.
    fn evaluate(&self, operations: &Bytes) -> Result<Bytes, Fault>;

    /// Applies operations as [`Store::write`] does.
    ///
    /// # Errors
    /// The data cannot be read, or the operations are malformed.
    fn write(&mut self, operations: &Bytes, branch: &Bytes, revision: Revision) -> Result<(), Fault>;
}

/// A group's transaction state, held in memory.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Memory<D> {
    /// The records of transactions.
    pub records: BTreeMap<TxnId, Arc<Record>>,
    /// Their decision records.
    pub decisions: BTreeMap<TxnId, Decision>,
    /// The highest begin revision of any forgotten transaction.
    pub floor: Revision,
    /// The data that the transactions read and write.
    pub data: D,
}

impl<D> Lookup for Memory<D> {
    fn status(&self, id: TxnId) -> Status<'_> {
        match self.records.get(&id) {
            None => Status::Absent,
            Some(record) if record.outcome().is_none() => Status::Open(record),
            Some(record) => Status::Closed { has_voted: record.vote.is_some() },
        }
    }

    fn outcome(&self, id: TxnId) -> Option<Outcome> {
        self.records.get(&id)?.outcome().cloned()
    }

    fn forgotten_to(&self) -> Revision {
        self.floor
    }
}

impl<D: Data> Store for Memory<D> {
    fn record(&self, id: TxnId) -> Result<Option<Arc<Record>>, Fault> {
        Ok(self.records.get(&id).cloned())
    }

    fn set_record(&mut self, record: Record) {
        self.records.insert(record.txn.id, Arc::new(record));
    }

    fn decision(&self, id: TxnId) -> Result<Option<Decision>, Fault> {
        Ok(self.decisions.get(&id).cloned())
    }

    fn set_decision(&mut self, decision: Decision) {
        self.decisions.insert(decision.txn.id, decision);
    }

    fn is_open(&self, id: TxnId) -> bool {
        matches!(self.status(id), Status::Open(_))
    }

    fn remove(&mut self, id: TxnId) -> Option<Revision> {
        let recorded = self.records.remove(&id).map(|record| record.txn.begin);
        recorded.max(self.decisions.remove(&id).map(|decision| decision.txn.begin))
    }

    fn floor(&self) -> Revision {
        self.floor
    }

    fn set_floor(&mut self, floor: Revision) {
        self.floor = floor;
    }

    fn evaluate(&self, operations: &Bytes) -> Result<Bytes, Fault> {
        self.data.evaluate(operations)
    }

    fn write(&mut self, operations: &Bytes, branch: &Bytes, revision: Revision) -> Result<(), Fault> {
        self.data.write(operations, branch, revision)
    }
}
