//! The state machine's table of a group's cross-partition transactions. `txn_rows` stores their records.
//!
//! The table has the open records decoded, and knows where the others are. So preparing, finishing and forgetting a
//! transaction decode no record; only repeated requests and recovery do.
//!
//! Invariant: the table is a function of the rows. A batch collects its changes separately until it is finished.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{ClusterVersion, Fault, Revision};
use bytes::Bytes;
use txn::{Decision, IdMap, Record, TxnId};

use super::txn_rows::{Place, RecordRows, Slot, visit};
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
    visit(view, |record, _| kept.records.push(record), |decision| kept.decisions.push(decision))?;
    kept.records.sort_unstable_by_key(|record| record.txn.id);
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
    open: BTreeMap<TxnId, (Arc<Record>, Place)>,
    /// The [`txn::Txn::begin`] of each closed record.
    closed: IdMap<(Revision, Place)>,
    /// That of each decision record.
    decisions: IdMap<Revision>,
    floor: Revision,
    last_slot: Option<Slot>,
}

/// What a batch changes in the table. `None` is a removal.
pub(super) struct TxnChanges {
    records: BTreeMap<TxnId, Option<(Arc<Record>, Place)>>,
    decisions: BTreeMap<TxnId, Option<Revision>>,
    floor: Revision,
    pub(super) rows: RecordRows,
}

/// A record of the table.
pub(super) struct Location<'a> {
    /// `None` if it is closed, and only in its row.
    pub(super) record: Option<&'a Arc<Record>>,
    pub(super) begin: Revision,
    pub(super) place: Place,
}

impl<'a> Location<'a> {
    fn in_memory((record, place): &'a (Arc<Record>, Place)) -> Self {
        Self { record: Some(record), begin: record.txn.begin, place: *place }
    }
}

impl TxnChanges {
    pub(super) const fn new(table: &TxnTable) -> Self {
        let rows = RecordRows::new(table.last_slot);
        Self { records: BTreeMap::new(), decisions: BTreeMap::new(), floor: Revision(0), rows }
    }

    /// Stores a record that is new, or was at `before`.
    pub(super) fn set_record(&mut self, version: ClusterVersion, record: Arc<Record>, before: Option<Place>) {
        let place = self.rows.set(version, &record, before);
        self.records.insert(record.txn.id, Some((record, place)));
    }

    pub(super) fn remove_record(&mut self, id: TxnId, place: Place) {
        self.rows.remove(id, place);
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
            |record, place| {
                if let Place::Slot(slot) = place {
                    table.last_slot = table.last_slot.max(Some(slot));
                }
                table.set_record(Arc::new(record), place);
            },
            |decision| decisions.insert(decision.txn.id, decision.txn.begin),
        )?;
        Ok(Self { decisions, floor: floor(view)?, ..table })
    }

    pub(super) fn open(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.open.values().map(|(record, _)| record)
    }

    pub(super) fn locate<'a>(&'a self, changes: &'a TxnChanges, id: TxnId) -> Option<Location<'a>> {
        if let Some(changed) = changes.records.get(&id) {
            return changed.as_ref().map(Location::in_memory);
        }
        let closed = || self.closed.get(id).map(|&(begin, place)| Location { record: None, begin, place });
        self.open.get(&id).map(Location::in_memory).or_else(closed)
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
        self.last_slot = changes.rows.last_slot();
        for (id, record) in changes.records {
            if self.open.remove(&id).is_none() {
                self.closed.remove(id);
            }
            if let Some((record, place)) = record {
                self.set_record(record, place);
            }
        }
        for (id, begin) in changes.decisions {
            match begin {
                Some(begin) => self.decisions.insert(id, begin),
                None => self.decisions.remove(id),
            }
        }
    }

    fn set_record(&mut self, record: Arc<Record>, place: Place) {
        match record.outcome() {
            None => drop(self.open.insert(record.txn.id, (record, place))),
            Some(_) => self.closed.insert(record.txn.id, (record.txn.begin, place)),
        }
    }
}

fn floor(view: &dyn View) -> Result<Revision, Fault> {
    let floor = lease::counter(view, keys::TXN_FLOOR)?;
    Ok(Revision(i64::try_from(floor).unwrap_or(i64::MAX)))
}
