//! The layers in front of the tree: the active write buffer, sealed buffers that wait for their flush, and the tree's
//! resident rows.
//!
//! Invariant: a row in a newer buffer hides the same row in an older one and in the tree. A row may be in a buffer and
//! in the tree at the same time; it is equal then. The resident rows are those of the tree without the rows still in
//! the buffers, so they are replaced in the same step that removes flushed buffers.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::SeqNo;
use parking_lot::RwLockReadGuard;

use super::buffer::{Buffer, Rows};
use super::resident::ResidentRows;

/// A set of layers. It never changes; the active buffer grows.
#[derive(Clone, Debug)]
pub(super) struct Layers {
    pub(super) active: Arc<Buffer>,
    /// Oldest first. None is empty.
    pub(super) sealed: Vec<Arc<Buffer>>,
    pub(super) resident: ResidentRows,
}

impl Layers {
    /// The layers after sealing, with `fresh` to be written next.
    pub(super) fn seal(&self, fresh: Buffer) -> Self {
        let mut sealed = self.sealed.clone();
        sealed.push(Arc::clone(&self.active));
        Self { active: Arc::new(fresh), sealed, resident: self.resident.clone() }
    }

    /// The layers without the `count` oldest sealed buffers, over a tree of whose rows these are `resident`.
    pub(super) fn without(&self, count: usize, resident: ResidentRows) -> Self {
        Self { active: Arc::clone(&self.active), sealed: self.sealed[count..].to_vec(), resident }
    }

    /// Newest first.
    pub(super) fn newest_first(&self) -> impl Iterator<Item = &Buffer> {
        std::iter::once(&*self.active).chain(self.sealed.iter().rev().map(|buffer| &**buffer))
    }

    /// The row as the snapshot `seqno` sees it; `None` if no buffer knows.
    pub(super) fn get(&self, key: &[u8], seqno: SeqNo) -> Option<Option<Bytes>> {
        self.newest_first().find_map(|buffer| buffer.get(key, seqno))
    }

    /// The row as a flush would write it; `None` if no sealed buffer has it.
    pub(super) fn get_sealed(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.sealed.iter().rev().find_map(|buffer| buffer.get(key, SeqNo::MAX))
    }
}

/// The rows of sealed buffers, which come oldest first, as [`newest_rows`] takes them.
pub(super) fn newest_first(sealed: &[Arc<Buffer>]) -> Vec<RwLockReadGuard<'_, Rows>> {
    sealed.iter().rev().map(|buffer| buffer.all_rows()).collect()
}

/// The rows that a flush of sealed buffers (newest first) writes for keys that begin with one of `tags`: the newest
/// version of each, in order. Older versions are never read from the table, because a snapshot that needs them holds
/// the buffers.
pub(super) fn newest_rows<'a>(
    buffers: &'a [RwLockReadGuard<'_, Rows>],
    tags: &RangeInclusive<u8>,
) -> impl Iterator<Item = (&'a [u8], SeqNo, Option<&'a [u8]>)> + use<'a> {
    let mut runs: Vec<_> = buffers.iter().map(|rows| rows.newest(tags.clone()).peekable()).collect();
    std::iter::from_fn(move || {
        // Of equal keys the first, from the newest buffer.
        let (from, key) = (runs.iter_mut().enumerate())
            .filter_map(|(number, run)| run.peek().map(|(key, ..)| (number, *key)))
            .min_by_key(|(number, key)| (*key, *number))?;
        for run in &mut runs[from + 1..] {
            run.next_if(|(hidden, ..)| *hidden == key);
        }
        runs[from].next()
    })
}
