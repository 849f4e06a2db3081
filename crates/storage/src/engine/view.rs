//! Snapshots of a tree and its buffers.

use std::ops::Bound;
use std::sync::Arc;

use base::Fault;
use bytes::Bytes;
use lsm_tree::{AbstractTree, Guard, InternalValue, SeqNo, Tree};
use mvcc::{Scan, View, bounds_cross};

use super::blobs::{Blobs, below_index, is_index_key};
use super::buffer::Cursor;
use super::layers::Layers;
use super::merge::{Rows, copy, merge};
use super::store::{ROW_KEY_BYTES_MAX, Store};

type Versions = Box<dyn DoubleEndedIterator<Item = lsm_tree::Result<InternalValue>>>;

/// A view by number: the tree keeps the versions of itself that it needs.
struct NumberedView {
    store: Arc<Store>,
    seqno: SeqNo,
    layers: Arc<Layers>,
}

impl Store {
    /// A snapshot of everything published.
    pub(super) fn view(self: Arc<Self>) -> impl View {
        let (seqno, layers) = self.open_snapshot();
        NumberedView { store: self, seqno, layers }
    }

    /// A snapshot that holds on to the files themselves instead of a number.
    pub(super) fn pinned_view(self: Arc<Self>) -> impl View {
        let (seqno, layers) = self.open_snapshot();
        let version = self.tree().get_version_history_lock().get_version_for_snapshot(seqno);
        self.pin_snapshot(seqno);
        let range = move |from: Bound<Bytes>, to: Bound<Bytes>| -> Versions {
            Box::new(Tree::create_internal_range(version.clone(), &(from, to), seqno, None))
        };
        PinnedView { store: self, seqno, layers, range: Box::new(range) }
    }
}

impl Drop for NumberedView {
    fn drop(&mut self) {
        self.store.close_snapshot(self.seqno);
    }
}

/// The rows of the snapshot `seqno` in the buffers, over those below.
fn scan<'a>(
    (layers, seqno): (&'a Layers, SeqNo),
    (from, to): (Bound<Bytes>, Bound<Bytes>),
    below: Rows<'a>,
    blobs: &'a Blobs,
) -> Scan<'a> {
    merge(layers.newest_first().map(|buffer| Cursor::new(buffer, seqno, from.clone(), to.clone())), below, blobs)
}

impl View for NumberedView {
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
            (None, None) => {
                let row = self.store.tree().get(key, self.seqno).map_err(|error| self.store.fault("read", &error))?;
                row.map(|value| copy(&value))
            }
        };
        let row = row.map(|stored| self.store.blobs.resolve(key, stored)).transpose()?;
        self.store.row_cache.found(key, self.seqno, row.as_ref());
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
            None => {
                self.store.count_scan();
                let rows = self.store.tree().range((from.clone(), to.clone()), self.seqno, None);
                Rows::Tree(Box::new(rows.map(|row| row.into_inner().map_err(|error| self.store.fault("read", &error)))))
            }
        };
        scan((&self.layers, self.seqno), (from, to), below, &self.store.blobs)
    }
}

struct PinnedView {
    store: Arc<Store>,
    seqno: SeqNo,
    layers: Arc<Layers>,
    range: Box<dyn Fn(Bound<Bytes>, Bound<Bytes>) -> Versions + Send + Sync>,
}

impl Drop for PinnedView {
    fn drop(&mut self) {
        self.store.unpin_snapshot(self.seqno);
    }
}

impl View for PinnedView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        let key = Bytes::copy_from_slice(key);
        let mut rows = self.scan(Bound::Included(key.clone()), Bound::Included(key));
        rows.next().transpose().map(|row| row.map(|(_, value)| value))
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        let to = below_index(to);
        if bounds_cross(&from, &to) {
            return Box::new(std::iter::empty());
        }
        let bounds = (from, to);
        let rows = (self.range)(bounds.0.clone(), bounds.1.clone()).map(|row| match row {
            Ok(row) => Ok((row.key.user_key, row.value)),
            Err(error) => Err(self.store.fault("read", &error)),
        });
        scan((&self.layers, self.seqno), bounds, Rows::Tree(Box::new(rows)), &self.store.blobs)
    }
}
