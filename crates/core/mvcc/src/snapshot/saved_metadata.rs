//! The rows of a snapshot other than keys and attachments: those of group 0, and those that summarize the keys.
//!
//! Invariant: every lease that a key is attached to exists. Leases have no history, so one that ended after the
//! revision of the snapshot is recreated, about to expire.

use std::ops::Bound;

use base::{Fault, LeaseId, Revision};
use bytes::Bytes;

use crate::metadata::lease::{self, Lease};
use crate::read::key_counts::BucketBuilder;
use crate::read::multi_partition::merged;
use crate::store::by_kind::{self, Rows};
use crate::store::engine::{Scan, View};
use crate::store::keys;
use crate::store::state::State;

/// Summarizes the rows of [`SavedKeys`](crate::SavedKeys) as they pass, for a snapshot that can read them only once.
#[derive(Default)]
pub struct KeySummary {
    keys: u64,
    bucket_builder: BucketBuilder,
    buckets: Rows,
    leases: Vec<LeaseId>,
}

impl KeySummary {
    /// Takes the next row, in ascending order. Rows other than keys and attachments are ignored.
    ///
    /// # Errors
    /// The row key is malformed.
    pub fn take(&mut self, row_key: &Bytes, row: &[u8]) -> Result<(), Fault> {
        match row_key.first() {
            Some(&keys::CURRENT) => {
                self.keys += 1;
                self.buckets.extend(self.bucket_builder.take(&row_key[1..], row));
            }
            Some(&keys::ATTACHMENT) => {
                let id = keys::read_attached_lease(row_key)?;
                if self.leases.last() != Some(&id) {
                    self.leases.push(id);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The other rows of a snapshot with these keys at `revision`. `cluster` is the store of group 0, and must not be
    /// older.
    ///
    /// # Errors
    /// The store is corrupt.
    pub fn finish(mut self, cluster: Box<dyn View>, revision: Revision) -> Result<Box<dyn View>, Fault> {
        let mut metadata = SavedMetadata::new(cluster, revision, self.keys, self.leases)?;
        metadata.made.extend(self.buckets.into_iter().chain(self.bucket_builder.finish()));
        Ok(Box::new(metadata))
    }
}

/// A view of group 0 as it appears in a store without partitions.
pub(super) struct SavedMetadata {
    cluster: Box<dyn View>,
    /// The state, the recreated leases and their counter; after [`KeySummary::finish`], also the buckets.
    made: Rows,
}

impl SavedMetadata {
    /// For a store with `count` keys at `revision`, which are attached to these `leases`.
    pub(super) fn new(
        cluster: Box<dyn View>,
        revision: Revision,
        count: u64,
        mut leases: Vec<LeaseId>,
    ) -> Result<Self, Fault> {
        let state = State { revision, compacted: revision, keys: count, ..State::FRESH };
        let mut made = Rows::from([(Bytes::from_static(keys::STATE), state.encode())]);
        leases.sort_unstable();
        leases.dedup();
        let mut instance = lease::granted(&*cluster)?;
        for id in leases {
            let row_key = Bytes::from(keys::lease(id));
            if cluster.get(&row_key)?.is_none() {
                instance += 1;
                let ended = Lease { id, instance, ttl_s: 1, remaining_s: 1, ..Lease::default() };
                made.insert(row_key, ended.encode());
                made.insert(Bytes::from_static(keys::LEASES_GRANTED), lease::encode_counter(instance));
            }
        }
        Ok(Self { cluster, made })
    }

    pub(super) fn scan_kind(&self, kind: u8, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'_> {
        match kind {
            keys::LEASE | keys::ABOUT_STORE => {
                merged([self.of_cluster(from.clone(), to.clone()), by_kind::of(&self.made, from, to)])
            }
            keys::BUCKET => by_kind::of(&self.made, from, to),
            keys::CURRENT | keys::ATTACHMENT | keys::HISTORY | keys::EVENT | keys::TRANSACTION => by_kind::nothing(),
            _ => self.cluster.scan(from, to),
        }
    }

    /// The leases and store metadata of group 0, as far as they apply to a single store.
    fn of_cluster(&self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'_> {
        let is_own = |row_key: &Bytes| {
            matches!(&row_key[..], keys::MARK | keys::SWEEP | keys::RETIRED | keys::TXN_FLOOR)
                || self.made.contains_key(row_key)
        };
        let rows = self.cluster.scan(from, to).filter(move |row| !matches!(row, Ok((row_key, _)) if is_own(row_key)));
        Box::new(rows.map(|row| {
            let (row_key, row) = row?;
            let row = if row_key[0] == keys::LEASE { lease::without_partitions(&row_key, row)? } else { row };
            Ok((row_key, row))
        }))
    }
}

impl View for SavedMetadata {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        by_kind::get(self, key)
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        by_kind::scan(from, to, move |kind, from, to| self.scan_kind(kind, from, to))
    }
}
