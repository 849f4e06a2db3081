//! Finds the version of a key that is visible at a revision: the newest one whose mod revision is not above it.
//!
//! Invariant: for every revision from the compaction floor on, the result is the same before, during and after a sweep.
//!
//! A range at a past revision walks the current rows, and seeks in history only for keys that have changed since. Keys
//! that were deleted since are taken from the events after the revision, which the sweep never touches, or from the
//! history of the range if that is much shorter. If both are long, the history is read at a bounded cost for each key.
//! A scan steps over swept rows until it finds a live one, so it then goes only as far as the current rows have been
//! read.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, ControlFlow};

use base::{Fault, Threshold};
use bytes::Bytes;

use crate::model::outcome::EventKind;
use crate::model::span::Span;
use crate::read::multi_partition::{has_changed_since, may_have_rows};
use crate::store::engine::{Scan, View};
use crate::store::keys::{self, HistoryKey, Rank};
use crate::store::omitted_values::omit_values;
use crate::store::rows;
use crate::store::scan_limit::ScanLimit;

/// The bounds of the current rows that are read ahead, and so of the keys that one scan of the history covers. The
/// number doubles from one, so that a short page reads little that it does not return.
const AHEAD_ROWS_MAX: usize = 256;
const AHEAD_BYTES_MAX: usize = 256 << 10;
/// How much of a range's history is read, including swept rows, to find out whether it is short.
const SHORT_HISTORY: ScanLimit = ScanLimit::Bytes(64 << 10);

/// The version row of `key` visible at revision `at`, or in the latest state.
pub(crate) fn point(view: &dyn View, key: &[u8], at: Option<i64>) -> Result<Option<Bytes>, Fault> {
    let current = view.get(&keys::current(key))?;
    let Some(at) = at else { return Ok(current) };
    if let Some(row) = current
        && rows::read_header(&row)?.modified <= at
    {
        return Ok(Some(row));
    }
    in_history(view, key, at)
}

/// The version of `key` visible at revision `at`, given that it is not the current one.
fn in_history(view: &dyn View, key: &[u8], at: i64) -> Result<Option<Bytes>, Fault> {
    let (from, to) = keys::history_until(key, at);
    let Some(newest) = view.scan(from, to).next_back() else { return Ok(None) };
    let (row_key, row) = newest?;
    Ok(visible(&keys::read_history(&row_key)?, row))
}

fn visible(found: &HistoryKey, row: Bytes) -> Option<Bytes> {
    match found.rank {
        Rank::Version => Some(row),
        // A transient row is always followed by what replaced it at the same revision.
        Rank::Tombstone | Rank::Transient => None,
    }
}

/// Calls `each` with key and version row of everything in `span` visible at revision `at`, or in the latest state, in
/// key order until it breaks. Latest reads touch current rows alone.
pub(crate) fn visit(
    view: &dyn View,
    span: &Span,
    at: Option<i64>,
    each: &mut dyn FnMut(Bytes, Bytes) -> Result<ControlFlow<()>, Fault>,
) -> Result<(), Fault> {
    if let Span::Key(key) = span {
        if let Some(row) = point(view, key, at)? {
            let _ = each(key.clone(), row)?;
        }
        return Ok(());
    }
    if let Some(at) = at {
        return visit_past(view, span, at, each);
    }
    let (from, to) = keys::current_bounds(span);
    for found in view.scan(from, to) {
        let (row_key, row) = found?;
        if each(keys::user_key(&row_key), row)?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Like [`visit`], for a caller that needs only keys, headers and [sizes](rows::whole_bytes).
pub(crate) fn visit_headers(
    view: &dyn View,
    span: &Span,
    at: Option<i64>,
    each: &mut dyn FnMut(Bytes, Bytes) -> Result<ControlFlow<()>, Fault>,
) -> Result<(), Fault> {
    omit_values(true, || visit(view, span, at, each))
}

/// Reads each store of the view separately, so that a seek goes to the one store that has the key.
fn visit_past(
    view: &dyn View,
    span: &Span,
    at: i64,
    each: &mut dyn FnMut(Bytes, Bytes) -> Result<ControlFlow<()>, Fault>,
) -> Result<(), Fault> {
    let stores = match view.stores() {
        [] => vec![view],
        stores => stores.iter().map(|store| &**store).collect(),
    };
    let events_max = Threshold::PastEvents.get().div_ceil(stores.len());
    let (mut readers, mut heads) = (Vec::new(), BTreeMap::new());
    let (from, to) = keys::current_bounds(span);
    for store in stores {
        // Within a batch, the state row of a single store is older than its other rows.
        let deleted = if view.stores().is_empty() || has_changed_since(store, at)? {
            Deleted::open(store, span, at, events_max)?
        } else if may_have_rows(store, &from, &to) {
            Deleted::Listed(BTreeSet::new())
        } else {
            continue;
        };
        let (number, mut reader) = (readers.len(), Past::open(store, span, at, deleted)?);
        heads.extend(reader.next_pair()?.map(|(key, row)| ((key, number), row)));
        readers.push(reader);
    }
    while let Some(((key, number), row)) = heads.pop_first() {
        if each(key, row)?.is_break() {
            break;
        }
        heads.extend(readers[number].next_pair()?.map(|(key, row)| ((key, number), row)));
    }
    Ok(())
}

/// The pairs that one store had in a span at a past revision.
struct Past<'a> {
    store: &'a dyn View,
    at: i64,
    /// The current rows that have not been read; `None` after the last one.
    current: Option<Scan<'a>>,
    /// Those that have been read ahead, and how many to read next.
    ahead: VecDeque<(Bytes, Bytes)>,
    ahead_rows: usize,
    deleted: Deleted<'a>,
    next_deleted: Option<(Bytes, bool)>,
}

impl<'a> Past<'a> {
    fn open(store: &'a dyn View, span: &Span, at: i64, mut deleted: Deleted<'a>) -> Result<Self, Fault> {
        let ((from, to), next_deleted) = (keys::current_bounds(span), deleted.next_key()?);
        let current = Some(store.scan(from, to));
        Ok(Self { store, at, current, ahead: VecDeque::new(), ahead_rows: 1, deleted, next_deleted })
    }

    /// Reads the next current rows, and makes `deleted` cover all keys up to the last of them.
    fn read_ahead(&mut self) -> Result<(), Fault> {
        let Some(current) = &mut self.current else { return Ok(()) };
        let mut bytes = 0;
        while self.ahead.len() < self.ahead_rows && bytes < AHEAD_BYTES_MAX {
            let Some((row_key, row)) = current.next().transpose()? else {
                self.current = None;
                break;
            };
            bytes += row.len();
            self.ahead.push_back((keys::user_key(&row_key), row));
        }
        if let Deleted::FromHistory(history) = &mut self.deleted {
            history.continue_through(self.ahead.back().filter(|_| self.current.is_some()).map(|(key, _)| key))?;
            (self.next_deleted, self.ahead_rows) = (history.next_key()?, AHEAD_ROWS_MAX.min(2 * self.ahead_rows));
        }
        Ok(())
    }

    fn next_pair(&mut self) -> Result<Option<(Bytes, Bytes)>, Fault> {
        loop {
            if self.ahead.is_empty() {
                self.read_ahead()?;
            }
            let heads = [self.ahead.front().map(|next| &next.0), self.next_deleted.as_ref().map(|next| &next.0)];
            let Some(key) = heads.into_iter().flatten().min().cloned() else { return Ok(None) };
            let mut may_be_in_history = false;
            if let Some((_, may_be_deleted)) = self.next_deleted.take_if(|next| next.0 == key) {
                self.next_deleted = self.deleted.next_key()?;
                may_be_in_history = may_be_deleted;
            }
            if let Some((_, row)) = self.ahead.pop_front_if(|next| next.0 == key) {
                let header = rows::read_header(&row)?;
                if header.modified <= self.at {
                    return Ok(Some((key, row)));
                }
                may_be_in_history |= header.create <= self.at;
            }
            if may_be_in_history && let Some(row) = in_history(self.store, &key, self.at)? {
                return Ok(Some((key, row)));
            }
        }
    }
}

/// Keys of a span in order, among them all that were deleted after a revision.
enum Deleted<'a> {
    Listed(BTreeSet<Bytes>),
    FromHistory(HistoryKeys<'a>),
}

impl<'a> Deleted<'a> {
    fn open(store: &'a dyn View, span: &Span, at: i64, events_max: usize) -> Result<Self, Fault> {
        let (from, to) = keys::event_bounds(at + 1, 0, i64::MAX);
        let mut events = store.scan(from, to);
        let mut deleted = BTreeSet::new();
        let few = events_max.isqrt();
        for (number, found) in events.by_ref().take(events_max).enumerate() {
            if number == few
                && let Some(listed) = SHORT_HISTORY.apply(|| HistoryKeys::new(store, span, at).list_deleted(few))
                && let Some(deleted) = listed?
            {
                return Ok(Self::Listed(deleted));
            }
            let event = rows::read_event(&found?.1)?;
            if event.kind == EventKind::Delete && span.contains(&event.key) {
                deleted.insert(event.key);
            }
        }
        if !Threshold::PastEvents.record(events.next().transpose()?.is_some()) {
            return Ok(Self::Listed(deleted));
        }
        Ok(Self::FromHistory(HistoryKeys::new(store, span, at)))
    }

    /// The next key, and whether it may have been deleted after the revision.
    fn next_key(&mut self) -> Result<Option<(Bytes, bool)>, Fault> {
        match self {
            Self::Listed(keys) => Ok(keys.pop_first().map(|key| (key, true))),
            Self::FromHistory(keys) => keys.next_key(),
        }
    }
}

/// The keys of a span that have history.
struct HistoryKeys<'a> {
    store: &'a dyn View,
    at: i64,
    /// The start of the next scan, and the ends of the present one and of the span.
    start: Bound<Bytes>,
    end: Bound<Bytes>,
    span_end: Bound<Bytes>,
    rows: Scan<'a>,
    /// The first row of the next key.
    next: Option<HistoryKey>,
}

impl<'a> HistoryKeys<'a> {
    fn new(store: &'a dyn View, span: &Span, at: i64) -> Self {
        let (start, span_end) = keys::history_bounds(span);
        Self { store, at, start, end: span_end.clone(), span_end, rows: Box::new(std::iter::empty()), next: None }
    }

    /// The keys that may have been deleted after the revision; `None` if more than `keys_max` keys have history.
    fn list_deleted(mut self, keys_max: usize) -> Result<Option<BTreeSet<Bytes>>, Fault> {
        self.continue_through(None)?;
        let mut deleted = BTreeSet::new();
        for _ in 0..=keys_max {
            let Some((key, may_be_deleted)) = self.next_key()? else { return Ok(Some(deleted)) };
            deleted.extend(may_be_deleted.then_some(key));
        }
        Ok(None)
    }

    /// Begins the next scan, which ends with the history of the key `last`, or else with the span.
    fn continue_through(&mut self, last: Option<&Bytes>) -> Result<(), Fault> {
        assert!(self.next.is_none(), "the previous scan of the history has not ended");
        let last_row = last.map(|key| Bytes::from(keys::history(key, i64::MAX, Rank::Version)));
        self.end = last_row.clone().map_or_else(|| self.span_end.clone(), Bound::Included);
        let from = std::mem::replace(&mut self.start, last_row.map_or(Bound::Unbounded, Bound::Excluded));
        self.rows = self.store.scan(from, self.end.clone());
        self.next = take_history(&mut self.rows)?;
        Ok(())
    }

    /// Implements [`Deleted::next_key`]. A seek costs as much as several steps, so a short history is stepped over.
    fn next_key(&mut self) -> Result<Option<(Bytes, bool)>, Fault> {
        let Some(key) = self.next.as_ref().map(|first| first.key.clone()) else { return Ok(None) };
        let (mut seen, mut is_deleted) = (0, false);
        while let Some(row) = self.next.take_if(|row| row.key == key) {
            seen += 1;
            if Threshold::HistoryRows.is_exceeded_by(seen) {
                let last = keys::history(&key, i64::MAX, Rank::Version);
                self.rows = self.store.scan(Bound::Excluded(last.into()), self.end.clone());
                self.next = take_history(&mut self.rows)?;
                return Ok(Some((key, true)));
            }
            is_deleted |= row.rank == Rank::Tombstone && row.revision > self.at;
            self.next = take_history(&mut self.rows)?;
        }
        Ok(Some((key, is_deleted)))
    }
}

fn take_history(rows: &mut Scan<'_>) -> Result<Option<HistoryKey>, Fault> {
    rows.next().map(|row| keys::read_history(&row?.0)).transpose()
}
