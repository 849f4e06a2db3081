//! Ranges of keys, and sets of them. As in requests, an end of one zero byte means no upper bound.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::requests::joined;

const NO_END: &[u8] = b"\0";

/// The keys from `start` up to, but excluding, `end`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) start: Bytes,
    pub(super) end: Bytes,
}

/// A set of keys. Invariant: its spans are in order, not empty, and do not overlap.
#[derive(Debug, Clone, Default)]
pub(super) struct Spans(Vec<Span>);

impl Span {
    /// An empty `start` means the lowest key.
    pub(super) fn new(start: Bytes, end: Bytes) -> Self {
        Self { start: if start.is_empty() { Bytes::from_static(b"\0") } else { start }, end }
    }

    pub(super) fn of_key(key: &Bytes) -> Self {
        Self { start: key.clone(), end: joined(key, [0]) }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && self.ends_after(key)
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.ends_after(&self.start)
    }

    /// The part below a key. The lowest key would otherwise be mistaken for a missing bound.
    pub(super) fn before(&self, key: &Bytes) -> Self {
        Self { start: self.start.clone(), end: if self.start < *key { key.clone() } else { Bytes::new() } }
    }

    /// The part above a key.
    pub(super) fn after(&self, key: &Bytes) -> Self {
        Self { start: self.start.clone().max(joined(key, [0])), end: self.end.clone() }
    }

    /// The entries of a map whose keys are in the span.
    pub(super) fn select<'a, V>(&self, map: &'a BTreeMap<Bytes, V>) -> impl Iterator<Item = (&'a Bytes, &'a V)> {
        map.range(self.start.clone()..).take_while(move |(key, _)| self.ends_after(key))
    }

    pub(super) fn ends_after(&self, key: &[u8]) -> bool {
        self.end == NO_END || *key < self.end[..]
    }
}

impl Spans {
    pub(super) fn all(&self) -> &[Span] {
        &self.0
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let at = self.0.partition_point(|span| !span.ends_after(key));
        self.0.get(at).is_some_and(|span| span.contains(key))
    }

    pub(super) fn add(&mut self, mut span: Span) {
        if span.is_empty() {
            return;
        }
        let positions = self.overlapping(&span);
        for other in self.0.drain(positions.clone()) {
            if span.end != NO_END && other.ends_after(&span.end) {
                span.end = other.end;
            }
            span.start = span.start.min(other.start);
        }
        self.0.insert(positions.start, span);
    }

    /// The parts of a span that are not in the set, in order.
    pub(super) fn gaps(&self, span: &Span) -> Vec<Span> {
        let mut gaps = Vec::new();
        let mut rest = span.clone();
        for other in &self.0[self.overlapping(span)] {
            gaps.push(rest.before(&other.start));
            rest.start = other.end.clone();
            if other.end == NO_END {
                rest.end = Bytes::new();
            }
        }
        gaps.push(rest);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }

    fn overlapping(&self, span: &Span) -> Range<usize> {
        let first = self.0.partition_point(|other| !other.ends_after(&span.start));
        first..first + self.0[first..].partition_point(|other| span.ends_after(&other.start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_and_its_gaps_have_the_right_keys() {
        let bounds = ["", "\0", "a", "a\0", "b", "c"].map(Bytes::from);
        let starting_at = |start: Bytes| bounds.clone().map(|end| Span::new(start.clone(), end));
        let spans = bounds.clone().map(starting_at).concat();
        for (first, second) in spans.iter().flat_map(|first| spans.iter().map(move |second| (first, second))) {
            let mut set = Spans::default();
            set.add(first.clone());
            set.add(second.clone());
            for span in &spans {
                let gaps = set.gaps(span);
                for key in &bounds {
                    assert_eq!(set.contains(key), first.contains(key) || second.contains(key), "{first:?} {second:?}");
                    let expected = usize::from(span.contains(key) && !set.contains(key));
                    assert_eq!(gaps.iter().filter(|gap| gap.contains(key)).count(), expected, "{span:?} {set:?}");
                }
            }
        }
    }
}
