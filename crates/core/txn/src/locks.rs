//! An index of footprints by key: of open transactions, or of requests that wait.
//!
//! Invariant: a conflict check examines only the holders of the request's keys and the ranges that are held. Among many
//! waiters for one key, only those at the head of the queue are examined.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds as _};

use base::planted::{Defect, planted};
use bytes::Bytes;

use crate::footprint::{Footprint, Span};

/// The holders of a single key.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct KeyHolders<K> {
    shared: Holders<K>,
    exclusive: Holders<K>,
}

/// An ordered set. Most keys have one holder, which needs no allocation.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Holders<K> {
    /// `None` only if there are no others.
    first: Option<K>,
    others: BTreeSet<K>,
}

impl<K: Copy + Ord> Holders<K> {
    const NONE: Self = Self { first: None, others: BTreeSet::new() };

    fn insert(&mut self, holder: K) {
        let first = self.first.get_or_insert(holder);
        if *first != holder {
            self.others.insert(holder.max(*first));
            *first = holder.min(*first);
        }
    }

    fn remove(&mut self, holder: K) {
        if self.first == Some(holder) {
            self.first = self.others.pop_first();
        } else {
            self.others.remove(&holder);
        }
    }

    /// The holders up to a bound, in ascending order.
    fn up_to(&self, bound: Bound<K>) -> impl DoubleEndedIterator<Item = &K> {
        let range = (Bound::Unbounded, bound);
        self.first.iter().filter(move |first| range.contains(*first)).chain(self.others.range::<K, _>(range))
    }
}

/// The keys of each `K`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Locks<K> {
    holders: BTreeMap<K, Footprint>,
    keys: BTreeMap<Bytes, KeyHolders<K>>,
    /// The ranges of the holders that have any. Their single keys are in `keys`.
    ranges: BTreeMap<K, Footprint>,
}

impl<K: Copy + Ord> Default for Locks<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Copy + Ord> Locks<K> {
    pub(crate) const fn new() -> Self {
        Self { holders: BTreeMap::new(), keys: BTreeMap::new(), ranges: BTreeMap::new() }
    }

    /// Assigns the keys to `holder`, replacing any that it had.
    pub fn hold(&mut self, holder: K, mut footprint: Footprint) {
        self.release(holder);
        if planted(Defect::RangeLocksFirstKey) {
            crate::planted::shrink_read_ranges(&mut footprint);
        }
        self.ranges.extend(footprint.ranges().map(|ranges| (holder, ranges)));
        for (span, is_exclusive) in footprint.spans() {
            let Span::Key(key) = span else { continue };
            let nobody = || KeyHolders { shared: Holders::NONE, exclusive: Holders::NONE };
            let line = self.keys.entry(key.clone()).or_insert_with(nobody);
            let holders = if is_exclusive { &mut line.exclusive } else { &mut line.shared };
            holders.insert(holder);
        }
        self.holders.insert(holder, footprint);
    }

    /// Releases the keys of `holder`, and returns them.
    pub fn release(&mut self, holder: K) -> Footprint {
        let Some(footprint) = self.holders.remove(&holder) else { return Footprint::default() };
        self.ranges.remove(&holder);
        for (span, _) in footprint.spans() {
            if let Span::Key(key) = span
                && let Some(line) = self.keys.get_mut(key)
            {
                line.shared.remove(holder);
                line.exclusive.remove(holder);
                if line.shared.first.is_none() && line.exclusive.first.is_none() {
                    self.keys.remove(key);
                }
            }
        }
        footprint
    }

    /// The number of holders.
    pub(crate) fn len(&self) -> usize {
        self.holders.len()
    }

    /// What `holder` holds.
    pub fn held_by(&self, holder: K) -> Option<&Footprint> {
        self.holders.get(&holder)
    }

    /// The holders up to a bound that conflict with this request. May contain duplicates.
    pub fn conflicts<'a>(&'a self, footprint: &'a Footprint, up_to: Bound<K>) -> impl Iterator<Item = K> + 'a {
        let range: (Bound<K>, Bound<K>) = (Bound::Unbounded, up_to);
        let writers = footprint.spans().flat_map(|(span, _)| self.lines(span));
        let writers = writers.flat_map(move |line| line.exclusive.up_to(up_to));
        let readers = footprint.exclusive.iter().flat_map(|span| self.lines(span));
        let readers = readers.flat_map(move |line| line.shared.up_to(up_to));
        let ranges = self.ranges.range::<K, _>(range).filter(|(_, ranges)| ranges.conflicts(footprint));
        writers.chain(readers).chain(ranges.map(|(holder, _)| holder)).copied()
    }

    /// The highest of the [conflicting](Self::conflicts) holders below `below`, without visiting the others.
    pub fn last_conflict(&self, footprint: &Footprint, below: K) -> Option<K> {
        let writers = footprint.spans().flat_map(|(span, _)| self.lines(span)).map(|line| &line.exclusive);
        let readers = footprint.exclusive.iter().flat_map(|span| self.lines(span)).map(|line| &line.shared);
        let of_keys =
            writers.chain(readers).filter_map(|holders| holders.up_to(Bound::Excluded(below)).next_back()).max();
        let mut later = self.ranges.range(..below).rev().take_while(|(holder, _)| Some(*holder) > of_keys);
        later.find(|(_, ranges)| ranges.conflicts(footprint)).map(|(holder, _)| holder).or(of_keys).copied()
    }

    /// The waiters that may be admitted after these keys are released. All other waiters for them are still behind
    /// another waiter.
    pub(crate) fn next(&self, gone: &Footprint) -> Vec<K> {
        let mut next = Vec::new();
        for (span, was_exclusive) in gone.spans() {
            for line in self.lines(span) {
                let writer = line.exclusive.first.as_ref();
                let mut readers = line.shared.up_to(writer.copied().map_or(Bound::Unbounded, Bound::Excluded));
                if was_exclusive {
                    next.extend(readers.chain(writer));
                } else if readers.next().is_none() {
                    next.extend(writer);
                }
            }
        }
        next.extend(self.ranges.iter().filter(|(_, ranges)| ranges.conflicts(gone)).map(|(holder, _)| holder));
        next
    }

    /// The holders of each single key in a span.
    fn lines(&self, span: &Span) -> impl Iterator<Item = &KeyHolders<K>> {
        let bounds = (Bound::Included(span.start()), span.end());
        let keys = (!span.is_empty()).then(|| self.keys.range::<Bytes, _>(bounds));
        keys.into_iter().flatten().map(|(_, line)| line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads(spans: &[Span]) -> Footprint {
        Footprint::reading(spans.to_vec())
    }

    fn writes(spans: &[Span]) -> Footprint {
        Footprint::writing(spans.to_vec())
    }

    #[test]
    fn a_request_conflicts_with_the_holders_of_its_keys() {
        let key = |key: &'static str| Span::Key(key.into());
        let range = |from: &'static str, to: &'static str| Span::Range(from.into(), Some(to.into()));
        let mut locks = Locks::new();
        locks.hold(1, writes(&[key("b"), key("c")]));
        locks.hold(2, reads(&[range("d", "f")]));
        locks.hold(3, reads(&[key("b")]));
        let met = |locks: &Locks<u8>, footprint: &Footprint| {
            let met: BTreeSet<u8> = locks.conflicts(footprint, Bound::Unbounded).collect();
            met.into_iter().collect::<Vec<_>>()
        };
        assert_eq!(met(&locks, &reads(&[key("b")])), [1]);
        assert_eq!(met(&locks, &writes(&[key("b")])), [1, 3]);
        assert_eq!(met(&locks, &writes(&[key("e")])), [2], "a key that may not exist");
        assert_eq!(met(&locks, &reads(&[range("a", "z")])), [1]);
        assert_eq!(met(&locks, &writes(&[range("a", "z")])), [1, 2, 3]);
        assert_eq!(met(&locks, &writes(&[range("z", "a")])), [0; 0], "an empty range");
        locks.hold(1, writes(&[key("c")]));
        assert_eq!(met(&locks, &reads(&[key("b"), key("c")])), [1]);
        for holder in 1..=3 {
            locks.release(holder);
        }
        assert_eq!(locks, Locks::new());
    }

    #[test]
    fn only_the_head_of_a_queue_is_next() {
        let key = |key: &'static str| Span::Key(key.into());
        let mut line = Locks::new();
        for (position, footprint) in [
            (1, reads(&[key("a")])),
            (2, reads(&[key("a")])),
            (3, writes(&[key("a"), key("b")])),
            (4, reads(&[key("a")])),
            (5, writes(&[key("b")])),
            (6, writes(&[Span::Range("b".into(), None)])),
        ] {
            line.hold(position, footprint);
        }
        assert_eq!(line.next(&writes(&[key("a")])), [1, 2, 3]);
        assert_eq!(line.next(&reads(&[key("a")])), [0; 0], "a reader blocks no other reader");
        assert_eq!(line.next(&reads(&[key("b")])), [3, 6]);
        assert_eq!(line.next(&writes(&[key("c")])), [6]);
    }
}
