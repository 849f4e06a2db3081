//! Shares the events that watches read from history, without their values.
//!
//! Events are stored by revision, so a watch of a few keys examines those of all keys. When many watches catch up, as
//! after a restart of their clients, one reads each block of events from the engine, and the others find it here.
//!
//! Invariant: a block has all events of some partitions in a run of revisions up to which they were complete. Those
//! never change, so blocks need no invalidation. The cache decides where a page ends, but not what the pages contain.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base::{Fault, GroupId, Revision, limits};
use bytes::Bytes;

use crate::model::outcome::EventKind;
use crate::model::reject::ReadError;
use crate::read::history::{
    DeletedValues, EventBudget, EventPage, EventQuery, append, complete, end_before, readable_state,
};
use crate::store::engine::View;
use crate::store::keys;
use crate::store::rows::{self, EventRow};

/// The memory of the blocks, beyond which the oldest are dropped. The newest is kept whatever its size, or each watch
/// would read all events of a large delete again.
const BYTES_MAX: usize = 16 * 1024 * 1024;
/// The memory of a block without events, roughly.
const BLOCK_OVERHEAD_BYTES: usize = 512;

/// The events that the watches of one member have recently read.
#[derive(Debug)]
pub struct EventCache {
    blocks: Mutex<Blocks>,
    response_bytes_max: fn() -> usize,
}

#[derive(Debug, Default)]
struct Blocks {
    by_start: BTreeMap<Start, Arc<Block>>,
    oldest_first: VecDeque<Start>,
    bytes: usize,
}

/// The partitions of a block, and its first revision.
type Start = (Arc<[GroupId]>, Revision);

#[derive(Debug)]
struct Block {
    /// The first revision that it does not cover.
    next: Revision,
    events: Vec<Entry>,
    keys: Vec<u8>,
}

/// An [`EventRow`] whose key is in [`Block::keys`].
#[derive(Debug)]
struct Entry {
    revision: Revision,
    kind: EventKind,
    replaced: i64,
    key: Range<usize>,
    /// The size of the value that it deletes, or 0 until that has been measured.
    deleted_bytes: AtomicU32,
}

impl Default for EventCache {
    fn default() -> Self {
        Self::new(|| limits::RESPONSE_BYTES_MAX)
    }
}

impl EventCache {
    /// An empty cache. `response_bytes_max` returns the member's present limit for a response.
    #[must_use]
    pub fn new(response_bytes_max: fn() -> usize) -> Self {
        Self { blocks: Mutex::default(), response_bytes_max }
    }

    /// An empty cache with the same limit, for a view in which only the keys of one query are complete.
    #[must_use]
    pub fn unshared(&self) -> Self {
        Self::new(self.response_bytes_max)
    }

    /// No watch can receive more deleted values of one revision than this.
    pub fn response_bytes_max(&self) -> usize {
        (self.response_bytes_max)()
    }

    /// Like [`events`](crate::events), but a page also continues through cached events, of which only those that it
    /// returns count against the budget. `partitions` identifies what `view` shows; an empty list is the whole cluster.
    /// For `deleted_bytes_max`, see [`events_where`](crate::read::history::events_where).
    pub fn events(
        &self,
        partitions: &[GroupId],
        view: &dyn View,
        query: &EventQuery,
        budget: EventBudget,
        deleted_bytes_max: usize,
    ) -> Result<EventPage, ReadError> {
        let (state, partitions) = (readable_state(view, query)?, Arc::from(partitions));
        let mut page = EventPage::empty(query.from, state.revision);
        let is_full = |events, bytes| events >= budget.events_max.max(1) || bytes >= budget.bytes_max.max(1);
        let (mut events, mut bytes, mut has_read) = (0, 0, false);
        let mut deleted = DeletedValues::new(deleted_bytes_max);
        while page.next <= state.revision && !is_full(events, bytes) {
            let start = (Arc::clone(&partitions), page.next);
            let block = match self.find(&start) {
                Some(block) => block,
                None if has_read => break,
                None => {
                    has_read = true;
                    self.insert(start, Block::read(view, page.next, state.revision, budget.events_max)?)
                }
            };
            for entry in block.between(page.next, state.revision) {
                let key = &block.keys[entry.key.clone()];
                if !query.span.contains(key) {
                    continue;
                }
                if is_full(events, bytes) && page.changes.last().is_some_and(|last| last.revision < entry.revision) {
                    return Ok(EventPage { next: entry.revision, ..page });
                }
                let event = complete(view, entry.revision, entry.row(key), query.prev_kv, state.compacted)?;
                if !deleted.admit(&event) {
                    return end_before(page, query, entry.revision);
                }
                bytes += append(&mut page.changes, entry.revision, event);
                events += 1;
            }
            page.next = block.next.min(state.revision_after());
        }
        Ok(page)
    }

    /// The size of the values that revision `query.from` deletes, which `view` must have reached. This holds one value
    /// at a time, stops above [`Self::response_bytes_max`], and remembers the sizes for other watches.
    pub fn deleted_bytes(
        &self,
        partitions: &[GroupId],
        view: &dyn View,
        query: &EventQuery,
    ) -> Result<usize, ReadError> {
        let state = readable_state(view, query)?;
        let start = (Arc::from(partitions), query.from);
        let block = match self.find(&start) {
            Some(block) => block,
            None => self.insert(start, Block::read(view, query.from, state.revision, 1)?),
        };
        let bytes_max = self.response_bytes_max();
        let mut total = 0;
        for entry in block.between(query.from, query.from) {
            let key = &block.keys[entry.key.clone()];
            if entry.kind != EventKind::Delete || !query.span.contains(key) {
                continue;
            }
            let mut bytes = entry.deleted_bytes.load(Ordering::Relaxed) as usize;
            if bytes == 0 {
                let event = complete(view, entry.revision, entry.row(key), true, state.compacted)?;
                bytes = event.deleted_value_bytes().unwrap_or(0);
                entry.deleted_bytes.store(bytes as u32, Ordering::Relaxed);
            }
            total += bytes;
            if total > bytes_max {
                break;
            }
        }
        Ok(total)
    }

    /// A block that covers this revision of these partitions.
    fn find(&self, wanted: &Start) -> Option<Arc<Block>> {
        let blocks = self.blocks();
        let (start, block) = blocks.by_start.range(..=wanted).next_back()?;
        (start.0 == wanted.0 && block.next > wanted.1).then(|| Arc::clone(block))
    }

    fn insert(&self, start: Start, block: Block) -> Arc<Block> {
        let (block, mut blocks) = (Arc::new(block), self.blocks());
        // Another thread may have read it meanwhile.
        if !blocks.by_start.contains_key(&start) {
            blocks.bytes += block.bytes();
            blocks.by_start.insert(start.clone(), Arc::clone(&block));
            blocks.oldest_first.push_back(start);
        }
        while blocks.bytes > BYTES_MAX
            && blocks.oldest_first.len() > 1
            && let Some(oldest) = blocks.oldest_first.pop_front()
        {
            blocks.bytes -= blocks.by_start.remove(&oldest).expect("a listed block is stored").bytes();
        }
        block
    }

    fn blocks(&self) -> MutexGuard<'_, Blocks> {
        // A panic cannot leave a block half written.
        self.blocks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entry {
    fn row(&self, key: &[u8]) -> EventRow {
        EventRow { kind: self.kind, replaced: self.replaced, key: Bytes::copy_from_slice(key) }
    }
}

impl Block {
    /// Reads whole revisions from `first` through `last`, until it has `events_max` events.
    fn read(view: &dyn View, first: Revision, last: Revision, events_max: usize) -> Result<Self, Fault> {
        let mut block = Self { next: Revision(last.0 + 1), events: Vec::new(), keys: Vec::new() };
        let (from, to) = keys::event_bounds(first.0, 0, last.0);
        for found in view.scan(from, to) {
            let (row_key, row) = found?;
            let (revision, _) = keys::read_event(&row_key)?;
            if block.events.len() >= events_max && block.events.last().is_some_and(|last| last.revision < revision) {
                block.next = revision;
                break;
            }
            let (EventRow { kind, replaced, key }, start) = (rows::read_event(&row)?, block.keys.len());
            block.keys.extend_from_slice(&key);
            block.events.push(Entry {
                revision,
                kind,
                replaced,
                key: start..block.keys.len(),
                deleted_bytes: AtomicU32::new(0),
            });
        }
        block.events.shrink_to_fit();
        block.keys.shrink_to_fit();
        Ok(block)
    }

    fn between(&self, first: Revision, last: Revision) -> impl Iterator<Item = &Entry> {
        let skipped = self.events.partition_point(|entry| entry.revision < first);
        self.events[skipped..].iter().take_while(move |entry| entry.revision <= last)
    }

    fn bytes(&self) -> usize {
        BLOCK_OVERHEAD_BYTES + size_of_val(&self.events[..]) + self.keys.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_blocks_are_dropped_at_capacity() {
        let (cache, start) = (EventCache::default(), |first| (Arc::from([GroupId(1)]), Revision(first)));
        for first in 1..=4 {
            let block = Block { next: Revision(first + 1), events: Vec::new(), keys: vec![0; BYTES_MAX / 3] };
            cache.insert(start(first), block);
        }
        assert_eq!([1, 2, 3, 4, 5].map(|first| cache.find(&start(first)).is_some()), [false, false, true, true, false]);
        assert!(cache.find(&(Arc::from([GroupId(2)]), Revision(4))).is_none());
    }

    #[test]
    fn a_block_above_the_capacity_is_kept_until_the_next() {
        let (cache, start) = (EventCache::default(), |first| (Arc::from([GroupId(1)]), Revision(first)));
        cache.insert(start(1), Block { next: Revision(2), events: Vec::new(), keys: vec![0; BYTES_MAX + 1] });
        assert!(cache.find(&start(1)).is_some());
        cache.insert(start(2), Block { next: Revision(3), events: Vec::new(), keys: Vec::new() });
        assert_eq!([1, 2].map(|first| cache.find(&start(first)).is_some()), [false, true]);
    }
}
