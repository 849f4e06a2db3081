//! The rows of a store that imports another: its cursor, and the changes that it has received but not applied.
//!
//! Invariant: a store imports exactly while it has the row of [`ImportState`]. A log entry creates that row only in
//! the unused target of a split, so a store never imports twice. `apply::machine::import` writes the rows.

use base::{Code, DecodeError, Fault, LeaseId, Reader, Revision, codec, put};
use bytes::Bytes;

use crate::metadata::lease::{self, Lease};
use crate::metadata::split::without_split;
use crate::model::import::{ImportChanges, ImportCursor, ImportEvent};
use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;

const VERSION: u8 = 1;

/// The TTL of a lease that has keys although the source no longer lists it, or has not listed it yet.
pub(crate) const UNKNOWN_LEASE_TTL_S: i64 = 1;

/// The progress of an import.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ImportState {
    /// What the store has received. Unless it is below `floor`, its revision is that of the store.
    pub cursor: ImportCursor,
    /// The source's compaction floor when the import began.
    pub(crate) floor: Revision,
    /// The memory that applying the events of the incomplete revision will take.
    pub(crate) held_bytes: u64,
    /// The highest auth revision of the source whose users and roles were imported; 0 if there is none.
    pub auth_revision: u64,
    /// In group 0 of several partitions, once the import is frozen: the number of the lease copies.
    pub copy_number: Option<u64>,
}

impl ImportState {
    /// Whether the finish has begun, so that no more changes are accepted.
    #[must_use]
    pub const fn is_frozen(&self) -> bool {
        self.copy_number.is_some()
    }

    pub(crate) fn encode(&self) -> Bytes {
        codec::encode(self)
    }
}

impl Code for ImportState {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, VERSION, self.cursor, self.floor, self.held_bytes, self.auth_revision, self.copy_number.unwrap_or(0));
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        if reader.u8("import version")? != VERSION {
            return Err(reader.error("import version"));
        }
        Ok(Self {
            cursor: reader.read("cursor")?,
            floor: reader.read("floor")?,
            held_bytes: reader.varint("held bytes")?,
            auth_revision: reader.varint("auth revision")?,
            copy_number: Some(reader.varint("number of the copies")?).filter(|number| *number > 0),
        })
    }
}

/// The progress of the import, if the store imports.
pub fn import_state(view: &dyn View) -> Result<Option<ImportState>, Fault> {
    read_row(view, keys::IMPORT)
}

/// In group 0: the revision at which an import was finished, if one was.
pub fn imported_revision(view: &dyn View) -> Result<Option<Revision>, Fault> {
    read_row(view, keys::IMPORT_END)
}

/// In group 0: the changes that some partitions may have applied and others not.
pub fn recorded_changes(view: &dyn View) -> Result<Option<ImportChanges>, Fault> {
    read_row(view, keys::IMPORT_RECORD)
}

/// The events of the incomplete revision, in order.
pub(crate) fn held_events(view: &dyn View) -> Result<Vec<ImportEvent>, Fault> {
    let ((from, to), mut events) = (keys::held_events_bounds(), Vec::new());
    for found in view.scan(from, to) {
        let (row_key, row) = found?;
        events.extend(decoded::<Vec<ImportEvent>>(&row_key, row)?);
    }
    Ok(events)
}

/// The store as a snapshot for clients has it: without the rows of an import, [without splits](without_split), and with
/// a lease for every attached key.
pub fn without_import(store: Box<dyn View>) -> Result<Box<dyn View>, Fault> {
    let store = without_split(store)?;
    let is_importing = import_state(&*store)?.is_some();
    let mut staged = Staged::new(store);
    staged.delete_all(keys::import_bounds())?;
    if is_importing {
        add_unknown_leases(&mut staged)?;
    }
    Ok(Box::new(staged))
}

/// Creates the leases that keys name and that do not exist, so that those keys expire. Returns the new leases.
pub(crate) fn add_unknown_leases(staged: &mut Staged) -> Result<Vec<Lease>, Fault> {
    let known: Vec<_> = lease::leases(staged)?.into_iter().map(|lease| lease.id).collect();
    let mut unknown = lease::attached_leases(staged, LeaseId(i64::MIN), usize::MAX)?;
    unknown.retain(|id| known.binary_search(id).is_err());
    let mut added = Vec::new();
    for id in unknown {
        let instance = lease::next_instance(staged)?;
        let lease = Lease { id, instance, ttl_s: UNKNOWN_LEASE_TTL_S, ..Lease::default() };
        staged.put(keys::lease(id).into(), lease.encode());
        added.push(lease);
    }
    Ok(added)
}

fn read_row<T: Code>(view: &dyn View, row_key: &[u8]) -> Result<Option<T>, Fault> {
    view.get(row_key)?.map(|row| decoded(row_key, row)).transpose()
}

fn decoded<T: Code>(row_key: &[u8], row: Bytes) -> Result<T, Fault> {
    let place = || format!("row {}", row_key.escape_ascii());
    codec::decode(row, "value").map_err(|error| Fault::corrupt(place(), error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_import_row_has_these_bytes_and_damage_is_a_fault() {
        let cursor = ImportCursor { revision: Revision(300), events: 2 };
        let state = ImportState { cursor, floor: Revision(-1), held_bytes: 5, auth_revision: 6, copy_number: Some(7) };
        let row = state.encode();
        assert_eq!(row.as_ref(), b"\x01\xd8\x04\x02\x01\x05\x06\x07");
        let read = |row: &[u8]| decoded::<ImportState>(keys::IMPORT, Bytes::copy_from_slice(row));
        assert_eq!(read(&row), Ok(state));
        assert!((0..row.len()).all(|end| read(&row[..end]).is_err()));
        assert!(read(&[&row[..], &[0]].concat()).is_err());
        assert!(read(&[&[2], &row[1..]].concat()).is_err());
    }
}
