//! Applies the log entries of cross-partition transactions to the store of one group (see [`txn`]).
//!
//! Invariant: a committed transaction writes at its own revision, which the store has not passed; see `staged_store`.

mod ordered;

use std::collections::BTreeSet;
use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{ClusterVersion, DecodeError, Fault, LeaseId, Revision, limits};
use bytes::Bytes;
use txn::{Decision, Entry, Outcome, Progress, Record, Store, TxnId, VoteKind};

use super::cluster::Settings;
use super::leases::Leases;
use super::staged_store::StagedStore;
use super::txn_queue::Queue;
use super::txn_table::{Location, TxnChanges, TxnTable, decoded, txn_records};
use super::{commits, lease_copies, split};
use crate::apply::cross_partition::{self, Chosen, Evaluation, Part};
use crate::apply::legacy::batch::{self, BatchPart, Branches, is_batch};
use crate::apply::writer::Writer;
use crate::metadata::lease::{self, LeaseChange, SealedCopies};
use crate::model::auth::Need;
use crate::model::command::{LeaseInstance, Op};
use crate::model::reject::{ReadError, Reject};
use crate::model::response_budget::Budget;
use crate::store::engine::View;
use crate::store::keys;
use ordered::Cascade;

const PREPARED: &[u8] = b"of a prepared transaction";
const COMMITTED: &[u8] = b"of a committed transaction";

/// What one entry did about a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnStep {
    /// The entry.
    pub entry: Entry,
    /// The group's response to it, unless that is up to the queue.
    pub response: Option<txn::Response>,
    /// The record of the transaction after it.
    pub record: Option<Arc<Record>>,
    /// The queued records that have voted or written as a result, by revision. They may include its own.
    pub advanced: Vec<Arc<Record>>,
    /// Whether further records could do so, but need an [`Entry::Resume`].
    pub is_paused: bool,
    /// The [`Store::floor`] after it.
    pub floor: Revision,
}

/// The parts of a batch that transactions use. It is the store as `txn` sees it.
pub(super) struct Participant<'a> {
    pub(super) table: &'a TxnTable,
    pub(super) changes: &'a mut TxnChanges,
    pub(super) queue: &'a mut Queue,
    pub(super) steps: &'a mut Vec<TxnStep>,
    pub(super) store: &'a mut StagedStore,
    pub(super) settings: &'a Settings,
    pub(super) leases: &'a mut Leases,
}

impl Participant<'_> {
    pub(super) fn apply(&mut self, entry: &Entry) -> Result<(), Fault> {
        let revision = self.store.entered().unwrap_or(Revision(0));
        let before = entry.txn().and_then(|txn| self.open_at(txn.id));
        let listed = self.list_ending_keys(entry)?;
        let response = txn::apply(self, listed.as_ref().unwrap_or(entry), revision)?;
        let mut record = entry.txn().map(|txn| self.record(txn.id)).transpose()?.flatten();
        let Cascade { advanced, is_paused, .. } = match &record {
            Some(record) => self.advance(record, before)?,
            None if *entry == Entry::Resume => self.resume()?,
            None => Cascade::default(),
        };
        if let Some(own) = advanced.first().filter(|first| Some(&first.txn) == entry.txn()) {
            record = Some(Arc::clone(own));
        }
        let floor = self.floor();
        self.steps.push(TxnStep { entry: entry.clone(), response, record, advanced, is_paused, floor });
        split::drain(self.store, None);
        self.store.maybe_catch_up();
        Ok(())
    }

    /// Aborts the undecided records that match. Their votes stay, so the other participants decide as they would have.
    pub(super) fn abort_open(&mut self, matches: fn(&Record) -> bool) -> Result<(), Fault> {
        for record in txn_records(&self.store.rows)?.open_newest_first().filter(|record| matches(record)) {
            self.apply(&Entry::Finish(record.txn.clone(), Outcome::Aborted))?;
        }
        self.drain_queue()
    }

    /// Executes all records that nothing blocks, however many they are. It is for a batch that is in no log.
    pub(super) fn drain_queue(&mut self) -> Result<(), Fault> {
        let mut is_paused = !self.queue.is_empty();
        while is_paused {
            self.apply(&Entry::Resume)?;
            is_paused = self.steps.last().is_some_and(|step| step.is_paused);
        }
        Ok(())
    }

    /// Ends the leases that no open transaction uses; the others are proposed again. The leader normally waits for all
    /// transactions first, but not for one that is stalled.
    pub(super) fn end_unused_copies(&mut self, leases: &[LeaseInstance]) -> Result<u64, Fault> {
        let mut unused = leases.to_vec();
        // A new partition may have a queue before it has raised its version.
        let is_unlocked =
            self.settings.cluster_version() >= ClusterVersion::UNLOCKED_LEASE_ENDS || !self.queue.is_empty();
        if is_unlocked && !planted(Defect::EndIgnoresLocks) {
            let used = self.used_by_transactions(leases)?;
            unused.retain(|end| !used.contains(&end.id));
            if unused.is_empty() && !used.is_empty() {
                // A report would make the proposer repeat the entry without a pause.
                return Ok(0);
            }
        }
        lease_copies::end(self.store, self.leases, &unused, limits::LEASE_EXPIRE_KEYS_MAX)
    }

    /// Seals copies before their joint end, and reports their keys. Returns whether they could be listed.
    pub(super) fn seal_copies(&mut self, copies: &[LeaseInstance]) -> Result<bool, Fault> {
        let attaching = self.open_transactions()?.0;
        let may_gain_keys = copies.iter().any(|copy| attaching.contains(&copy.id));
        // The source of a split changes no more, and votes against the end.
        let is_listed =
            !split::refuses_prepares(self.store) && (!may_gain_keys || planted(Defect::ListIgnoresTransactions));
        let keys =
            if is_listed { lease_copies::seal_and_list(&mut self.store.rows, self.leases, copies)? } else { None };
        let is_listed = keys.is_some();
        self.leases.report(LeaseChange::Sealed(SealedCopies { copies: copies.to_vec(), keys }));
        Ok(is_listed)
    }

    /// The leases to which an open transaction may attach a key, and the spans that are locked, by their starts.
    fn open_transactions(&self) -> Result<(BTreeSet<LeaseId>, Vec<txn::Span>), Fault> {
        let (mut attaching, mut locked) = (BTreeSet::new(), Vec::new());
        for id in self.store.prepared().ids() {
            let Some(record) = self.record(id)? else { continue };
            let Progress::Open { footprint, operations, .. } = &record.progress else { continue };
            locked.extend_from_slice(&footprint.exclusive);
            // With its final revision and a complete vote, it reads no more. So a fence does not keep its lock alive.
            if record.vote.as_ref().is_none_or(|vote| vote.kind != VoteKind::Complete) {
                locked.extend_from_slice(&footprint.shared);
            }
            let parts = match is_batch(operations) {
                true => decoded(PREPARED, operations.clone(), decode_batch)?.1,
                false => vec![(0, decoded(PREPARED, operations.clone(), Part::decode)?)],
            };
            let needs = parts.iter().flat_map(|(_, part)| part.needs());
            attaching.extend(needs.filter_map(|need| if let Need::Attached(_, id) = need { Some(id) } else { None }));
        }
        locked.sort_unstable_by(|one, other| lease::start_of(one).cmp(lease::start_of(other)));
        Ok((attaching, locked))
    }

    /// Those of these leases to which an open transaction may attach a key, or of which it has locked one.
    fn used_by_transactions(&self, leases: &[LeaseInstance]) -> Result<BTreeSet<LeaseId>, Fault> {
        let ((attaching, locked), mut used) = (self.open_transactions()?, BTreeSet::new());
        for LeaseInstance { id, .. } in leases {
            if attaching.contains(id) || lease::has_key_in(&self.store.rows, *id, &locked)? {
                used.insert(*id);
            }
        }
        Ok(used)
    }

    fn commit(&mut self, part: &Part, chosen: &Chosen, revision: Revision) -> Result<(), Fault> {
        if self.store.state().is_retired() {
            // Only after a recovery has lost the end of the log: the targets have these writes.
            return Ok(());
        }
        split::drain(self.store, Some(revision));
        let entered = self.store.enter(revision, 0);
        let mut written = self.store.write(|writer| write_chosen(writer, part, chosen));
        if written.is_ok() && !part.ends().is_empty() {
            written = lease_copies::end(self.store, self.leases, part.ends(), usize::MAX).map(drop);
        }
        if written.is_ok()
            && let Some(record) = part.chosen_record(chosen)
        {
            written = commits::record(self.store, record);
        }
        self.store.leave(entered);
        written
    }

    fn has_moved(&self, part: &Part) -> bool {
        split::refuses_prepares(self.store) || self.settings.have_moved(part.rules(), || part.needs())
    }

    fn store_record(&mut self, record: Arc<Record>) {
        self.store.follow(&record, self.open_at(record.txn.id));
        self.changes.set_record(&mut self.store.rows, record);
    }

    fn open_at(&self, id: TxnId) -> Option<Revision> {
        match self.locate(id)? {
            Location::Memory(record) => record.open_at(),
            Location::Row { .. } => None,
        }
    }

    fn locate(&self, id: TxnId) -> Option<Location<'_>> {
        self.table.locate(self.changes, id)
    }

    fn decision_begin(&self, id: TxnId) -> Option<Revision> {
        self.table.decision_begin(self.changes, id)
    }

    /// Reads a row that the table lists.
    fn read<T>(&self, row_key: &[u8], decode: fn(Bytes) -> Result<T, DecodeError>) -> Result<T, Fault> {
        let missing = || Fault::corrupt(format!("row {}", row_key.escape_ascii()), "missing");
        decoded(row_key, self.store.rows.get(row_key)?.ok_or_else(missing)?, decode)
    }
}

impl Store for Participant<'_> {
    fn record(&self, id: TxnId) -> Result<Option<Arc<Record>>, Fault> {
        Ok(match self.locate(id) {
            None => None,
            Some(Location::Memory(record)) => Some(Arc::clone(record)),
            Some(Location::Row { .. }) => Some(Arc::new(self.read(&keys::txn_record(id), Record::decode)?)),
        })
    }

    fn set_record(&mut self, record: Record) {
        self.store_record(Arc::new(record));
    }

    fn decision(&self, id: TxnId) -> Result<Option<Decision>, Fault> {
        self.decision_begin(id).map(|_| self.read(&keys::txn_decision(id), Decision::decode)).transpose()
    }

    fn set_decision(&mut self, decision: Decision) {
        self.changes.set_decision(&mut self.store.rows, &decision);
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
            self.changes.remove_record(&mut self.store.rows, id);
        }
        let decided = self.decision_begin(id);
        if decided.is_some() {
            self.changes.remove_decision(&mut self.store.rows, id);
        }
        recorded.max(decided)
    }

    fn floor(&self) -> Revision {
        self.table.floor(self.changes)
    }

    fn set_floor(&mut self, floor: Revision) {
        self.changes.set_floor(&mut self.store.rows, floor);
    }

    fn evaluate(&self, operations: &Bytes) -> Result<Bytes, Fault> {
        if is_batch(operations) {
            let (size, parts) = decoded(PREPARED, operations.clone(), decode_batch)?;
            if parts.iter().any(|(_, part)| self.has_moved(part)) {
                return Ok(Evaluation::moved().encode());
            }
            return batch::vote(&self.store.rows, self.settings.cluster_version(), size, parts);
        }
        let part = decoded(PREPARED, operations.clone(), Part::decode)?;
        if self.has_moved(&part) {
            return Ok(Evaluation::refusing(&part, Reject::Moved).encode());
        }
        if let Some(reject) = commits::refusal(self.store, self.settings, part.record(), self.store.state().revision)? {
            return Ok(Evaluation::refusing(&part, reject).encode());
        }
        Ok(cross_partition::evaluate(&self.store.rows, self.store.state(), self.store.version, &part)?.encode())
    }

    fn write(&mut self, operations: &Bytes, branch: &Bytes, revision: Revision) -> Result<(), Fault> {
        if !is_batch(operations) {
            let part = decoded(PREPARED, operations.clone(), Part::decode)?;
            return self.commit(&part, &decoded(COMMITTED, branch.clone(), Chosen::decode)?, revision);
        }
        let corrupt = |error: DecodeError| Fault::corrupt("a committed batch", error.to_string());
        let branches = Branches::decode(branch.clone()).map_err(corrupt)?;
        for (slot, part) in decode_batch(operations.clone()).map_err(corrupt)?.1 {
            if let Some(chosen) = branches.of(slot).map_err(corrupt)? {
                self.commit(&part, &chosen, Revision(revision.0.saturating_add(slot.into())))?;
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

fn write_chosen(writer: &mut Writer<'_>, part: &Part, chosen: &Chosen) -> Result<(), Fault> {
    for op in part.chosen(chosen) {
        let written = match op {
            Op::Put(put) => writer.put(put, &mut Budget::none()).map(drop),
            Op::DeleteRange(delete) => writer.delete_range(delete, &mut { usize::MAX }, &mut Budget::none()).map(drop),
            Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => Ok(()),
        };
        match written {
            Ok(()) => {}
            Err(ReadError::Fault(fault)) => return Err(fault),
            Err(ReadError::Reject(reject)) => {
                let detail = format!("a write that passed its checks at prepare was rejected at commit: {reject}");
                return Err(Fault::corrupt("a committed transaction", detail));
            }
        }
    }
    Ok(())
}
