//! The open records of ordered transactions, by revision and by key. `txn_participant::ordered` advances them.
//!
//! Invariant: which records advance at an entry is a function of the records, so a replica that has restarted advances
//! the same ones. What each is known to [`Wait`] for only spares examinations that would change nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

use base::planted::{Defect, planted};
use base::{ClusterVersion, Fault, Revision};
use txn::{Footprint, Locks, Outcome, Progress, Record};

use super::txn_rows::decoded;
use super::txn_table::TxnTable;
use crate::apply::cross_partition::{Chosen, EarlierWrites, Part, RecordWrites, Records, Triggers, Wait};
use crate::model::commit_record::CommitRecord;

pub(super) const QUEUED: &[u8] = b"of a queued transaction";

/// A record with its decoded operations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Queued {
    pub(super) record: Arc<Record>,
    pub(super) part: Arc<Part>,
}

impl Queued {
    /// Returns `None` unless the record is ordered and open.
    pub(super) fn decode(record: &Arc<Record>) -> Result<Option<(Revision, Self)>, Fault> {
        let Progress::Open { operations, position: Some(position), .. } = &record.progress else { return Ok(None) };
        let part = Arc::new(decoded(QUEUED, operations.clone(), Part::decode)?);
        Ok(Some((position.revision, Self { record: Arc::clone(record), part })))
    }
}

#[derive(Debug, Clone)]
struct Slot {
    queued: Queued,
    /// Built when a later record first needs it.
    writes: OnceLock<Result<RecordWrites, Fault>>,
    /// The records under which it is listed in [`Queue::waiters`].
    awaited: Vec<Revision>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Queue {
    records: BTreeMap<Revision, Slot>,
    keys: Locks<Revision>,
    /// The records that wait for earlier ones, and those of them that have not voted.
    blocked: BTreeSet<Revision>,
    unvoted: BTreeSet<Revision>,
    /// The keys through which blocked records wait for any earlier one.
    watched: Locks<Revision>,
    /// Those through which they wait only for its commit or its write.
    watched_for_commits: Locks<Revision>,
    /// Each record that is awaited by its revision, with a record that waits for it.
    waiters: BTreeSet<(Revision, Revision)>,
    /// The cluster version by whose rules the waits were determined.
    version: ClusterVersion,
}

/// Queues are equal if their records are.
impl PartialEq for Queue {
    fn eq(&self, other: &Self) -> bool {
        self.records.values().map(|slot| &slot.queued).eq(other.records.values().map(|slot| &slot.queued))
    }
}

impl Eq for Queue {}

impl Records for Queue {
    fn writes(&self, revision: Revision) -> Result<&RecordWrites, Fault> {
        let Slot { queued: Queued { record, part }, writes, .. } = &self.records[&revision];
        let index = || {
            let branch = record.position().and_then(|position| position.branch.clone());
            let chosen = branch.map(|branch| decoded(QUEUED, branch, Chosen::decode)).transpose()?;
            Ok(RecordWrites::new(revision, part, record.footprint().expect("a queued record is open"), chosen.as_ref()))
        };
        writes.get_or_init(index).as_ref().map_err(Fault::clone)
    }
}

impl Queue {
    pub(super) fn load(table: &TxnTable) -> Result<Self, Fault> {
        let mut queue = Self::default();
        for record in table.open() {
            if let Some((revision, queued)) = Queued::decode(record)? {
                queue.set(revision, queued, Wait::Any);
            }
        }
        Ok(queue)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) fn get(&self, revision: Revision) -> Option<&Queued> {
        self.records.get(&revision).map(|slot| &slot.queued)
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        self.records.values().map(|slot| &*slot.queued.part)
    }

    /// The records that waited for earlier ones when they were last examined.
    pub(super) const fn blocked(&self) -> &BTreeSet<Revision> {
        &self.blocked
    }

    /// The records after `revision` that have not voted.
    pub(super) fn unvoted_after(&self, revision: Revision) -> impl Iterator<Item = (Revision, &Queued)> {
        let later = self.unvoted.range((Bound::Excluded(revision), Bound::Unbounded));
        later.map(|later| (*later, &self.records[later].queued))
    }

    /// Adds or replaces a record, or removes it if it has finished.
    pub(super) fn set(&mut self, revision: Revision, queued: Queued, wait: Wait) {
        self.end_wait(revision);
        self.blocked.remove(&revision);
        self.unvoted.remove(&revision);
        let Some(footprint) = queued.record.footprint() else {
            self.keys.release(revision);
            self.records.remove(&revision);
            return;
        };
        if self.keys.held_by(revision) != Some(footprint) {
            self.keys.hold(revision, footprint.clone());
        }
        let is_blocked = queued.record.is_blocked();
        if queued.record.vote.is_none() {
            self.unvoted.insert(revision);
        }
        if self.records.insert(revision, Slot { queued, writes: OnceLock::new(), awaited: Vec::new() }).is_none() {
            // The waits of later records were determined without this one.
            self.forget_waits(revision);
        }
        if is_blocked {
            self.blocked.insert(revision);
            self.set_wait(revision, wait);
        }
    }

    /// Records what a blocked record waits for.
    pub(super) fn set_wait(&mut self, revision: Revision, wait: Wait) {
        self.end_wait(revision);
        let slot = self.records.get_mut(&revision).expect("a blocked record is queued");
        match if planted(Defect::WaitsForAnyChange) { Wait::Any } else { wait } {
            Wait::Any => self.watched.hold(revision, slot.queued.record.footprint().cloned().unwrap_or_default()),
            Wait::Record(earlier) => slot.awaited.push(earlier),
            Wait::Triggers(Triggers { records, changed, committed }) => {
                slot.awaited.extend(records);
                self.watched.hold(revision, Footprint::reading(changed));
                self.watched_for_commits.hold(revision, Footprint::reading(committed));
            }
        }
        self.waiters.extend(slot.awaited.iter().map(|earlier| (*earlier, revision)));
    }

    /// Forgets the waits if the rules have changed. A replica that has restarted would not know them either.
    pub(super) fn follow_version(&mut self, version: ClusterVersion) {
        if std::mem::replace(&mut self.version, version) != version {
            self.forget_waits(Revision(0));
        }
    }

    fn forget_waits(&mut self, from: Revision) {
        for revision in self.blocked.range(from..).copied().collect::<Vec<_>>() {
            self.set_wait(revision, Wait::Any);
        }
    }

    fn end_wait(&mut self, revision: Revision) {
        self.watched.release(revision);
        self.watched_for_commits.release(revision);
        for earlier in self.records.get_mut(&revision).into_iter().flat_map(|slot| slot.awaited.drain(..)) {
            self.waiters.remove(&(earlier, revision));
        }
    }

    /// The last record below `revision` that conflicts with these keys.
    pub(super) fn last_blocker(&self, revision: Revision, footprint: &Footprint) -> Option<Revision> {
        self.keys.last_conflict(footprint, revision)
    }

    /// Whether a record below `revision` conflicts with these keys.
    pub(super) fn blocks(&self, revision: Revision, footprint: &Footprint) -> bool {
        self.keys.conflicts(footprint, Bound::Excluded(revision)).next().is_some()
    }

    /// Whether a transaction below `revision` may still write this commit record.
    pub(super) fn may_write(&self, revision: Revision, commit: &CommitRecord) -> bool {
        let footprint = Footprint::reading([txn::Span::Key(commit.key.clone())]);
        let is_same = |other: &CommitRecord| other.id == commit.id && other.sequence == commit.sequence;
        let mut writers = self.keys.conflicts(&footprint, Bound::Excluded(revision));
        writers.any(|earlier| self.records[&earlier].queued.part.record().is_some_and(is_same))
    }

    /// The later records that may advance when the one at `revision` becomes `next`. May contain duplicates.
    pub(super) fn waiting_for(&self, revision: Revision, next: &Record) -> impl Iterator<Item = Revision> + use<'_> {
        let is_committed = matches!(next.decided(), Some(Outcome::Committed { .. }));
        let tables = [Some(&self.watched), is_committed.then_some(&self.watched_for_commits)];
        let footprint = self.keys.held_by(revision);
        let tables = tables.into_iter().filter_map(move |table| table.zip(footprint));
        let watching = tables.flat_map(|(table, footprint)| table.conflicts(footprint, Bound::Unbounded));
        let waiters = self.waiters.range((revision, revision)..).take_while(move |(earlier, _)| *earlier == revision);
        watching.filter(move |other| *other > revision).chain(waiters.map(|(_, waiter)| *waiter))
    }

    /// The writes of the records below `revision`.
    pub(super) fn earlier_writes(&self, revision: Revision) -> EarlierWrites<'_> {
        EarlierWrites { keys: &self.keys, records: self, below: revision }
    }
}
