//! Counts the rows that a store reads.
//!
//! A scan also pays for each deleted row that it passes, as in an engine that has not dropped any tombstone yet.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::Fault;
use bytes::Bytes;
use mvcc::{Batch, Scan, View, bounds_cross};

#[derive(Clone, Default)]
pub(crate) struct Meter {
    rows: Arc<AtomicUsize>,
    tombstones: Arc<BTreeSet<Bytes>>,
}

impl Meter {
    pub(crate) fn rows(&self) -> usize {
        self.rows.load(Ordering::Relaxed)
    }

    pub(crate) fn wrap(&self, view: Box<dyn View>) -> Box<dyn View> {
        Box::new(MeteredView { meter: self.clone(), view })
    }

    pub(crate) fn on_write(&mut self, batch: &Batch) {
        let deleted = batch.rows.iter().filter(|(_, row)| row.is_none());
        Arc::make_mut(&mut self.tombstones).extend(deleted.map(|(key, _)| key.clone()));
    }

    /// Charges one step of a scan.
    fn pass(&self, from: Bound<Bytes>, to: Bound<Bytes>) {
        let passed = if bounds_cross(&from, &to) { 0 } else { self.tombstones.range::<Bytes, _>((from, to)).count() };
        self.rows.fetch_add(1 + passed, Ordering::Relaxed);
    }
}

struct MeteredView {
    meter: Meter,
    view: Box<dyn View>,
}

impl View for MeteredView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.meter.rows.fetch_add(1, Ordering::Relaxed);
        self.view.get(key)
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        Box::new(MeteredScan { meter: &self.meter, rows: self.view.scan(from.clone(), to.clone()), from, to })
    }
}

/// The bounds enclose what has not been read yet.
struct MeteredScan<'a> {
    meter: &'a Meter,
    rows: Scan<'a>,
    from: Bound<Bytes>,
    to: Bound<Bytes>,
}

impl Iterator for MeteredScan<'_> {
    type Item = Result<(Bytes, Bytes), Fault>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.rows.next();
        let reached = if let Some(Ok((key, _))) = &row { Bound::Excluded(key.clone()) } else { self.to.clone() };
        self.meter.pass(self.from.clone(), reached.clone());
        self.from = reached;
        row
    }
}

impl DoubleEndedIterator for MeteredScan<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let row = self.rows.next_back();
        let reached = if let Some(Ok((key, _))) = &row { Bound::Excluded(key.clone()) } else { self.from.clone() };
        self.meter.pass(reached.clone(), self.to.clone());
        self.to = reached;
        row
    }
}
