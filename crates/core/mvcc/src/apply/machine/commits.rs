//! The rules of commit records: when a transaction with one may run, and how it is settled (decision 0064).
//!
//! Invariant: of a commit and its settlement, the first one stores the outcome, and the other finds it. Where the
//! record may have expired, both are rejected.

use base::planted::{Defect, planted};
use base::{Fault, Revision};

use super::cluster::Settings;
use super::staged_store::StagedStore;
use crate::metadata::commit_records::{self, Head};
use crate::model::commit_record::{CommitRecord, StoredRecord};
use crate::model::reject::{ReadError, Reject};

/// Why a transaction with this record must not run just after revision `current`. It applies to both branches: the copy
/// of a committed request fails its compares, and its client would take that for a conflict.
pub(super) fn refusal(
    store: &StagedStore,
    settings: &Settings,
    record: Option<&CommitRecord>,
    current: Revision,
) -> Result<Option<Reject>, Fault> {
    let Some(record) = record else { return Ok(None) };
    if commit_records::get(&store.rows, record.id)?.is_some_and(|stored| stored.sequence >= record.sequence) {
        return Ok(Some(Reject::RecordUsed));
    }
    let head = Head::load(&store.rows)?;
    // A later commit of the ID may have replaced the record, and a split may have sent that to another partition.
    let is_new = record.since >= head.inherited_at && would_be_stored(&head, settings, record, current);
    Ok((!is_new).then_some(Reject::RecordExpired))
}

/// Records a commit, after its writes.
pub(super) fn record(store: &mut StagedStore, record: &CommitRecord) -> Result<(), Fault> {
    write(store, record, true)
}

/// Returns the revision of the commit. If there was none, there never will be.
pub(super) fn settle(
    store: &mut StagedStore,
    settings: &Settings,
    record: &CommitRecord,
) -> Result<Option<Revision>, ReadError> {
    match commit_records::get(&store.rows, record.id)? {
        Some(stored) if stored.sequence == record.sequence => {
            return Ok(stored.is_committed.then_some(stored.revision));
        }
        Some(stored) if stored.sequence > record.sequence => return Err(Reject::RecordExpired.into()),
        Some(_) | None => {}
    }
    if !would_be_stored(&Head::load(&store.rows)?, settings, record, store.state().revision) {
        return Err(Reject::RecordExpired.into());
    }
    if !planted(Defect::SettlementNotStored) {
        write(store, record, false)?;
    }
    Ok(None)
}

/// Whether the store would still have the last record of an ID, had it been written.
fn would_be_stored(head: &Head, settings: &Settings, record: &CommitRecord, current: Revision) -> bool {
    // A future revision would later raise the floor above the tickets of all clients.
    let is_covered = (head.floor..=current).contains(&record.since);
    // A rule moves a prefix that has no keys, but leaves its records behind.
    is_covered && !settings.have_moved(record.rules, || vec![record.need()])
}

fn write(store: &mut StagedStore, record: &CommitRecord, is_committed: bool) -> Result<(), Fault> {
    let CommitRecord { key, id, sequence, since, time_s, .. } = record.clone();
    let revision = store.entered().unwrap_or(store.state().revision);
    let stored = StoredRecord { id, sequence, since, revision, is_committed, key };
    let floor = commit_records::write(&mut store.rows, &stored, time_s)?;
    if store.entered().is_none() {
        // Here a record takes no revision. If those of a single one overflow, no ticket could reach the floor.
        store.raise_revision(floor);
    }
    Ok(())
}
