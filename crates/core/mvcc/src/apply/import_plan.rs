//! Checks imported changes against a store, and determines which of their events can be written.
//!
//! Invariant: the events of a plan can be written without a reject, and give each key the version that it has in the
//! source. The events of a revision above the source's compaction floor are written together or not at all,
//! except in an offline import.

use std::collections::BTreeMap;

use base::Revision;
use base::limits::{DELETE_PAIR_BYTES, IMPORT_REVISION_BYTES_MAX};
use base::planted::{Defect, planted};
use bytes::Bytes;

use crate::metadata::import::{ImportState, held_events, import_state};
use crate::model::import::{ImportChanges, ImportEvent, require};
use crate::model::reject::{ReadError, Reject};
use crate::store::engine::View;
use crate::store::{keys, rows};

/// Whether the store would accept these changes. It does so, without an effect, if they do not begin at its cursor.
pub fn check_import(view: &dyn View, changes: &ImportChanges) -> Result<(), ReadError> {
    changes.validate()?;
    let state = import_state(view)?.ok_or(Reject::NotImporting)?;
    if state.cursor == changes.from { Plan::new(view, &state, changes).map(drop) } else { Ok(()) }
}

/// What to do with changes that begin at the cursor.
pub(crate) struct Plan<'a> {
    /// Events at or below the source's compaction floor.
    pub(crate) compacted: &'a [ImportEvent],
    /// The events that earlier commands have left, if their revision is now complete. They precede `complete`.
    pub(crate) released: Vec<ImportEvent>,
    /// Events of complete revisions.
    pub(crate) complete: &'a [ImportEvent],
    /// Events of the revision that later commands continue.
    pub(crate) held: &'a [ImportEvent],
    /// [`ImportState::held_bytes`] afterwards.
    pub(crate) held_bytes: u64,
}

impl<'a> Plan<'a> {
    pub(crate) fn new(view: &dyn View, state: &ImportState, changes: &'a ImportChanges) -> Result<Self, ReadError> {
        Self::build(view, state, changes, true)
    }

    /// A plan that treats the events of an incomplete revision as complete, for a store that has no readers.
    pub(crate) fn unheld(view: &dyn View, state: &ImportState, changes: &'a ImportChanges) -> Result<Self, ReadError> {
        Self::build(view, state, changes, false)
    }

    fn build(view: &dyn View, state: &ImportState, changes: &'a ImportChanges, holds: bool) -> Result<Self, ReadError> {
        let ImportChanges { from, to, events } = changes;
        // All events up to the floor have the position of the floor.
        let lowest = if from.revision < state.floor { state.floor } else { Revision(0) };
        let position = |event: &ImportEvent| event.revision().max(lowest);
        require(
            events.is_sorted_by_key(position) && events.first().is_none_or(|first| position(first) > from.revision),
        )?;

        let (compacted, rest) = events.split_at(events.partition_point(|event| position(event) == lowest));
        let (complete, held) = rest.split_at(rest.partition_point(|event| event.revision() <= to.revision));
        let advances = to.revision > from.revision;
        let bytes = held.iter().map(|event| (event.bytes() + DELETE_PAIR_BYTES) as u64).sum::<u64>();
        let held_bytes = bytes.saturating_add(if advances { 0 } else { state.held_bytes });
        if held_bytes > IMPORT_REVISION_BYTES_MAX {
            return Err(Reject::ImportRevisionTooLarge.into());
        }
        let (complete, held) = if holds { (complete, held) } else { (rest, &[][..]) };
        let released = if advances && state.held_bytes > 0 { held_events(view)? } else { Vec::new() };
        // Held events are checked when their revision is complete, because they may continue each other.
        if !planted(Defect::ImportAtAnyCursor) {
            check_continuity(view, state.floor, compacted.iter().chain(&released).chain(complete))?;
        }
        Ok(Self { compacted, released, complete, held, held_bytes })
    }
}

/// The last revision of which an import has written events, and their number.
#[derive(Clone, Copy, Default)]
pub(crate) struct LastWritten {
    pub(crate) revision: Revision,
    pub(crate) events: u32,
}

/// A key after the events so far.
#[derive(Clone, Copy, Default)]
struct Known {
    /// Its create revision and version, if it exists.
    pair: Option<(i64, i64)>,
    /// The revision of its last put.
    put_at: i64,
}

fn check_continuity<'a>(
    view: &dyn View,
    floor: Revision,
    events: impl Iterator<Item = &'a ImportEvent>,
) -> Result<(), ReadError> {
    let mut known = BTreeMap::<&Bytes, Known>::new();
    for event in events {
        let before = match known.get(event.key()) {
            Some(before) => *before,
            None => match view.get(&keys::current(event.key()))?.map(|row| rows::read_header(&row)).transpose()? {
                Some(header) => Known { pair: Some((header.create, header.version)), put_at: header.modified },
                None => Known::default(),
            },
        };
        let (revision, is_compacted) = (event.revision().0, event.revision() <= floor);
        let (after, continues) = match event {
            ImportEvent::Put(pair) => {
                let next = before.pair.map_or((revision, 1), |(create, version)| (create, version.saturating_add(1)));
                let found = (pair.create_revision.0, pair.version);
                // No transaction puts a key twice, and the rows could not hold both versions.
                let continues = before.put_at < revision && (is_compacted || found == next);
                (Known { pair: Some(found), put_at: revision }, continues)
            }
            ImportEvent::Delete(..) => {
                (Known { pair: None, ..before }, before.put_at <= revision && (is_compacted || before.pair.is_some()))
            }
        };
        if !continues {
            return Err(Reject::ImportDiverged.into());
        }
        known.insert(event.key(), after);
    }
    Ok(())
}
