//! The prepared transactions of a store, and the changes that wait for them.
//!
//! Invariant: a change is reported only after all earlier changes, which a prepared transaction may still make.

use std::collections::{BTreeMap, BTreeSet};

use base::{Fault, Revision};
use txn::{Progress, Record, TxnId};

use super::txn_table::TxnTable;
use crate::model::outcome::Change;
use crate::read::history;
use crate::store::engine::View;
use crate::store::state::State;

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

    pub(super) fn ids(&self) -> impl Iterator<Item = TxnId> {
        self.0.iter().map(|(_, id)| *id)
    }

    /// Whether one of them has prepared at or below `revision`.
    pub(super) fn has_any_through(&self, revision: Revision) -> bool {
        self.0.first().is_some_and(|(prepared, _)| *prepared <= revision)
    }

    pub(super) fn follow(&mut self, record: &Record) {
        let Some(vote) = &record.vote else { return };
        match record.progress {
            Progress::Open { .. } => self.0.insert((vote.revision, record.txn.id)),
            Progress::Closed(_) => self.0.remove(&(vote.revision, record.txn.id)),
        };
    }

    /// How far a store is complete that has got writes up to `newest`.
    pub(super) fn complete_to(&self, newest: Revision) -> Revision {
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
