//! The keys of resident rows, with one [`SortedKeys`] for each kind of row and replicated group.
//!
//! Keys of different groups share only their first byte. In a single set, the hints of a group's keys would therefore
//! be equal, and every comparison would fetch a key from memory.
//!
//! Invariant: the runs ascend, and so do the keys from one run to the next.

use std::ops::Bound;

use super::arena::{Arena, Piece};
use super::buffer::{Run, run_of, runs_between};
use super::sorted_keys::{self, Entry, SortedKeys};

/// A set of keys that are added in ascending order.
#[derive(Debug, Default)]
pub(super) struct SortedRuns {
    runs: Vec<Run>,
    /// Indexed like `runs`.
    keys: Vec<SortedKeys>,
    /// The memory of all runs but the last.
    finished_bytes: usize,
}

impl SortedRuns {
    /// Adds a key after the last one.
    pub(super) fn push(&mut self, arena: &Arena, key: Piece, newest: u32) {
        let run = run_of(arena.get(key));
        if self.runs.last() != Some(&run) {
            assert!(self.runs.last() < Some(&run), "run {run} follows run {:?}", self.runs.last());
            if let Some(finished) = self.keys.last_mut() {
                finished.shrink_to_fit();
                self.finished_bytes += finished.bytes();
            }
            self.runs.push(run);
            self.keys.push(SortedKeys::default());
        }
        let keys = self.keys.last_mut().expect("the key's run exists");
        let at = keys.search(arena, arena.get(key)).expect_err("rows come in order, each once");
        keys.insert(arena, at, key, newest);
    }

    pub(super) fn get(&self, arena: &Arena, key: &[u8]) -> Option<&Entry> {
        self.keys[self.runs.binary_search(&run_of(key)).ok()?].get(arena, key)
    }

    /// The entries between the bounds.
    pub(super) fn range(&self, arena: &Arena, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Range<'_> {
        let wanted = runs_between(from, to);
        let first = self.runs.partition_point(|run| run < wanted.start());
        let count = self.runs[first..].iter().take_while(|run| wanted.contains(run)).count();
        let mut middle = self.keys[first..first + count].iter();
        let front = middle.next().map_or_default(|keys| keys.range(arena, from, to));
        let back = middle.next_back().map_or_default(|keys| keys.range(arena, from, to));
        Range { front, middle, back }
    }

    /// Memory taken, without that of the keys.
    pub(super) fn bytes(&self) -> usize {
        self.finished_bytes + self.keys.last().map_or(0, SortedKeys::bytes)
    }
}

/// Entries in order, from either end.
pub(super) struct Range<'a> {
    front: sorted_keys::Range<'a>,
    /// The runs that are wholly within the bounds, and that neither end has reached.
    middle: std::slice::Iter<'a, SortedKeys>,
    back: sorted_keys::Range<'a>,
}

impl<'a> Iterator for Range<'a> {
    type Item = &'a Entry;

    fn next(&mut self) -> Option<Self::Item> {
        self.front.next().or_else(|| {
            let Some(keys) = self.middle.next() else { return self.back.next() };
            // No run is empty.
            self.front = keys.all();
            self.front.next()
        })
    }
}

impl DoubleEndedIterator for Range<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.back.next_back().or_else(|| {
            let Some(keys) = self.middle.next_back() else { return self.front.next_back() };
            self.back = keys.all();
            self.back.next_back()
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::ops::RangeBounds as _;
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::engine::arena::SpareChunks;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        (b'K'..=b'L', prop::collection::vec(0u8..3, 0..5)).prop_map(|(tag, tail)| [vec![tag], tail].concat())
    }

    fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
        prop_oneof![Just(Bound::Unbounded), key().prop_map(Bound::Included), key().prop_map(Bound::Excluded)]
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn keys_of_several_groups_are_found_as_in_one_set(
            keys in prop::collection::btree_set(key(), 0..60),
            (wanted, bounds) in (key(), (bound(), bound())),
            ends in prop::collection::vec(any::<bool>(), 1..5),
        ) {
            let (mut arena, mut runs) = (Arena::new(&Arc::new(SpareChunks::new(0))), SortedRuns::default());
            for key in &keys {
                let key = arena.push(key);
                runs.push(&arena, key, 0);
            }
            let key_of = |entry: &Entry| arena.get(entry.key).to_vec();
            prop_assert_eq!(runs.get(&arena, &wanted).map(key_of), keys.get(&wanted).cloned());
            let mut expected: VecDeque<_> = keys.iter().filter(|key| bounds.contains(*key)).cloned().collect();
            let (from, to) = (bounds.0.as_ref().map(Vec::as_slice), bounds.1.as_ref().map(Vec::as_slice));
            let mut found = runs.range(&arena, from, to).map(key_of);
            for backwards in ends.iter().cycle().take(expected.len() + ends.len()) {
                if *backwards {
                    prop_assert_eq!(found.next_back(), expected.pop_back());
                } else {
                    prop_assert_eq!(found.next(), expected.pop_front());
                }
            }
        }
    }
}
