//! The keys that a request may read and write, all of which are known before it starts.
//!
//! Invariant: a range covers every key between its ends, including keys that do not exist. This prevents phantoms.

use std::ops::Bound;

use bytes::Bytes;

/// A set of keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Span {
    /// This key.
    Key(Bytes),
    /// Keys from the first (included) to the second (excluded), or to the last there is.
    Range(Bytes, Option<Bytes>),
}

impl Span {
    pub(crate) fn start(&self) -> &Bytes {
        match self {
            Self::Key(start) | Self::Range(start, _) => start,
        }
    }

    pub(crate) fn end(&self) -> Bound<&Bytes> {
        match self {
            Self::Key(only) => Bound::Included(only),
            Self::Range(_, Some(end)) => Bound::Excluded(end),
            Self::Range(_, None) => Bound::Unbounded,
        }
    }

    /// Whether its ends cross, so that no key can be in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Range(start, Some(end)) if end <= start)
    }

    /// Whether some key can be in both.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        let ends_before = |span: &Self, start: &Bytes| match span.end() {
            Bound::Included(last) => last < start,
            Bound::Excluded(end) => end <= start,
            Bound::Unbounded => false,
        };
        let apart = ends_before(self, other.start()) || ends_before(other, self.start());
        !apart && !self.is_empty() && !other.is_empty()
    }
}

/// What a request may read and write in one partition, whichever way its compares go.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Footprint {
    /// What is compared or read: others may read it too.
    pub shared: Vec<Span>,
    /// What may be written or deleted.
    pub exclusive: Vec<Span>,
}

impl Footprint {
    /// Whether one of the two may write what the other one uses.
    #[must_use]
    pub fn conflicts(&self, other: &Self) -> bool {
        let writes = |one: &Self, other: &Self| {
            let used = || other.exclusive.iter().chain(&other.shared);
            one.exclusive.iter().any(|span| used().any(|other| span.overlaps(other)))
        };
        writes(self, other) || writes(other, self)
    }

    /// All spans, and whether they are exclusive.
    pub(crate) fn spans(&self) -> impl Iterator<Item = (&Span, bool)> {
        let shared = self.shared.iter().map(|span| (span, false));
        shared.chain(self.exclusive.iter().map(|span| (span, true)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(key: &'static str) -> Span {
        Span::Key(key.into())
    }

    fn range(from: &'static str, to: &'static str) -> Span {
        Span::Range(from.into(), (!to.is_empty()).then(|| to.into()))
    }

    #[test]
    fn spans_overlap_where_a_key_fits_into_both() {
        for (one, other, overlap) in [
            (key("b"), key("b"), true),
            (key("b"), key("b\0"), false),
            (key("b"), range("a", "b"), false),
            (key("b"), range("b", "c"), true),
            (range("a", "c"), range("b", "d"), true),
            (range("a", "b"), range("b", "c"), false),
            (range("a", ""), key("z"), true),
            (range("b", ""), key("a"), false),
            (range("c", "a"), range("a", "d"), false),
        ] {
            assert_eq!(one.overlaps(&other), overlap, "{one:?} {other:?}");
            assert_eq!(other.overlaps(&one), overlap, "{other:?} {one:?}");
        }
    }

    #[test]
    fn readers_are_compatible_and_writers_conflict() {
        let reader = Footprint { shared: vec![range("a", "c")], exclusive: vec![] };
        let writer = Footprint { shared: vec![], exclusive: vec![key("b")] };
        let other = Footprint { shared: vec![key("c")], exclusive: vec![key("d")] };
        assert!(!reader.conflicts(&reader));
        assert!(reader.conflicts(&writer) && writer.conflicts(&reader) && writer.conflicts(&writer));
        assert!(!other.conflicts(&writer) && !reader.conflicts(&other));
    }
}
