//! Snapshots of a tree and its buffers.

use std::ops::Bound;
use std::sync::Arc;

use base::Fault;
use bytes::Bytes;
use lsm_tree::{AbstractTree, Guard, SeqNo};
use mvcc::{Scan, View, bounds_cross, scan_limit};
use parking_lot::RwLock;

use super::blobs::{below_index, is_index_key};
use super::buffer::Cursor;
use super::internals::{PinnedVersion, pin_version, scan_with_deletions};
use super::key_ranges::ROW_KEY_BYTES_MAX;
use super::layers::Layers;
use super::merge::{Rows, TreeRows, copy, merge};
use super::store::Store;

/// The batches below a sequence number.
struct StoreView {
    store: Arc<Store>,
    seqno: SeqNo,
    layers: Arc<Layers>,
    /// The number of a version of the tree that has its rows.
    version: u64,
    /// Until this is set, the tree finds the version by the number, and keeps that and all later ones. Readers hold the
    /// lock until the tree has found it.
    pinned: RwLock<Option<PinnedVersion>>,
}

impl Store {
    /// A snapshot of everything published.
    pub(super) fn view(self: Arc<Self>) -> impl View {
        let (seqno, layers, version) = self.open_snapshot();
        StoreView { store: self, seqno, layers, version, pinned: RwLock::default() }
    }

    /// A snapshot that is [pinned](View::pin) from the start.
    pub(super) fn pinned_view(self: Arc<Self>) -> impl View {
        let view = self.view();
        view.pin();
        view
    }
}

impl StoreView {
    fn get_in_tree(&self, key: &[u8]) -> lsm_tree::Result<Option<Bytes>> {
        let row = match &*self.pinned.read() {
            None => self.store.tree().get(key, self.seqno)?,
            Some(scan) => {
                let bound = Bound::Included(Bytes::copy_from_slice(key));
                scan(bound.clone(), bound).next().transpose()?.map(|(_, value)| value)
            }
        };
        Ok(row.map(|value| copy(&value)))
    }

    fn scan_tree(&self, from: Bound<Bytes>, to: Bound<Bytes>) -> Rows<'_> {
        if scan_limit::counts_bytes()
            && let Some(rows) = self.scan_interruptibly(&from, &to)
        {
            return Rows::Tree(rows);
        }
        let fault = |error| self.store.fault("read", &error);
        Rows::Tree(match &*self.pinned.read() {
            None => {
                self.store.count_scan();
                let rows = self.store.tree().range((from, to), self.seqno, None);
                Box::new(rows.map(move |row| row.into_inner().map_err(fault)))
            }
            Some(scan) => Box::new(scan(from, to).map(move |row| row.map_err(fault))),
        })
    }

    /// The tree's own scan skips any number of deleted rows in one step, while this one charges each to the scan limit.
    /// `None` if no table in the range has deletions.
    fn scan_interruptibly(&self, from: &Bound<Bytes>, to: &Bound<Bytes>) -> Option<TreeRows<'_>> {
        // Once the limit is reached, every later charge fails too.
        let (version, rows) =
            scan_with_deletions(self.store.tree(), from, to, |bytes| drop(scan_limit::charge(bytes)))?;
        if version != self.version {
            // Only the latest version can be read like this, so the work must be repeated without the limit.
            return Some(Box::new(std::iter::once(Err(scan_limit::interrupt()))));
        }
        self.store.count_scan();
        Some(Box::new(rows.filter_map(|row| match row {
            Ok(Some(row)) => Some(Ok(row)),
            Ok(None) => scan_limit::charge(0).err().map(Err),
            Err(error) => Some(Err(self.store.fault("read", &error))),
        })))
    }
}

impl Drop for StoreView {
    fn drop(&mut self) {
        match self.pinned.get_mut() {
            None => self.store.close_snapshot(self.seqno),
            Some(_) => self.store.unpin_snapshot(self.seqno),
        }
    }
}

impl View for StoreView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        if key.is_empty() || key.len() > ROW_KEY_BYTES_MAX || is_index_key(key) {
            return Ok(None);
        }
        if let Some(row) = self.store.row_cache.get(key, self.seqno) {
            return Ok(row);
        }
        let row = match (self.layers.get(key, self.seqno), self.layers.resident.with(key)) {
            (Some(row), _) => row,
            (None, Some(resident)) => resident.get(key).map(Bytes::copy_from_slice),
            (None, None) => self.get_in_tree(key).map_err(|error| self.store.fault("read", &error))?,
        };
        let row = row.map(|stored| self.store.blobs.resolve(key, stored)).transpose()?;
        if row.as_deref().and_then(mvcc::value_location).is_none() {
            self.store.row_cache.found(key, self.seqno, row.as_ref());
        }
        Ok(row)
    }

    fn may_have_rows(&self, first: &[u8], last: &[u8]) -> bool {
        let resident = self.layers.resident.with(first).filter(|resident| resident.covers(last));
        resident.is_none_or(|resident| resident.rows((Bound::Included(first), Bound::Included(last))).next().is_some())
            || self.layers.newest_first().any(|buffer| buffer.may_have_rows(first, last))
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        let to = below_index(to);
        if bounds_cross(&from, &to) {
            return Box::new(std::iter::empty());
        }
        let below = match self.layers.resident.with_range(&from, &to) {
            Some(resident) => {
                Rows::Resident(resident.rows((from.as_ref().map(|key| &key[..]), to.as_ref().map(|key| &key[..]))))
            }
            None => self.scan_tree(from.clone(), to.clone()),
        };
        let buffers =
            self.layers.newest_first().map(|buffer| Cursor::new(buffer, self.seqno, from.clone(), to.clone()));
        merge(buffers, below, &self.store.blobs)
    }

    fn pin(&self) {
        self.pinned.write().get_or_insert_with(|| {
            let version = pin_version(self.store.tree(), self.seqno);
            self.store.pin_snapshot(self.seqno);
            version
        });
    }
}
