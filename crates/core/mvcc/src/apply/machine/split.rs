//! Applies the steps of a split (see [`crate::model::split`]), and rejects what a sealed or retired store must not do.
//!
//! Invariant: once a source is sealed and drained, its keys, history and lease copies do not change until group 0 has
//! aborted the attempt. A target is opened only with all of them, and group 0 then notes it for the source's leases.

use base::planted::{Defect, planted};
use base::{Fault, GroupId, LeaseId, Revision};

use super::cluster::Settings;
use super::import::Importer;
use super::import_leases;
use super::leases::Leases;
use super::members::Members;
use super::staged_store::StagedStore;
use crate::metadata::commit_records;
use crate::metadata::lease::{self, LeaseChange};
use crate::metadata::partition_rules::AddedRules;
use crate::metadata::reserved_revisions;
use crate::metadata::split::RetiredGroups;
use crate::model::command::{Command, LeaseStep};
use crate::model::import::ImportCursor;
use crate::model::reject::{ReadError, Reject};
use crate::model::split::{SplitOpening, SplitSeal, SplitSource, SplitState, SplitSwitch};
use crate::store::cluster_version::VersionHistory;
use crate::store::engine::View as _;
use crate::store::keys;
use crate::store::staged::Staged;

/// Whether the command must be rejected with [`Reject::Moved`] because the store is sealed or retired.
pub(super) fn is_sealed_against(store: &StagedStore, command: &Command) -> bool {
    let is_retired = store.state().is_retired();
    if !(is_retired || matches!(store.state().split, SplitState::Sealed(..))) {
        return false;
    }
    match command {
        Command::LeaseStep(LeaseStep::End(_)) if planted(Defect::SealedEndsLeases) => is_retired,
        // The sender of a plain revocation has checked permissions only for the keys of this store.
        Command::Put(_)
        | Command::DeleteRange(_)
        | Command::Txn(_)
        | Command::Settle(_)
        | Command::Compact(_)
        | Command::LeaseRevoke(_)
        | Command::LeaseStep(LeaseStep::Copy(_) | LeaseStep::End(_) | LeaseStep::Seal(_)) => true,
        // A retired group 0 is the group 0 of a cluster with several partitions.
        Command::LeaseExpire(_)
        | Command::LeaseStep(LeaseStep::Note(_) | LeaseStep::Remove(_) | LeaseStep::Revoke(_))
        | Command::Rule(_) => !(is_retired && store.space().is_first()),
        // A prepare gets a refusing vote instead, which its coordinator can learn from any replica.
        Command::Transaction(_)
        | Command::LeaseStep(LeaseStep::SealAll(_))
        | Command::LeaseGrant(_)
        | Command::LeaseCheckpoint(_)
        | Command::Auth(_)
        | Command::Import(_)
        | Command::Split(_)
        | crate::cluster_setting!() => false,
        Command::ByUser(request) => is_sealed_against(store, &request.command),
        Command::Stamped(stamped) => is_sealed_against(store, &stamped.command),
    }
}

/// Whether a transaction that prepares now must be refused.
pub(super) fn refuses_prepares(store: &StagedStore) -> bool {
    let is_sealed = matches!(store.state().split, SplitState::Sealed(..)) && !planted(Defect::SealedPrepares);
    is_sealed || store.state().is_retired()
}

/// Updates the seal after a step of a transaction, which may have committed it at a revision.
pub(super) fn drain(store: &mut StagedStore, committed_at: Option<Revision>) {
    if let SplitState::Sealed(source, mut seal) = store.state().split {
        seal.last = committed_at.map_or(seal.last, |revision| revision.max(seal.last));
        seal.is_drained = !store.prepared().has_any_through(seal.revision) || planted(Defect::OpenedBeforeDrained);
        store.set_split(SplitState::Sealed(source, seal));
    }
}

pub(super) fn begin_copy(store: &mut StagedStore, importer: &Importer, attempt: u64, rules: u32) -> Result<(), Fault> {
    let state = *store.state();
    let is_below_floor = state.revision < state.compacted;
    // With an open transaction below the compaction floor, there is no complete revision that every replica can
    // still read. Without one, the latest state is such a revision, although its events may have been swept.
    let is_blocked = importer.is_importing() || state.is_retired() || (is_below_floor && !store.prepared().is_empty());
    if attempt <= state.split.attempt() || is_blocked {
        return Ok(());
    }
    let floor = state.compacted.min(state.revision);
    let (from, to) = keys::event_bounds(floor.0, 0, floor.0);
    let has_floor_events = !is_below_floor && store.rows.scan(from, to).next().transpose()?.is_some();
    store.set_split(SplitState::Copying(SplitSource { attempt, floor, has_floor_events, rules }));
    Ok(())
}

pub(super) fn seal(store: &mut StagedStore, attempt: u64) {
    if let SplitState::Copying(source) = store.state().split
        && source.attempt == attempt
    {
        let revision = store.state().newest();
        store.set_split(SplitState::Sealed(source, SplitSeal { revision, last: revision, is_drained: false }));
        drain(store, None);
    }
}

pub(super) fn reopen(store: &mut StagedStore, attempt: u64) {
    let split = store.state().split;
    if attempt >= split.attempt() && !matches!(split, SplitState::Receiving(_) | SplitState::Retired) {
        store.set_split(SplitState::Reopened { attempt });
    } else if planted(Defect::ReopenOfAnyAttempt) {
        store.set_split(split.source().map_or(split, SplitState::Copying));
    }
}

/// The lease copies stay: their absence would tell a leader of group 0 with outdated notes that they have ended.
pub(super) fn retire(store: &mut StagedStore, importer: &mut Importer) -> Result<(), Fault> {
    if !store.state().is_retired() {
        store.retire();
        commit_records::discard(&mut store.rows)?;
        importer.end(store)?;
    }
    Ok(())
}

pub(super) fn receive(
    store: &mut StagedStore,
    settings: &mut Settings,
    importer: &mut Importer,
    floor: Revision,
) -> Result<(), Fault> {
    if store.state().is_unused() && !importer.is_importing() {
        // The import keeps the cursor of this state up to date.
        store.set_split(SplitState::Receiving(ImportCursor::default()));
        importer.begin(store, settings, floor)?;
    }
    Ok(())
}

pub(super) fn open_target(
    store: &mut StagedStore,
    settings: &mut Settings,
    leases: &mut Leases,
    importer: &mut Importer,
    opening: &SplitOpening,
) -> Result<(), ReadError> {
    let is_complete = store.state().split == SplitState::Receiving(ImportCursor::after(opening.revision));
    if !is_complete || opening.revision != store.state().revision {
        return Ok(());
    }
    let (rules, mut versions) = inherited(opening)?;
    versions.raise(settings.cluster_version().max(versions.current()), opening.revision)?;
    settings.set_versions(store, versions);
    if rules.count() > 0 {
        settings.set_rules(&mut store.rows, rules);
    }
    store.raise_compaction_floor(opening.compacted);
    import_leases::copy_attached(&mut store.rows, leases, |_| Ok(opening.lease_number), opening.has_sealed_copies)?;
    importer.end(store)?;
    lease::raise_counter(&mut store.rows, keys::LEASES_ENDED, opening.lease_number)?;
    leases.report(LeaseChange::Ended(opening.lease_number));
    Ok(())
}

/// The rules and the cluster versions of an opening.
pub(super) fn inherited(opening: &SplitOpening) -> Result<(AddedRules, VersionHistory), Reject> {
    let (rules, versions) =
        (AddedRules::decode(opening.rules.clone()), VersionHistory::decode(opening.versions.clone()));
    rules.ok().zip(versions.ok()).ok_or(Reject::ImportMalformed)
}

/// Returns whether the targets have replaced the sources. See [`SplitStep::Replace`](crate::SplitStep::Replace) for
/// `upper` and `live`, which is empty for a plain switch.
pub(super) fn switch(
    store: &mut StagedStore,
    settings: &Settings,
    leases: &mut Leases,
    importer: &mut Importer,
    members: &mut Members,
    (switch, upper, live): (&SplitSwitch, Option<GroupId>, &[GroupId]),
) -> Result<bool, ReadError> {
    let is_own = switch.source == GroupId::META;
    let is_sealed = store.state().split.attempt() == switch.attempt && store.state().split.final_revision().is_some();
    let has_same_rules = settings.rules().count() == switch.rules && settings.rules().proposed().is_none();
    if !(has_same_rules && (is_sealed || !is_own) && members.replace_topology(&mut store.rows, &switch.change)?) {
        return Ok(false);
    }
    inherit_notes(&mut store.rows, leases, (switch.source, upper), &switch.targets)?;
    let mut retired = RetiredGroups::load(&store.rows)?;
    match live {
        [] => retired.listed.push(switch.source),
        _ => retired = RetiredGroups { listed: Vec::new(), live: live.to_vec() },
    }
    retired.store(&mut store.rows);
    if is_own {
        // The revision oracle continues above every reservation.
        let revision = store.state().revision;
        reserved_revisions::reserve(&mut store.rows, revision)?;
        retire(store, importer)?;
    }
    Ok(true)
}

/// Notes all targets for the leases that may have keys in a source. The number is fresh, so it is above that of
/// the copies in the targets, and a revocation that was checked against the source is checked again.
fn inherit_notes(
    rows: &mut Staged,
    leases: &mut Leases,
    (source, upper): (GroupId, Option<GroupId>),
    targets: &[GroupId],
) -> Result<(), Fault> {
    let with_keys = match source {
        GroupId::META => lease::attached_leases(rows, LeaseId(i64::MIN), usize::MAX)?,
        _ => Vec::new(),
    };
    let number = lease::next_instance(rows)?;
    for mut found in lease::leases(rows)? {
        let is_lost = planted(Defect::UpperNotesNotInherited) && found.noted.iter().all(|(it, _)| *it != source);
        let was_noted = found.noted.extract_if(.., |(it, _)| *it == source || Some(*it) == upper).count() > 0;
        if !(was_noted || with_keys.binary_search(&found.id).is_ok()) {
            continue;
        }
        if !(is_lost || planted(Defect::NotesNotInherited)) {
            targets.iter().for_each(|target| found.note(*target, number));
        } else if found.is_closing && found.noted.is_empty() {
            continue;
        }
        let change = if found.is_closing { LeaseChange::Closing } else { LeaseChange::Noted };
        leases.put(rows, found, change);
    }
    Ok(())
}
