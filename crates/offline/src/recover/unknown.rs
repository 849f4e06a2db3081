//! The rows of one store that damage has made unknown, and a view that refuses to guess them.
//!
//! Invariant: no unknown row has changed since its range's index, because a replay stops before it reads one, and every
//! row that it writes becomes known. So any replica that is between that index and the store's own has the same rows.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::{Fault, Index};
use bytes::Bytes;
use mvcc::{Batch, Engine, Scan, Space, View};
use storage::engine::LostRows;

/// Row keys of one kind, of which only some are known.
#[derive(Clone, Debug)]
struct Gap {
    range: Range<Bytes>,
    known: BTreeSet<Bytes>,
    unchanged_since: Option<Index>,
}

impl Gap {
    fn hides(&self, key: &[u8]) -> bool {
        *self.range.start <= *key && *key < *self.range.end && !self.known.contains(key)
    }

    /// Whether the range is that of a single key, which is known.
    fn is_closed(&self) -> bool {
        let Range { start, end } = &self.range;
        end.strip_suffix(b"\0") == Some(start) && self.known.contains(start)
    }

    fn is_derived(&self) -> bool {
        [mvcc::ATTACHMENT_ROWS, mvcc::BUCKET_ROWS].contains(&self.range.start[0])
    }
}

/// The unknown rows of a store, as gaps that are in order and do not overlap. History is not among them, because a
/// recovery drops it.
#[derive(Clone, Debug, Default)]
pub(super) struct Unknown(Vec<Gap>);

impl Unknown {
    /// Those of one group. `None` if it has lost nothing, not even history.
    pub(super) fn of(space: Space, lost: &[LostRows]) -> Option<Self> {
        let mut gaps: Vec<Gap> = lost.iter().flat_map(|lost| gaps_of(space, lost)).collect();
        if gaps.is_empty() {
            return None;
        }
        gaps.retain(|gap| ![mvcc::HISTORY_ROWS, mvcc::EVENT_ROWS].contains(&gap.range.start[0]));
        gaps.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        let mut joined: Vec<Gap> = Vec::new();
        for gap in gaps {
            match joined.last_mut().filter(|last| gap.range.start < last.range.end) {
                Some(last) => {
                    let known = last.known.union(&gap.known).filter(|key| !last.hides(key) && !gap.hides(key));
                    last.known = known.cloned().collect();
                    last.unchanged_since = last.unchanged_since.zip(gap.unchanged_since).map(|(a, b)| a.max(b));
                    last.range.end = gap.range.end.max(last.range.end.clone());
                }
                None => joined.push(gap),
            }
        }
        joined.retain(|gap| !gap.is_closed());
        Some(Self(joined))
    }

    /// The number of gaps in rows that cannot be computed from others.
    pub(super) fn count(&self) -> usize {
        self.0.iter().filter(|gap| !gap.is_derived()).count()
    }

    pub(super) fn hides(&self, key: &[u8]) -> bool {
        self.0.iter().any(|gap| gap.hides(key))
    }

    /// What is unknown, for an operator.
    pub(super) fn describe(&self) -> Vec<String> {
        let mut found: Vec<String> = self.0.iter().flat_map(|gap| mvcc::describe_rows(&gap.range)).collect();
        found.dedup();
        found
    }

    /// Records that [`mvcc::recount`] has computed the derived rows.
    pub(super) fn recounted(&mut self) {
        self.0.retain(|gap| !gap.is_derived());
    }

    /// Records that these rows are written.
    pub(super) fn written(&mut self, batch: &Batch) {
        for gap in &mut self.0 {
            let keys = batch.rows.iter().map(|(key, _)| key).filter(|key| gap.range.contains(*key));
            gap.known.extend(keys.map(|key| Bytes::copy_from_slice(key)));
        }
        self.0.retain(|gap| !gap.is_closed());
    }

    /// Copies the unknown rows of `store` that `donor` knows, if they had not changed since the donor's `index`. That
    /// must not be above the index of `store`. Returns whether any gap has become smaller.
    pub(super) fn fill(&mut self, store: &dyn Engine, donor: (&dyn View, &Self), index: Index) -> Result<bool, Fault> {
        let (view, lacking) = donor;
        let (mut left, mut has_shrunk) = (Vec::new(), false);
        for mut gap in std::mem::take(&mut self.0) {
            if gap.unchanged_since.is_none_or(|since| since > index) {
                left.push(gap);
                continue;
            }
            for row in view.scan(Bound::Included(gap.range.start.clone()), Bound::Excluded(gap.range.end.clone())) {
                let (key, row) = row?;
                if gap.known.insert(key.clone()) {
                    store.write(Batch { rows: vec![(key, Some(row))] })?;
                    has_shrunk = true;
                }
            }
            let common = |other: &Gap| {
                let range = intersection(&gap.range, &other.range)?;
                let known = gap.known.union(&other.known).filter(|key| range.contains(*key)).cloned().collect();
                Some(Gap { range, known, ..gap }).filter(|it| !it.is_closed())
            };
            let rest: Vec<Gap> = lacking.0.iter().filter_map(common).collect();
            has_shrunk |= !matches!(&rest[..], [same] if same.range == gap.range && same.known == gap.known);
            left.extend(rest);
        }
        self.0 = left;
        Ok(has_shrunk)
    }
}

fn intersection(one: &Range<Bytes>, other: &Range<Bytes>) -> Option<Range<Bytes>> {
    let (start, end) = ((&one.start).max(&other.start), (&one.end).min(&other.end));
    (start < end).then(|| start.clone()..end.clone())
}

/// The part of an engine's lost range that one group has of each kind, with the row keys of its own store.
fn gaps_of(space: Space, lost: &LostRows) -> Vec<Gap> {
    let kinds: Vec<Range<Bytes>> = match space.is_first() {
        true => (b'a'..=b'z').map(|kind| vec![kind].into()..vec![kind + 1].into()).collect(),
        false => space.ranges().collect(),
    };
    let gap = |all: Range<Bytes>| {
        let (Range { start, end }, kind) = (intersection(&all, &lost.range)?, mvcc::row_kind(all.start[0]));
        let own = |placed: &Bytes| match placed.strip_prefix(&all.start[..]) {
            Some(name) => Bytes::from([&[kind], name].concat()),
            None => vec![kind + 1].into(),
        };
        let known = lost.known.range(start.clone()..end.clone()).map(own).collect();
        Some(Gap { range: own(&start)..own(&end), known, unchanged_since: lost.unchanged_since.get(&space).copied() })
    };
    kinds.into_iter().filter_map(gap).collect()
}

/// Fails the reads that need an unknown row.
#[derive(Debug, Default)]
pub(super) struct Guard {
    unknown: Unknown,
    /// Whether unknown keys count as absent.
    is_lenient: AtomicBool,
    has_refused: AtomicBool,
}

impl Guard {
    pub(super) fn new(unknown: &Unknown) -> Arc<Self> {
        Arc::new(Self { unknown: unknown.clone(), ..Self::default() })
    }

    pub(super) fn over(self: &Arc<Self>, view: Box<dyn View>) -> Box<dyn View> {
        Box::new(Guarded { guard: Arc::clone(self), view })
    }

    pub(super) fn set_lenient(&self, is_lenient: bool) {
        self.is_lenient.store(is_lenient, Ordering::Relaxed);
    }

    /// Whether a read has failed because of this guard.
    pub(super) fn has_refused(&self) -> bool {
        self.has_refused.load(Ordering::Relaxed)
    }

    fn gaps(&self) -> impl DoubleEndedIterator<Item = &Gap> {
        let is_lenient = self.is_lenient.load(Ordering::Relaxed);
        self.unknown.0.iter().filter(move |gap| !is_lenient || gap.range.start[0] != mvcc::CURRENT_ROWS)
    }

    fn refusal(&self) -> Fault {
        self.has_refused.store(true, Ordering::Relaxed);
        Fault::Refused("a row is needed that damage has made unknown".to_owned())
    }
}

struct Guarded {
    guard: Arc<Guard>,
    view: Box<dyn View>,
}

impl View for Guarded {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        if self.guard.gaps().any(|gap| gap.hides(key)) { Err(self.guard.refusal()) } else { self.view.get(key) }
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        let overlaps = |Range { start, end }: &&Range<Bytes>| {
            let ends_before = matches!(&from, Bound::Included(first) | Bound::Excluded(first) if end <= first);
            !ends_before && !mvcc::bounds_cross(&Bound::Included(start.clone()), &to)
        };
        let gaps = || self.guard.gaps().map(|gap| &gap.range).filter(overlaps);
        match gaps().next().zip(gaps().next_back()) {
            Some((first, last)) => {
                let unknown = first.start.clone()..last.end.clone();
                Box::new(GuardedScan { guard: &self.guard, rows: self.view.scan(from, to), unknown })
            }
            None => self.view.scan(from, to),
        }
    }
}

/// A scan that fails when it reaches the unknown rows within its bounds.
struct GuardedScan<'a> {
    guard: &'a Guard,
    rows: Scan<'a>,
    unknown: Range<Bytes>,
}

impl Iterator for GuardedScan<'_> {
    type Item = Result<(Bytes, Bytes), Fault>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.rows.next().filter(|row| !row.as_ref().is_ok_and(|(key, _)| *key >= self.unknown.start));
        Some(row.unwrap_or_else(|| Err(self.guard.refusal())))
    }
}

impl DoubleEndedIterator for GuardedScan<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let row = self.rows.next_back().filter(|row| !row.as_ref().is_ok_and(|(key, _)| *key < self.unknown.end));
        Some(row.unwrap_or_else(|| Err(self.guard.refusal())))
    }
}

#[cfg(test)]
mod tests {
    use base::GroupId;
    use mvcc::MemEngine;

    use super::*;

    fn lost(range: Range<&'static str>, known: &[&'static str], since: u64) -> LostRows {
        let known = known.iter().copied().map(Bytes::from).collect();
        let unchanged_since = [(Space::FIRST, Index(since))].into();
        LostRows { range: range.start.into()..range.end.into(), known, unchanged_since }
    }

    fn store(rows: &[(&'static str, &'static str)]) -> MemEngine {
        let (engine, rows) = (MemEngine::new(), rows.iter().map(|(key, row)| ((*key).into(), Some((*row).into()))));
        engine.write(Batch { rows: rows.collect() }).unwrap();
        engine
    }

    #[test]
    fn a_gap_is_filled_only_with_rows_that_are_current() {
        let own = store(&[("c3", "newer")]);
        let mut unknown = Unknown::of(Space::FIRST, &[lost("c1".."c7", &["c3", "c4"], 10)]).unwrap();
        let donor = store(&[("c2", "same"), ("c3", "older"), ("c4", "deleted since"), ("c8", "outside")]);
        let lacking = Unknown::of(Space::FIRST, &[lost("c6".."c9", &["c8"], 5)]).unwrap();
        let mut fill = |index| unknown.fill(&own, (&*donor.view(), &lacking), Index(index)).unwrap();
        assert_eq!([9, 10, 10].map(&mut fill), [false, true, false]);
        assert_eq!(own.rows(), store(&[("c2", "same"), ("c3", "newer")]).rows());
        assert_eq!(unknown.describe(), [r#"keys from "6" before "7""#]);
    }

    #[test]
    fn overlapping_gaps_know_only_what_all_of_them_know() {
        let both = [lost("c1".."c5", &["c2", "c4"], 10), lost("c3".."c7", &["c6"], 20)];
        let unknown = Unknown::of(Space::FIRST, &both).unwrap();
        assert_eq!(["c2", "c4", "c6", "c7"].map(|key| unknown.hides(key.as_bytes())), [false, true, false, false]);
        assert_eq!(unknown.0[0].unchanged_since, Some(Index(20)));
    }

    #[test]
    fn a_range_of_an_engine_is_divided_among_its_groups() {
        let rows = [lost("C\0\x01x".."C\0\x02m", &[], 1)];
        let describe = |group| Some(Unknown::of(Space::of(GroupId(group)).unwrap(), &rows)?.describe().concat());
        let expected =
            [None, Some(r#"keys from "x" through the last"#), Some(r#"keys from the first before "m""#), None];
        assert_eq!([0, 1, 2, 3].map(describe), expected.map(|it| it.map(str::to_owned)));
    }

    #[test]
    fn a_scan_fails_only_when_it_reaches_a_gap() {
        let guard = Guard::new(&Unknown::of(Space::FIRST, &[lost("c3".."c5", &["c4"], 1)]).unwrap());
        let view = guard.over(store(&[("c1", ""), ("c4", ""), ("c6", "")]).view());
        let all = || view.scan(Bound::Unbounded, Bound::Unbounded).map(|row| row.is_ok());
        assert!(view.get(b"c4").is_ok() && view.scan(Bound::Unbounded, Bound::Excluded("c3".into())).count() == 1);
        assert!(!guard.has_refused());
        assert!(all().take(2).eq([true, false]) && all().rev().take(2).eq([true, false]));
        assert!(view.get(b"c3").is_err() && guard.has_refused());
        guard.set_lenient(true);
        assert_eq!(view.get(b"c3"), Ok(None));
    }
}
