//! Merges the stores of a cluster with several partitions into the rows of one store, for a snapshot.
//!
//! Invariant: the rows are those of a single-partition store compacted at the revision, with every write up to that
//! revision and none after it. Anything that reads a single-partition store can read them.
//!
//! ```text
//! a n p u, m*      from group 0, in their latest state                        saved_metadata
//! c k              from all partitions; writes after the revision are undone  saved_keys
//! l                from group 0, without the noted partitions                 saved_metadata
//! mstate s         rebuilt
//! h r              none: there is no history
//! ```

use std::ops::Bound;
use std::sync::OnceLock;

use base::Fault;
use bytes::Bytes;

use super::saved_keys::SavedKeys;
use super::saved_metadata::SavedMetadata;
use crate::model::span::Span;
use crate::read::key_counts::BucketBuilder;
use crate::read::multi_partition::Joined;
use crate::store::by_kind::{self, Rows};
use crate::store::engine::{Scan, View};
use crate::store::keys;
use crate::store::state::state;

/// A view of group 0 and all partitions as the rows of one store.
pub struct Saved {
    keys: SavedKeys,
    metadata: SavedMetadata,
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
        let revision = state(&partitions)?.revision;
        let keys = SavedKeys::new(partitions)?;
        let metadata = SavedMetadata::new(cluster, revision, keys.count()?, keys.leases()?)?;
        Ok(Self { keys, metadata, buckets: OnceLock::new() })
    }

    fn buckets(&self) -> Result<&Rows, Fault> {
        let count = || {
            let (mut bucket_builder, mut rows) = (BucketBuilder::default(), Rows::new());
            let (from, to) = keys::current_bounds(&Span::all());
            for found in self.keys.scan(from, to) {
                let (row_key, row) = found?;
                rows.extend(bucket_builder.take(&keys::user_key(&row_key), &row));
            }
            rows.extend(bucket_builder.finish());
            Ok(rows)
        };
        self.buckets.get_or_init(count).as_ref().map_err(Clone::clone)
    }

    fn scan_kind(&self, kind: u8, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'_> {
        match kind {
            keys::CURRENT | keys::ATTACHMENT => self.keys.scan_kind(kind, from, to),
            keys::BUCKET => match self.buckets() {
                Ok(buckets) => by_kind::of(buckets, from, to),
                Err(fault) => Box::new(std::iter::once(Err(fault))),
            },
            _ => self.metadata.scan_kind(kind, from, to),
        }
    }
}

impl View for Saved {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        by_kind::get(self, key)
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        by_kind::scan(from, to, move |kind, from, to| self.scan_kind(kind, from, to))
    }
}
