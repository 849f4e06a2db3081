//! A bounded set of key ranges that covers all subscriptions of a member.
//!
//! Invariant: a filter contains every key that was inserted. It may contain others, whose changes the hubs ignore.

use base::codec::{put_bytes, put_varint};
use base::{Code, DecodeError, Reader};
use bytes::Bytes;
use mvcc::{Span, end_of_prefix};

/// The maximum number of ranges in a filter.
const RANGES_MAX: usize = 64;
/// The maximum length of the start or the end of a range.
const BOUND_BYTES_MAX: usize = 128;

/// The end of a range, which it does not include.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum End {
    Before(Bytes),
    Unbounded,
}

impl End {
    /// Reads etcd's `range_end`, in which a single zero byte means that there is no end.
    fn new(end: Bytes) -> Self {
        if *end == [0] { Self::Unbounded } else { Self::Before(end) }
    }

    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => **end > *key,
            Self::Unbounded => true,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Range {
    start: Bytes,
    end: End,
}

impl Range {
    fn of(span: &Span) -> Self {
        let end = match span {
            Span::Key(key) => End::new([&key[..], &[0]].concat().into()),
            Span::Range(_, end) => End::new(end.clone()),
            Span::From(_) => End::Unbounded,
        };
        Self { start: span.start().clone(), end }
    }

    /// The smallest range that covers this one with bounds of at most `bytes_max`. It copies the bounds, which may be
    /// slices of a large request.
    fn widened(&self, bytes_max: usize) -> Self {
        let cut = |key: &Bytes| Bytes::copy_from_slice(&key[..key.len().min(bytes_max)]);
        let end = match &self.end {
            End::Before(end) if end.len() > bytes_max => End::new(end_of_prefix(&end[..bytes_max])),
            End::Before(end) => End::Before(cut(end)),
            End::Unbounded => End::Unbounded,
        };
        Self { start: cut(&self.start), end }
    }
}

/// Disjoint ranges in ascending order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Filter {
    ranges: Vec<Range>,
    /// Longer keys are widened to prefixes of this length.
    bound_bytes: usize,
}

impl Default for Filter {
    fn default() -> Self {
        Self { ranges: Vec::new(), bound_bytes: BOUND_BYTES_MAX }
    }
}

impl Filter {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.last_from(key).is_some_and(|range| range.end.is_after(key))
    }

    /// Its keys, as a footprint names them.
    pub(super) fn spans(&self) -> Vec<txn::Span> {
        let span = |Range { start, end }: &Range| match end {
            End::Before(end) => txn::Span::Range(start.clone(), Some(end.clone())),
            End::Unbounded => txn::Span::Range(start.clone(), None),
        };
        self.ranges.iter().map(span).collect()
    }

    /// Whether this filter contains every key of another.
    pub(super) fn covers(&self, other: &Self) -> bool {
        other.ranges.iter().all(|range| self.covers_range(range))
    }

    /// Adds the keys of a span. Returns whether the filter has grown.
    pub(super) fn insert(&mut self, span: &Span) -> bool {
        let range = Range::of(span);
        if !range.end.is_after(&range.start) || self.covers_range(&range) {
            return false;
        }
        self.join(range.widened(self.bound_bytes));
        if self.ranges.len() > RANGES_MAX {
            self.coarsen();
        }
        true
    }

    fn covers_range(&self, range: &Range) -> bool {
        self.last_from(&range.start).is_some_and(|known| known.end >= range.end)
    }

    /// The last range that starts at or before a key.
    fn last_from(&self, key: &[u8]) -> Option<&Range> {
        self.ranges[..self.ranges.partition_point(|range| *range.start <= *key)].last()
    }

    /// Inserts a range, and merges it with those that it overlaps.
    fn join(&mut self, mut range: Range) {
        let first = self.ranges.partition_point(|known| !known.end.is_after(&range.start));
        let last = self.ranges.partition_point(|known| range.end.is_after(&known.start));
        for known in self.ranges.drain(first..last) {
            range = Range { start: range.start.min(known.start), end: range.end.max(known.end) };
        }
        self.ranges.insert(first, range);
    }

    /// Shortens all bounds until the filter is half full. Later keys are shortened too, so a steady stream of new keys
    /// soon stops changing the filter. Every change costs the responses that are in flight.
    fn coarsen(&mut self) {
        while self.ranges.len() > RANGES_MAX / 2 {
            // At length 0 there is only one range.
            self.bound_bytes -= 1;
            for range in std::mem::take(&mut self.ranges) {
                self.join(range.widened(self.bound_bytes));
            }
        }
    }
}

impl Code for Filter {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.ranges.len() as u64);
        for Range { start, end } in &self.ranges {
            put_bytes(out, start);
            match end {
                End::Before(end) => put_bytes(out, end),
                End::Unbounded => put_bytes(out, &[0]),
            }
        }
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let count = reader.varint("number of ranges")?;
        if count > RANGES_MAX as u64 {
            return Err(reader.error("number of ranges"));
        }
        let mut ranges: Vec<Range> = Vec::new();
        for _ in 0..count {
            let (start, end) = (reader.bytes("start of a range")?, End::new(reader.bytes("end of a range")?));
            if !end.is_after(&start) || ranges.last().is_some_and(|previous| previous.end.is_after(&start)) {
                return Err(reader.error("order of ranges"));
            }
            ranges.push(Range { start, end });
        }
        Ok(Self { ranges, ..Self::default() })
    }
}

#[cfg(test)]
mod tests {
    use base::Prng;

    use super::*;

    #[test]
    fn a_filter_stays_bounded_and_keeps_every_key() {
        for seed in 0..20 {
            let mut prng = Prng::new(seed);
            let mut key = move || -> Bytes {
                let length = if prng.below(10) == 0 { 200 } else { 3 + prng.below(4) };
                (0..length).map(|_| [0, 1, b'a', b'b', 0xff][prng.below(5) as usize]).collect()
            };
            let (mut filter, mut keys) = (Filter::default(), Vec::new());
            for number in 0..300 {
                let start = key();
                let inside = Bytes::from([&start[..], b"a"].concat());
                let span = match number % 3 {
                    0 => Span::Range(start.clone(), [&start[..], b"b"].concat().into()),
                    _ => Span::Key(start.clone()),
                };
                keys.extend([start, inside].into_iter().filter(|key| span.contains(key)));
                let before = filter.clone();
                assert_eq!(filter.insert(&span), !before.covers(&filter), "seed {seed}: {span:?}");
                assert!(filter.covers(&before) && filter.ranges.len() <= RANGES_MAX, "seed {seed}: {filter:?}");
            }
            assert!(keys.iter().all(|key| filter.contains(key)), "seed {seed}: {filter:?}");
            let mut encoded = Vec::new();
            filter.put(&mut encoded);
            assert_eq!(Filter::read(&mut Reader::new(encoded.into()), "filter").unwrap().ranges, filter.ranges);
        }
    }

    #[test]
    fn many_similar_keys_become_their_prefix() {
        let mut filter = Filter::default();
        let grown = (0..10_000).filter(|number| filter.insert(&Span::Key(format!("lock/{number:04}").into()))).count();
        assert!(grown < 200, "the filter has grown {grown} times");
        assert!(filter.contains(b"lock/9999") && !filter.contains(b"other"));
    }
}
