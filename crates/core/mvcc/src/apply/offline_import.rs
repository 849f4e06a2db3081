//! Imports into the stores of a new member without a log, as a restore does.
//!
//! Invariant: the rows of each group depend only on the steps, and not on which partitions the member holds. So the
//! members of a new cluster can each import the same source. After an error the stores must be discarded.
//!
//! A revision may be written in several batches, so the stores can be read only while the cursor is after a whole one.

use std::collections::{BTreeMap, BTreeSet};

use base::limits::{DELETE_HELD_BYTES_MAX, IMPORT_LEASES_MAX};
use base::{Fault, GroupId, LeaseId, Revision};
use bytes::Bytes;

use crate::apply::import_plan::LastWritten;
use crate::apply::machine::{Apply, Machine};
use crate::metadata::import::ImportState;
use crate::metadata::lease::leases;
use crate::model::import::{Import, ImportChanges, ImportCursor, ImportEvent};
use crate::model::reject::{ReadError, Reject};
use crate::store::engine::Engine;

/// The stores of one member during an import.
pub struct OfflineImport<'a, F> {
    cluster: Store<'a>,
    /// `None` for a partition that the member does not hold.
    partitions: BTreeMap<GroupId, Option<Store<'a>>>,
    place: F,
    notes: Notes,
}

/// The partitions to note for each lease. They are derived from the events, since not every partition can be read.
#[derive(Default)]
struct Notes {
    /// The leases that the source has listed.
    listed: BTreeSet<LeaseId>,
    /// The partitions that have had a key of a listed lease.
    of_listed: BTreeSet<(GroupId, LeaseId)>,
    /// The existing keys of other leases, which are few unless the keys arrive before the leases.
    unlisted: BTreeMap<Bytes, (GroupId, LeaseId)>,
}

struct Store<'a> {
    engine: &'a dyn Engine,
    machine: Machine,
    mark: Bytes,
    last: LastWritten,
}

impl<'a, F: Fn(&[u8]) -> GroupId> OfflineImport<'a, F> {
    /// Makes fresh or restored stores import; see [`Apply::begin_import`] for `floor`. `partitions` is empty if group 0
    /// holds the keys. `place` returns the partition of a key, and `mark` the log position of a group.
    pub fn begin(
        cluster: &'a dyn Engine,
        partitions: BTreeMap<GroupId, Option<&'a dyn Engine>>,
        place: F,
        floor: Revision,
        mark: impl Fn(GroupId) -> Bytes,
    ) -> Result<Self, Fault> {
        let mut notes = Notes::default();
        for lease in leases(&*cluster.view())? {
            notes.listed.insert(lease.id);
            notes.of_listed.extend(lease.noted.iter().map(|(partition, _)| (*partition, lease.id)));
        }
        let begin = |group, engine: &'a dyn Engine| {
            let (machine, last) = (Machine::open(engine)?, LastWritten::default());
            let mut store = Store { engine, machine, mark: mark(group), last };
            store.apply(|apply| apply.begin_import(floor)).map(|()| store)
        };
        let partitions = partitions
            .into_iter()
            .map(|(group, engine)| Ok((group, engine.map(|engine| begin(group, engine)).transpose()?)))
            .collect::<Result<_, Fault>>()?;
        Ok(Self { cluster: begin(GroupId::META, cluster)?, partitions, place, notes })
    }

    /// Where the next changes must begin.
    #[must_use]
    pub fn cursor(&self) -> ImportCursor {
        self.state().map_or_else(|_| ImportCursor::after(self.cluster.machine.state().revision), |state| state.cursor)
    }

    /// Executes a step that a client may send, and writes its rows. Leases should come before the changes.
    pub fn execute(&mut self, step: Import) -> Result<(), ReadError> {
        match step {
            Import::Changes(changes) if changes.from != self.cursor() => Err(Reject::ImportCursorMoved.into()),
            // The events of an incomplete revision are written already, and cannot be discarded.
            Import::Finish(_) if self.cursor().events > 0 => Err(Reject::ImportCursorMoved.into()),
            step if self.partitions.is_empty() => self.cluster.execute(step),
            Import::Changes(changes) => self.import_changes(&changes),
            Import::Finish(revision) => self.finish(revision),
            Import::Leases(leases) => {
                self.notes.listed.extend(leases.leases.iter().map(|lease| lease.id));
                self.cluster.execute(Import::Leases(leases))
            }
            Import::Users(_) => self.cluster.execute(step),
            Import::Record(_) | Import::Freeze(_) | Import::Note(..) | Import::Open { .. } => {
                Err(Reject::ImportMalformed.into())
            }
        }
    }

    fn state(&self) -> Result<ImportState, Reject> {
        self.cluster.machine.import().ok_or(Reject::NotImporting)
    }

    fn import_changes(&mut self, changes: &ImportChanges) -> Result<(), ReadError> {
        changes.validate()?;
        for (partition, part) in changes.split(self.partitions.keys().copied(), &self.place) {
            part.events.iter().for_each(|event| self.notes.follow(partition, event));
            if let Some(Some(store)) = self.partitions.get_mut(&partition) {
                store.execute(Import::Changes(part))?;
            }
        }
        self.cluster.execute(Import::Changes(changes.without_events()))
    }

    fn finish(&mut self, revision: Revision) -> Result<(), ReadError> {
        self.cluster.execute(Import::Freeze(revision))?;
        let number = self.state()?.copy_number.expect("the import is frozen");
        let Notes { mut of_listed, unlisted, .. } = std::mem::take(&mut self.notes);
        of_listed.extend(unlisted.into_values());
        for (&partition, store) in &mut self.partitions {
            let noted = of_listed.range((partition, LeaseId(i64::MIN))..=(partition, LeaseId(i64::MAX)));
            for leases in noted.map(|(_, lease)| *lease).collect::<Vec<_>>().chunks(IMPORT_LEASES_MAX) {
                self.cluster.execute(Import::Note(partition, leases.to_vec()))?;
            }
            store.iter_mut().try_for_each(|store| store.execute(Import::Open { revision, number }))?;
        }
        self.cluster.execute(Import::Finish(revision))
    }
}

impl Notes {
    fn follow(&mut self, partition: GroupId, event: &ImportEvent) {
        self.unlisted.remove(event.key());
        match event {
            ImportEvent::Put(pair) if self.listed.contains(&pair.lease) => {
                self.of_listed.insert((partition, pair.lease));
            }
            ImportEvent::Put(pair) if pair.lease.0 != 0 => {
                // A copy, because the key may share its memory with a whole batch.
                self.unlisted.insert(Bytes::copy_from_slice(&pair.key), (partition, pair.lease));
            }
            ImportEvent::Put(_) | ImportEvent::Delete(..) => {}
        }
    }
}

impl Store<'_> {
    fn apply<E: From<Fault>>(&mut self, run: impl FnOnce(&mut Apply<'_>) -> Result<(), E>) -> Result<(), E> {
        let mut apply = self.machine.begin(self.engine.view())?;
        apply.bound_buckets();
        apply.defer_history(DELETE_HELD_BYTES_MAX);
        run(&mut apply)?;
        let copies = apply.take_history_copies();
        let (batch, _) = apply.finish(self.mark.clone());
        copies.write_all(self.engine)?;
        Ok(self.engine.write(batch)?)
    }

    fn execute(&mut self, step: Import) -> Result<(), ReadError> {
        step.validate()?;
        // There is no user whose permissions could be checked.
        let Import::Changes(changes) = &step else { return self.apply(|apply| apply.step_import(&step).map(drop)) };
        let mut last = self.last;
        self.apply(|apply| apply.import_unheld(changes, &mut last))?;
        self.last = last;
        Ok(())
    }
}
