//! Reads the source of a split in pages, and distributes its history over the targets.
//!
//! Invariant: the history is one sequence, the same in every replica of the source, whatever its sweep has done and
//! whatever it has applied since the attempt began. An [`ImportCursor`] is a position in that sequence, so any reader
//! can continue where any other has stopped.
//!
//! ```text
//! cursor (floor - 1, n)    the pairs at the copy floor in key order, then the events of the floor itself
//! cursor (revision, n)     the events of revision + 1, up to the revision at which the source is complete
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;

use base::limits::{IMPORT_BATCH_BYTES, IMPORT_EVENTS_MAX};
use base::planted::{Defect, planted};
use base::{Fault, GroupId, Revision};
use bytes::Bytes;

use crate::metadata::lease;
use crate::model::import::{ImportChanges, ImportCursor, ImportEvent};
use crate::model::outcome::EventKind;
use crate::model::span::Span;
use crate::model::split::{SplitOpening, SplitSource};
use crate::read::history::{EventBudget, put_pair};
use crate::read::scan;
use crate::store::engine::View;
use crate::store::keys::{self, Rank};
use crate::store::rows;
use crate::store::state::{State, state};

/// The ends of recent pages that a reader remembers, so that it can repeat pages without searching for their start.
const BOOKMARKS_MAX: usize = 256;
/// Pairs and events that one page passes over while it searches for its start, per event of its budget.
const SKIPPED_PER_EVENT_MAX: usize = 16;
/// The buckets of keys that one page covers. They bound its work where most keys are newer than the copy floor.
const PAGE_BUCKETS_MAX: usize = 16;

/// Reads the source of one attempt. It keeps no view, and only caches positions: a new reader yields the same history.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SourceReader {
    attempt: u64,
    /// The oldest comes first.
    bookmarks: VecDeque<Bookmark>,
}

/// A part of the history of a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourcePage {
    /// For each target whose cursor is before the end of the page: the changes from its cursor to that end, even if
    /// none of the events are its own. A page may have changes for no target although it is not the last.
    pub changes: BTreeMap<GroupId, ImportChanges>,
    /// Whether the page reaches the end of what the view has to copy.
    pub is_last: bool,
    /// In the last page of a drained source: what opens each target once it has applied its changes.
    pub opening: Option<SplitOpening>,
}

/// A position in the history, with the row at which it continues.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Bookmark {
    position: ImportCursor,
    next: Next,
}

/// The first row that has not been read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Next {
    /// The first pair at the copy floor from this key on.
    Pair(Bytes),
    /// The first event from this revision and sub number on.
    Event(Revision, u32),
}

impl SourceReader {
    /// A reader for this attempt.
    #[must_use]
    pub const fn new(attempt: u64) -> Self {
        Self { attempt, bookmarks: VecDeque::new() }
    }

    /// Reads the page that starts at the lowest of the targets' `cursors`. Returns `None` if `view` does not show a
    /// source that is copying or sealed for the attempt.
    ///
    /// `place` returns the target of a key; keys of targets without a cursor are omitted. The cursors may be those that
    /// the targets will have after pages that are still in flight. `budget` bounds the events of all targets together.
    /// It is lowered to the limits of a log entry, and a single larger event gets a page of its own.
    ///
    /// # Errors
    /// The store is corrupt.
    pub fn read(
        &mut self,
        view: &dyn View,
        cursors: &BTreeMap<GroupId, ImportCursor>,
        place: &dyn Fn(&[u8]) -> GroupId,
        budget: EventBudget,
    ) -> Result<Option<SourcePage>, Fault> {
        let state = state(view)?;
        let Some(source) = state.split.source().filter(|source| source.attempt == self.attempt) else {
            return Ok(None);
        };
        let end = ImportCursor::after(copy_limit(&state));
        let start = cursors.values().copied().min().unwrap_or(end);
        let Bookmark { position, next } = self.resume(&source, start);
        let mut page = PageBuilder::new(cursors, place, start, position, budget);
        let stopped_at = if start < end { page.fill(view, &source, next, end.revision)? } else { None };
        let is_last = stopped_at.is_none();
        let to = if is_last { end } else { page.position };
        if let Some(next) = stopped_at {
            self.remember(Bookmark { position: to, next });
        }
        let final_revision = state.split.final_revision().filter(|_| is_last);
        let opening = final_revision.map(|revision| opening(view, &state, revision)).transpose()?;
        Ok(Some(SourcePage { changes: page.finish(to), is_last, opening }))
    }

    /// The nearest known position at or before `start`.
    fn resume(&self, source: &SplitSource, start: ImportCursor) -> Bookmark {
        let is_near = |known: &&Bookmark| known.position.revision == start.revision && known.position <= start;
        self.bookmarks.iter().filter(is_near).max().cloned().unwrap_or_else(|| {
            let after = Revision(start.revision.0.saturating_add(1));
            let next = if start.revision < source.floor { Next::Pair(Bytes::new()) } else { Next::Event(after, 0) };
            Bookmark { position: ImportCursor::after(start.revision), next }
        })
    }

    fn remember(&mut self, bookmark: Bookmark) {
        if self.bookmarks.len() == BOOKMARKS_MAX {
            self.bookmarks.pop_front();
        }
        self.bookmarks.push_back(bookmark);
    }
}

/// The revision up to which a source may be copied. The revision of a sealed source continues to rise with the commands
/// that it rejects, so it does not count once the source is drained.
fn copy_limit(state: &State) -> Revision {
    let complete = if planted(Defect::CopiedPastPrepared) { state.newest() } else { state.revision };
    state.split.final_revision().unwrap_or(complete)
}

fn opening(view: &dyn View, state: &State, revision: Revision) -> Result<SplitOpening, Fault> {
    // Only group 0 assigns numbers. A partition knows those of its copies, and of the ends that it has applied.
    let granted = lease::granted(view)?;
    let copies = if granted == 0 { lease::leases(view)? } else { Vec::new() };
    let lease_number = copies.iter().map(|copy| copy.instance).fold(granted.max(lease::ended(view)?), u64::max);
    let has_sealed_copies = copies.iter().any(|copy| copy.is_sealed);
    let rules = view.get(keys::RULES)?.unwrap_or_default();
    let versions = view.get(keys::CLUSTER_VERSION)?.unwrap_or_default();
    Ok(SplitOpening { revision, compacted: state.compacted, lease_number, has_sealed_copies, rules, versions })
}

/// Collects the events of one page.
struct PageBuilder<'a> {
    /// The changes of each target so far. They begin at its cursor.
    changes: BTreeMap<GroupId, ImportChanges>,
    place: &'a dyn Fn(&[u8]) -> GroupId,
    /// The lowest cursor.
    start: ImportCursor,
    /// The position before the next pair or event.
    position: ImportCursor,
    skips_left: usize,
    events_left: usize,
    bytes: usize,
    bytes_max: usize,
}

impl<'a> PageBuilder<'a> {
    fn new(
        cursors: &BTreeMap<GroupId, ImportCursor>,
        place: &'a dyn Fn(&[u8]) -> GroupId,
        start: ImportCursor,
        position: ImportCursor,
        budget: EventBudget,
    ) -> Self {
        let empty = |from: ImportCursor| ImportChanges { from, to: from, events: Vec::new() };
        let changes = cursors.iter().map(|(target, cursor)| (*target, empty(*cursor))).collect();
        let events_left = budget.events_max.clamp(1, IMPORT_EVENTS_MAX);
        let (skips_left, bytes_max) = (events_left * SKIPPED_PER_EVENT_MAX, budget.bytes_max.min(IMPORT_BATCH_BYTES));
        Self { changes, place, start, position, skips_left, events_left, bytes: 0, bytes_max }
    }

    /// Reads from `next` on, through revision `last`. Returns where to continue if the page is full before that.
    fn fill(
        &mut self,
        view: &dyn View,
        source: &SplitSource,
        next: Next,
        last: Revision,
    ) -> Result<Option<Next>, Fault> {
        let (revision, sub) = match next {
            Next::Pair(key) => match self.take_pairs(view, source, key)? {
                Some(key) => return Ok(Some(Next::Pair(key))),
                None => (source.floor.0 + i64::from(!source.has_floor_events), 0),
            },
            Next::Event(revision, sub) => (revision.0, sub),
        };
        let (from, to) = keys::event_bounds(revision, sub, last.0);
        for found in view.scan(from, to) {
            let (row_key, row) = found?;
            let ((revision, sub), event) = (keys::read_event(&row_key)?, rows::read_event(&row)?);
            self.position = self.position.max(ImportCursor::after(Revision(revision.0 - 1)));
            let load = || match event.kind {
                EventKind::Put => Ok((ImportEvent::Put(put_pair(view, revision, &event.key)?), 0)),
                EventKind::Delete => {
                    let deleted = view.get(&keys::history(&event.key, event.replaced, Rank::Version))?;
                    Ok((ImportEvent::Delete(event.key.clone(), revision), deleted.map_or(0, |row| row.len())))
                }
            };
            if !self.take(&event.key, load)? {
                return Ok(Some(Next::Event(revision, sub)));
            }
        }
        Ok(None)
    }

    /// Reads the pairs at the copy floor from `first` on. Returns the key to continue at, unless there are no more.
    fn take_pairs(&mut self, view: &dyn View, source: &SplitSource, first: Bytes) -> Result<Option<Bytes>, Fault> {
        let (from, to) = keys::bucket_bounds(&Span::From(first.clone()));
        let bucket = view.scan(from, to).nth(PAGE_BUCKETS_MAX).transpose()?;
        let mut rest = bucket.map(|(row_key, _)| keys::bucket_start(&row_key));
        let span = rest.clone().map_or_else(|| Span::From(first.clone()), |end| Span::Range(first.clone(), end));
        scan::visit(view, &span, Some(source.floor.0), &mut |key, row| {
            let header = rows::read_header(&row)?;
            let has_event = source.has_floor_events && header.modified == source.floor.0;
            let load = || Ok((ImportEvent::Put(rows::key_value(key.clone(), &header, &row)), 0));
            if has_event || self.take(&key, load)? {
                return Ok(ControlFlow::Continue(()));
            }
            rest = Some(key);
            Ok(ControlFlow::Break(()))
        })?;
        // A copy, so that a bookmark does not keep a block of the engine in memory.
        Ok(rest.map(|key| Bytes::copy_from_slice(&key)))
    }

    /// Passes the next pair or event, and adds it if its target lacks it. Returns false if the page is full instead.
    ///
    /// `load` also returns the size of the version that the event deletes. The target has to move that to its history,
    /// so pages that did not count it could keep the target's members busy for seconds.
    fn take(&mut self, key: &[u8], load: impl FnOnce() -> Result<(ImportEvent, usize), Fault>) -> Result<bool, Fault> {
        let is_skipped = self.position < self.start;
        let left = if is_skipped { &mut self.skips_left } else { &mut self.events_left };
        let Some(fewer) = left.checked_sub(1) else { return Ok(false) };
        *left = fewer;
        if !is_skipped
            && let Some(changes) = self.changes.get_mut(&(self.place)(key))
            && changes.from <= self.position
        {
            let (event, deleted_bytes) = load()?;
            let bytes = event.bytes() + deleted_bytes;
            if self.bytes > 0 && self.bytes + bytes > self.bytes_max {
                return Ok(false);
            }
            self.bytes += bytes;
            changes.events.push(event);
        }
        self.position.events =
            self.position.events.checked_add(1).ok_or_else(|| {
                Fault::Refused(format!("a partition with more than {} keys cannot be split", u32::MAX))
            })?;
        Ok(true)
    }

    fn finish(mut self, to: ImportCursor) -> BTreeMap<GroupId, ImportChanges> {
        self.changes.retain(|_, changes| {
            changes.to = to;
            changes.from < to
        });
        self.changes
    }
}
