//! An in-memory [`Store`], for hosts that have no engine or that mirror one.

use std::collections::BTreeMap;

use base::{Fault, Revision};
use bytes::Bytes;

use crate::record::{Decision, Record, Store};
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
    pub records: BTreeMap<TxnId, Record>,
    /// Their decision records.
    pub decisions: BTreeMap<TxnId, Decision>,
    /// The highest begin revision of any forgotten transaction.
    pub floor: Revision,
    /// The data that the transactions read and write.
    pub data: D,
}

fn set<T>(rows: &mut BTreeMap<TxnId, T>, id: TxnId, row: Option<T>) {
    match row {
        Some(row) => drop(rows.insert(id, row)),
        None => drop(rows.remove(&id)),
    }
}

impl<D: Data> Store for Memory<D> {
    fn record(&self, id: TxnId) -> Result<Option<Record>, Fault> {
        Ok(self.records.get(&id).cloned())
    }

    fn set_record(&mut self, id: TxnId, record: Option<Record>) {
        set(&mut self.records, id, record);
    }

    fn decision(&self, id: TxnId) -> Result<Option<Decision>, Fault> {
        Ok(self.decisions.get(&id).cloned())
    }

    fn set_decision(&mut self, id: TxnId, decision: Option<Decision>) {
        set(&mut self.decisions, id, decision);
    }

    fn floor(&self) -> Result<Revision, Fault> {
        Ok(self.floor)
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
