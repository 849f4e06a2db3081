//! Stores and expires the commit records of one store (decision 0064).
//!
//! Invariant: the floor is above the `since` of every record that was deleted or may be lost. At or above the floor, a
//! missing record therefore proves that there was neither a commit nor a settlement.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{Code, Fault, GroupId, Revision, codec};
use bytes::Bytes;

use crate::model::commit_record::{InheritedRecords, RecordId, StoredRecord};
use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;

/// A record expires at the end of the period after its own. Changing this or a size below needs a new cluster version.
pub const RECORD_PERIOD_S: u64 = 600;
/// The size of all records of a store. They fit into one log entry, with which a split opens its target.
const RECORDS_BYTES_MAX: u64 = 2 * 1024 * 1024;
/// The size to which they are cut when they exceed that, so that few writes have to read them all.
const TRIMMED_BYTES_MAX: u64 = RECORDS_BYTES_MAX / 4 * 3;
/// An upper bound for the encoding of a record without its key.
const RECORD_BYTES: u64 = 56;

/// The row that describes the records of a store. It exists from the first record on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Head {
    pub(crate) floor: Revision,
    /// The final revision of the stores from which it has inherited records.
    pub(crate) inherited_at: Revision,
    bytes: u64,
    /// The time and the revision at which the current period began.
    period_time_s: u64,
    period_revision: Revision,
}

codec!(struct Head { floor, inherited_at, bytes, period_time_s, period_revision });

/// Divides the records of a drained source among its targets. The result is empty if the source has never had one, as
/// below cluster version 6. `place` returns the target of a key.
///
/// # Errors
/// The store is corrupt.
pub fn inherited_records(
    view: &dyn View,
    targets: impl IntoIterator<Item = GroupId>,
    place: &dyn Fn(&[u8]) -> GroupId,
) -> Result<BTreeMap<GroupId, InheritedRecords>, Fault> {
    let Some(Head { floor, .. }) = read(view, keys::COMMIT_RECORDS)? else { return Ok(BTreeMap::new()) };
    let empty = |target| (target, InheritedRecords { floor, records: Vec::new() });
    let mut shares: BTreeMap<_, _> = targets.into_iter().map(empty).collect();
    for record in all(view)? {
        if let Some(share) = shares.get_mut(&place(&record.key)) {
            share.records.push(record);
        }
    }
    Ok(shares)
}

pub(crate) fn get(view: &dyn View, id: RecordId) -> Result<Option<StoredRecord>, Fault> {
    read(view, &keys::commit_record(id))
}

/// Stores a record, and deletes those that have expired. Returns the floor.
pub(crate) fn write(rows: &mut Staged, record: &StoredRecord, time_s: u64) -> Result<Revision, Fault> {
    let before = Head::load(rows)?;
    let mut head = before;
    // However far a clock jumps, that ends only one period.
    if time_s.saturating_sub(head.period_time_s) >= RECORD_PERIOD_S {
        for expired in all(rows)?.iter().filter(|old| old.revision < before.period_revision) {
            head.delete(rows, expired);
        }
        head.period_time_s = time_s;
        head.period_revision = record.revision;
    }
    head.insert(rows, record)?;
    head.maybe_trim(rows)?;
    if head != before {
        head.store(rows);
    }
    Ok(head.floor)
}

/// Adds the records of a source with the final revision `last`. Repeating it is harmless.
pub(crate) fn inherit(rows: &mut Staged, inherited: &InheritedRecords, last: Revision) -> Result<(), Fault> {
    let mut head = Head::load(rows)?;
    head.floor = head.floor.max(inherited.floor);
    head.inherited_at = head.inherited_at.max(last);
    for record in &inherited.records {
        head.insert(rows, record)?;
    }
    head.maybe_trim(rows)?;
    head.store(rows);
    Ok(())
}

/// Notes that records from before `floor` may be lost.
pub(crate) fn raise_floor(rows: &mut Staged, floor: Revision) -> Result<(), Fault> {
    let mut head = Head::load(rows)?;
    head.floor = head.floor.max(floor);
    head.store(rows);
    Ok(())
}

/// Deletes the records of a retired store.
pub(crate) fn discard(rows: &mut Staged) -> Result<(), Fault> {
    if rows.get(keys::COMMIT_RECORDS)?.is_some() {
        rows.delete(Bytes::from_static(keys::COMMIT_RECORDS));
    }
    rows.delete_all(keys::commit_record_bounds())
}

impl Head {
    pub(crate) fn load(view: &dyn View) -> Result<Self, Fault> {
        Ok(read(view, keys::COMMIT_RECORDS)?.unwrap_or_default())
    }

    fn store(&self, rows: &mut Staged) {
        rows.put(Bytes::from_static(keys::COMMIT_RECORDS), codec::encode(self));
    }

    /// Keeps the higher sequence number: a queued transaction may write after the next one of its client.
    fn insert(&mut self, rows: &mut Staged, record: &StoredRecord) -> Result<(), Fault> {
        let mut kept = record.clone();
        if let Some(old) = get(rows, record.id)? {
            self.bytes = self.bytes.saturating_sub(bytes_of(&old));
            let since = old.since.max(record.since);
            if old.sequence >= record.sequence {
                kept = old;
            }
            kept.since = since;
        }
        self.bytes = self.bytes.saturating_add(bytes_of(&kept));
        rows.put(keys::commit_record(kept.id), codec::encode(&kept));
        Ok(())
    }

    fn delete(&mut self, rows: &mut Staged, record: &StoredRecord) {
        rows.delete(keys::commit_record(record.id));
        self.bytes = self.bytes.saturating_sub(bytes_of(record));
        if !planted(Defect::RecordFloorNotRaised) {
            self.floor = self.floor.max(Revision(record.since.0.saturating_add(1)));
        }
    }

    /// Deletes the oldest records if there are too many.
    fn maybe_trim(&mut self, rows: &mut Staged) -> Result<(), Fault> {
        if self.bytes <= RECORDS_BYTES_MAX {
            return Ok(());
        }
        let mut records = all(rows)?;
        records.sort_unstable_by_key(|record| (record.revision, record.id));
        for oldest in &records {
            if self.bytes <= TRIMMED_BYTES_MAX {
                break;
            }
            self.delete(rows, oldest);
        }
        Ok(())
    }
}

const fn bytes_of(record: &StoredRecord) -> u64 {
    RECORD_BYTES + record.key.len() as u64
}

fn all(view: &dyn View) -> Result<Vec<StoredRecord>, Fault> {
    let (from, to) = keys::commit_record_bounds();
    view.scan(from, to).map(|found| found.and_then(|(row_key, row)| decode(&row_key, row))).collect()
}

fn read<T: Code>(view: &dyn View, row_key: &[u8]) -> Result<Option<T>, Fault> {
    view.get(row_key)?.map(|row| decode(row_key, row)).transpose()
}

fn decode<T: Code>(row_key: &[u8], row: Bytes) -> Result<T, Fault> {
    codec::decode(row, "commit record")
        .map_err(|error| Fault::corrupt(format!("row {}", row_key.escape_ascii()), error.to_string()))
}
