//! Applies the steps of a merge in its target, which imports the histories of two sources side by side.
//!
//! The sources have different keys, and nobody reads the target before it is open. So neither copy waits for the other,
//! and events are written in any order of revisions.
//!
//! Invariant: the target is opened only when both sources are sealed, drained and copied. Until then it has no
//! compaction floor, so that the sweep cannot pass the events of the slower source.

use base::planted::{Defect, planted};
use base::{Fault, Revision, codec};
use bytes::Bytes;

use super::cluster::Settings;
use super::import::Importer;
use super::leases::Leases;
use super::split;
use super::staged_store::StagedStore;
use crate::apply::import_plan::{LastWritten, Plan};
use crate::metadata::import::ImportState;
use crate::model::import::{ImportChanges, ImportCursor};
use crate::model::outcome::OutcomeResult;
use crate::model::reject::ReadError;
use crate::model::split::{MergeProgress, MergeSide, MergeStep, SplitOpening, SplitState};
use crate::store::engine::View as _;
use crate::store::keys;
use crate::store::state::State;

/// What the target has received from one source.
#[derive(Debug, Clone)]
struct Half {
    floor: Revision,
    cursor: ImportCursor,
    is_ready: bool,
    opening: Option<SplitOpening>,
}

codec!(struct Half { floor, cursor, is_ready, opening });

impl Half {
    const fn progress(&self) -> MergeProgress {
        MergeProgress { cursor: self.cursor, is_ready: self.is_ready, is_complete: self.opening.is_some() }
    }
}

pub(super) fn step(
    store: &mut StagedStore,
    settings: &mut Settings,
    leases: &mut Leases,
    importer: &mut Importer,
    side: MergeSide,
    step: &MergeStep,
) -> Result<OutcomeResult, ReadError> {
    if matches!(step, MergeStep::Receive(_)) {
        split::receive(store, settings, importer, State::FRESH.compacted)?;
    }
    if !store.is_receiving() {
        return Ok(OutcomeResult::Split(store.state().split));
    }
    let mut halves = load(store)?;
    let (own, other) = match side {
        MergeSide::Lower => (&mut halves.0, &halves.1),
        MergeSide::Upper => (&mut halves.1, &halves.0),
    };
    match (step, &mut *own) {
        (MergeStep::Receive(floor), None) => {
            let cursor = ImportCursor::after(State::FRESH.revision.max(Revision(floor.0.saturating_sub(1))));
            store.raise_revision(*floor);
            *own = Some(Half { floor: *floor, cursor, is_ready: false, opening: None });
        }
        (MergeStep::Copy(changes), Some(half)) if half.cursor == changes.from && half.opening.is_none() => {
            copy(store, half, changes)?;
        }
        (MergeStep::Ready, Some(half)) => half.is_ready = true,
        (MergeStep::Open(opening), Some(half)) if half.cursor == ImportCursor::after(opening.revision) => {
            split::inherited(opening)?;
            half.opening.get_or_insert_with(|| opening.clone());
        }
        (MergeStep::Receive(_) | MergeStep::Copy(_) | MergeStep::Ready | MergeStep::Open(_), _) => {}
    }
    let outcome = OutcomeResult::Merge(own.as_ref().map(Half::progress), other.as_ref().map(Half::progress));
    let openings = [&halves.0, &halves.1].map(|half| half.as_ref()?.opening.as_ref());
    let opening = match openings {
        [Some(lower), Some(upper)] => combined(lower, upper)?,
        [Some(only), None] | [None, Some(only)] if planted(Defect::MergedFromOneSource) => only.clone(),
        _ => {
            store.rows.put(Bytes::from_static(keys::IMPORT_MERGE), codec::encode(&halves));
            return Ok(outcome);
        }
    };
    store.raise_revision(opening.revision);
    let opening = SplitOpening { revision: store.state().revision, ..opening };
    store.set_split(SplitState::Receiving(ImportCursor::after(opening.revision)));
    split::open_target(store, settings, leases, importer, &opening)?;
    Ok(OutcomeResult::Split(store.state().split))
}

/// The halves of the lower and of the upper source.
fn load(store: &StagedStore) -> Result<(Option<Half>, Option<Half>), Fault> {
    let Some(row) = store.rows.get(keys::IMPORT_MERGE)? else { return Ok((None, None)) };
    let halves = codec::decode(row, "sources of a merge");
    halves.map_err(|error| Fault::corrupt("row mimport/merge", error.to_string()))
}

/// Writes changes that begin at the cursor of their source.
fn copy(store: &mut StagedStore, half: &mut Half, changes: &ImportChanges) -> Result<(), ReadError> {
    let state = ImportState { cursor: half.cursor, floor: half.floor, ..ImportState::default() };
    let Plan { compacted, complete, .. } = Plan::unheld(&store.rows, &state, changes)?;
    let newest = store.state().revision;
    if !compacted.is_empty() {
        store.import_compacted(compacted, half.floor, free_sub(store, half.floor)?)?;
    }
    for events in complete.chunk_by(|one, next| one.revision() == next.revision()) {
        let revision = events[0].revision();
        let first_sub = if revision > newest { 0 } else { free_sub(store, revision)? };
        store.import_revision(events, &mut LastWritten { revision, events: first_sub })?;
    }
    store.raise_revision(newest.max(changes.to.revision));
    half.cursor = changes.to;
    Ok(())
}

/// The first sub number of a revision that no event has. A transaction may have written in both sources.
fn free_sub(store: &StagedStore, revision: Revision) -> Result<u32, Fault> {
    let (from, to) = keys::event_bounds(revision.0, 0, revision.0);
    let last = store.rows.scan(from, to).next_back().transpose()?.filter(|_| !planted(Defect::MergedEventsCollide));
    last.map_or(Ok(0), |(row_key, _)| Ok(keys::read_event(&row_key)?.1.saturating_add(1)))
}

/// What the target inherits from both sources.
fn combined(lower: &SplitOpening, upper: &SplitOpening) -> Result<SplitOpening, ReadError> {
    let floors = [lower.compacted, upper.compacted];
    let compacted =
        if planted(Defect::MergedAtLowerFloor) { floors[0].min(floors[1]) } else { floors[0].max(floors[1]) };
    // A rule that reached only one source is dropped or has yet to reach the other, and may fence both.
    let has_more_rules = split::inherited(upper)?.0.count() > split::inherited(lower)?.0.count();
    Ok(SplitOpening {
        revision: lower.revision.max(upper.revision),
        compacted,
        lease_number: lower.lease_number.max(upper.lease_number),
        has_sealed_copies: lower.has_sealed_copies || upper.has_sealed_copies,
        rules: if has_more_rules { &upper.rules } else { &lower.rules }.clone(),
        versions: lower.versions.clone(),
    })
}
