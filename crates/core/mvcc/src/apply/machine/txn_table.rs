//! The rows of a group's cross-partition transactions, and the state machine's table of them in memory.
//!
//! The table has the open records decoded, and knows which other rows exist. So preparing, finishing and forgetting a
//! transaction read none of these rows; only repeated requests and recovery do.
//!
//! Invariant: the table is a function of the rows. A batch collects its changes separately until it is finished.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Fault, Revision};
use bytes::Bytes;
use txn::{Decision, IdMap, Record, TxnId};

use crate::metadata::lease;
use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;

/// What a group keeps about transactions over several partitions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TxnRecords {
    /// The records, sorted by transaction ID.
    pub records: Vec<Record>,
    /// The decision records, sorted by transaction ID.
    pub decisions: Vec<Decision>,
    /// See [`txn::Store::floor`].
    pub floor: Revision,
}

impl TxnRecords {
    /// The open records, by descending revision. Ending them in this order lets none of them vote.
    pub(crate) fn open_newest_first(&self) -> impl Iterator<Item = &Record> {
        let mut open: Vec<_> = self.records.iter().filter(|record| record.outcome().is_none()).collect();
        open.sort_unstable_by_key(|record| record.open_at());
        open.into_iter().rev()
    }
}

/// Everything that a store keeps about transactions over several partitions.
///
/// # Errors
/// The store is corrupt.
pub fn txn_records(view: &dyn View) -> Result<TxnRecords, Fault> {
    let mut kept = TxnRecords { floor: floor(view)?, ..TxnRecords::default() };
    visit(view, |record| kept.records.push(record), |decision| kept.decisions.push(decision))?;
    Ok(kept)
}

/// Whether a store has a record or a decision record of any transaction.
///
/// # Errors
/// The store cannot be read.
pub fn has_txn_records(view: &dyn View) -> Result<bool, Fault> {
    let (from, to) = keys::transaction_bounds();
    Ok(view.scan(from, to).next().transpose()?.is_some())
}

/// The transactions of a group after its last finished batch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct TxnTable {
    open: BTreeMap<TxnId, Arc<Record>>,
    /// The [`txn::Txn::begin`] of each closed record.
    closed: IdMap<Revision>,
    /// That of each decision record.
    decisions: IdMap<Revision>,
    floor: Revision,
}

/// What a batch changes in the table. `None` is a removal.
#[derive(Default)]
pub(super) struct TxnChanges {
    records: BTreeMap<TxnId, Option<Arc<Record>>>,
    decisions: BTreeMap<TxnId, Option<Revision>>,
    floor: Revision,
}

/// Where a record is.
pub(super) enum Location<'a> {
    Memory(&'a Arc<Record>),
    /// It is closed, and only in its row.
    Row {
        begin: Revision,
    },
}

impl TxnChanges {
    pub(super) fn set_record(&mut self, rows: &mut Staged, record: Arc<Record>) {
        rows.put(keys::txn_record(record.txn.id).into(), record.encode().into());
        self.records.insert(record.txn.id, Some(record));
    }

    pub(super) fn remove_record(&mut self, rows: &mut Staged, id: TxnId) {
        rows.delete(keys::txn_record(id).into());
        self.records.insert(id, None);
    }

    pub(super) fn set_decision(&mut self, rows: &mut Staged, decision: &Decision) {
        rows.put(keys::txn_decision(decision.txn.id).into(), decision.encode().into());
        self.decisions.insert(decision.txn.id, Some(decision.txn.begin));
    }

    pub(super) fn remove_decision(&mut self, rows: &mut Staged, id: TxnId) {
        rows.delete(keys::txn_decision(id).into());
        self.decisions.insert(id, None);
    }

    pub(super) fn set_floor(&mut self, rows: &mut Staged, floor: Revision) {
        rows.put(Bytes::from_static(keys::TXN_FLOOR), lease::encode_counter(floor.0.unsigned_abs()));
        self.floor = floor;
    }

    pub(super) fn raise_floor(&mut self, rows: &mut Staged, floor: Revision) -> Result<(), Fault> {
        self.floor = self.floor.max(floor);
        lease::raise_counter(rows, keys::TXN_FLOOR, floor.0.unsigned_abs())
    }
}

impl TxnTable {
    pub(super) fn load(view: &dyn View) -> Result<Self, Fault> {
        let (mut table, mut decisions) = (Self::default(), IdMap::default());
        visit(
            view,
            |record| table.set_record(Arc::new(record)),
            |decision| decisions.insert(decision.txn.id, decision.txn.begin),
        )?;
        Ok(Self { decisions, floor: floor(view)?, ..table })
    }

    pub(super) fn open(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.open.values()
    }

    pub(super) fn locate<'a>(&'a self, changes: &'a TxnChanges, id: TxnId) -> Option<Location<'a>> {
        if let Some(changed) = changes.records.get(&id) {
            return changed.as_ref().map(Location::Memory);
        }
        let closed = || self.closed.get(id).map(|begin| Location::Row { begin: *begin });
        self.open.get(&id).map(Location::Memory).or_else(closed)
    }

    /// When a transaction began, if it has a decision record.
    pub(super) fn decision_begin(&self, changes: &TxnChanges, id: TxnId) -> Option<Revision> {
        changes.decisions.get(&id).copied().unwrap_or_else(|| self.decisions.get(id).copied())
    }

    pub(super) fn floor(&self, changes: &TxnChanges) -> Revision {
        self.floor.max(changes.floor)
    }

    /// Adopts the changes of a finished batch.
    pub(super) fn write(&mut self, changes: TxnChanges) {
        self.floor = self.floor(&changes);
        for (id, record) in changes.records {
            if self.open.remove(&id).is_none() {
                self.closed.remove(id);
            }
            if let Some(record) = record {
                self.set_record(record);
            }
        }
        for (id, begin) in changes.decisions {
            match begin {
                Some(begin) => self.decisions.insert(id, begin),
                None => self.decisions.remove(id),
            }
        }
    }

    fn set_record(&mut self, record: Arc<Record>) {
        match record.outcome() {
            None => drop(self.open.insert(record.txn.id, record)),
            Some(_) => self.closed.insert(record.txn.id, record.txn.begin),
        }
    }
}

pub(super) fn decoded<T>(
    row_key: &[u8],
    row: Bytes,
    decode: fn(Bytes) -> Result<T, base::DecodeError>,
) -> Result<T, Fault> {
    let place = || format!("row {}", row_key.escape_ascii());
    decode(row).map_err(|error| Fault::corrupt(place(), error.to_string()))
}

fn visit(
    view: &dyn View,
    mut on_record: impl FnMut(Record),
    mut on_decision: impl FnMut(Decision),
) -> Result<(), Fault> {
    let (from, to) = keys::transaction_bounds();
    for row in view.scan(from, to) {
        let (row_key, row) = row?;
        match keys::is_decision(&row_key) {
            false => on_record(decoded(&row_key, row, Record::decode)?),
            true => on_decision(decoded(&row_key, row, Decision::decode)?),
        }
    }
    Ok(())
}

fn floor(view: &dyn View) -> Result<Revision, Fault> {
    let floor = lease::counter(view, keys::TXN_FLOOR)?;
    Ok(Revision(i64::try_from(floor).unwrap_or(i64::MAX)))
}
