//! Key counts per key range, so that counting does not require a scan.
//!
//! A response with a limit still reports how many keys match in total, and each page of a long list reports how many
//! remain. The key space is therefore divided into buckets of a few thousand keys, each with a row that holds its
//! count. A count sums the rows of the buckets that the range covers fully, and visits keys only in those that it
//! covers partly: the keys outside the range if they are few, and otherwise those inside.
//!
//! Invariant: a bucket extends from its first possible key to that of the next bucket. Its row holds the number of its
//! keys in the latest state, never 0, and no key precedes the first bucket. Bucket boundaries depend only on the
//! commands applied, so all members have the same buckets.
//!
//! Visiting a key reads its value, unless the engine stores that separately. So a key with a large value may begin a
//! bucket, with a probability that is proportional to its size; see [`is_boundary`].
//!
//! The count at a past revision is the latest count, corrected by the events since then: each records whether a key was
//! created, deleted or only modified.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use base::codec::put_varint;
use base::planted::{Defect, planted};
use base::{DecodeError, Fault, Prng, Reader, Threshold};
use bytes::Bytes;

use crate::model::outcome::EventKind;
use crate::model::span::Span;
use crate::read::multi_partition::has_changed_since;
use crate::read::scan;
use crate::store::engine::{Batch, Scan, View, bounds_cross};
use crate::store::keys;
use crate::store::omitted_values::omit_values;
use crate::store::rows;
use crate::store::scan_limit::ScanLimit;
use crate::store::staged::Staged;
use crate::store::state::state;

/// An in-memory copy of all bucket rows, for the writer, which looks up a bucket for every new key.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Buckets(Arc<BTreeMap<Bytes, Bytes>>);

impl Buckets {
    /// Loads the buckets, and checks their total against `keys`, the number of keys in the store's state.
    pub(crate) fn load(view: &dyn View, keys: u64) -> Result<Self, Fault> {
        let (from, to) = keys::bucket_bounds(&Span::all());
        let rows = view.scan(from, to).collect::<Result<BTreeMap<_, _>, _>>()?;
        let numbers = rows.iter().map(|(key, row)| read((key.clone(), row.clone())).map(|(_, keys)| keys));
        let counted = numbers.sum::<Result<u64, _>>()?;
        if counted != keys {
            let detail = format!(
                "{keys} keys exist and {counted} are counted: the data is corrupt, or was written by a version before \
                 release 0.1; replace this member"
            );
            return Err(Fault::corrupt("buckets of keys", detail));
        }
        Ok(Self(Arc::new(rows)))
    }

    /// Wraps `view` so that bucket rows are read from this copy, which must equal the view's rows.
    pub(crate) fn over(&self, view: Box<dyn View>) -> Box<dyn View> {
        Box::new(CachedBuckets { view, buckets: self.clone() })
    }

    /// Applies a batch that is about to be written. Earlier views must have been dropped, or the whole map is cloned.
    pub(crate) fn write(&mut self, batch: &Batch) {
        let tag = |row: &(Bytes, Option<Bytes>)| row.0.first().copied();
        let from = batch.rows.partition_point(|row| tag(row) < Some(keys::BUCKET));
        let mut rows = batch.rows[from..].iter().take_while(|row| tag(row) == Some(keys::BUCKET)).peekable();
        if rows.peek().is_none() {
            return;
        }
        let buckets = Arc::make_mut(&mut self.0);
        for (key, row) in rows {
            match row {
                Some(row) => buckets.insert(key.clone(), row.clone()),
                None => buckets.remove(key),
            };
        }
    }
}

/// A view that reads bucket rows from memory; see [`Buckets::over`].
struct CachedBuckets {
    view: Box<dyn View>,
    buckets: Buckets,
}

impl View for CachedBuckets {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.view.get(key)
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        match &from {
            Bound::Included(first) if first.first() == Some(&keys::BUCKET) && !bounds_cross(&from, &to) => {
                let rows = self.buckets.0.range::<Bytes, _>((from, to));
                Box::new(rows.map(|(key, row)| Ok((key.clone(), row.clone()))))
            }
            _ => self.view.scan(from, to),
        }
    }
}

fn encode(keys: u64) -> Bytes {
    assert!(keys > 0, "a bucket without keys is stored");
    let mut out = Vec::with_capacity(2);
    put_varint(&mut out, keys);
    out.into()
}

fn read((row_key, row): (Bytes, Bytes)) -> Result<(Bytes, u64), Fault> {
    let parse = |row| -> Result<u64, DecodeError> {
        let mut reader = Reader::new(row);
        // The bound keeps sums of damaged rows from overflowing.
        let keys = reader.read_if("keys", |keys: &u64| *keys <= u64::from(u32::MAX))?;
        reader.finish("end of bucket")?;
        Ok(keys)
    };
    let malformed = |error: DecodeError| Fault::corrupt(format!("row {row_key:?}"), error.to_string());
    let keys = parse(row).map_err(malformed)?;
    Ok((row_key, keys))
}

/// Divides sorted keys into buckets, for stores that are not written key by key.
#[derive(Debug, Default)]
pub(crate) struct BucketBuilder {
    /// The row of the last bucket.
    row_key: Option<Bytes>,
    keys: u64,
}

impl BucketBuilder {
    /// Adds the next key, with its current row. Returns the row of the previous bucket if a new one starts here.
    pub(crate) fn take(&mut self, key: &[u8], row: &[u8]) -> Option<(Bytes, Bytes)> {
        let full = if self.keys == half_bucket() || is_boundary(key, row) { self.finish() } else { None };
        let start = if full.is_some() { key } else { b"" };
        self.row_key.get_or_insert_with(|| keys::bucket(start).into());
        self.keys += 1;
        full
    }

    /// The row of the last bucket, if there was any key.
    pub(crate) fn finish(&mut self) -> Option<(Bytes, Bytes)> {
        self.row_key.take().map(|row_key| (row_key, encode(std::mem::take(&mut self.keys))))
    }
}

/// As many keys as are left when a bucket is cut in two.
fn half_bucket() -> u64 {
    Threshold::BucketKeys.get() as u64 / 2
}

/// Whether a key with this current row begins a bucket. The hash of the key decides, so that a bucket needs no record
/// of its bytes, and a key that is overwritten with a similar value stays what it is.
pub(crate) fn is_boundary(key: &[u8], row: &[u8]) -> bool {
    /// Rows below this part of a bucket's bytes never do, so that small values cause no work.
    const SHARE_MIN: usize = 512;
    let bucket_bytes = Threshold::BucketBytes.get();
    let hash = || Prng::new(crc32c::crc32c(key).into()).next_u64();
    Threshold::BucketBytes
        .record(row.len() >= bucket_bytes / SHARE_MIN && hash() % (bucket_bytes as u64) < row.len() as u64)
}

/// All buckets: the first possible key of each, and how many keys it has.
pub(crate) fn buckets(view: &dyn View) -> Result<Vec<(Bytes, u64)>, Fault> {
    let (from, to) = keys::bucket_bounds(&Span::all());
    view.scan(from, to).map(|row| read(row?).map(|(row_key, keys)| (keys::bucket_start(&row_key), keys))).collect()
}

/// The row key and count of the bucket that contains `key`.
fn bucket_with(view: &dyn View, key: &[u8]) -> Result<Option<(Bytes, u64)>, Fault> {
    let (from, to) = (keys::bucket(b"").into(), keys::bucket(key).into());
    view.scan(Bound::Included(from), Bound::Included(to)).next_back().transpose()?.map(read).transpose()
}

/// Counts a new key, whose row has already been written.
pub(crate) fn add(staged: &mut Staged, key: &[u8]) -> Result<(), Fault> {
    let (row_key, before) = bucket_with(staged, key)?.unwrap_or_else(|| (keys::bucket(b"").into(), 0));
    let keys = before + 1;
    if !Threshold::BucketKeys.is_exceeded_by(keys as usize) {
        staged.put(row_key, encode(keys));
        return Ok(());
    }
    let first = keys / 2;
    let (from, to) = keys::current_bounds(&Span::From(keys::bucket_start(&row_key)));
    let middle = nth_key(staged, (from, to), first)?;
    staged.put(row_key, encode(first));
    staged.put(keys::bucket(&middle).into(), encode(keys - first));
    Ok(())
}

/// The key of the row that has `before` others between it and the lower bound.
fn nth_key(view: &dyn View, (from, to): (Bound<Bytes>, Bound<Bytes>), before: u64) -> Result<Bytes, Fault> {
    let place = usize::try_from(before).expect("a bucket is short");
    let found = omit_values(true, || view.scan(from, to).nth(place)).transpose()?;
    found.map(|(row_key, _)| keys::user_key(&row_key)).ok_or_else(|| {
        Fault::corrupt("buckets of keys", format!("a bucket counts more than {before} keys, but fewer exist"))
    })
}

/// Makes a key that is already counted the first of a bucket.
pub(crate) fn begin_bucket(staged: &mut Staged, key: &Bytes) -> Result<(), Fault> {
    let (row_key, keys) = bucket_with(staged, key)?.ok_or_else(|| not_counted(key))?;
    if keys::bucket_start(&row_key) == key {
        return Ok(());
    }
    let successor = Bytes::from([&key[..], &[0]].concat());
    let (from, to) = keys::bucket_bounds(&Span::From(successor.clone()));
    let after = match staged.scan(from, to).next().transpose()? {
        Some((next, _)) => Span::Range(successor, keys::bucket_start(&next)),
        None => Span::From(successor),
    };
    let before = Span::Range(keys::bucket_start(&row_key), key.clone());
    let before = keys_before(staged, &before, &after, keys)?.ok_or_else(|| not_counted(key))?;
    match before {
        0 => staged.delete(row_key),
        _ => staged.put(row_key, encode(before)),
    }
    staged.put(keys::bucket(key).into(), encode(keys - before));
    Ok(())
}

/// The number of keys in `before`, which with one more key and `after` makes up a bucket of `keys` keys. `None` if it
/// has more.
///
/// Either side gives the same result, but one may span any number of deleted rows, as when a deleted prefix is filled
/// again. `after` is tried first, because a bucket often begins with its largest value.
fn keys_before(view: &dyn View, before: &Span, after: &Span, keys: u64) -> Result<Option<u64>, Fault> {
    /// Far more than a bucket without deleted rows has.
    const BUCKET_LIMIT: ScanLimit = ScanLimit::Bytes(32 * Threshold::BucketBytes.production());
    let from_before = || Ok(Some(visited(view, before, None)?).filter(|found| *found < keys));
    let from_after = || Ok(keys.checked_sub(1 + visited(view, after, None)?));
    ScanLimit::BRIEF.apply(from_after).or_else(|| BUCKET_LIMIT.apply(from_before)).unwrap_or_else(from_after)
}

/// Joins the bucket that begins at a deleted key, if it still exists, to the previous one if both are small. Otherwise
/// large values that come and go would leave a bucket for each key that stays.
pub(crate) fn end_bucket(staged: &mut Staged, key: &[u8]) -> Result<(), Fault> {
    let (from, to) = (keys::bucket(b"").into(), Bytes::from(keys::bucket(key)));
    let mut rows = staged.scan(Bound::Included(from), Bound::Included(to.clone())).rev().map(|row| read(row?));
    let Some((_, keys)) = rows.next().transpose()?.filter(|(row_key, _)| *row_key == to) else { return Ok(()) };
    let previous = rows.next().transpose()?;
    drop(rows);
    if let Some((row_key, before)) = previous.filter(|(_, before)| before + keys <= half_bucket()) {
        staged.put(row_key, encode(before + keys));
        staged.delete(to);
    }
    Ok(())
}

fn not_counted(key: &[u8]) -> Fault {
    Fault::corrupt("buckets of keys", format!("key {key:?} is not counted in its bucket"))
}

/// Stops counting these keys, which are in ascending order. Returns those that began a bucket with further keys, for
/// [`end_bucket`].
pub(crate) fn remove(staged: &mut Staged, mut removed: &[Bytes]) -> Result<Vec<Bytes>, Fault> {
    let mut starts = Vec::new();
    while let Some(last) = removed.last() {
        let (row_key, keys) = bucket_with(staged, last)?.ok_or_else(|| not_counted(last))?;
        let start = keys::bucket_start(&row_key);
        let (earlier, within) = removed.split_at(removed.partition_point(|key| *key < start));
        if keys > 1 && within[0] == start {
            starts.push(start);
        }
        match keys.checked_sub(within.len() as u64).ok_or_else(|| not_counted(last))? {
            0 => staged.delete(row_key),
            left => staged.put(row_key, encode(left)),
        }
        removed = earlier;
    }
    starts.reverse();
    Ok(starts)
}

/// How many keys of `span` there are in the latest state, or were at the revision `at`. Stores that are read together
/// are counted one by one: each has buckets of its own.
pub(crate) fn count(view: &dyn View, span: &Span, at: Option<i64>) -> Result<u64, Fault> {
    if !view.stores().is_empty() {
        let counts = view.stores().iter().map(|store| match at {
            Some(revision) if has_changed_since(&**store, revision)? => count(&**store, span, at),
            _ => count_latest(&**store, span),
        });
        return counts.sum();
    }
    let now = count_latest(view, span)?;
    let Some(at) = at else { return Ok(now) };
    // Examining more events than there are keys would take longer than visiting the keys.
    let events_max = now.max(Threshold::CountEvents.get() as u64);
    let grown = grown_since(view, span, at, events_max)?;
    Threshold::CountEvents.record(grown.is_none());
    match grown {
        Some(grown) => Ok(now.saturating_add_signed(-grown)),
        None => visited(view, span, Some(at)),
    }
}

fn count_latest(view: &dyn View, span: &Span) -> Result<u64, Fault> {
    let (from, to) = keys::bucket_bounds(span);
    let mut buckets = view.scan(from, to).map(|row| read(row?));
    let Some(first) = buckets.next().transpose()? else { return visited(view, span, None) };
    let (mut last, mut keys) = first.clone();
    let mut whole = 0;
    for bucket in buckets {
        whole += keys;
        (last, keys) = bucket?;
    }
    let head = Span::Range(span.start().clone(), keys::bucket_start(&first.0));
    Ok(count_head(view, &head)? + whole + count_tail(view, &span.starting_at(keys::bucket_start(&last)), keys)?)
}

/// The number of keys in a span that ends with its bucket.
fn count_head(view: &dyn View, head: &Span) -> Result<u64, Fault> {
    let Some((row_key, keys)) = bucket_with(view, head.start())? else { return Ok(0) };
    if head.end() == Bound::Excluded(head.start()) {
        return Ok(0);
    }
    count_part(view, head, &Span::Range(keys::bucket_start(&row_key), head.start().clone()), keys)
}

/// The number of keys in a span that begins with its bucket, which has `keys` keys.
fn count_tail(view: &dyn View, tail: &Span, keys: u64) -> Result<u64, Fault> {
    let end = match tail {
        Span::Key(_) => return visited(view, tail, None),
        Span::Range(_, end) => end,
        Span::From(_) => return Ok(keys),
    };
    let (from, to) = keys::bucket_bounds(&Span::From(end.clone()));
    let rest = match view.scan(from, to).next().transpose()? {
        Some((next, _)) => Span::Range(end.clone(), keys::bucket_start(&next)),
        None => Span::From(end.clone()),
    };
    count_part(view, tail, &rest, keys)
}

/// The number of keys in `part`, which with `rest` makes up a bucket of `keys` keys. Visits `rest` if that is short.
fn count_part(view: &dyn View, part: &Span, rest: &Span, keys: u64) -> Result<u64, Fault> {
    /// A small share of a full bucket.
    const SHORT_REST: ScanLimit = ScanLimit::Bytes(Threshold::BucketBytes.production() / 8);
    match SHORT_REST.apply(|| visited(view, rest, None)) {
        Some(others) => keys.checked_sub(others?).ok_or_else(|| not_counted(part.start())),
        None => visited(view, part, None),
    }
}

/// Visits every key.
fn visited(view: &dyn View, span: &Span, at: Option<i64>) -> Result<u64, Fault> {
    let mut count = 0;
    scan::visit_headers(view, span, at, &mut |_, _| {
        count += 1;
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(count)
}

/// By how many keys `span` has grown since the revision `at`. `None` if that takes more than `events_max` events.
fn grown_since(view: &dyn View, span: &Span, at: i64, events_max: u64) -> Result<Option<i64>, Fault> {
    // Buckets include every write, also those above the store's revision while a transaction is open.
    let last = if planted(Defect::CountStopsAtPrepared) { state(view)?.revision.0 } else { i64::MAX };
    let (from, to) = keys::event_bounds(at + 1, 0, last);
    let (mut grown, mut seen) = (0, 0);
    for found in view.scan(from, to) {
        seen += 1;
        if seen > events_max {
            return Ok(None);
        }
        let event = rows::read_event(&found?.1)?;
        if span.contains(&event.key) {
            grown += match event.kind {
                EventKind::Put if event.replaced == 0 => 1,
                EventKind::Put => 0,
                EventKind::Delete => -1,
            };
        }
    }
    Ok(Some(grown))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// The choice is part of the data format.
    #[test]
    fn the_hash_of_a_key_and_the_size_of_its_row_decide_whether_it_begins_a_bucket() {
        let chosen = |bytes| (0..1_000_000).filter(move |key| is_boundary(format!("k{key}").as_bytes(), &ROW[..bytes]));
        static ROW: [u8; 512 * 1024] = [0; _];
        assert_eq!(chosen(1023).next(), None);
        assert_eq!(chosen(100_000).take(4).collect::<Vec<_>>(), [0, 11, 19, 21]);
        assert!(chosen(ROW.len()).take(100).eq(0..100));
    }

    #[test]
    fn a_bucket_with_an_impossible_count_is_corrupt() {
        let count = |keys| read((Bytes::new(), encode(keys))).map(|(_, keys)| keys);
        assert_eq!(count(5000), Ok(5000));
        assert_matches!(count(u64::MAX), Err(Fault::Corrupt { .. }));
    }
}
