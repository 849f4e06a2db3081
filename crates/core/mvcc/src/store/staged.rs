//! The writes of an unfinished batch, as an overlay on the view it started from.
//!
//! Invariant: reading through it is the same as reading an engine to which the rows had been written. Later commands
//! of a batch, and later operations of a transaction, read through it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use base::Fault;
use bytes::Bytes;

use crate::store::engine::{Batch, Engine as _, MemEngine, Scan, View, bounds_cross};
use crate::store::history_copies::{HistoryCopies, original};
use crate::store::omitted_values::are_values_omitted;
use crate::store::retired::{Retired, is_discarded};
use crate::store::{keys, rows};

/// The memory of a staged row beside its key and value.
pub(super) const ROW_BYTES: usize = 128;

/// A view with rows on top.
pub(crate) struct Staged {
    view: Box<dyn View>,
    rows: BTreeMap<Bytes, Option<Bytes>>,
    bytes: usize,
    deferred: Deferred,
    /// Whether history rows may be staged abridged. The view has each of those as a current row.
    pub(crate) moves_references: bool,
}

/// The history rows of deleted versions that are not held in memory.
#[derive(Default)]
struct Deferred {
    /// Their keys. The view has each as a current row.
    row_keys: BTreeSet<Bytes>,
    /// Whether there have been any.
    has_begun: bool,
    /// Rows are deferred once `deleted_bytes` exceeds this; never if it is `None`.
    held_bytes_max: Option<usize>,
    deleted_bytes: usize,
}

impl Staged {
    pub(crate) fn new(view: Box<dyn View>) -> Self {
        Self::with(view, Batch::default())
    }

    /// The view as it would be after the batch.
    pub(crate) fn with(view: Box<dyn View>, batch: Batch) -> Self {
        let rows = batch.rows.into_iter().collect();
        Self { view, rows, bytes: 0, deferred: Deferred::default(), moves_references: false }
    }

    /// The number of rows that are written or deleted.
    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    /// The size of the writes since its creation, including those that were overwritten or deferred.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn put(&mut self, key: Bytes, value: Bytes) {
        self.bytes += ROW_BYTES + key.len() + value.len();
        self.rows.insert(key, Some(value));
    }

    pub(crate) fn delete(&mut self, key: Bytes) {
        self.bytes += ROW_BYTES + key.len();
        self.rows.insert(key, None);
    }

    /// See [`Apply::defer_history`](crate::Apply::defer_history).
    pub(crate) const fn defer_history(&mut self, held_bytes_max: usize) {
        self.deferred.held_bytes_max = Some(held_bytes_max);
    }

    /// Whether a history row has been deferred, even if it has been taken since.
    pub(crate) const fn has_deferred(&self) -> bool {
        self.deferred.has_begun
    }

    pub(crate) fn take_history_copies(&mut self) -> HistoryCopies {
        HistoryCopies(std::mem::take(&mut self.deferred.row_keys))
    }

    /// Writes or defers the history row of a version that is about to be deleted from the row `current_key`.
    pub(crate) fn put_deleted(&mut self, history_key: Bytes, row: Bytes, current_key: &[u8]) {
        let deferred = &mut self.deferred;
        let is_full = deferred.held_bytes_max.is_some_and(|bytes_max| deferred.deleted_bytes > bytes_max);
        deferred.deleted_bytes += row.len();
        // A version that this batch has written cannot be copied from the view.
        if is_full && !rows::is_abridged(&row) && !self.rows.contains_key(current_key) {
            self.bytes += ROW_BYTES + history_key.len() + row.len();
            deferred.row_keys.insert(history_key);
            deferred.has_begun = true;
        } else {
            self.put(history_key, row);
        }
    }

    /// Writes rows; `None` deletes one.
    pub(crate) fn write(&mut self, rows: Vec<(Bytes, Option<Bytes>)>) {
        for (key, value) in rows {
            match value {
                Some(value) => self.put(key, value),
                None => self.delete(key),
            }
        }
    }

    /// Deletes all rows between the bounds.
    pub(crate) fn delete_all(&mut self, (from, to): (Bound<Bytes>, Bound<Bytes>)) -> Result<(), Fault> {
        let rows = self.scan(from, to).map(|row| Ok((row?.0, None))).collect::<Result<_, Fault>>()?;
        self.write(rows);
        Ok(())
    }

    /// Hides the rows that a retired store discards, and drops the changes to them. The sweep deletes those that exist.
    pub(crate) fn hide_keys(&mut self) {
        self.rows.retain(|row_key, _| !is_discarded(row_key));
        self.deferred.row_keys.clear();
        let view = std::mem::replace(&mut self.view, MemEngine::new().view());
        self.view = Box::new(Retired(view));
    }

    pub(crate) fn into_batch(self) -> Batch {
        let left = self.deferred.row_keys.len();
        assert!(left == 0, "a batch ends although {left} deferred history rows were not taken");
        Batch { rows: self.rows.into_iter().collect() }
    }

    /// The whole version instead of an abridged history row, if the reader needs values.
    fn completed(&self, row_key: &[u8], row: Bytes) -> Result<Bytes, Fault> {
        if rows::is_abridged(&row) && row_key.first() == Some(&keys::HISTORY) && !are_values_omitted() {
            return original(&*self.view, &Bytes::copy_from_slice(row_key));
        }
        Ok(row)
    }

    /// The rows of the view, and the deferred ones.
    fn scan_below(&self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'_> {
        let deferred = &self.deferred.row_keys;
        if deferred.is_empty() {
            return self.view.scan(from, to);
        }
        // Their values are read after the merge, whose upper source cannot fail.
        let upper = deferred.range::<Bytes, _>((from.clone(), to.clone())).map(|key| (key.clone(), Some(Bytes::new())));
        let read = move |found: Result<(Bytes, Bytes), Fault>| -> Result<(Bytes, Bytes), Fault> {
            let (key, row) = found?;
            let row = if deferred.contains(&key) { original(&*self.view, &key)? } else { row };
            Ok((key, row))
        };
        Box::new(Merge::new(upper, self.view.scan(from, to)).map(read))
    }
}

impl View for Staged {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        if let Some(staged) = self.rows.get(key) {
            return staged.clone().map(|row| self.completed(key, row)).transpose();
        }
        match self.deferred.row_keys.get(key) {
            Some(row_key) => original(&*self.view, row_key).map(Some),
            None => self.view.get(key),
        }
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        if bounds_cross(&from, &to) {
            return Box::new(std::iter::empty());
        }
        let upper =
            self.rows.range::<Bytes, _>((from.clone(), to.clone())).map(|(key, row)| (key.clone(), row.clone()));
        Box::new(Merge::new(upper, self.scan_below(from, to)).map(|found| {
            let (key, row) = found?;
            let row = self.completed(&key, row)?;
            Ok((key, row))
        }))
    }
}

/// An iterator that can be peeked at both ends.
pub(crate) struct Ends<I: Iterator> {
    pub(crate) rest: I,
    pub(crate) front: Option<I::Item>,
    pub(crate) back: Option<I::Item>,
}

impl<I: DoubleEndedIterator> Ends<I> {
    pub(crate) fn peek(&mut self) -> Option<&I::Item> {
        if self.front.is_none() {
            // When the middle is used up, the item peeked from the other end is the last one left.
            self.front = self.rest.next().or_else(|| self.back.take());
        }
        self.front.as_ref()
    }

    pub(crate) fn peek_back(&mut self) -> Option<&I::Item> {
        if self.back.is_none() {
            self.back = self.rest.next_back().or_else(|| self.front.take());
        }
        self.back.as_ref()
    }
}

/// Both sources in one order; where they share a key the upper one wins.
pub(super) struct Merge<'a, U: Iterator> {
    upper: Ends<U>,
    lower: Ends<Scan<'a>>,
}

impl<'a, U: Iterator> Merge<'a, U> {
    pub(super) fn new(upper: U, lower: Scan<'a>) -> Self {
        Self {
            upper: Ends { rest: upper, front: None, back: None },
            lower: Ends { rest: lower, front: None, back: None },
        }
    }
}

/// Which source has the next row.
enum Side {
    Upper,
    Lower,
    Both,
}

fn choose(upper: Option<&Bytes>, lower: Option<&Bytes>, backwards: bool) -> Option<Side> {
    Some(match (upper, lower) {
        (None, None) => return None,
        (Some(_), None) => Side::Upper,
        (None, Some(_)) => Side::Lower,
        (Some(upper), Some(lower)) if upper == lower => Side::Both,
        (Some(upper), Some(lower)) if (upper < lower) != backwards => Side::Upper,
        (Some(_), Some(_)) => Side::Lower,
    })
}

impl<U: DoubleEndedIterator<Item = (Bytes, Option<Bytes>)>> Iterator for Merge<'_, U> {
    type Item = Result<(Bytes, Bytes), Fault>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let lower = match self.lower.peek() {
                Some(Err(_)) => return self.lower.front.take(),
                Some(Ok((key, _))) => Some(key),
                None => None,
            };
            let side = choose(self.upper.peek().map(|(key, _)| key), lower, false)?;
            let staged = match side {
                Side::Lower => return self.lower.front.take(),
                Side::Upper => self.upper.front.take(),
                Side::Both => {
                    self.lower.front = None;
                    self.upper.front.take()
                }
            };
            if let Some((key, Some(value))) = staged {
                return Some(Ok((key, value)));
            }
        }
    }
}

impl<U: DoubleEndedIterator<Item = (Bytes, Option<Bytes>)>> DoubleEndedIterator for Merge<'_, U> {
    fn next_back(&mut self) -> Option<Self::Item> {
        loop {
            let lower = match self.lower.peek_back() {
                Some(Err(_)) => return self.lower.back.take(),
                Some(Ok((key, _))) => Some(key),
                None => None,
            };
            let side = choose(self.upper.peek_back().map(|(key, _)| key), lower, true)?;
            let staged = match side {
                Side::Lower => return self.lower.back.take(),
                Side::Upper => self.upper.back.take(),
                Side::Both => {
                    self.lower.back = None;
                    self.upper.back.take()
                }
            };
            if let Some((key, Some(value))) = staged {
                return Some(Ok((key, value)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Pairs = Vec<(Bytes, Bytes)>;

    fn drain(mut scan: Scan<'_>, ends: &[bool]) -> Pairs {
        let (mut front, mut back) = (Vec::new(), Vec::new());
        let mut ends = ends.iter().cycle();
        loop {
            let backwards = *ends.next().unwrap();
            let Some(row) = (if backwards { scan.next_back() } else { scan.next() }) else { break };
            if backwards { back.push(row.unwrap()) } else { front.push(row.unwrap()) }
        }
        front.extend(back.into_iter().rev());
        front
    }

    proptest! {
        #[test]
        fn reading_through_staged_rows_equals_reading_after_the_write(
            base in prop::collection::btree_map(0u8..12, any::<u8>(), 0..10),
            staged in prop::collection::btree_map(0u8..12, any::<Option<u8>>(), 0..10),
            bounds in (0u8..14, 0u8..14),
            ends in prop::collection::vec(any::<bool>(), 1..7),
        ) {
            let byte = |byte: u8| Bytes::copy_from_slice(&[byte]);
            let engine = MemEngine::new();
            engine.write(Batch { rows: base.into_iter().map(|(k, v)| (byte(k), Some(byte(v)))).collect() }).unwrap();
            let mut overlay = Staged::new(engine.view());
            for (key, value) in staged {
                match value {
                    Some(value) => overlay.put(byte(key), byte(value)),
                    None => overlay.delete(byte(key)),
                }
            }
            let range = (Bound::Included(byte(bounds.0)), Bound::Excluded(byte(bounds.1)));
            let seen = drain(overlay.scan(range.0.clone(), range.1.clone()), &ends);
            let gets: Vec<_> = (0..12).map(|key| overlay.get(&[key]).unwrap()).collect();
            engine.write(overlay.into_batch()).unwrap();
            let view = engine.view();
            prop_assert_eq!(seen, drain(view.scan(range.0, range.1), &[false]));
            for (key, got) in gets.into_iter().enumerate() {
                prop_assert_eq!(got, view.get(&[key as u8]).unwrap());
            }
        }
    }
}
