//! Applies the steps of an import (docs/decisions/0025-import.md). `import_leases` has those that concern leases.
//!
//! Invariant: while a store imports, only these steps change its keys, leases and users, and its revision is that of
//! the cursor. Everything readable at a revision is then what the source had at that revision.

use std::sync::Arc;

use base::codec::put_varint_signed;
use base::{ClusterVersion, Fault, Revision};
use bytes::Bytes;

use super::Apply;
use crate::apply::import_plan::{LastWritten, Plan};
use crate::apply::writer::Writer;
use crate::metadata::import::ImportState;
use crate::metadata::{lease, reserved_revisions};
use crate::model::import::codec::write_events;
use crate::model::import::{Import, ImportChanges, ImportCursor, ImportEvent, ImportUsers, NUMBER_MAX};
use crate::model::reject::{ReadError, Reject};
use crate::model::split::SplitState;
use crate::store::engine::View as _;
use crate::store::keys;

impl Apply<'_> {
    /// The progress of the import after the commands so far, if the store imports.
    #[must_use]
    pub fn import(&self) -> Option<ImportState> {
        self.import
    }

    /// Makes the store import from its revision on. It is for a store that no cluster has used.
    ///
    /// `floor` is the compaction floor of the source. If it is above the store's revision, the store must not be read
    /// until the cursor has reached it.
    pub fn begin_import(&mut self, floor: Revision) -> Result<(), Fault> {
        if floor.0 >= NUMBER_MAX {
            return Err(Fault::Refused(format!("cannot import a store that is compacted at revision {floor}")));
        }
        self.raise_cluster_version(ClusterVersion::IMPORT)?;
        self.staged.delete_all(keys::import_bounds())?;
        self.clear_checkpoints()?;
        let cursor = ImportCursor::after(self.state.revision.max(Revision(floor.0.saturating_sub(1))));
        self.state.revision = self.state.revision.max(floor);
        self.state.compacted = self.state.compacted.max(floor);
        self.set_import(ImportState { cursor, floor, ..ImportState::default() });
        Ok(())
    }

    /// Returns the cursor after the step.
    pub(crate) fn step_import(&mut self, step: &Import) -> Result<ImportCursor, ReadError> {
        let mut state = self.import.filter(|_| !self.is_receiving()).ok_or(Reject::NotImporting)?;
        match step {
            Import::Changes(changes) | Import::Record(changes) if changes.from != state.cursor => {}
            Import::Changes(_) | Import::Record(_) if state.is_frozen() => return Err(Reject::ImportFrozen.into()),
            Import::Changes(changes) => self.import_changes(&mut state, changes)?,
            Import::Record(changes) => self.record(changes)?,
            Import::Leases(leases) => self.import_leases(&state, leases)?,
            Import::Users(users) => self.import_users(&mut state, users)?,
            Import::Note(partition, leases) => {
                self.note_imported(state.copy_number.ok_or(Reject::ImportMalformed)?, *partition, leases)?;
            }
            Import::Freeze(revision) => {
                self.check_end(&state, *revision)?;
                // The revision oracle continues above every reservation.
                reserved_revisions::reserve(&mut self.staged, *revision)?;
                if !state.is_frozen() {
                    state.copy_number = Some(lease::next_instance(&mut self.staged)?);
                }
            }
            Import::Finish(revision) => return self.finish_import(&state, *revision),
            Import::Open { .. } if self.machine.space.is_first() => return Err(Reject::ImportMalformed.into()),
            Import::Open { revision, number } => {
                self.check_end(&state, *revision)?;
                self.open_partition(|_| Ok(*number), false)?;
                return Ok(ImportCursor::after(*revision));
            }
        }
        self.set_import(state);
        Ok(state.cursor)
    }

    pub(super) fn set_import(&mut self, state: ImportState) {
        if let SplitState::Receiving(cursor) = &mut self.state.split {
            *cursor = state.cursor;
        }
        self.staged.put(Bytes::from_static(keys::IMPORT), state.encode());
        self.import = Some(state);
    }

    pub(super) fn end_import(&mut self) -> Result<(), Fault> {
        self.import = None;
        if self.is_receiving() {
            self.state.split = SplitState::Opened;
        }
        self.staged.delete_all(keys::import_bounds())
    }

    pub(super) fn import_changes(&mut self, state: &mut ImportState, changes: &ImportChanges) -> Result<(), ReadError> {
        let plan = Plan::new(&self.staged, state, changes)?;
        Ok(self.write_plan(state, changes, plan, &mut LastWritten::default())?)
    }

    /// Like [`Import::Changes`], but writes the events of an incomplete revision at once, so that memory does not grow
    /// with the size of a revision. The store must not be read or finished until that revision is complete.
    pub(crate) fn import_unheld(&mut self, changes: &ImportChanges, last: &mut LastWritten) -> Result<(), ReadError> {
        let mut state = self.import.ok_or(Reject::NotImporting)?;
        if changes.from != state.cursor {
            return Err(Reject::ImportCursorMoved.into());
        }
        let plan = Plan::unheld(&self.staged, &state, changes)?;
        self.write_plan(&mut state, changes, plan, last)?;
        self.set_import(state);
        Ok(())
    }

    fn write_plan(
        &mut self,
        state: &mut ImportState,
        changes: &ImportChanges,
        plan: Plan<'_>,
        last: &mut LastWritten,
    ) -> Result<(), Fault> {
        let ImportChanges { from, to, .. } = *changes;
        let Plan { compacted, mut released, complete, held, held_bytes } = plan;
        // Sub numbers need not be consecutive. These are above those of earlier commands, whatever their events were.
        let mut writer = Writer::new(&mut self.staged, &mut self.state, (state.floor.0, from.events), false);
        compacted.iter().try_for_each(|event| writer.import_compacted(event))?;
        released.extend_from_slice(complete);
        let mut revisions = released.chunk_by(|a, b| a.revision() == b.revision());
        revisions.try_for_each(|events| self.write_revision(events, last))?;

        let advances = to.revision > from.revision;
        if advances && state.held_bytes > 0 {
            self.staged.delete_all(keys::held_events_bounds())?;
        }
        if !held.is_empty() {
            let mut row = Vec::new();
            write_events(&mut row, held);
            self.staged.put(keys::held_events(if advances { 0 } else { from.events }), row.into());
        }
        if self.has_record()? {
            self.staged.delete(Bytes::from_static(keys::IMPORT_RECORD));
        }
        self.state.revision = self.state.revision.max(to.revision);
        (state.cursor, state.held_bytes) = (to, held_bytes);
        Ok(())
    }

    /// Writes events of one revision, after those in `last` if that is the same one.
    fn write_revision(&mut self, events: &[ImportEvent], last: &mut LastWritten) -> Result<(), Fault> {
        let revision = events[0].revision();
        let place = (revision.0, if last.revision == revision { last.events } else { 0 });
        // Watches have received these events from the source of the split.
        let is_watched = self.changes.is_some() && !self.is_receiving();
        let mut writer = Writer::new(&mut self.staged, &mut self.state, place, is_watched);
        events.iter().try_for_each(|event| writer.import(event))?;
        let written = writer.finish();
        *last = LastWritten { revision, events: written.events };
        self.keep(written);
        Ok(())
    }

    fn has_record(&self) -> Result<bool, Fault> {
        Ok(self.staged.get(keys::IMPORT_RECORD)?.is_some())
    }

    /// The first changes stay, because some partitions may have applied them.
    fn record(&mut self, changes: &ImportChanges) -> Result<(), Fault> {
        if !self.has_record()? {
            self.staged.put(Bytes::from_static(keys::IMPORT_RECORD), base::codec::encode(changes));
        }
        Ok(())
    }

    /// A delayed step must not bring back users that the source has changed since.
    fn import_users(&mut self, state: &mut ImportState, users: &ImportUsers) -> Result<(), Reject> {
        if (1..state.auth_revision).contains(&users.revision) {
            return Ok(());
        }
        if let Some((auth, rows)) = self.auth.replaced_by(users)? {
            self.staged.write(rows);
            self.auth = Arc::new(auth);
        }
        state.auth_revision = state.auth_revision.max(users.revision);
        Ok(())
    }

    /// Checks that the import can end at `revision`.
    fn check_end(&self, state: &ImportState, revision: Revision) -> Result<(), ReadError> {
        let is_at_end = revision == state.cursor.revision && revision >= state.floor && !self.has_record()?;
        if is_at_end { Ok(()) } else { Err(Reject::ImportCursorMoved.into()) }
    }

    fn finish_import(&mut self, state: &ImportState, revision: Revision) -> Result<ImportCursor, ReadError> {
        self.check_end(state, revision)?;
        self.grant_unknown_leases()?;
        self.end_import()?;
        let mut row = Vec::new();
        put_varint_signed(&mut row, revision.0);
        self.staged.put(Bytes::from_static(keys::IMPORT_END), row.into());
        Ok(ImportCursor::after(revision))
    }
}
