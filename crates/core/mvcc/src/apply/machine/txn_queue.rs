//! The open records of ordered transactions, by revision and by key. `txn_participant::ordered` advances them.
//!
//! Invariant: the queue is a function of the records, so a replica that has restarted examines the same ones at the
//! same entries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use base::{Fault, Revision};
use txn::{Footprint, Locks, Progress, Record};

use super::txn_table::{TxnTable, decoded};
use crate::apply::cross_partition::{Chosen, EarlierWrites, Part};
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

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Queue {
    records: BTreeMap<Revision, Queued>,
    keys: Locks<Revision>,
    /// The keys of the records that wait for earlier ones.
    blocked: Locks<Revision>,
}

impl Queue {
    pub(super) fn load(table: &TxnTable) -> Result<Self, Fault> {
        let mut queue = Self::default();
        for record in table.open() {
            if let Some((revision, queued)) = Queued::decode(record)? {
                queue.set(revision, queued);
            }
        }
        Ok(queue)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) fn get(&self, revision: Revision) -> Option<&Queued> {
        self.records.get(&revision)
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        self.records.values().map(|queued| &*queued.part)
    }

    /// The records that waited for earlier ones when they were last examined.
    pub(super) fn blocked(&self) -> impl Iterator<Item = Revision> {
        self.records.iter().filter(|(_, queued)| queued.record.is_blocked()).map(|(revision, _)| *revision)
    }

    /// Adds or replaces a record, or removes it if it has finished.
    pub(super) fn set(&mut self, revision: Revision, queued: Queued) {
        self.blocked.release(revision);
        let Some(footprint) = queued.record.footprint() else {
            self.keys.release(revision);
            self.records.remove(&revision);
            return;
        };
        if self.keys.held_by(revision) != Some(footprint) {
            self.keys.hold(revision, footprint.clone());
        }
        if queued.record.is_blocked() {
            self.blocked.hold(revision, footprint.clone());
        }
        self.records.insert(revision, queued);
    }

    /// Whether a record below `revision` conflicts with these keys.
    pub(super) fn blocks(&self, revision: Revision, footprint: &Footprint) -> bool {
        self.keys.conflicts(footprint, Bound::Excluded(revision)).next().is_some()
    }

    /// Whether a transaction below `revision` may still write this commit record.
    pub(super) fn may_write(&self, revision: Revision, commit: &CommitRecord) -> bool {
        let footprint = Footprint { shared: vec![txn::Span::Key(commit.key.clone())], exclusive: Vec::new() };
        let is_same = |other: &CommitRecord| other.id == commit.id && other.sequence == commit.sequence;
        let mut writers = self.keys.conflicts(&footprint, Bound::Excluded(revision));
        writers.any(|earlier| self.records[&earlier].part.record().is_some_and(is_same))
    }

    /// The later records that may be waiting for the one at `revision`. May contain duplicates.
    pub(super) fn blocked_by(&self, revision: Revision) -> impl Iterator<Item = Revision> {
        let footprint = self.keys.held_by(revision).into_iter();
        let conflicting = footprint.flat_map(|footprint| self.blocked.conflicts(footprint, Bound::Unbounded));
        conflicting.filter(move |other| *other > revision)
    }

    /// The writes of the records below `revision` that conflict with these keys.
    pub(super) fn earlier_writes(&self, revision: Revision, footprint: &Footprint) -> Result<EarlierWrites<'_>, Fault> {
        let mut writes = EarlierWrites::default();
        for earlier in self.keys.conflicts(footprint, Bound::Excluded(revision)).collect::<BTreeSet<_>>() {
            let Queued { record, part } = &self.records[&earlier];
            let branch = record.position().and_then(|position| position.branch.clone());
            let chosen = branch.map(|branch| decoded(QUEUED, branch, Chosen::decode)).transpose()?;
            writes.add(earlier, part, record.footprint().expect("a queued record is open"), chosen.as_ref());
        }
        Ok(writes)
    }
}
