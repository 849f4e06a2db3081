//! The rows that partitions contribute to a snapshot: their keys, and the attachments of those keys to leases.
//!
//! Invariant: the rows depend only on the partitions and the revision, not on what a replica has applied since. The
//! rows of disjoint sets of partitions can therefore be read from different replicas, at different times, and merged.

use std::collections::BTreeMap;
use std::ops::Bound;

use base::planted::{Defect, planted};
use base::{Fault, LeaseId};
use bytes::Bytes;

use crate::metadata::import::import_state;
use crate::metadata::lease::{attached_leases, leases};
use crate::model::span::Span;
use crate::read::multi_partition::{Joined, merged};
use crate::read::{key_counts, scan};
use crate::store::by_kind::{self, Rows};
use crate::store::engine::{Scan, View};
use crate::store::state::latest;
use crate::store::{keys, rows};

/// A view of the current rows and the attachments of some partitions, with the writes after a revision undone.
pub struct SavedKeys {
    partitions: Joined,
    /// The keys that were written after the revision, each with the number of its store.
    changed: BTreeMap<Bytes, usize>,
    /// The attachments that the changed keys had at the revision.
    attachments: Rows,
}

impl SavedKeys {
    /// The partitions at the revision that they are joined at.
    ///
    /// # Errors
    /// The store is corrupt.
    pub fn new(partitions: Joined) -> Result<Self, Fault> {
        partitions.pin();
        let changed = match latest(&partitions) {
            Some(at) => changed_since(&partitions, at)?,
            None => BTreeMap::new(),
        };
        let mut saved = Self { partitions, changed, attachments: Rows::new() };
        for (key, store) in &saved.changed {
            let Some(row) = saved.version(key, *store)? else { continue };
            let id = rows::read_header(&row)?.lease;
            if id.0 != 0 {
                saved.attachments.insert(keys::attachment(id, key).into(), Bytes::from_static(rows::ATTACHED));
            }
        }
        Ok(saved)
    }

    /// Whether a row is of a kind that this view has.
    #[must_use]
    pub fn is_own(row_key: &[u8]) -> bool {
        matches!(row_key.first(), Some(&(keys::CURRENT | keys::ATTACHMENT)))
    }

    /// The number of keys.
    pub(super) fn count(&self) -> Result<u64, Fault> {
        key_counts::count(&self.partitions, &Span::all(), latest(&self.partitions))
    }

    /// The leases that keys may be attached to, in any order and with duplicates.
    pub(super) fn leases(&self) -> Result<Vec<LeaseId>, Fault> {
        let mut ids: Vec<_> = leases(&self.partitions)?.into_iter().map(|copy| copy.id).collect();
        for store in self.partitions.stores() {
            // A partition gets its copies only at the end of an import.
            if import_state(&**store)?.is_some() {
                ids.extend(attached_leases(&**store, LeaseId(i64::MIN), usize::MAX)?);
            }
        }
        ids.into_iter().map(Ok).chain(self.attachments.keys().map(keys::read_attached_lease)).collect()
    }

    pub(super) fn scan_kind(&self, kind: u8, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'_> {
        let undone = match kind {
            keys::CURRENT => self.versions(from.clone(), to.clone()),
            keys::ATTACHMENT => by_kind::of(&self.attachments, from.clone(), to.clone()),
            _ => return by_kind::nothing(),
        };
        merged([self.unchanged(from, to), undone])
    }

    /// The version that a changed key had at the revision.
    fn version(&self, key: &Bytes, store: usize) -> Result<Option<Bytes>, Fault> {
        let at = latest(&self.partitions).filter(|_| !planted(Defect::SavedAfterRevision));
        scan::point(&*self.partitions.stores()[store], key, at)
    }

    /// Current rows or attachments of keys that are as they were at the revision.
    fn unchanged(&self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'_> {
        let rows = self.partitions.scan(from, to);
        if self.changed.is_empty() {
            return rows;
        }
        let key = |row_key: &Bytes| match row_key.first() {
            Some(&keys::ATTACHMENT) => keys::attached_key(row_key),
            _ => keys::user_key(row_key),
        };
        let is_changed = move |row_key: &Bytes| self.changed.contains_key(&key(row_key));
        Box::new(rows.filter(move |row| !matches!(row, Ok((row_key, _)) if is_changed(row_key))))
    }

    /// The current rows that changed keys had at the revision.
    fn versions(&self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'_> {
        let to = match to {
            Bound::Included(row_key) | Bound::Excluded(row_key) if row_key[0] != keys::CURRENT => Bound::Unbounded,
            to => to.map(|row_key| keys::user_key(&row_key)),
        };
        let bounds = (from.map(|row_key| keys::user_key(&row_key)), to);
        let version = |(key, store): (&Bytes, &usize)| {
            let row = self.version(key, *store).transpose()?;
            Some(row.map(|row| (keys::current(key).into(), row)))
        };
        Box::new(self.changed.range::<Bytes, _>(bounds).filter_map(version))
    }
}

impl View for SavedKeys {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        by_kind::get(self, key)
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        by_kind::scan(from, to, move |kind, from, to| self.scan_kind(kind, from, to))
    }
}

/// The keys that were written after a revision, with the store of each.
fn changed_since(partitions: &Joined, revision: i64) -> Result<BTreeMap<Bytes, usize>, Fault> {
    let mut changed = BTreeMap::new();
    for (number, store) in partitions.stores().iter().enumerate() {
        let (from, to) = keys::event_bounds(revision + 1, 0, i64::MAX);
        for event in store.scan(from, to) {
            let key = rows::read_event(&event?.1)?.key;
            let known = changed.entry(key.clone()).or_insert(number);
            // A key that was deleted may have been created in another partition since, under a new rule.
            if *known != number && scan::point(&**store, &key, Some(revision))?.is_some() {
                *known = number;
            }
        }
    }
    Ok(changed)
}
