//! Merges the stores of a cluster with several partitions into the rows of one store, for a snapshot.
//!
//! Invariant: the rows are those of a single-partition store compacted at the revision, with every write up to that
//! revision and none after it. Anything that reads a single-partition store can read them.
//!
//! ```text
//! a n p u, m*      from group 0, in their latest state
//! c k              from all partitions; writes after the revision are undone
//! l                from group 0, without the noted partitions
//! mstate s         rebuilt
//! h r              none: there is no history
//! ```
//! Leases have no history, so those at the revision are reconstructed: a lease that ended after the revision is
//! recreated, about to expire.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::OnceLock;

use base::planted::{Defect, planted};
use base::{Fault, LeaseId};
use bytes::Bytes;

use crate::metadata::lease::{self, Lease, leases};
use crate::model::span::Span;
use crate::read::key_counts::{self, BucketBuilder};
use crate::read::multi_partition::{Joined, merged};
use crate::read::scan;
use crate::store::engine::{Scan, View, bounds_cross};
use crate::store::keys;
use crate::store::rows;
use crate::store::state::{State, latest, state};

type Rows = BTreeMap<Bytes, Bytes>;

/// A view of group 0 and all partitions as the rows of one store.
pub struct Saved {
    /// The store of group 0.
    cluster: Box<dyn View>,
    partitions: Joined,
    /// The keys that were written after the revision, each with the number of its store.
    changed: BTreeMap<Bytes, usize>,
    /// Rows that no store has.
    made: Rows,
    /// The bucket rows. Computing them visits every key, so it is deferred until they are read.
    buckets: OnceLock<Result<Rows, Fault>>,
}

impl Saved {
    /// The partitions at the revision that they are joined at, and what is stored about the `cluster`, which must not
    /// be older.
    ///
    /// # Errors
    /// The store is corrupt.
    pub fn new(cluster: Box<dyn View>, partitions: Joined) -> Result<Self, Fault> {
        let shown = state(&partitions)?;
        let at = latest(&partitions);
        let keys = key_counts::count(&partitions, &Span::all(), at)?;
        let changed = match at {
            Some(at) => changed_since(&partitions, at)?,
            None => BTreeMap::new(),
        };
        let made = Rows::from([(
            Bytes::from_static(keys::STATE),
            State { revision: shown.revision, compacted: shown.revision, keys, ahead: 0 }.encode(),
        )]);
        let mut saved = Self { cluster, partitions, changed, made, buckets: OnceLock::new() };
        saved.restore_leases()?;
        Ok(saved)
    }

    /// The revision that is shown.
    fn revision(&self) -> i64 {
        latest(&self.partitions).unwrap_or(i64::MAX)
    }

    /// Attaches the changed keys to the leases that they had, and recreates leases that have ended since.
    fn restore_leases(&mut self) -> Result<(), Fault> {
        let mut wanted: Vec<LeaseId> = leases(&self.partitions)?.into_iter().map(|copy| copy.id).collect();
        for (key, store) in &self.changed {
            let Some(row) = self.version(key, *store)? else { continue };
            let id = rows::read_header(&row)?.lease;
            if id.0 != 0 {
                wanted.push(id);
                self.made.insert(keys::attachment(id, key).into(), Bytes::from_static(rows::ATTACHED));
            }
        }
        wanted.sort_unstable();
        wanted.dedup();
        let mut instance = lease::granted(&*self.cluster)?;
        for id in wanted {
            let row_key = Bytes::from(keys::lease(id));
            if self.cluster.get(&row_key)?.is_none() {
                instance += 1;
                let ended = Lease { id, instance, ttl_s: 1, remaining_s: 1, ..Lease::default() };
                self.made.insert(row_key, ended.encode());
                self.made.insert(Bytes::from_static(keys::LEASES_GRANTED), lease::encode_counter(instance));
            }
        }
        Ok(())
    }

    /// The version that a changed key had at the revision.
    fn version(&self, key: &Bytes, store: usize) -> Result<Option<Bytes>, Fault> {
        let at = Some(self.revision()).filter(|_| !planted(Defect::SavedAfterRevision));
        scan::point(&*self.partitions.stores()[store], key, at)
    }

    fn buckets(&self) -> Result<&Rows, Fault> {
        let count = || {
            let (mut bucket_builder, mut rows) = (BucketBuilder::default(), Rows::new());
            let (from, to) = keys::current_bounds(&Span::all());
            for found in self.scan(from, to) {
                rows.extend(bucket_builder.take(&keys::user_key(&found?.0)));
            }
            rows.extend(bucket_builder.finish());
            Ok(rows)
        };
        self.buckets.get_or_init(count).as_ref().map_err(Clone::clone)
    }

    /// The rows with this first byte.
    fn scan_kind(&self, kind: u8, from: &Bound<Bytes>, to: &Bound<Bytes>) -> Scan<'_> {
        let (from, to) = within(kind, from, to);
        if bounds_cross(&from, &to) {
            return Box::new(std::iter::empty());
        }
        match kind {
            keys::CURRENT => merged([self.unchanged(from.clone(), to.clone()), self.versions(from, to)]),
            keys::ATTACHMENT => merged([self.unchanged(from.clone(), to.clone()), of(&self.made, from, to)]),
            keys::LEASE | keys::ABOUT_STORE => {
                merged([self.of_cluster(from.clone(), to.clone()), of(&self.made, from, to)])
            }
            keys::BUCKET => match self.buckets() {
                Ok(buckets) => of(buckets, from, to),
                Err(fault) => Box::new(std::iter::once(Err(fault))),
            },
            keys::HISTORY | keys::EVENT => Box::new(std::iter::empty()),
            _ => self.cluster.scan(from, to),
        }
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

    /// The leases and store metadata of group 0, as far as they apply to a single store.
    fn of_cluster(&self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'_> {
        let is_own =
            |row_key: &Bytes| matches!(&row_key[..], keys::MARK | keys::SWEEP) || self.made.contains_key(row_key);
        let rows = self.cluster.scan(from, to).filter(move |row| !matches!(row, Ok((row_key, _)) if is_own(row_key)));
        Box::new(rows.map(|row| {
            let (row_key, row) = row?;
            let row = if row_key[0] == keys::LEASE { lease::without_partitions(&row_key, row)? } else { row };
            Ok((row_key, row))
        }))
    }
}

impl View for Saved {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        let key = Bytes::copy_from_slice(key);
        let found = self.scan(Bound::Included(key.clone()), Bound::Included(key)).next();
        found.transpose().map(|row| row.map(|(_, row)| row))
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        if bounds_cross(&from, &to) {
            return Box::new(std::iter::empty());
        }
        Box::new((b'a'..=b'z').flat_map(move |kind| self.scan_kind(kind, &from, &to)))
    }
}

/// The keys that were written after a revision, with the store of each.
fn changed_since(partitions: &Joined, revision: i64) -> Result<BTreeMap<Bytes, usize>, Fault> {
    let mut changed = BTreeMap::new();
    for (number, store) in partitions.stores().iter().enumerate() {
        let (from, to) = keys::event_bounds(revision + 1, 0, i64::MAX);
        for event in store.scan(from, to) {
            changed.insert(rows::read_event(&event?.1)?.key, number);
        }
    }
    Ok(changed)
}

fn of(rows: &Rows, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'_> {
    Box::new(rows.range::<Bytes, _>((from, to)).map(|(row_key, row)| Ok((row_key.clone(), row.clone()))))
}

/// Narrows two bounds to the rows with this first byte.
fn within(kind: u8, from: &Bound<Bytes>, to: &Bound<Bytes>) -> (Bound<Bytes>, Bound<Bytes>) {
    let edge = |byte: u8| Bytes::copy_from_slice(&[byte]);
    let from = match from {
        Bound::Included(key) | Bound::Excluded(key) if key.first() >= Some(&kind) => from.clone(),
        _ => Bound::Included(edge(kind)),
    };
    let to = match to {
        Bound::Included(key) | Bound::Excluded(key) if key.first() <= Some(&kind) => to.clone(),
        _ => Bound::Excluded(edge(kind + 1)),
    };
    (from, to)
}
