//! Iterates over every version of every key that can still be read at some revision, or watched from just above the
//! compaction floor.
//!
//! Invariant: the versions visited depend neither on the progress of the sweep nor on later writes: a version is the
//! same whether it is a current row, a history row, or both.

use base::Fault;
use bytes::Bytes;

use crate::model::span::Span;
use crate::store::engine::{Scan, View};
use crate::store::keys::{self, HistoryKey, Rank};
use crate::store::rows;

/// Visits, by key and then by revision: what was written after the floor and through `at`, tombstones included, and
/// what was readable at the floor.
pub(crate) fn visit_versions(
    view: &dyn View,
    floor: i64,
    at: i64,
    each: &mut dyn FnMut(&HistoryKey, &Bytes),
) -> Result<(), Fault> {
    let (from, to) = keys::current_bounds(&Span::all());
    let mut current = view.scan(from, to);
    let (from, to) = keys::history_bounds(&Span::all());
    let mut past_rows = view.scan(from, to);
    let (mut next_current, mut next_past) = (take_current(&mut current)?, take_past(&mut past_rows)?);
    let mut window = Window { floor, at, at_floor: None, each };
    loop {
        // A key's history comes before its current row.
        let is_past = match (&next_current, &next_past) {
            (None, None) => break,
            // A large delete has copied the current row ahead of its batch.
            (Some((current, _)), Some((past, _))) if past == current => {
                next_past = take_past(&mut past_rows)?;
                continue;
            }
            (Some((current, _)), Some((past, _))) => past.key <= current.key,
            (current, _) => current.is_none(),
        };
        if is_past {
            window.visit(next_past.take());
            next_past = take_past(&mut past_rows)?;
        } else {
            window.visit(next_current.take());
            next_current = take_current(&mut current)?;
        }
    }
    window.visit(None);
    Ok(())
}

struct Window<'a> {
    floor: i64,
    at: i64,
    /// The newest row of a key up to the floor, as far as it was seen.
    at_floor: Option<(HistoryKey, Bytes)>,
    each: &'a mut dyn FnMut(&HistoryKey, &Bytes),
}

impl Window<'_> {
    /// Takes the next row in order; nothing after the last.
    fn visit(&mut self, next: Option<(HistoryKey, Bytes)>) {
        let replaces = |before: &HistoryKey, next: &HistoryKey| before.key == next.key && next.revision <= self.floor;
        let is_replaced =
            matches!((&self.at_floor, &next), (Some((before, _)), Some((next, _))) if replaces(before, next));
        if let Some((version, row)) = self.at_floor.take()
            && !is_replaced
            && version.rank == Rank::Version
        {
            (self.each)(&version, &row);
        }
        match next {
            Some(next) if next.0.revision <= self.floor => self.at_floor = Some(next),
            Some((version, row)) if version.revision <= self.at => (self.each)(&version, &row),
            _ => {}
        }
    }
}

fn take_current(rows: &mut Scan<'_>) -> Result<Option<(HistoryKey, Bytes)>, Fault> {
    let Some((row_key, row)) = rows.next().transpose()? else { return Ok(None) };
    let revision = rows::read_header(&row)?.modified;
    Ok(Some((HistoryKey { key: keys::user_key(&row_key), revision, rank: Rank::Version }, row)))
}

fn take_past(rows: &mut Scan<'_>) -> Result<Option<(HistoryKey, Bytes)>, Fault> {
    let Some((row_key, row)) = rows.next().transpose()? else { return Ok(None) };
    Ok(Some((keys::read_history(&row_key)?, row)))
}
