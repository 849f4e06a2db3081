//! The rows of one store that damage has made unknown, and a view that refuses to guess them.
//!
//! Invariant: no unknown row has changed since its range's index, because a replay stops before it reads one, and every
//! row that it writes becomes known. So any replica that is between that index and the store's own has the same rows.
//! One that is further ahead has the same keys in its history.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::{Fault, Index, Revision};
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

    fn is_history(&self) -> bool {
        [mvcc::HISTORY_ROWS, mvcc::EVENT_ROWS].contains(&self.range.start[0])
    }

    fn is_derived(&self) -> bool {
        [mvcc::ATTACHMENT_ROWS, mvcc::BUCKET_ROWS].contains(&self.range.start[0])
    }
}

/// Which rows of another replica fill a store's gaps.
#[derive(Clone, Copy)]
pub(super) enum Time {
    /// Its latest ones. It is at this index, which is not above that of the store.
    Latest(Index),
    /// The keys that it had at this revision, which is that of the store.
    Past(Revision),
}

/// The unknown rows of a store.
#[derive(Clone, Debug, Default)]
pub(super) struct Unknown {
    /// In order, and without overlaps. History is not among them, because a recovery drops it.
    gaps: Vec<Gap>,
    lacks_history: bool,
}

impl Unknown {
    /// Those of one group. `None` if it has lost nothing, not even history.
    pub(super) fn of(space: Space, lost: &[LostRows]) -> Option<Self> {
        let mut gaps: Vec<Gap> = lost.iter().flat_map(|lost| gaps_of(space, lost)).collect();
        if gaps.is_empty() {
            return None;
        }
        let lacks_history = gaps.iter().any(Gap::is_history);
        gaps.retain(|gap| !gap.is_history());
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
        Some(Self { gaps: joined, lacks_history })
    }

    /// The number of gaps in rows that cannot be computed from others.
    pub(super) fn count(&self) -> usize {
        self.gaps.iter().filter(|gap| !gap.is_derived()).count()
    }

    pub(super) fn hides(&self, key: &[u8]) -> bool {
        self.gaps.iter().any(|gap| gap.hides(key))
    }

    /// What is unknown, for an operator.
    pub(super) fn describe(&self) -> Vec<String> {
        let mut found: Vec<String> = self.gaps.iter().flat_map(|gap| mvcc::describe_rows(&gap.range)).collect();
        found.dedup();
        found
    }

    /// Records that [`mvcc::recount`] has computed the derived rows.
    pub(super) fn recounted(&mut self) {
        self.gaps.retain(|gap| !gap.is_derived());
    }

    /// Records that these rows are written.
    pub(super) fn written(&mut self, batch: &Batch) {
        for gap in &mut self.gaps {
            let keys = batch.rows.iter().map(|(key, _)| key).filter(|key| gap.range.contains(*key));
            gap.known.extend(keys.map(|key| Bytes::copy_from_slice(key)));
        }
        self.gaps.retain(|gap| !gap.is_closed());
    }

    /// Copies the unknown rows of `store` that `donor` knows. Returns whether any gap has become smaller.
    pub(super) fn fill(&mut self, store: &dyn Engine, donor: (&dyn View, &Self), time: Time) -> Result<bool, Fault> {
        let (view, lacking) = donor;
        let mut left = Vec::new();
        let mut has_shrunk = false;
        for mut gap in std::mem::take(&mut self.gaps) {
            let mut copy = |key: Bytes, row: Bytes| {
                // In the donor's own gaps, the history has versions whose successors are lost.
                if lacking.hides(&key) || !gap.known.insert(key.clone()) {
                    return Ok(());
                }
                has_shrunk = true;
                store.write(Batch { rows: vec![(key, Some(row))] })
            };
            let Range { start, end } = gap.range.clone();
            match time {
                Time::Latest(index) if gap.unchanged_since.is_some_and(|since| since <= index) => {
                    for row in view.scan(Bound::Included(start), Bound::Excluded(end)) {
                        let (key, row) = row?;
                        copy(key, row)?;
                    }
                }
                Time::Past(revision) if start[0] == mvcc::CURRENT_ROWS && !lacking.lacks_history => {
                    mvcc::current_rows_at(view, &(start..end), revision, &mut copy)?;
                }
                Time::Latest(_) | Time::Past(_) => {
                    left.push(gap);
                    continue;
                }
            }
            let common = |other: &Gap| {
                let range = intersection(&gap.range, &other.range)?;
                let known = gap.known.union(&other.known).filter(|key| range.contains(*key)).cloned().collect();
                Some(Gap { range, known, ..gap }).filter(|it| !it.is_closed())
            };
            let rest: Vec<Gap> = lacking.gaps.iter().filter_map(common).collect();
            has_shrunk |= !matches!(&rest[..], [same] if same.range == gap.range && same.known == gap.known);
            left.extend(rest);
        }
        self.gaps = left;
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
        self.unknown.gaps.iter().filter(move |gap| !is_lenient || gap.range.start[0] != mvcc::CURRENT_ROWS)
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
    use mvcc::{Command, DeleteRange, Machine, MemEngine, Put};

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
        let mut fill = |index| unknown.fill(&own, (&*donor.view(), &lacking), Time::Latest(Index(index))).unwrap();
        assert_eq!([9, 10, 10].map(&mut fill), [false, true, false]);
        assert_eq!(own.rows(), store(&[("c2", "same"), ("c3", "newer")]).rows());
        assert_eq!(unknown.describe(), [r#"keys from "6" before "7""#]);
    }

    #[test]
    fn a_donor_that_is_ahead_provides_the_versions_that_its_history_proves() {
        let put = |key: &'static str| Command::Put(Put { key: key.into(), ..Put::default() });
        let delete =
            |key: &'static str| Command::DeleteRange(DeleteRange { key: key.into(), ..DeleteRange::default() });
        let donor = MemEngine::new();
        let mut machine = Machine::open(&donor).unwrap();
        let mut run = |commands: &[Command]| {
            let mut apply = machine.begin(donor.view()).unwrap();
            for command in commands {
                apply.execute(command, false).unwrap();
            }
            donor.write(apply.finish(Bytes::new()).0).unwrap();
        };
        let current = |engine: &MemEngine| ["c1", "c2", "c3", "c4", "c7"].map(|key| engine.view().get(key.as_bytes()));
        run(&["1", "2", "3", "7", "7"].map(put));
        let mut expected = current(&donor);
        // This one is in the donor's own gap.
        expected[4] = Ok(None);
        run(&[put("1"), delete("2"), put("4"), delete("7")]);

        let own = MemEngine::new();
        let mut unknown = Unknown::of(Space::FIRST, &[lost("c".."d", &[], 10)]).unwrap();
        let mut fill = |lost_by_donor| {
            let lacking = Unknown::of(Space::FIRST, &[lost(lost_by_donor, &[], 20)]).unwrap();
            unknown.fill(&own, (&*donor.view(), &lacking), Time::Past(Revision(6))).unwrap()
        };
        assert!(!fill("c6".."h2"), "the donor has lost history");
        assert!(fill("c6".."c8"));
        assert_eq!(current(&own), expected);
        assert_eq!(unknown.describe(), [r#"keys from "6" before "8""#]);
    }

    #[test]
    fn overlapping_gaps_know_only_what_all_of_them_know() {
        let both = [lost("c1".."c5", &["c2", "c4"], 10), lost("c3".."c7", &["c6"], 20)];
        let unknown = Unknown::of(Space::FIRST, &both).unwrap();
        assert_eq!(["c2", "c4", "c6", "c7"].map(|key| unknown.hides(key.as_bytes())), [false, true, false, false]);
        assert_eq!(unknown.gaps[0].unchanged_since, Some(Index(20)));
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
