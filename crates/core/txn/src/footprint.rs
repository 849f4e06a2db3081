//! The keys that a request may read and write, all of which are known before it starts.
//!
//! Invariant: a range covers every key between its ends, including keys that do not exist. This prevents phantoms.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

/// Up to this many spans are compared with each of another list, which is faster than sorting both.
const UNSORTED_MAX: usize = 8;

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
        let apart = self.ends_before(other.start()) || other.ends_before(self.start());
        !apart && !self.is_empty() && !other.is_empty()
    }

    /// Whether all its keys are below this one.
    pub(crate) fn ends_before(&self, key: &Bytes) -> bool {
        match self.end() {
            Bound::Included(last) => last < key,
            Bound::Excluded(end) => end <= key,
            Bound::Unbounded => false,
        }
    }
}

/// What a request may read and write in one partition, whichever way its compares go. Every version of a record has
/// it, and so does every index, so its clones share their spans.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Footprint {
    /// What is compared or read: others may read it too.
    pub shared: Arc<[Span]>,
    /// What may be written or deleted.
    pub exclusive: Arc<[Span]>,
}

/// The spans of a footprint while they are collected.
pub(crate) type Spans = SmallVec<Span, 4>;

impl Footprint {
    /// The footprint with these spans.
    pub fn new(shared: impl IntoIterator<Item = Span>, exclusive: impl IntoIterator<Item = Span>) -> Self {
        Self {
            shared: share(&shared.into_iter().collect::<Spans>()),
            exclusive: share(&exclusive.into_iter().collect::<Spans>()),
        }
    }

    /// That of a request that only reads.
    pub fn reading(spans: impl IntoIterator<Item = Span>) -> Self {
        Self::new(spans, [])
    }

    /// That of a request that only writes.
    pub fn writing(spans: impl IntoIterator<Item = Span>) -> Self {
        Self::new([], spans)
    }

    /// Whether one of the two may write what the other one uses.
    #[must_use]
    pub fn conflicts(&self, other: &Self) -> bool {
        self.any_pair(other, Span::overlaps)
    }

    /// The size of its keys, and `span_bytes` for each span.
    #[must_use]
    pub fn bytes(&self, span_bytes: usize) -> usize {
        let key_bytes = |span: &Span| match span {
            Span::Key(start) | Span::Range(start, None) => start.len(),
            Span::Range(start, Some(end)) => start.len() + end.len(),
        };
        self.spans().map(|(span, _)| span_bytes + key_bytes(span)).sum()
    }

    /// A key over which the two conflict. Of two ranges, it is the first that both cover.
    pub(crate) fn conflicting_key(&self, other: &Self) -> Option<Bytes> {
        let mut key = None;
        self.any_pair(other, |one, other| {
            key = one.overlaps(other).then(|| one.start().max(other.start()).clone());
            key.is_some()
        });
        key
    }

    fn any_pair(&self, other: &Self, mut overlaps: impl FnMut(&Span, &Span) -> bool) -> bool {
        let pairs =
            [(&self.exclusive, &other.exclusive), (&self.exclusive, &other.shared), (&self.shared, &other.exclusive)];
        pairs.into_iter().any(|(one, other)| any_overlap(one, other, &mut overlaps))
    }

    /// Its ranges without the single keys, if it has any.
    pub(crate) fn ranges(&self) -> Option<Self> {
        let is_range = |span: &&Span| matches!(span, Span::Range(..));
        let has_ranges = self.spans().any(|(span, _)| is_range(&span));
        has_ranges.then(|| {
            Self::new(self.shared.iter().filter(is_range).cloned(), self.exclusive.iter().filter(is_range).cloned())
        })
    }

    /// All spans, and whether they are exclusive.
    pub(crate) fn spans(&self) -> impl Iterator<Item = (&Span, bool)> {
        let shared = self.shared.iter().map(|span| (span, false));
        shared.chain(self.exclusive.iter().map(|span| (span, true)))
    }
}

/// An empty list needs no allocation.
fn share(spans: &[Span]) -> Arc<[Span]> {
    if spans.is_empty() { Arc::default() } else { spans.into() }
}

/// Applies `overlaps` to a linear number of pairs, until it holds. They include an overlapping pair if there is one.
fn any_overlap(one: &[Span], other: &[Span], mut overlaps: impl FnMut(&Span, &Span) -> bool) -> bool {
    if one.len().min(other.len()) <= UNSORTED_MAX {
        return one.iter().any(|span| other.iter().any(|other| overlaps(span, other)));
    }
    let [mut one, mut other] = [one, other].map(|spans| {
        let mut spans: Vec<_> = spans.iter().filter(|span| !span.is_empty()).collect();
        spans.sort_unstable_by_key(|span| span.start());
        spans.into_iter().peekable()
    });
    while let (Some(left), Some(right)) = (one.peek(), other.peek()) {
        if overlaps(left, right) {
            return true;
        }
        // The span that starts first ends before all that remain in the other list.
        let earlier = if left.start() < right.start() { &mut one } else { &mut other };
        earlier.next();
    }
    false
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
    fn long_lists_are_compared_in_a_linear_number_of_steps() {
        let mut prng = base::Prng::new(1);
        let mut span = |_| {
            let (start, key) = (prng.below(4000) + 2, |number: u64| Bytes::from(number.to_be_bytes().to_vec()));
            match prng.below(200) {
                0 => Span::Range(key(start), None),
                1..50 => Span::Range(key(start), Some(key(start - 2 + prng.below(12)))),
                _ => Span::Key(key(start)),
            }
        };
        let mut overlapping = 0;
        for _ in 0..500 {
            let (one, other, mut steps) =
                (Vec::from_iter((0..30).map(&mut span)), Vec::from_iter((0..30).map(&mut span)), 0);
            let found = any_overlap(&one, &other, |one, other| {
                steps += 1;
                one.overlaps(other)
            });
            assert_eq!(found, one.iter().any(|span| other.iter().any(|it| span.overlaps(it))), "{one:?} {other:?}");
            assert!(steps < 60, "{steps} steps");
            overlapping += u32::from(found);
        }
        assert!((100..400).contains(&overlapping), "{overlapping} lists overlap");
    }

    #[test]
    fn readers_are_compatible_and_writers_conflict() {
        let reader = Footprint::reading([range("a", "c")]);
        let writer = Footprint::writing([key("b")]);
        let other = Footprint::new([key("c")], [key("d")]);
        assert!(!reader.conflicts(&reader));
        assert!(reader.conflicts(&writer) && writer.conflicts(&reader) && writer.conflicts(&writer));
        assert!(!other.conflicts(&writer) && !reader.conflicts(&other));
        assert_eq!(reader.conflicting_key(&writer), Some("b".into()));
        assert_eq!(reader.conflicting_key(&other), None);
    }
}
