//! Finished batches in memory, on top of a view of an engine that must not change.
//!
//! Invariant: reading through it is the same as reading an engine to which the batches had been written. Unlike
//! `staged`, which belongs to one batch, it outlasts batches and has the rows of any group.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use base::Fault;
use bytes::Bytes;

use crate::store::engine::{Batch, Scan, View, bounds_cross};
use crate::store::staged::{Merge, ROW_BYTES};

/// A view with batches on top. A clone is cheap, and does not show later batches.
#[derive(Clone)]
pub struct Overlay {
    below: Arc<dyn View>,
    rows: Arc<BTreeMap<Bytes, Option<Bytes>>>,
    bytes: usize,
}

impl Overlay {
    /// Shows `below` unchanged.
    #[must_use]
    pub fn new(below: Arc<dyn View>) -> Self {
        Self { below, rows: Arc::default(), bytes: 0 }
    }

    /// Adds a batch. The earlier rows are copied if a clone still shows them.
    pub fn write(&mut self, batch: Batch) {
        let rows = Arc::make_mut(&mut self.rows);
        for (key, value) in batch.rows {
            self.bytes += ROW_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len);
            rows.insert(key, value);
        }
    }

    /// The size of all batches, including the rows that were overwritten.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }
}

impl View for Overlay {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        match self.rows.get(key) {
            Some(row) => Ok(row.clone()),
            None => self.below.get(key),
        }
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        if bounds_cross(&from, &to) {
            return Box::new(std::iter::empty());
        }
        let upper =
            self.rows.range::<Bytes, _>((from.clone(), to.clone())).map(|(key, row)| (key.clone(), row.clone()));
        Box::new(Merge::new(upper, self.below.scan(from, to)))
    }

    fn pin(&self) {
        self.below.pin();
    }
}
