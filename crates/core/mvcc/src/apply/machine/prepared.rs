//! The prepared transactions of a store, and the changes that wait for them.
//!
//! Invariant: a change is reported only after all earlier changes, which a prepared transaction may still make.

use std::collections::{BTreeMap, BTreeSet};

use base::planted::{Defect, planted};
use base::{Fault, Revision};
use txn::{Record, TxnId};

use super::txn_table::TxnTable;
use crate::model::outcome::Change;
use crate::read::history;
use crate::store::engine::View;
use crate::store::state::State;

/// The most bytes of changes that a store holds back. A transaction that waits for a lost partition stays prepared.
const HELD_BACK_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The transactions that have prepared and are not over, by the revision that they prepared at.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Prepared(BTreeSet<(Revision, TxnId)>);

/// Changes above the store's revision, which cannot be reported yet. If they exceed their limit, all are dropped, and
/// watches read them from history.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct HeldBack {
    changes: BTreeMap<Revision, Change>,
    bytes: usize,
    /// Changes up to this revision may have been dropped.
    pub(super) dropped_through: Revision,
}

impl Prepared {
    pub(super) fn load(table: &TxnTable, state: &State) -> Self {
        let mut prepared = Self::default();
        // The revision is below that of everything that has prepared.
        if state.ahead > 0 {
            table.open().for_each(|record| prepared.follow(record, None));
        }
        prepared
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = TxnId> {
        self.0.iter().map(|(_, id)| *id)
    }

    /// Whether one of them has prepared at or below `revision`.
    pub(super) fn has_any_through(&self, revision: Revision) -> bool {
        self.0.first().is_some_and(|(prepared, _)| *prepared <= revision)
    }

    /// `before` is the revision at which the record was open until now, if it was.
    pub(super) fn follow(&mut self, record: &Record, before: Option<Revision>) {
        match (record.open_at(), before) {
            (Some(_), _) if record.vote.is_none() && planted(Defect::WatchPassesUnvoted) => {}
            (Some(revision), _) => drop(self.0.insert((revision, record.txn.id))),
            (None, Some(revision)) => drop(self.0.remove(&(revision, record.txn.id))),
            (None, None) => {}
        }
    }

    /// How far a store is complete that has got writes up to `newest`.
    pub(super) fn complete_to(&self, newest: Revision) -> Revision {
        txn::complete_to(self.0.first().map(|(prepared, _)| *prepared), newest)
    }
}

impl HeldBack {
    pub(super) fn load(view: &dyn View, state: &State) -> Result<Self, Fault> {
        let mut held_back = Self::default();
        if state.ahead > 0 && !state.is_retired() {
            held_back.release(history::changes_ahead(view, state, HELD_BACK_BYTES_MAX)?, state);
        }
        Ok(held_back)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Adds new changes, and returns those up to the store's revision, which no other change can precede.
    pub(super) fn release(&mut self, changes: Vec<Change>, state: &State) -> Vec<Change> {
        for change in changes {
            self.bytes += change.memory_bytes();
            match self.changes.get_mut(&change.revision) {
                Some(held) => held.events.extend(change.events),
                None => drop(self.changes.insert(change.revision, change)),
            }
        }
        let later = self.changes.split_off(&Revision(state.revision.0 + 1));
        let released: Vec<_> = std::mem::replace(&mut self.changes, later).into_values().collect();
        self.bytes -= released.iter().map(Change::memory_bytes).sum::<usize>();
        if self.bytes > HELD_BACK_BYTES_MAX {
            self.drop_all(state);
        }
        released
    }

    /// Drops the changes that the store has so far.
    pub(super) fn drop_all(&mut self, state: &State) {
        *self = Self { dropped_through: state.newest(), ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::outcome::{Event, EventKind, KeyValue};

    #[test]
    fn only_changes_that_wait_beyond_the_limit_are_dropped() {
        let mut held_back = HeldBack::default();
        let mut write = |revision: i64, complete_to: i64| {
            let kv = KeyValue { value: vec![0; HELD_BACK_BYTES_MAX * 2 / 3].into(), ..KeyValue::default() };
            let events = vec![Event { kind: EventKind::Put, kv, prev_kv: None }];
            let state =
                State { revision: Revision(complete_to), ahead: revision.abs_diff(complete_to), ..State::FRESH };
            let released = held_back.release(vec![Change { revision: Revision(revision), events }], &state);
            (released.len(), held_back.dropped_through.0)
        };
        assert_eq!(
            [write(3, 1), write(4, 4), write(6, 4), write(7, 4), write(8, 8)],
            [(0, 0), (2, 0), (0, 0), (0, 7), (1, 7)]
        );
    }
}
