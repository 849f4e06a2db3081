//! Applies the log entries of cross-partition transactions to the store of one group (see [`txn`]).
//!
//! Invariant: the store is complete up to its revision. A prepared transaction may still write at or after the revision
//! at which it prepared, so the store's revision stays below that until the transaction finishes. Other commands
//! continue meanwhile, and [`State::ahead`](crate::State::ahead) records how far. Their changes are reported once all
//! earlier changes have been.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{DecodeError, Fault, LeaseId, Revision};
use bytes::Bytes;
use txn::{Decision, Entry, Progress, Record, Store, TxnId};

use super::Apply;
use super::txn_table::{Location, TxnTable, decoded};
use crate::apply::cross_partition::batch::{self, BatchPart, Branches, is_batch};
use crate::apply::cross_partition::{self, Chosen, Evaluation, Part};
use crate::metadata::lease;
use crate::model::auth::Need;
use crate::model::command::{LeaseInstance, Op};
use crate::model::outcome::{Change, OutcomeResult};
use crate::model::reject::{ReadError, Reject};
use crate::model::response_budget::Budget;
use crate::read::history;
use crate::store::engine::View;
use crate::store::keys;
use crate::store::state::State;

const PREPARED: &[u8] = b"of a prepared transaction";
const COMMITTED: &[u8] = b"of a committed transaction";

/// What one entry did about a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnStep {
    /// The entry.
    pub entry: Entry,
    /// The group's response to it.
    pub response: Option<txn::Response>,
    /// The record of the transaction after it.
    pub record: Option<Arc<Record>>,
    /// The [`Store::floor`] after it.
    pub floor: Revision,
}

/// The transactions that have prepared and are not over, by the revision that they prepared at.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Prepared(BTreeSet<(Revision, TxnId)>);

/// Changes above the store's revision, which cannot be reported yet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct HeldBack(BTreeMap<Revision, Change>);

impl Prepared {
    pub(super) fn load(table: &TxnTable, state: &State) -> Self {
        let mut prepared = Self::default();
        // The revision is below that of everything that has prepared.
        if state.ahead > 0 {
            table.open().for_each(|record| prepared.follow(record));
        }
        prepared
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one of them has prepared at or below `revision`.
    pub(super) fn has_any_through(&self, revision: Revision) -> bool {
        self.0.first().is_some_and(|(prepared, _)| *prepared <= revision)
    }

    fn follow(&mut self, record: &Record) {
        let Some(vote) = &record.vote else { return };
        match record.progress {
            Progress::Open { .. } => self.0.insert((vote.revision, record.txn.id)),
            Progress::Closed(_) => self.0.remove(&(vote.revision, record.txn.id)),
        };
    }

    /// How far a store is complete that has got writes up to `newest`.
    fn complete_to(&self, newest: Revision) -> Revision {
        txn::complete_to(self.0.first().map(|(prepared, _)| *prepared), newest)
    }
}

impl HeldBack {
    pub(super) fn load(view: &dyn View, state: &State) -> Result<Self, Fault> {
        let has_changes = state.ahead > 0 && !state.is_retired();
        let changes = if has_changes { history::changes_ahead(view, state)? } else { Vec::new() };
        Ok(Self(changes.into_iter().map(|change| (change.revision, change)).collect()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds new changes, and returns those up to `complete_to`, which no other change can precede.
    pub(super) fn release(&mut self, changes: Vec<Change>, complete_to: Revision) -> Vec<Change> {
        for change in changes {
            match self.0.get_mut(&change.revision) {
                Some(held) => held.events.extend(change.events),
                None => drop(self.0.insert(change.revision, change)),
            }
        }
        let later = self.0.split_off(&Revision(complete_to.0 + 1));
        std::mem::replace(&mut self.0, later).into_values().collect()
    }
}

impl Apply<'_> {
    /// What the entries so far did about transactions over several partitions, since the last call.
    pub fn take_txn_steps(&mut self) -> Vec<TxnStep> {
        std::mem::take(&mut self.txn_steps)
    }

    pub(super) fn transaction(&mut self, entry: &Entry) -> Result<OutcomeResult, Fault> {
        let revision = Revision(self.stamp.map_or(0, |(revision, _)| revision));
        if let Entry::Prepare(part) = entry {
            let padding = 1..=i64::from(BatchPart::padding_of(&part.operations));
            self.revisions.extend(padding.map(|offset| Revision(revision.0 + offset)));
        }
        let response = txn::apply(&mut Records(self), entry, revision)?;
        let record = entry.txn().map(|txn| Records(self).record(txn.id)).transpose()?.flatten();
        let floor = Records(self).floor();
        self.txn_steps.push(TxnStep { entry: entry.clone(), response, record, floor });
        self.drain(None);
        if self.stamp.is_none() {
            self.place(self.state.newest());
        }
        Ok(OutcomeResult::Transaction)
    }

    /// Those of these leases to which an open transaction may attach a key, or of which it has locked one.
    pub(super) fn used_by_transactions(&mut self, leases: &[LeaseInstance]) -> Result<BTreeSet<LeaseId>, Fault> {
        let (mut attaching, mut locked) = (BTreeSet::new(), Vec::new());
        for (_, id) in self.prepared.0.clone() {
            let record = Records(self).record(id)?;
            let Some(Progress::Open { footprint, operations }) = record.as_ref().map(|it| &it.progress) else {
                continue;
            };
            locked.extend(footprint.shared.iter().chain(&footprint.exclusive).cloned());
            let parts = match is_batch(operations) {
                true => decoded(PREPARED, operations.clone(), decode_batch)?.1,
                false => vec![(0, decoded(PREPARED, operations.clone(), Part::decode)?)],
            };
            let needs = parts.iter().flat_map(|(_, part)| part.needs());
            attaching.extend(needs.filter_map(|need| if let Need::Attached(_, id) = need { Some(id) } else { None }));
        }
        locked.sort_unstable_by(|one, other| lease::start_of(one).cmp(lease::start_of(other)));
        let mut used = BTreeSet::new();
        for LeaseInstance { id, .. } in leases {
            if attaching.contains(id) || lease::has_key_in(&self.staged, *id, &locked)? {
                used.insert(*id);
            }
        }
        Ok(used)
    }

    /// Does something at `revision`. What it reads is the state of just before, whatever was written elsewhere since
    /// the last command.
    pub(super) fn at<T>(&mut self, revision: Revision, run: impl FnOnce(&mut Self) -> T) -> T {
        let newest = self.state.newest().max(revision);
        (self.state.revision, self.state.ahead) = (Revision(revision.0 - 1), 0);
        self.stamp = Some((revision.0, 0));
        let result = run(self);
        self.stamp = None;
        self.place(newest);
        result
    }

    /// Updates the state for a store that has writes up to `newest`.
    fn place(&mut self, newest: Revision) {
        self.state.revision = self.prepared.complete_to(newest);
        self.state.ahead = (newest.0 - self.state.revision.0).unsigned_abs();
    }

    fn commit(&mut self, part: &Part, chosen: &Chosen, revision: Revision) -> Result<(), Fault> {
        if self.state.is_retired() {
            // Only after a recovery has lost the end of the log: the targets have these writes.
            return Ok(());
        }
        self.drain(Some(revision));
        self.at(revision, |apply| apply.write_chosen(part, chosen))
    }

    fn write_chosen(&mut self, part: &Part, chosen: &Chosen) -> Result<(), Fault> {
        let mut writer = self.writer();
        for op in part.chosen(chosen) {
            let written = match op {
                Op::Put(put) => writer.put(put, &mut Budget::none()).map(drop),
                Op::DeleteRange(delete) => {
                    writer.delete_range(delete, &mut { usize::MAX }, &mut Budget::none()).map(drop)
                }
                Op::Range(_) | Op::Txn(_) | Op::Empty => Ok(()),
            };
            match written {
                Ok(()) => {}
                Err(ReadError::Fault(fault)) => return Err(fault),
                Err(ReadError::Reject(reject)) => {
                    let detail = format!("a write that passed its checks at prepare was rejected at commit: {reject}");
                    return Err(Fault::Corrupt { place: "a committed transaction".into(), detail });
                }
            }
        }
        let written = writer.finish();
        self.keep(written);
        if !part.ends().is_empty() {
            self.end_copies(part.ends(), usize::MAX)?;
        }
        Ok(())
    }
}

/// The store, as `txn` sees it.
struct Records<'a, 'b>(&'a mut Apply<'b>);

impl Records<'_, '_> {
    fn locate(&self, id: TxnId) -> Option<Location<'_>> {
        self.0.machine.txns.locate(&self.0.txn_changes, id)
    }

    fn decision_begin(&self, id: TxnId) -> Option<Revision> {
        self.0.machine.txns.decision_begin(&self.0.txn_changes, id)
    }

    /// Reads a row that the table lists.
    fn read<T>(&self, row_key: &[u8], decode: fn(Bytes) -> Result<T, DecodeError>) -> Result<T, Fault> {
        let missing = || Fault::Corrupt { place: format!("row {}", row_key.escape_ascii()), detail: "missing".into() };
        decoded(row_key, self.0.staged.get(row_key)?.ok_or_else(missing)?, decode)
    }
}

impl Store for Records<'_, '_> {
    fn record(&self, id: TxnId) -> Result<Option<Arc<Record>>, Fault> {
        Ok(match self.locate(id) {
            None => None,
            Some(Location::Memory(record)) => Some(Arc::clone(record)),
            Some(Location::Row { .. }) => Some(Arc::new(self.read(&keys::txn_record(id), Record::decode)?)),
        })
    }

    fn set_record(&mut self, record: Record) {
        self.0.prepared.follow(&record);
        if !self.0.prepared.is_empty() {
            // Later changes are reported when this transaction finishes.
            self.0.changes.get_or_insert_default();
        }
        self.0.staged.put(keys::txn_record(record.txn.id).into(), record.encode().into());
        self.0.txn_changes.records.insert(record.txn.id, Some(Arc::new(record)));
    }

    fn decision(&self, id: TxnId) -> Result<Option<Decision>, Fault> {
        self.decision_begin(id).map(|_| self.read(&keys::txn_decision(id), Decision::decode)).transpose()
    }

    fn set_decision(&mut self, decision: Decision) {
        self.0.staged.put(keys::txn_decision(decision.txn.id).into(), decision.encode().into());
        self.0.txn_changes.decisions.insert(decision.txn.id, Some(decision.txn.begin));
    }

    fn is_open(&self, id: TxnId) -> bool {
        matches!(self.locate(id), Some(Location::Memory(record)) if record.outcome().is_none())
    }

    fn remove(&mut self, id: TxnId) -> Option<Revision> {
        let recorded = self.locate(id).map(|location| match location {
            Location::Memory(record) => record.txn.begin,
            Location::Row { begin } => begin,
        });
        if recorded.is_some() {
            self.0.staged.delete(keys::txn_record(id).into());
            self.0.txn_changes.records.insert(id, None);
        }
        let decided = self.decision_begin(id);
        if decided.is_some() {
            self.0.staged.delete(keys::txn_decision(id).into());
            self.0.txn_changes.decisions.insert(id, None);
        }
        recorded.max(decided)
    }

    fn floor(&self) -> Revision {
        self.0.machine.txns.floor(&self.0.txn_changes)
    }

    fn set_floor(&mut self, floor: Revision) {
        self.0.txn_changes.floor = floor;
        let row = lease::encode_counter(floor.0.unsigned_abs());
        self.0.staged.put(Bytes::from_static(keys::TXN_FLOOR), row);
    }

    fn evaluate(&self, operations: &Bytes) -> Result<Bytes, Fault> {
        let has_moved = |part: &Part| self.0.refuses_prepares() || self.0.have_moved(part.rules(), || part.needs());
        if is_batch(operations) {
            let (size, parts) = decoded(PREPARED, operations.clone(), decode_batch)?;
            if parts.iter().any(|(_, part)| has_moved(part)) {
                return Ok(Evaluation::refusing(&Part::default(), Reject::Moved).encode());
            }
            return batch::vote(&self.0.staged, size, parts);
        }
        let part = decoded(PREPARED, operations.clone(), Part::decode)?;
        if has_moved(&part) {
            return Ok(Evaluation::refusing(&part, Reject::Moved).encode());
        }
        Ok(cross_partition::evaluate(&self.0.staged, &self.0.state, &part)?.encode())
    }

    fn write(&mut self, operations: &Bytes, branch: &Bytes, revision: Revision) -> Result<(), Fault> {
        if !is_batch(operations) {
            let part = decoded(PREPARED, operations.clone(), Part::decode)?;
            return self.0.commit(&part, &decoded(COMMITTED, branch.clone(), Chosen::decode)?, revision);
        }
        let corrupt =
            |error: DecodeError| Fault::Corrupt { place: "a committed batch".into(), detail: error.to_string() };
        let branches = Branches::decode(branch.clone()).map_err(corrupt)?;
        for (slot, part) in decode_batch(operations.clone()).map_err(corrupt)?.1 {
            if let Some(chosen) = branches.of(slot).map_err(corrupt)? {
                self.0.commit(&part, &chosen, Revision(revision.0.saturating_add(slot.into())))?;
            }
        }
        Ok(())
    }
}

/// The size of a batch, and the parts of its requests by slot.
fn decode_batch(operations: Bytes) -> Result<(u8, Vec<(u8, Part)>), DecodeError> {
    let BatchPart { size, requests, .. } = BatchPart::decode(operations)?;
    let parts = requests.into_iter().map(|(slot, part)| Ok((slot, Part::decode(part)?)));
    Ok((size, parts.collect::<Result<_, _>>()?))
}
