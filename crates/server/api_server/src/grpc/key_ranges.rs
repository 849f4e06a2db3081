//! The keys of a range that one user may read, as members report them and edges store them. Pure.
//!
//! Invariant: the ranges are sorted, and neither empty, overlapping nor adjacent. So permissions that cover a span only
//! together, as [`mvcc::Auth::may`] allows, are a single range here.

use api::sinew::v1::ReadableRange;
use bytes::Bytes;
use mvcc::Span;

/// The smallest key; as the end of a range on the wire, no end.
const ZERO: Bytes = Bytes::from_static(&[0]);

/// A set of keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyRanges(Vec<Interval>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Interval {
    start: Bytes,
    end: End,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Unbounded,
}

impl KeyRanges {
    /// The keys of `within` that any of `spans` has.
    pub fn new(spans: impl IntoIterator<Item = Span>, within: &Span) -> Self {
        let within = Interval::of(within);
        let clipped = spans.into_iter().map(|span| Interval::of(&span).clipped_to(&within));
        let mut intervals: Vec<_> = clipped.filter(|interval| !interval.is_empty()).collect();
        intervals.sort();
        let mut merged: Vec<Interval> = Vec::new();
        for interval in intervals {
            match merged.last_mut() {
                Some(last) if End::Before(interval.start.clone()) <= last.end => {
                    last.end = interval.end.max(last.end.clone());
                }
                _ => merged.push(interval),
            }
        }
        Self(merged)
    }

    /// The keys of `within` that any of `ranges` has. The result shares no memory with the message.
    pub fn from_wire(ranges: &[ReadableRange], within: &Span) -> Self {
        let span = |range: &ReadableRange| {
            Span::new(&Bytes::copy_from_slice(&range.key), &Bytes::copy_from_slice(&range.range_end))
        };
        Self::new(ranges.iter().map(span), within)
    }

    /// The ranges in ascending order.
    pub fn to_wire(&self) -> Vec<ReadableRange> {
        let range = |Interval { start, end }: &Interval| {
            let range_end = match end {
                End::Before(end) => end.clone(),
                End::Unbounded => ZERO,
            };
            ReadableRange { key: start.clone(), range_end }
        };
        self.0.iter().map(range).collect()
    }

    /// The keys of the set that `span` has.
    #[must_use]
    pub fn within(&self, span: &Span) -> Self {
        let span = Interval::of(span);
        let clipped = self.0.iter().map(|interval| interval.clone().clipped_to(&span));
        Self(clipped.filter(|interval| !interval.is_empty()).collect())
    }

    /// Whether the set has no key.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set has every key of `span`.
    pub fn covers(&self, span: &Span) -> bool {
        let wanted = Interval::of(span);
        let begun = self.0.partition_point(|interval| interval.start <= wanted.start);
        wanted.is_empty() || self.0[..begun].last().is_some_and(|interval| wanted.end <= interval.end)
    }
}

impl Interval {
    fn of(span: &Span) -> Self {
        // As in a watch, an empty key means the smallest key.
        let start = span.start().clone().max(ZERO);
        let end = match span {
            Span::Key(_) => End::Before([&start[..], &[0]].concat().into()),
            Span::Range(_, end) => End::Before(end.clone()),
            Span::From(_) => End::Unbounded,
        };
        Self { start, end }
    }

    fn clipped_to(self, other: &Self) -> Self {
        Self { start: self.start.max(other.start.clone()), end: self.end.min(other.end.clone()) }
    }

    fn is_empty(&self) -> bool {
        matches!(&self.end, End::Before(end) if *end <= self.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every key that distinguishes the spans of [`spans`].
    const KEYS: [&str; 8] = ["\0", "\0\0", "a", "a\0", "a\0\0", "b", "b\0", "c"];

    fn spans() -> Vec<Span> {
        let ends = ["", "\0", "a", "a\0", "b", "c"];
        let starting = |key: &'static str| ends.map(|end| Span::new(&key.into(), &end.into()));
        ["\0", "a", "a\0", "b"].into_iter().flat_map(starting).collect()
    }

    fn check(held: [&Span; 2], within: &Span, wanted: &[Span]) {
        let ranges = KeyRanges::new(held.map(Span::clone), within);
        assert_eq!(KeyRanges::from_wire(&ranges.to_wire(), &Span::all()), ranges);
        assert_eq!(KeyRanges::new(held.map(Span::clone), &Span::all()).within(within), ranges);
        let is_held = |key: &[u8]| within.contains(key) && held.iter().any(|span| span.contains(key));
        assert_eq!(ranges.is_empty(), !KEYS.map(str::as_bytes).into_iter().any(is_held), "{held:?} in {within:?}");
        for span in wanted {
            let expected = KEYS.map(str::as_bytes).into_iter().filter(|key| span.contains(key)).all(is_held);
            assert_eq!(ranges.covers(span), expected, "{span:?} by {held:?} in {within:?}");
        }
    }

    #[test]
    fn a_span_is_covered_exactly_if_each_of_its_keys_is_held() {
        let spans = spans();
        for first in &spans {
            for second in &spans {
                for within in &spans {
                    check([first, second], within, &spans);
                }
            }
        }
    }

    #[test]
    fn an_empty_key_means_the_smallest_key() {
        let from = |key: &'static str| KeyRanges::new([Span::From(key.into())], &Span::all());
        for span in [Span::all(), Span::Key(Bytes::new())] {
            assert!(from("\0").covers(&span), "{span:?}");
            assert!(!from("a").covers(&span), "{span:?}");
        }
    }
}
