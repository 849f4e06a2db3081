//! A write buffer: the rows of the newest batches, sorted in memory until they are flushed to a table.
//!
//! ```text
//! keys       c ► keys in order ┐
//!            h ► keys in order ├─► versions: number, value, next older one ─► arena: the bytes
//!            r ► keys in order ┘
//! ```
//! Invariant: nothing is ever removed or changed; overwriting a row adds a newer version in front of the older ones. So
//! a snapshot sees the same rows for as long as it holds the buffer: of each row, the newest version below the
//! snapshot's sequence number.
//!
//! The lock is held only for a few rows at a time. The writer may release it in the middle of a batch, since no
//! snapshot includes the batch's number yet. A scan may release it between rows, since the versions that it has to see
//! do not change.
//!
//! A history row is written with every overwrite, an attachment row with every put that names a lease, and both are
//! seldom read before they are flushed. So they are sorted only when they are first read, mostly by the flush.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lsm_tree::SeqNo;
use mvcc::{ATTACHMENT_ROWS, HISTORY_ROWS, row_kind};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::arena::{Arena, Piece, SpareChunks};
use super::blobs::is_large;
use super::sorted_keys::{Entry, SortedKeys};

/// Rows written under one hold of the lock.
const WRITE_ROWS: usize = 64;
/// Rows that a scan copies under one hold of the lock: few at first, since many scans end early.
const SCAN_ROWS_MIN: usize = 16;
const SCAN_ROWS_MAX: usize = 256;
/// Bytes after which such a piece ends early.
const SCAN_BYTES: usize = 64 << 10;
/// Larger current and history rows are shared with the batch and with readers instead of being copied. They fill most
/// of their allocation, so they keep little else in memory.
const COPIED_BYTES_MAX: usize = 128 << 10;

/// Kinds of rows that are sorted lazily, on the first read.
const READ_SELDOM: [u8; 2] = [HISTORY_ROWS, ATTACHMENT_ROWS];

/// Which keys are sorted together: those that begin with the same byte and are of the same replicated group, whose
/// number follows a capital letter. So they have much in common, and searches look at what differs.
pub(super) type Run = u32;

pub(super) const fn run_of(key: &[u8]) -> Run {
    match key {
        [] => 0,
        [tag, high, low, ..] if tag.is_ascii_uppercase() => u32::from_be_bytes([0, *tag, *high, *low]),
        [tag, high] if tag.is_ascii_uppercase() => u32::from_be_bytes([0, *tag, *high, 0]),
        [tag, ..] => u32::from_be_bytes([0, *tag, 0, 0]),
    }
}

/// The runs of the keys that begin with one of `tags`.
const fn runs(tags: &RangeInclusive<u8>) -> RangeInclusive<Run> {
    u32::from_be_bytes([0, *tags.start(), 0, 0])..=u32::from_be_bytes([0, *tags.end(), u8::MAX, u8::MAX])
}

/// The runs that can have keys between two bounds.
pub(super) fn runs_between(from: Bound<&[u8]>, to: Bound<&[u8]>) -> RangeInclusive<Run> {
    let run = |bound, unbounded| match bound {
        Bound::Included(key) | Bound::Excluded(key) => run_of(key),
        Bound::Unbounded => unbounded,
    };
    run(from, 0)..=run(to, Run::MAX)
}

fn as_slice(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    bound.as_ref().map(|key| &key[..])
}

/// There is no older version.
const NONE: u32 = u32::MAX;

/// A row; no value means that it was deleted.
pub(super) type Row = (Bytes, Option<Bytes>);

#[derive(Clone, Copy, Debug)]
enum Value {
    Deleted,
    Copied(Piece),
    /// An index into [`Rows::shared`].
    Shared(usize),
}

#[derive(Debug)]
struct Version {
    seqno: SeqNo,
    value: Value,
    older: u32,
}

/// What is in a buffer.
#[derive(Debug)]
pub(super) struct Rows {
    keys: BTreeMap<Run, SortedKeys>,
    /// The memory of all `keys`. With many groups, adding it up would cost more than a small batch.
    keys_bytes: usize,
    versions: Vec<Version>,
    arena: Arena,
    shared: Vec<Bytes>,
    shared_bytes: usize,
}

impl Rows {
    fn put(&mut self, key: &[u8], value: Option<&Bytes>, seqno: SeqNo) {
        let newest = u32::try_from(self.versions.len()).expect("a buffer is sealed long before");
        let sorted = self.keys.entry(run_of(key)).or_default();
        self.keys_bytes -= sorted.bytes();
        let older = if READ_SELDOM.contains(&row_kind(key[0])) {
            sorted.push(self.arena.push(key), newest);
            NONE
        } else {
            match sorted.search(&self.arena, key) {
                Ok(at) => std::mem::replace(&mut sorted.at(at).newest, newest),
                Err(at) => {
                    let key = self.arena.push(key);
                    sorted.insert(&self.arena, at, key, newest);
                    NONE
                }
            }
        };
        self.keys_bytes += sorted.bytes();
        let value = match value {
            None => Value::Deleted,
            Some(value) if is_large(key, value, COPIED_BYTES_MAX) => {
                self.shared_bytes += value.len();
                self.shared.push(value.clone());
                Value::Shared(self.shared.len() - 1)
            }
            Some(value) => Value::Copied(self.arena.push(value)),
        };
        self.versions.push(Version { seqno, value, older });
    }

    fn borrowed(&self, value: Value) -> Option<&[u8]> {
        match value {
            Value::Deleted => None,
            Value::Copied(piece) => Some(self.arena.get(piece)),
            Value::Shared(index) => Some(&self.shared[index]),
        }
    }

    fn owned(&self, value: Value) -> Option<Bytes> {
        match value {
            Value::Deleted => None,
            Value::Copied(piece) => Some(Bytes::copy_from_slice(self.arena.get(piece))),
            Value::Shared(index) => Some(self.shared[index].clone()),
        }
    }

    /// Whether all rows of some runs are in order.
    fn is_settled(&self, runs: &RangeInclusive<Run>) -> bool {
        self.keys.range(runs.clone()).all(|(_, sorted)| sorted.is_settled())
    }

    /// Puts rows in order.
    fn settle(&mut self, runs: RangeInclusive<Run>) {
        let Self { keys, keys_bytes, versions, arena, .. } = self;
        for (_, sorted) in keys.range_mut(runs) {
            *keys_bytes -= sorted.bytes();
            sorted.settle(arena, |newest, before| versions[newest as usize].older = before);
            *keys_bytes += sorted.bytes();
        }
    }

    /// The row as the snapshot `seqno` sees it; `None` if it sees none here.
    fn visible(&self, entry: &Entry, seqno: SeqNo) -> Option<Option<Bytes>> {
        let mut at = entry.newest;
        while at != NONE {
            let version = &self.versions[at as usize];
            if version.seqno < seqno {
                return Some(self.owned(version.value));
            }
            at = version.older;
        }
        None
    }

    fn range<'a>(
        &'a self,
        from: Bound<&'a [u8]>,
        to: Bound<&'a [u8]>,
    ) -> impl DoubleEndedIterator<Item = &'a Entry> + 'a {
        let runs = self.keys.range(runs_between(from, to)).map(|(_, sorted)| sorted);
        runs.flat_map(move |sorted| sorted.range(&self.arena, from, to))
    }

    /// The newest version of every row whose key begins with one of `tags`: key, number, value.
    pub(super) fn newest(&self, tags: RangeInclusive<u8>) -> impl Iterator<Item = (&[u8], SeqNo, Option<&[u8]>)> {
        let keys = self.keys.range(runs(&tags)).map(|(_, sorted)| sorted);
        keys.flat_map(|sorted| sorted.range(&self.arena, Bound::Unbounded, Bound::Unbounded)).map(|entry| {
            let version = &self.versions[entry.newest as usize];
            (self.arena.get(entry.key), version.seqno, self.borrowed(version.value))
        })
    }

    /// Memory taken.
    fn bytes(&self) -> u64 {
        (self.keys_bytes + self.versions.capacity() * size_of::<Version>() + self.arena.bytes() + self.shared_bytes)
            as u64
    }
}

#[derive(Debug)]
pub(super) struct Buffer {
    rows: RwLock<Rows>,
    bytes: AtomicU64,
    /// Bytes of all buffers that are still in memory.
    total: Arc<AtomicU64>,
}

impl Buffer {
    pub(super) fn new(spare: &Arc<SpareChunks>, total: &Arc<AtomicU64>) -> Self {
        let rows = Rows {
            keys: BTreeMap::new(),
            keys_bytes: 0,
            versions: Vec::new(),
            arena: Arena::new(spare),
            shared: Vec::new(),
            shared_bytes: 0,
        };
        Self { rows: RwLock::new(rows), bytes: AtomicU64::new(0), total: Arc::clone(total) }
    }

    /// All rows. To be held for long only when the buffer is sealed.
    pub(super) fn all_rows(&self) -> RwLockReadGuard<'_, Rows> {
        self.rows(0..=Run::MAX)
    }

    /// The rows, with those of some runs in order.
    fn rows(&self, runs: RangeInclusive<Run>) -> RwLockReadGuard<'_, Rows> {
        let rows = self.rows.read();
        if rows.is_settled(&runs) {
            return rows;
        }
        drop(rows);
        let mut rows = self.rows.write();
        rows.settle(runs);
        RwLockWriteGuard::downgrade(rows)
    }

    /// Adds rows under the number `seqno`, which no snapshot sees yet. Called by one thread at a time.
    pub(super) fn write(&self, rows: &[(Bytes, Option<Bytes>)], seqno: SeqNo) {
        let mut bytes = 0;
        for rows in rows.chunks(WRITE_ROWS) {
            let mut ours = self.rows.write();
            for (key, value) in rows {
                ours.put(key, value.as_ref(), seqno);
            }
            bytes = ours.bytes();
        }
        let before = self.bytes.swap(bytes.max(self.bytes()), Ordering::Relaxed);
        self.total.fetch_add(self.bytes() - before, Ordering::Relaxed);
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Whether any snapshot may see a row from `first` through `last` here.
    pub(super) fn may_have_rows(&self, first: &[u8], last: &[u8]) -> bool {
        let (run, rows) = (run_of(first), self.rows.read());
        let (from, to) = (Bound::Included(first), Bound::Included(last));
        let has_any = |keys: &SortedKeys| !keys.is_settled() || keys.range(&rows.arena, from, to).next().is_some();
        run != run_of(last) || rows.keys.get(&run).is_some_and(has_any)
    }

    /// The row as the snapshot `seqno` sees it; `None` if it sees none here.
    pub(super) fn get(&self, key: &[u8], seqno: SeqNo) -> Option<Option<Bytes>> {
        let run = run_of(key);
        let rows = self.rows(run..=run);
        let entry = rows.keys.get(&run)?.get(&rows.arena, key)?;
        rows.visible(entry, seqno)
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes(), Ordering::Relaxed);
    }
}

/// The rows of a snapshot between two bounds, deleted ones included, in order from either end.
pub(super) struct Cursor<'a> {
    buffer: &'a Buffer,
    seqno: SeqNo,
    /// What was not copied yet is between these bounds.
    from: Bound<Bytes>,
    to: Bound<Bytes>,
    /// Rows copied from the lower end, ascending, and from the upper end, descending.
    front: VecDeque<Row>,
    back: VecDeque<Row>,
    /// Entries looked at next time.
    rows_next: usize,
    /// Everything was looked at.
    done: bool,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(buffer: &'a Buffer, seqno: SeqNo, from: Bound<Bytes>, to: Bound<Bytes>) -> Self {
        let (front, back) = (VecDeque::new(), VecDeque::new());
        Self { buffer, seqno, from, to, front, back, rows_next: SCAN_ROWS_MIN, done: false }
    }

    /// Copies the next rows from one end, and at least one if there is one.
    fn fill(&mut self, backwards: bool) {
        let queue = if backwards { &mut self.back } else { &mut self.front };
        while queue.is_empty() && !self.done {
            let (from, to) = (as_slice(&self.from), as_slice(&self.to));
            let rows = self.buffer.rows(runs_between(from, to));
            let mut entries = rows.range(from, to);
            let mut bytes = 0;
            let mut reached = None;
            for _ in 0..self.rows_next {
                let next = if backwards { entries.next_back() } else { entries.next() };
                let Some(entry) = next else {
                    self.done = true;
                    break;
                };
                let key = rows.arena.get(entry.key);
                reached = Some(key);
                if let Some(value) = rows.visible(entry, self.seqno) {
                    bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
                    queue.push_back((Bytes::copy_from_slice(key), value));
                    if bytes >= SCAN_BYTES {
                        break;
                    }
                }
            }
            drop(entries);
            if let Some(key) = reached {
                let reached = Bound::Excluded(Bytes::copy_from_slice(key));
                if backwards { self.to = reached } else { self.from = reached }
            }
            self.rows_next = (self.rows_next * 2).min(SCAN_ROWS_MAX);
        }
    }
}

impl Iterator for Cursor<'_> {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        if self.front.is_empty() {
            self.fill(false);
        }
        self.front.pop_front().or_else(|| self.back.pop_back())
    }
}

impl DoubleEndedIterator for Cursor<'_> {
    fn next_back(&mut self) -> Option<Row> {
        if self.back.is_empty() {
            self.fill(true);
        }
        self.back.pop_front().or_else(|| self.front.pop_back())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty(total: &Arc<AtomicU64>) -> Buffer {
        Buffer::new(&Arc::new(SpareChunks::new(0)), total)
    }

    fn row(number: u32, value: Option<u32>) -> Row {
        let value = value.map(|value| Bytes::from(vec![value as u8; 100]));
        (Bytes::from(format!("c{number:06}")), value)
    }

    fn rows(buffer: &Buffer, seqno: SeqNo) -> Vec<Row> {
        Cursor::new(buffer, seqno, Bound::Unbounded, Bound::Unbounded).collect()
    }

    #[test]
    fn every_snapshot_sees_the_versions_below_its_number() {
        let buffer = empty(&Arc::default());
        buffer.write(&[row(1, Some(1)), row(2, Some(1))], 5);
        buffer.write(&[row(1, Some(2)), row(3, None)], 6);
        buffer.write(&[row(1, None)], 9);
        assert_eq!(rows(&buffer, 5), []);
        assert_eq!(rows(&buffer, 6), [row(1, Some(1)), row(2, Some(1))]);
        assert_eq!(rows(&buffer, 7), [row(1, Some(2)), row(2, Some(1)), row(3, None)]);
        assert_eq!(rows(&buffer, 9), rows(&buffer, 7));
        assert_eq!(rows(&buffer, 10), [row(1, None), row(2, Some(1)), row(3, None)]);
        assert_eq!(buffer.get(b"c000001", 9), Some(row(1, Some(2)).1));
        assert_eq!(buffer.get(b"c000001", 5), None);
        assert_eq!(buffer.get(b"c", 10), None);
        assert_eq!(buffer.get(b"", 10), None);
    }

    #[test]
    fn rarely_read_rows_are_found_by_any_first_reader() {
        READ_SELDOM.into_iter().for_each(found_whoever_comes_first);
    }

    fn found_whoever_comes_first(tag: u8) {
        let key = |number: u32| format!("{}{number:06}", char::from(tag));
        let history = |number: u32, value| (Bytes::from(key(number)), row(0, value).1);
        let write = || {
            let buffer = empty(&Arc::default());
            buffer.write(&[row(1, Some(1)), history(5, Some(1)), history(7, Some(1))], 5);
            buffer.write(&[history(3, Some(2)), history(5, None), history(6, Some(2))], 6);
            buffer
        };
        let all = [row(1, Some(1)), history(3, Some(2)), history(5, None), history(6, Some(2)), history(7, Some(1))];
        let buffer = write();
        assert_eq!(buffer.get(b"c000001", 9), Some(row(1, Some(1)).1));
        assert!(!buffer.rows.read().is_settled(&(0..=Run::MAX)), "nobody has asked for them");
        assert_eq!(buffer.get(key(5).as_bytes(), 7), Some(None));
        assert_eq!(buffer.get(key(5).as_bytes(), 6), Some(row(0, Some(1)).1));
        assert_eq!(rows(&buffer, 7), all);
        buffer.write(&[history(3, None), history(9, Some(3))], 8);
        assert_eq!(rows(&buffer, 7), all);
        assert_eq!(rows(&buffer, 9)[1..2], [history(3, None)]);
        assert_eq!(rows(&buffer, 9)[5..], [history(9, Some(3))]);
        assert_eq!(rows(&write(), 7), all);
        let newest = write();
        let newest: Vec<_> =
            newest.all_rows().newest(0..=u8::MAX).map(|(key, seqno, _)| (key.to_vec(), seqno)).collect();
        let expected: Vec<_> = all.iter().zip([5, 6, 6, 6, 5]).map(|((key, _), seqno)| (key.to_vec(), seqno)).collect();
        assert_eq!(newest, expected);
    }

    #[test]
    fn the_rows_of_a_group_are_sorted_when_it_reads_them() {
        let buffer = empty(&Arc::default());
        let row = |key: &'static [u8]| (Bytes::from_static(key), Some(Bytes::new()));
        let written = [row(b"H\0\x01b"), row(b"H\0\x01a"), row(b"H\0\x02b"), row(b"H\0\x02a")];
        buffer.write(&written, 5);
        assert_eq!(buffer.get(b"H\0\x01a", 9), Some(Some(Bytes::new())));
        let is_settled = |key| buffer.rows.read().keys[&run_of(key)].is_settled();
        assert!(is_settled(b"H\0\x01") && !is_settled(b"H\0\x02"));
        let [a, b, c, d] = written;
        assert_eq!(rows(&buffer, 9), [b, a, d, c]);
    }

    #[test]
    fn a_scan_keeps_its_position_while_the_buffer_grows() {
        let buffer = empty(&Arc::default());
        let old: Vec<_> = (0..3000).map(|number| row(number * 2, Some(number))).collect();
        buffer.write(&old, 1);
        let mut scan = Cursor::new(&buffer, 2, Bound::Unbounded, Bound::Unbounded);
        let (mut front, mut back) = (Vec::new(), Vec::new());
        for number in 0.. {
            let backwards = number % 3 == 0;
            let Some(found) = (if backwards { scan.next_back() } else { scan.next() }) else { break };
            if backwards {
                back.push(found)
            } else {
                front.push(found)
            }
            buffer.write(&[row(number * 7 % 6001, Some(number))], 2 + u64::from(number));
        }
        front.extend(back.into_iter().rev());
        assert_eq!(front, old);
        assert_ne!(rows(&buffer, 5000), old);
    }

    #[test]
    fn only_large_versions_are_shared_and_all_are_counted() {
        for (key, extra, is_shared) in [("c", 0, false), ("c", 1, true), ("h", 1, true), ("t", 1, false)] {
            let (buffer, value) = (empty(&Arc::default()), Bytes::from(vec![7; COPIED_BYTES_MAX + extra]));
            buffer.write(&[(key.into(), Some(value.clone()))], 1);
            assert_eq!(!value.is_unique(), is_shared, "{key}, {extra}");
            assert!(buffer.bytes() > value.len() as u64);
            assert!(buffer.get(key.as_bytes(), 2) == Some(Some(value)));
        }
    }

    #[test]
    fn memory_is_counted_until_the_buffer_is_gone() {
        let total = Arc::default();
        let (first, second) = (empty(&total), empty(&total));
        for number in 0..2000 {
            first.write(&[row(number, Some(1))], 1);
            second.write(&[row(0, Some(number))], u64::from(number));
            assert_eq!(total.load(Ordering::Relaxed), first.bytes() + second.bytes());
        }
        let bytes = 2000 * (7 + 100 + size_of::<Version>() as u64 + 24);
        assert!((bytes..bytes * 2).contains(&first.bytes()), "{} for {bytes}", first.bytes());
        drop(first);
        assert_eq!(total.load(Ordering::Relaxed), second.bytes());
        drop(second);
        assert_eq!(total.load(Ordering::Relaxed), 0);
    }
}
