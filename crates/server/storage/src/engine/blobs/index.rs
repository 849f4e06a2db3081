//! The index of the rows that refer to blobs. With it, a flush finds the references that it replaces without reading
//! the tree, and a start finds all of them without scanning the other rows.
//!
//! Invariant: the tree has an index row (`FF | row key`, with the same reference) for exactly the rows that hold a
//! reference, and [`Index`] is a copy of them. Only rows of the same group share a blob.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::Path;

use base::Fault;
use bytes::Bytes;
use lsm_tree::{AbstractTree, Guard, SeqNo, Tree};
use mvcc::Space;

use super::reference::Reference;
use crate::engine::config::{damaged, fault};
use crate::engine::internals::{Row, tree_row};
use crate::engine::key_ranges::KeyRange;

/// Index rows sort last, so a flush can append them after it has seen all other rows.
const PREFIX: &[u8] = b"\xff";

/// Bytes of blobs, by group.
pub(super) type GroupBytes = BTreeMap<Space, u64>;

/// A row key and its new reference; `None` if the row no longer has one.
pub(super) type Change = (Vec<u8>, Option<Reference>);

/// Whether the key is that of an index row.
pub(in crate::engine) fn is_index_key(key: &[u8]) -> bool {
    key.starts_with(PREFIX)
}

/// Narrows the upper bound of a scan so that it excludes the index rows.
pub(in crate::engine) fn below_index(to: Bound<Bytes>) -> Bound<Bytes> {
    match &to {
        Bound::Included(key) | Bound::Excluded(key) if !is_index_key(key) => to,
        _ => Bound::Excluded(Bytes::from_static(PREFIX)),
    }
}

/// Where the index rows for a range of rows are.
pub(in crate::engine) fn index_range(rows: &KeyRange) -> KeyRange {
    [PREFIX, &rows.start].concat().into()..[PREFIX, &rows.end].concat().into()
}

/// The index row that records a change.
pub(super) fn index_row((key, reference): &Change, seqno: SeqNo) -> Row {
    tree_row((&[PREFIX, key].concat(), seqno, reference.map(Reference::encode).as_deref()))
}

#[derive(Default)]
pub(super) struct Index {
    rows: BTreeMap<Vec<u8>, Reference>,
    /// The number of rows that refer to each blob.
    counts: BTreeMap<(Space, Reference), usize>,
    group_bytes: GroupBytes,
}

impl Index {
    /// Adds the index rows of the tree at `path`, up to the first that cannot be read.
    pub(super) fn load(&mut self, path: &Path, tree: &Tree) -> Result<(), Fault> {
        for row in tree.range(PREFIX.., SeqNo::MAX, None) {
            let (key, stored) = row.into_inner().map_err(|error| fault("read", path, &error))?;
            let key = &key[PREFIX.len()..];
            let malformed = || damaged(path, "the index of large values has a malformed row");
            self.insert(key.to_vec(), Reference::in_row(key, &stored).ok_or_else(malformed)?);
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Reference> {
        self.rows.get(key).copied()
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = (&[u8], Reference)> {
        self.rows.iter().map(|(key, reference)| (&key[..], *reference))
    }

    /// A blob of the group with the checksum and length of `wanted`.
    pub(super) fn similar(&self, space: Space, wanted: Reference) -> Option<Reference> {
        let numbered = |number| (space, Reference { number, ..wanted });
        self.counts.range(numbered(0)..=numbered(u64::MAX)).next_back().map(|((_, found), _)| *found)
    }

    pub(super) fn has_blob(&self, space: Space, reference: Reference) -> bool {
        self.counts.contains_key(&(space, reference))
    }

    pub(super) fn numbers(&self) -> BTreeSet<u64> {
        self.counts.keys().map(|(_, reference)| reference.number).collect()
    }

    pub(super) const fn group_bytes(&self) -> &GroupBytes {
        &self.group_bytes
    }

    /// Applies changes, and returns the numbers of the blobs that have lost their last reference.
    pub(super) fn apply(&mut self, changes: Vec<Change>) -> Vec<u64> {
        let mut replaced = Vec::new();
        for (key, reference) in changes {
            replaced.extend(self.rows.remove(&key).map(|old| (Space::with(&key), old)));
            if let Some(reference) = reference {
                self.insert(key, reference);
            }
        }
        // Releases come last, or a blob that moves from a current row to a history row would be lost on the way.
        replaced.into_iter().filter(|blob| self.release(*blob)).map(|(_, reference)| reference.number).collect()
    }

    fn insert(&mut self, key: Vec<u8>, reference: Reference) {
        let space = Space::with(&key);
        let count = self.counts.entry((space, reference)).or_default();
        if *count == 0 {
            *self.group_bytes.entry(space).or_default() += reference.bytes;
        }
        *count += 1;
        self.rows.insert(key, reference);
    }

    /// Returns whether this was the last reference.
    fn release(&mut self, (space, reference): (Space, Reference)) -> bool {
        let count = self.counts.get_mut(&(space, reference)).expect("every reference is counted");
        *count -= 1;
        if *count > 0 {
            return false;
        }
        self.counts.remove(&(space, reference));
        let rest = self.group_bytes.remove(&space).unwrap_or(0) - reference.bytes;
        self.group_bytes.extend((rest > 0).then_some((space, rest)));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_row_has_these_bytes() {
        let reference = Reference::new(1, b"abc");
        let row = index_row(&(b"ckey".to_vec(), Some(reference)), 7);
        assert_eq!((&*row.key.user_key, &*row.value), (&b"\xffckey"[..], &*reference.encode()));
    }
}
