//! The events since a revision, for watches that start in the past.
//!
//! Invariant: a page holds complete revisions, in order and without gaps. Its contents do not depend on the sweep.

use base::{Fault, Revision};
use bytes::Bytes;

use crate::model::outcome::{Change, Event, EventKind, KeyValue};
use crate::model::reject::{ReadError, Reject};
use crate::model::span::Span;
use crate::read::scan;
use crate::store::engine::View;
use crate::store::keys::{self, Rank};
use crate::store::rows::{self, EventRow};
use crate::store::state::{State, state};

/// The revision of the change before the last `count` ones; nothing if the history is not as long. It reads their
/// events, since revisions may have gaps.
///
/// # Errors
/// The store is corrupt.
pub fn revision_before_last(view: &dyn View, count: i64) -> Result<Option<Revision>, Fault> {
    let state = state(view)?;
    if state.is_retired() {
        return Ok(None);
    }
    let (from, to) = keys::event_bounds(state.compacted.0, 0, state.revision.0);
    let (mut seen, mut last) = (0, None);
    for row in view.scan(from, to).rev() {
        let (revision, _) = keys::read_event(&row?.0)?;
        seen += i64::from(last.replace(revision) != Some(revision));
        if seen > count {
            return Ok(last);
        }
    }
    Ok(None)
}

/// The newest revisions up to `through` that have events, at most `limit` of them, in descending order.
///
/// # Errors
/// The store is corrupt.
pub fn newest_revisions(view: &dyn View, through: Revision, limit: usize) -> Result<Vec<Revision>, Fault> {
    let state = state(view)?;
    let (floor, mut revisions) = (state.compacted, Vec::new());
    if through < floor || state.is_retired() {
        return Ok(revisions);
    }
    let (from, to) = keys::event_bounds(floor.0, 0, through.0);
    for row in view.scan(from, to).rev() {
        let (revision, _) = keys::read_event(&row?.0)?;
        if revisions.last() != Some(&revision) {
            if revisions.len() == limit {
                break;
            }
            revisions.push(revision);
        }
    }
    Ok(revisions)
}

/// Selects the events to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventQuery {
    /// The keys of interest.
    pub span: Span,
    /// The first revision.
    pub from: Revision,
    /// Whether events carry the pair before.
    pub prev_kv: bool,
}

/// The limits of one page. Both are checked only between revisions, so a page may exceed them by up to one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventBudget {
    /// Events to examine, matching or not.
    pub events_max: usize,
    /// Stored bytes of keys and values to return.
    pub bytes_max: usize,
}

/// A piece of history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventPage {
    /// What happened, ascending; revisions without events of interest are left out.
    pub changes: Vec<Change>,
    /// The first revision that this page does not cover: the next page starts here.
    pub next: Revision,
    /// The current revision; the page is the last one when `next` is above it.
    pub current: Revision,
    /// The size of the values that revision `next` deletes, if the reader must first reserve memory for them.
    pub withheld_bytes: Option<usize>,
}

impl EventPage {
    /// A page without changes.
    #[must_use]
    pub const fn empty(next: Revision, current: Revision) -> Self {
        Self { changes: Vec::new(), next, current, withheld_bytes: None }
    }
}

/// The events from `query.from` on. Starting at the floor is allowed, below it is [`Reject::Compacted`].
pub fn events(view: &dyn View, query: &EventQuery, budget: EventBudget) -> Result<EventPage, ReadError> {
    events_where(view, query, budget, usize::MAX, |_| true)
}

/// Like [`events`], but only for the keys of the query that `is_wanted` accepts.
///
/// A page ends before a revision whose deletes have more than `deleted_bytes_max` of previous values. If that revision
/// is `query.from`, the result is [`Reject::TooMuchToRead`].
pub fn events_where(
    view: &dyn View,
    query: &EventQuery,
    budget: EventBudget,
    deleted_bytes_max: usize,
    is_wanted: impl Fn(&[u8]) -> bool,
) -> Result<EventPage, ReadError> {
    let state = readable_state(view, query)?;
    let mut page = EventPage::empty(query.from.max(state.revision_after()), state.revision);
    if query.from > state.revision {
        return Ok(page);
    }
    let (from, to) = keys::event_bounds(query.from.0, 0, state.revision.0);
    let (mut seen, mut bytes) = (0usize, 0usize);
    let mut revision_seen = None;
    let mut deleted = DeletedValues::new(deleted_bytes_max);
    for found in view.scan(from, to) {
        let (row_key, row) = found?;
        let (revision, _) = keys::read_event(&row_key)?;
        if revision_seen != Some(revision) {
            if seen >= budget.events_max.max(1) || bytes >= budget.bytes_max.max(1) {
                page.next = revision;
                break;
            }
            revision_seen = Some(revision);
        }
        seen += 1;
        let event = rows::read_event(&row)?;
        if !query.span.contains(&event.key) || !is_wanted(&event.key) {
            continue;
        }
        let event = complete(view, revision, event, query.prev_kv, state.compacted)?;
        if !deleted.admit(&event) {
            return end_before(page, query, revision);
        }
        bytes += append(&mut page.changes, revision, event);
    }
    Ok(page)
}

/// Limits the previous values of the deletes of each revision. Nothing else does, since a delete of any size is atomic.
pub(super) struct DeletedValues {
    revision: Revision,
    bytes: usize,
    bytes_max: usize,
}

impl DeletedValues {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self { revision: Revision(0), bytes: 0, bytes_max }
    }

    /// Counts the next event, and returns whether it may be added. The last one may exceed the limit.
    pub(super) fn admit(&mut self, event: &Event) -> bool {
        let Some(bytes) = event.deleted_value_bytes() else { return true };
        if self.revision != event.kv.mod_revision {
            self.revision = event.kv.mod_revision;
            self.bytes = 0;
        }
        let fits = self.bytes <= self.bytes_max;
        self.bytes += bytes;
        fits
    }
}

/// Ends a page before a revision that is too large, unless it would then cover nothing.
pub(super) fn end_before(mut page: EventPage, query: &EventQuery, revision: Revision) -> Result<EventPage, ReadError> {
    if revision == query.from {
        return Err(Reject::TooMuchToRead.into());
    }
    page.changes.retain(|change| change.revision < revision);
    page.next = revision;
    Ok(page)
}

/// The state of a store that has the events of `query`.
pub(super) fn readable_state(view: &dyn View, query: &EventQuery) -> Result<State, ReadError> {
    let state = state(view)?;
    state.check_readable()?;
    if query.from < state.compacted { Err(Reject::Compacted.into()) } else { Ok(state) }
}

/// Adds the next event. Returns the bytes that it takes of an [`EventBudget`].
pub(super) fn append(changes: &mut Vec<Change>, revision: Revision, event: Event) -> usize {
    let bytes = event.kv.key.len() + event.kv.value.len() + event.prev_kv.as_ref().map_or(0, |kv| kv.value.len());
    match changes.last_mut() {
        Some(change) if change.revision == revision => change.events.push(event),
        _ => changes.push(Change { revision, events: vec![event] }),
    }
    bytes
}

/// The changes written so far above the revision up to which the store is complete, until they exceed `bytes_max`.
pub(crate) fn changes_ahead(view: &dyn View, state: &State, bytes_max: usize) -> Result<Vec<Change>, Fault> {
    let (from, to) = keys::event_bounds(state.revision.0 + 1, 0, state.newest().0);
    let (mut changes, mut bytes) = (Vec::new(), 0);
    for found in view.scan(from, to) {
        let (row_key, row) = found?;
        let (revision, _) = keys::read_event(&row_key)?;
        let event = complete(view, revision, rows::read_event(&row)?, true, state.compacted)?;
        bytes += size_of::<Event>() + append(&mut changes, revision, event);
        if bytes > bytes_max {
            break;
        }
    }
    Ok(changes)
}

/// Adds the pairs to an event row.
pub(super) fn complete(
    view: &dyn View,
    revision: Revision,
    row: EventRow,
    want_prev: bool,
    compacted: Revision,
) -> Result<Event, Fault> {
    let kv = match row.kind {
        EventKind::Put => put_pair(view, revision, &row.key)?,
        EventKind::Delete => KeyValue { key: row.key.clone(), mod_revision: revision, ..KeyValue::default() },
    };
    // The previous pair is the state one revision earlier, which must still be readable: the result must not depend on
    // the progress of the sweep.
    let created = row.kind == EventKind::Put && row.replaced == 0;
    let prev_kv = if !want_prev || created || revision.0 - 1 < compacted.0 {
        None
    } else if row.replaced < revision.0 {
        let found = view.get(&keys::history(&row.key, row.replaced, Rank::Version))?;
        Some(rows::read_version(row.key.clone(), &found.ok_or_else(|| missing(&row.key, row.replaced))?)?)
    } else {
        let found = scan::point(view, &row.key, Some(revision.0 - 1))?;
        found.map(|found| rows::read_version(row.key.clone(), &found)).transpose()?
    };
    Ok(Event { kind: row.kind, kv, prev_kv })
}

/// The pair that was put at `revision`: current, superseded since, or replaced within its own revision.
pub(crate) fn put_pair(view: &dyn View, revision: Revision, key: &Bytes) -> Result<KeyValue, Fault> {
    if let Some(row) = view.get(&keys::current(key))? {
        let header = rows::read_header(&row)?;
        if header.modified == revision.0 {
            return Ok(rows::key_value(key.clone(), &header, &row));
        }
    }
    for rank in [Rank::Version, Rank::Transient] {
        if let Some(row) = view.get(&keys::history(key, revision.0, rank))? {
            return rows::read_version(key.clone(), &row);
        }
    }
    Err(missing(key, revision.0))
}

fn missing(key: &Bytes, revision: i64) -> Fault {
    Fault::corrupt(format!("history of {key:?}"), format!("no version of revision {revision}"))
}
