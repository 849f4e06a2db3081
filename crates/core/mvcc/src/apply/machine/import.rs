//! Applies the steps of an import (docs/decisions/0025-import.md). `import_leases` has those that concern leases.
//!
//! Invariant: while a store imports, only these steps change its keys, leases and users, and its revision is that of
//! the cursor. Everything readable at a revision is then what the source had at that revision.

use base::codec::put_varint_signed;
use base::planted::{Defect, planted};
use base::{ClusterVersion, Fault, Revision};
use bytes::Bytes;

use super::cluster::Settings;
use super::import_leases;
use super::leases::Leases;
use super::staged_store::StagedStore;
use crate::apply::import_plan::{LastWritten, Plan};
use crate::metadata::import::{ImportState, import_state};
use crate::metadata::{lease, reserved_revisions};
use crate::model::import::codec::write_events;
use crate::model::import::{Import, ImportChanges, ImportCursor, NUMBER_MAX};
use crate::model::reject::{ReadError, Reject};
use crate::model::split::SplitState;
use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;

/// The progress of the import, if the store imports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Importer(Option<ImportState>);

impl Importer {
    pub(super) fn load(view: &dyn View) -> Result<Self, Fault> {
        import_state(view).map(Self)
    }

    pub(super) const fn state(&self) -> Option<ImportState> {
        self.0
    }

    pub(super) const fn is_importing(&self) -> bool {
        self.0.is_some()
    }

    /// See [`Apply::begin_import`](super::Apply::begin_import).
    pub(super) fn begin(
        &mut self,
        store: &mut StagedStore,
        settings: &mut Settings,
        floor: Revision,
    ) -> Result<(), Fault> {
        if floor.0 >= NUMBER_MAX {
            return Err(Fault::Refused(format!("cannot import a store that is compacted at revision {floor}")));
        }
        settings.raise_cluster_version(store, ClusterVersion::IMPORT)?;
        store.rows.delete_all(keys::import_bounds())?;
        import_leases::clear_checkpoints(&mut store.rows)?;
        let cursor = ImportCursor::after(store.state().revision.max(Revision(floor.0.saturating_sub(1))));
        store.raise_revision(floor);
        store.raise_compaction_floor(floor);
        self.set(store, ImportState { cursor, floor, ..ImportState::default() });
        Ok(())
    }

    /// Returns the cursor after the step.
    pub(super) fn step(
        &mut self,
        store: &mut StagedStore,
        settings: &mut Settings,
        leases: &mut Leases,
        step: &Import,
    ) -> Result<ImportCursor, ReadError> {
        let mut state = self.0.filter(|_| !store.is_receiving()).ok_or(Reject::NotImporting)?;
        match step {
            Import::Changes(changes) | Import::Record(changes) if changes.from != state.cursor => {}
            Import::Changes(_) | Import::Record(_) if state.is_frozen() => return Err(Reject::ImportFrozen.into()),
            Import::Changes(changes) => write_changes(store, &mut state, changes)?,
            Import::Record(changes) => record(&mut store.rows, changes)?,
            Import::Leases(source) => import_leases::import(&mut store.rows, leases, &state, source)?,
            // A delayed step must not bring back users that the source has changed since.
            Import::Users(users) if (1..state.auth_revision).contains(&users.revision) => {}
            Import::Users(users) => {
                settings.replace_users(&mut store.rows, users)?;
                state.auth_revision = state.auth_revision.max(users.revision);
            }
            Import::Note(partition, ids) => {
                let number = state.copy_number.ok_or(Reject::ImportMalformed)?;
                import_leases::note(&mut store.rows, leases, number, *partition, ids)?;
            }
            Import::Freeze(revision) => {
                check_end(&store.rows, &state, *revision)?;
                // The revision oracle continues above every reservation.
                reserved_revisions::reserve(&mut store.rows, *revision)?;
                if !state.is_frozen() {
                    state.copy_number = Some(lease::next_instance(&mut store.rows)?);
                }
            }
            Import::Finish(revision) => return self.finish(store, leases, &state, *revision),
            Import::Open { .. } if store.space().is_first() => return Err(Reject::ImportMalformed.into()),
            Import::Open { revision, number } => {
                check_end(&store.rows, &state, *revision)?;
                import_leases::copy_attached(&mut store.rows, leases, |_| Ok(*number), false)?;
                self.end(store)?;
                return Ok(ImportCursor::after(*revision));
            }
        }
        self.set(store, state);
        Ok(state.cursor)
    }

    /// Applies changes that the target of a split receives from its source.
    pub(super) fn copy(&mut self, store: &mut StagedStore, changes: &ImportChanges) -> Result<(), ReadError> {
        if let (SplitState::Receiving(cursor), Some(mut import)) = (store.state().split, self.0)
            && (changes.from == cursor || planted(Defect::ImportAtAnyCursor))
        {
            write_changes(store, &mut import, changes)?;
            self.set(store, import);
        }
        Ok(())
    }

    /// Like [`Import::Changes`], but writes the events of an incomplete revision at once, so that memory does not grow
    /// with the size of a revision. The store must not be read or finished until that revision is complete.
    pub(super) fn write_unheld(
        &mut self,
        store: &mut StagedStore,
        changes: &ImportChanges,
        last: &mut LastWritten,
    ) -> Result<(), ReadError> {
        let mut state = self.0.ok_or(Reject::NotImporting)?;
        if changes.from != state.cursor {
            return Err(Reject::ImportCursorMoved.into());
        }
        let plan = Plan::unheld(&store.rows, &state, changes)?;
        write_plan(store, &mut state, changes, plan, last)?;
        self.set(store, state);
        Ok(())
    }

    pub(super) fn end(&mut self, store: &mut StagedStore) -> Result<(), Fault> {
        self.0 = None;
        if store.is_receiving() {
            store.set_split(SplitState::Opened);
        }
        store.rows.delete_all(keys::import_bounds())
    }

    fn set(&mut self, store: &mut StagedStore, state: ImportState) {
        if store.is_receiving() {
            store.set_split(SplitState::Receiving(state.cursor));
        }
        store.rows.put(Bytes::from_static(keys::IMPORT), state.encode());
        self.0 = Some(state);
    }

    fn finish(
        &mut self,
        store: &mut StagedStore,
        leases: &mut Leases,
        state: &ImportState,
        revision: Revision,
    ) -> Result<ImportCursor, ReadError> {
        check_end(&store.rows, state, revision)?;
        import_leases::grant_unknown(&mut store.rows, leases)?;
        self.end(store)?;
        let mut row = Vec::new();
        put_varint_signed(&mut row, revision.0);
        store.rows.put(Bytes::from_static(keys::IMPORT_END), row.into());
        Ok(ImportCursor::after(revision))
    }
}

fn write_changes(store: &mut StagedStore, state: &mut ImportState, changes: &ImportChanges) -> Result<(), ReadError> {
    let plan = Plan::new(&store.rows, state, changes)?;
    Ok(write_plan(store, state, changes, plan, &mut LastWritten::default())?)
}

fn write_plan(
    store: &mut StagedStore,
    state: &mut ImportState,
    changes: &ImportChanges,
    plan: Plan<'_>,
    last: &mut LastWritten,
) -> Result<(), Fault> {
    let ImportChanges { from, to, .. } = *changes;
    let Plan { compacted, mut released, complete, held, held_bytes } = plan;
    // Sub numbers need not be consecutive. These are above those of earlier commands, whatever their events were.
    store.import_compacted(compacted, state.floor, from.events)?;
    released.extend_from_slice(complete);
    let mut revisions = released.chunk_by(|a, b| a.revision() == b.revision());
    revisions.try_for_each(|events| store.import_revision(events, last))?;

    let advances = to.revision > from.revision;
    if advances && state.held_bytes > 0 {
        store.rows.delete_all(keys::held_events_bounds())?;
    }
    if !held.is_empty() {
        let mut row = Vec::new();
        write_events(&mut row, held);
        store.rows.put(keys::held_events(if advances { 0 } else { from.events }), row.into());
    }
    if has_record(&store.rows)? {
        store.rows.delete(Bytes::from_static(keys::IMPORT_RECORD));
    }
    store.raise_revision(to.revision);
    (state.cursor, state.held_bytes) = (to, held_bytes);
    Ok(())
}

fn has_record(rows: &Staged) -> Result<bool, Fault> {
    Ok(rows.get(keys::IMPORT_RECORD)?.is_some())
}

/// The first changes stay, because some partitions may have applied them.
fn record(rows: &mut Staged, changes: &ImportChanges) -> Result<(), Fault> {
    if !has_record(rows)? {
        rows.put(Bytes::from_static(keys::IMPORT_RECORD), base::codec::encode(changes));
    }
    Ok(())
}

/// Checks that the import can end at `revision`.
fn check_end(rows: &Staged, state: &ImportState, revision: Revision) -> Result<(), ReadError> {
    let is_at_end = revision == state.cursor.revision && revision >= state.floor && !has_record(rows)?;
    if is_at_end { Ok(()) } else { Err(Reject::ImportCursorMoved.into()) }
}
