//! Chooses the next key range to rewrite without its garbage, from the samples of the tables. See decision 0051.
//!
//! Invariant: a slice has a bounded size, and contains a sample that is garbage, so a series of slices ends.

use std::ops::RangeInclusive;

use bytes::Bytes;
use lsm_tree::SeqNo;

use super::key_ranges::KeyRange;
use super::survey::{Sample, SampledTable, State, Survey};

/// A slice reads about this many full tables.
const SLICE_TABLES: u64 = 8;
/// A table divided by this is the least garbage that is worth a slice, however few rows stay.
const GARBAGE_DIVISOR: u64 = 8;
/// The bytes that may be written to free one: routinely, and on request.
const WRITTEN_PER_FREED: u64 = 3;
const WRITTEN_PER_FREED_THOROUGH: u64 = 16;
/// A range of current rows counts as deleted if it has this many deleted bytes for each live one.
const DELETED_PER_LIVE: u64 = 4;
/// Follows every row key, also those of the index of blobs.
const END: &[u8] = b"\xff\xff";

/// How much writing the disk space is worth.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Effort {
    /// Only where at least a quarter is garbage, or where scans would read a deleted range.
    Routine,
    /// Wherever the writing is in proportion to the garbage, including what is still in the write buffers.
    Proportionate,
    /// The same, and all of a small tree, because an operator requests it or the disk is nearly full.
    Thorough,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Goal {
    pub(super) effort: Effort,
    /// Only batches below this number make garbage, so that continuing writes cannot prolong the work.
    pub(super) horizon: SeqNo,
    pub(super) table_bytes: u64,
    /// The disk space that may be used.
    pub(super) free_bytes: u64,
}

/// A key range, and what rewriting it would do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Slice {
    pub(super) range: KeyRange,
    pub(super) freed_bytes: u64,
    /// Its live rows, and the rest of the tables that cross its bounds.
    pub(super) written_bytes: u64,
    /// The disk space that those take. The other sizes are without compression.
    pub(super) needed_bytes: u64,
}

impl Slice {
    fn new<'a>(range: KeyRange, freed_bytes: u64, written: impl Iterator<Item = &'a Sample>) -> Self {
        let add = |(bytes, disk_bytes), sample: &Sample| (bytes + sample.bytes(), disk_bytes + sample.disk_bytes);
        let (written_bytes, needed_bytes) = written.fold((0, 0), add);
        Self { range, freed_bytes, written_bytes, needed_bytes }
    }

    pub(super) const fn read_bytes(&self) -> u64 {
        self.freed_bytes + self.written_bytes
    }
}

/// The least garbage that is worth a rewrite of some tables.
pub(super) const fn garbage_bytes_min(table_bytes: u64) -> u64 {
    table_bytes / GARBAGE_DIVISOR
}

/// The slice that is the whole tree.
pub(super) fn whole(survey: &Survey) -> Slice {
    let freed_bytes = bytes_of(survey.samples()) - bytes_of(survey.live_samples());
    Slice::new(Bytes::new()..Bytes::from_static(END), freed_bytes, survey.live_samples())
}

/// The slices that are worth their cost, the best one first.
pub(super) fn worthwhile<'a>(tables: impl Iterator<Item = &'a SampledTable> + Clone, goal: Goal) -> Vec<Slice> {
    let mut points: Vec<Point<'_>> = (tables.clone())
        .flat_map(|table| table.samples.iter().map(|sample| Point { sample, is_level0: table.is_level0 }))
        .collect();
    points.sort_by_key(|point| &point.sample.key);
    // Level 0 crosses every bound, and must not make up most of the cost.
    let level0_bytes = bytes_of(points.iter().filter(|point| point.is_level0).map(|point| point.sample));
    let read_bytes_max = (SLICE_TABLES * goal.table_bytes).max(2 * level0_bytes);
    let deleted_bytes_min = garbage_bytes_min(goal.table_bytes);
    let freed_bytes_min = deleted_bytes_min.min(bytes_of(points.iter().map(|point| point.sample)) / GARBAGE_DIVISOR);
    let ratio = if goal.effort == Effort::Routine { WRITTEN_PER_FREED } else { WRITTEN_PER_FREED_THOROUGH };

    let find = |is_garbage: &dyn Fn(&Point<'_>) -> bool, weights, bytes_min| {
        let found = windows(&points, is_garbage, weights, (read_bytes_max, goal.free_bytes / 2)).into_iter();
        let large = found.filter(|(_, freed_bytes)| *freed_bytes >= bytes_min);
        large.map(|(window, freed_bytes)| slice(tables.clone(), &points, &window, freed_bytes)).collect::<Vec<_>>()
    };
    let is_garbage = |point: &Point<'_>| match point.sample.state {
        State::Live => false,
        // The next compaction drops these at no extra cost.
        State::Overwritten(_) if point.is_level0 && goal.effort == Effort::Routine => false,
        State::Overwritten(seqno) | State::Deleted(seqno) => seqno < goal.horizon,
    };
    let is_deleted_key = |point: &Point<'_>| {
        matches!(point.sample.state, State::Deleted(seqno) if seqno < goal.horizon)
            && point.sample.key.first().copied().map(mvcc::row_kind) == Some(mvcc::CURRENT_ROWS)
    };
    let mut slices = find(&is_garbage, (ratio, 1), freed_bytes_min);
    slices.retain(|slice| slice.written_bytes <= ratio * slice.freed_bytes);
    slices.extend(find(&is_deleted_key, (1, DELETED_PER_LIVE), deleted_bytes_min));
    // Every slice also costs a new list of tables, so the larger one of two equally dense slices is better.
    slices.sort_by_key(|slice| ((slice.written_bytes + deleted_bytes_min) << 10) / slice.freed_bytes.max(1));
    slices
}

/// A sample among those of all tables.
struct Point<'a> {
    sample: &'a Sample,
    is_level0: bool,
}

/// Disjoint stretches of points in which weighted garbage outweighs weighted live rows by the most, with their garbage.
fn windows(
    points: &[Point<'_>],
    is_garbage: &dyn Fn(&Point<'_>) -> bool,
    (garbage_weight, live_weight): (u64, u64),
    (read_bytes_max, live_bytes_max): (u64, u64),
) -> Vec<(RangeInclusive<usize>, u64)> {
    let (mut windows, mut next) = (Vec::new(), 0);
    while let Some(first) = (next..points.len()).find(|position| is_garbage(&points[*position])) {
        let (mut read, mut live, mut garbage) = (0, 0, 0);
        let (mut best, mut window) = (0, (first..=first, points[first].sample.bytes()));
        for (last, point) in points.iter().enumerate().skip(first) {
            let bytes = point.sample.bytes();
            read += bytes;
            live += if point.sample.state == State::Live { bytes } else { 0 };
            garbage += if is_garbage(point) { bytes } else { 0 };
            let Some(score) = (garbage * garbage_weight).checked_sub(live * live_weight) else { break };
            if read > read_bytes_max || live > live_bytes_max {
                break;
            }
            if score > best {
                (best, window) = (score, (first..=last, garbage));
            }
        }
        next = window.0.end() + 1;
        windows.push(window);
    }
    windows
}

/// The slice for a window. Garbage may reach as far as the neighbouring samples, if those are of the same kind of row.
fn slice<'a>(
    tables: impl Iterator<Item = &'a SampledTable>,
    points: &[Point<'_>],
    window: &RangeInclusive<usize>,
    freed_bytes: u64,
) -> Slice {
    let key = |position: usize| points.get(position).map(|point| &*point.sample.key);
    let kind = |position: &usize| points[*position].sample.key.first().copied().unwrap_or(0);
    let (first_kind, last_kind) = ([kind(window.start())], kind(window.end()));
    let start = window.start().checked_sub(1).and_then(key).unwrap_or_default().max(&first_kind);
    let end_of_kind = last_kind.checked_add(1).map_or(END.to_vec(), |next| vec![next]);
    let end = key(window.end() + 1).map_or(END.to_vec(), |next| [next, &[0]].concat()).min(end_of_kind);
    let range = Bytes::copy_from_slice(start)..Bytes::from(end);
    let touched = tables.filter(|table| range.start <= *table.last_key && range.end > *table.first_key);
    let is_written = |it: &&Sample| it.state == State::Live || range.start > *it.key || range.end <= *it.key;
    Slice::new(range.clone(), freed_bytes, touched.flat_map(|table| &table.samples).filter(is_written))
}

fn bytes_of<'a>(samples: impl Iterator<Item = &'a Sample>) -> u64 {
    samples.map(Sample::bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOAL: Goal = Goal { effort: Effort::Routine, horizon: 10, table_bytes: 6400, free_bytes: u64::MAX };

    /// A last level of 100 tables with 64 samples each, whose states are a function of their position.
    fn check(goal: Goal, kind: char, state: impl Fn(usize) -> State) -> Vec<Slice> {
        let key = |position: usize| Box::from(format!("{kind}{position:04}").as_bytes());
        let sample = |position| Sample { key: key(position), disk_bytes: 100, quota_bytes: 0, state: state(position) };
        let table = |first| SampledTable {
            first_key: key(first),
            last_key: key(first + 63),
            is_level0: false,
            samples: (first..first + 64).map(sample).collect(),
        };
        worthwhile((0..6400).step_by(64).map(table).collect::<Vec<_>>().iter(), goal)
    }

    fn every(nth: usize) -> impl Fn(usize) -> State {
        move |position| if position % nth == 0 { State::Overwritten(5) } else { State::Live }
    }

    #[test]
    fn scattered_garbage_is_freed_if_there_is_enough_for_the_effort() {
        let thorough = Goal { effort: Effort::Thorough, ..GOAL };
        let is_freed = |goal, nth| !check(goal, 'c', every(nth)).is_empty();
        assert_eq!([3, 5, 10, 20].map(|nth| is_freed(GOAL, nth)), [true, false, false, false]);
        assert_eq!([3, 5, 10, 20].map(|nth| is_freed(thorough, nth)), [true, true, true, false]);
        assert!(!is_freed(Goal { horizon: 5, ..GOAL }, 2), "the garbage is newer than the request");
    }

    #[test]
    fn a_slice_is_bounded_by_the_size_of_tables_and_by_the_free_space() {
        let largest = |goal| check(goal, 'c', every(2)).iter().map(Slice::read_bytes).max();
        assert!((Some(7 * 6400)..=Some(10 * 6400)).contains(&largest(GOAL)));
        assert!((Some(6400)..=Some(4 * 6400)).contains(&largest(Goal { free_bytes: 2 * 6400, ..GOAL })));
    }

    #[test]
    fn a_deleted_range_of_current_rows_is_freed_at_any_cost() {
        let state = |position| if (1000..1010).contains(&position) { State::Deleted(5) } else { State::Live };
        let range = Bytes::from("c0999")..Bytes::from("c1010\0");
        assert_eq!(
            check(GOAL, 'c', state),
            [Slice { range, freed_bytes: 1000, written_bytes: 5400, needed_bytes: 5400 }]
        );
        assert_eq!(check(GOAL, 'h', state), []);
    }
}
