//! Applies the log entries of cross-partition transactions to the store of one group (see [`txn`]).
//!
//! Invariant: a committed transaction writes at its own revision, which the store has not passed; see `staged_store`.
//!
//! `ordered` lets the records vote and write. [`Store::evaluate`] and [`Store::write`] serve only those of old logs.

mod ordered;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{Fault, LeaseId, Revision, limits};
use bytes::Bytes;
use smallvec::SmallVec;
use txn::{Decision, Entry, Outcome, Progress, Record, Store, TxnId, VoteKind};

use super::cluster::Settings;
use super::leases::Leases;
use super::staged_store::StagedStore;
use super::txn_queue::{QUEUED, Queue};
use super::txn_rows::{decoded, read_record, read_row};
use super::txn_table::{Location, TxnChanges, TxnTable, txn_records};
use super::{commits, lease_copies, split};
use crate::apply::cross_partition::{Chosen, Part};
use crate::apply::legacy::{locking, rules};
use crate::apply::writer::Writer;
use crate::metadata::lease::{self, LeaseChange, SealedCopies};
use crate::model::auth::Need;
use crate::model::command::{LeaseInstance, Op};
use crate::model::reject::ReadError;
use crate::model::response_budget::Budget;
use crate::store::keys;
use ordered::Cascade;

/// The bytes that the votes of one batch scan or report.
pub(super) const READ_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The records that one entry has advanced. Usually that is its own.
pub type Advanced = SmallVec<Arc<Record>, 1>;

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
    pub advanced: Advanced,
    /// The evaluations of those whose votes have become complete, with the reads that their responses need. They are
    /// not stored, and large ones are left out, so they differ between replicas.
    pub with_reads: BTreeMap<TxnId, Bytes>,
    /// Whether further records could do so, but need an [`Entry::Resume`].
    pub is_paused: bool,
    /// The number of queued records that were examined, as a measure of the work. It differs between replicas.
    pub examined: usize,
    /// The [`Store::floor`] after it.
    pub floor: Revision,
}

/// The parts of a batch that transactions use. It is the store as `txn` sees it.
pub(super) struct Participant<'a> {
    pub(super) table: &'a TxnTable,
    pub(super) changes: &'a mut TxnChanges,
    pub(super) queue: &'a mut Queue,
    pub(super) steps: &'a mut Vec<TxnStep>,
    /// What remains of [`READ_BYTES_MAX`].
    pub(super) read_bytes_left: &'a mut usize,
    pub(super) store: &'a mut StagedStore,
    pub(super) settings: &'a Settings,
    pub(super) leases: &'a mut Leases,
}

impl Participant<'_> {
    pub(super) fn apply(&mut self, entry: &Entry) -> Result<(), Fault> {
        let revision = self.store.entered().unwrap_or(Revision(0));
        self.queue.follow_version(self.store.version);
        let before = entry.txn().and_then(|txn| self.open_at(txn.id));
        let listed = self.list_ending_keys(entry)?;
        let response = txn::apply(self, listed.as_ref().unwrap_or(entry), revision)?;
        let mut record = entry.txn().map(|txn| self.record(txn.id)).transpose()?.flatten();
        let Cascade { advanced, with_reads, is_paused, examined, .. } = match &record {
            Some(record) => self.advance(record, before)?,
            None if *entry == Entry::Resume => self.resume()?,
            None => Cascade::default(),
        };
        if let Some(own) = advanced.first().filter(|first| Some(&first.txn) == entry.txn()) {
            record = Some(Arc::clone(own));
        }
        self.changes.rows.end_entry(&mut self.store.rows)?;
        let floor = self.floor();
        self.steps.push(TxnStep {
            entry: entry.clone(),
            response,
            record,
            advanced,
            with_reads,
            is_paused,
            examined,
            floor,
        });
        split::drain(self.store, None);
        self.store.maybe_catch_up();
        Ok(())
    }

    /// Aborts the undecided records that match. Their votes stay, so the other participants decide as they would have.
    pub(super) fn abort_open(&mut self, matches: fn(&Record) -> bool) -> Result<(), Fault> {
        self.changes.rows.write_pages(&mut self.store.rows);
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
        let is_locked = rules::ends_leases_under_locks(self.settings.cluster_version(), !self.queue.is_empty());
        if !is_locked && !planted(Defect::EndIgnoresLocks) {
            let used = self.used_by_transactions(leases)?;
            unused.retain(|end| !used.contains(&end.id));
            if unused.is_empty() && !used.is_empty() {
                // A report would make the proposer repeat the entry without a pause.
                return Ok(0);
            }
        }
        lease_copies::end(self.store, self.leases, &unused, limits::LEASE_EXPIRE_KEYS_MAX)
    }

    /// Applies a `SealAll` of an old log: seals copies, and reports their keys. Returns whether they could be listed.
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

    /// The leases to which an open transaction may attach a key, and the spans that they use, by their starts.
    fn open_transactions(&self) -> Result<(BTreeSet<LeaseId>, Vec<txn::Span>), Fault> {
        let mut attaching = BTreeSet::new();
        let mut spans = Vec::new();
        for id in self.store.prepared().ids() {
            let Some(record) = self.record(id)? else { continue };
            let Progress::Open { footprint, operations, position } = &record.progress else { continue };
            spans.extend_from_slice(&footprint.exclusive);
            // With its final revision and a complete vote, it reads no more. So a fence does not keep its lock alive.
            if record.vote.as_ref().is_none_or(|vote| vote.kind != VoteKind::Complete) {
                spans.extend_from_slice(&footprint.shared);
            }
            let parts = match position {
                Some(_) => vec![decoded(QUEUED, operations.clone(), Part::decode)?],
                None => locking::parts(operations)?,
            };
            let needs = parts.iter().flat_map(Part::needs);
            attaching.extend(needs.filter_map(|need| if let Need::Attached(_, id) = need { Some(id) } else { None }));
        }
        spans.sort_unstable_by(|one, other| lease::start_of(one).cmp(lease::start_of(other)));
        Ok((attaching, spans))
    }

    /// Those of these leases to which an open transaction may attach a key, or of which it uses one.
    fn used_by_transactions(&self, leases: &[LeaseInstance]) -> Result<BTreeSet<LeaseId>, Fault> {
        let (attaching, spans) = self.open_transactions()?;
        let mut used = BTreeSet::new();
        for LeaseInstance { id, .. } in leases {
            if attaching.contains(id) || lease::has_key_in(&self.store.rows, *id, &spans)? {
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
        let before = self.locate(record.txn.id);
        let place = before.as_ref().map(|before| before.place);
        let open_at = before.and_then(|before| before.record?.open_at());
        self.store.follow(&record, open_at);
        self.changes.set_record(self.store.version, record, place);
    }

    fn open_at(&self, id: TxnId) -> Option<Revision> {
        self.locate(id)?.record?.open_at()
    }

    fn locate(&self, id: TxnId) -> Option<Location<'_>> {
        self.table.locate(self.changes, id)
    }

    fn decision_begin(&self, id: TxnId) -> Option<Revision> {
        self.table.decision_begin(self.changes, id)
    }
}

impl Store for Participant<'_> {
    fn record(&self, id: TxnId) -> Result<Option<Arc<Record>>, Fault> {
        Ok(match self.locate(id) {
            None => None,
            Some(Location { record: Some(record), .. }) => Some(Arc::clone(record)),
            Some(Location { place, .. }) => Some(Arc::new(read_record(&self.store.rows, id, place)?)),
        })
    }

    fn set_record(&mut self, record: Record) {
        self.store_record(Arc::new(record));
    }

    fn decision(&self, id: TxnId) -> Result<Option<Decision>, Fault> {
        self.decision_begin(id)
            .map(|_| read_row(&self.store.rows, &keys::txn_decision(id), Decision::decode))
            .transpose()
    }

    fn set_decision(&mut self, decision: Decision) {
        self.changes.set_decision(&mut self.store.rows, &decision);
    }

    fn is_open(&self, id: TxnId) -> bool {
        self.locate(id).and_then(|location| location.record).is_some_and(|record| record.outcome().is_none())
    }

    fn remove(&mut self, id: TxnId) -> Option<Revision> {
        let recorded = self.locate(id).map(|location| (location.begin, location.place));
        if let Some((_, place)) = recorded {
            self.changes.remove_record(id, place);
        }
        let decided = self.decision_begin(id);
        if decided.is_some() {
            self.changes.remove_decision(&mut self.store.rows, id);
        }
        recorded.map(|(begin, _)| begin).max(decided)
    }

    fn floor(&self) -> Revision {
        self.table.floor(self.changes)
    }

    fn set_floor(&mut self, floor: Revision) {
        self.changes.set_floor(&mut self.store.rows, floor);
    }

    fn evaluate(&self, operations: &Bytes) -> Result<Bytes, Fault> {
        let state = self.store.state();
        let voter = locking::Voter {
            view: &self.store.rows,
            state,
            version: self.store.version,
            has_moved: &|part| self.has_moved(part),
            refusal: &|part| commits::refusal(self.store, self.settings, part.record(), state.revision),
        };
        voter.vote(operations)
    }

    fn write(&mut self, operations: &Bytes, branch: &Bytes, revision: Revision) -> Result<(), Fault> {
        for (part, chosen, revision) in locking::writes(operations, branch, revision)? {
            self.commit(&part, &chosen, revision)?;
        }
        Ok(())
    }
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
