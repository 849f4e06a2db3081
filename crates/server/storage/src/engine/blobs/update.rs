//! Separates the large values from the rows that a flush, or the replacement of a group, writes to tables.
//!
//! Invariant: an update has no effect until it is committed, and one that is dropped deletes the blobs that it created.
//! Concurrent updates concern different groups, so none releases a blob that another is about to reuse.

use std::fs::File;

use base::{ClusterVersion, Fault};
use lsm_tree::SeqNo;
use mvcc::Space;

use super::index::{Change, index_row};
use super::reference::{Reference, is_version};
use super::{Blobs, is_large};
use crate::engine::damage::FileId;
use crate::engine::internals::{Row, tree_row};
use crate::engine::key_ranges::KeyRange;

/// Blobs that are written before any of them is synced, so that they share one commit of the file system's journal.
const UNSYNCED_FILES_MAX: usize = 8;

/// The changes to the blobs that belong to a set of new tables.
pub(in crate::engine) struct Update<'a> {
    blobs: &'a Blobs,
    /// Without references to replace, small rows need no lookup in the index.
    has_references: bool,
    /// Those of rows are in key order.
    changes: Vec<Change>,
    created: Vec<u64>,
    unsynced: Vec<File>,
}

impl<'a> Update<'a> {
    pub(in crate::engine) fn new(blobs: &'a Blobs) -> Self {
        let has_references = !blobs.index.read().is_empty();
        Self { blobs, has_references, changes: Vec::new(), created: Vec::new(), unsynced: Vec::new() }
    }

    /// Converts a row to what the tree stores. Rows must come in key order.
    pub(in crate::engine) fn row(&mut self, row: (&[u8], SeqNo, Option<&[u8]>)) -> Result<Row, Fault> {
        let (key, seqno, value) = row;
        if let Some(moved) = value.and_then(|value| Reference::in_row(key, value)) {
            self.changes.push((key.to_vec(), Some(moved)));
            return Ok(tree_row(row));
        }
        if let Some(value) = value
            && is_large(key, value, self.blobs.inline_bytes_max)
            && self.blobs.version() >= ClusterVersion::BLOBS
        {
            let reference = self.find_or_create(Space::with(key), value)?;
            self.changes.push((key.to_vec(), Some(reference)));
            return Ok(tree_row((key, seqno, Some(&self.blobs.encode(reference, value)))));
        }
        if self.has_references && is_version(key) && self.blobs.index.read().get(key).is_some() {
            self.changes.push((key.to_vec(), None));
        }
        Ok(tree_row(row))
    }

    /// Records that all rows of a range are removed, with their index rows, before the other changes take effect.
    pub(in crate::engine) fn release(&mut self, range: &KeyRange) {
        let index = self.blobs.index.read();
        let inside = index.rows().filter(|(key, _)| range.start <= *key && range.end > *key);
        self.changes.splice(0..0, inside.map(|(key, _)| (key.to_vec(), None)));
    }

    fn find_or_create(&mut self, space: Space, value: &[u8]) -> Result<Reference, Fault> {
        let new = Reference::new(self.blobs.seqno.next(), value);
        let similar = self.blobs.index.read().similar(space, new);
        if let Some(existing) = similar
            && self.is_equal(existing, value)?
        {
            return Ok(existing);
        }
        // Recorded first, because a failed write may leave part of the file.
        self.created.push(new.number);
        self.unsynced.push(self.blobs.files.create(new.number, value)?);
        if self.unsynced.len() >= UNSYNCED_FILES_MAX {
            self.sync()?;
        }
        Ok(new)
    }

    /// A damaged blob equals nothing, so that the flush can continue.
    fn is_equal(&self, existing: Reference, value: &[u8]) -> Result<bool, Fault> {
        if self.blobs.damage.includes(FileId::Blob(existing.number)) {
            return Ok(false);
        }
        match self.blobs.files.equals(existing.number, value).map_err(|fault| self.blobs.damage.note(fault)) {
            Err(fault) if fault.is_corruption() => Ok(false),
            compared => compared,
        }
    }

    /// The rows that must follow all others in the same tables.
    pub(in crate::engine) fn index_rows(&self) -> Vec<Row> {
        let seqno = self.blobs.seqno.next();
        self.changes.iter().map(|change| index_row(change, seqno)).collect()
    }

    /// Makes the new blobs durable. It must be called before the tables are registered.
    pub(in crate::engine) fn sync(&mut self) -> Result<(), Fault> {
        if self.unsynced.is_empty() { Ok(()) } else { self.blobs.files.sync(&std::mem::take(&mut self.unsynced)) }
    }

    /// Records that the tables are registered.
    pub(in crate::engine) fn commit(mut self) {
        assert!(self.unsynced.is_empty(), "tables refer to {} blobs that are not durable", self.unsynced.len());
        self.created.clear();
        let released = self.blobs.index.write().apply(std::mem::take(&mut self.changes));
        // Views from this number on see the new tables.
        let end = self.blobs.seqno.get();
        self.blobs.obsolete.lock().extend(released.into_iter().map(|number| number..end));
    }

    /// Keeps the new blobs when it is unknown whether the tables are registered. The next start decides.
    pub(in crate::engine) fn keep_files(mut self) {
        self.created.clear();
    }
}

impl Drop for Update<'_> {
    fn drop(&mut self) {
        self.created.iter().for_each(|number| self.blobs.files.remove(*number));
    }
}
