//! One watch: its keys and filters, and its cursor.
//!
//! Invariant: no event below `next` will be sent any more, and every event of interest from `next` on will be.

use std::collections::VecDeque;

use base::Revision;
use mvcc::{Change, Event, EventBudget, EventKind, Span};

use super::feed::Source;
use super::{Create, StreamId};

#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) stream: StreamId,
    /// Its number on the stream.
    pub(crate) id: i64,
    pub(crate) source: Source,
    pub(crate) span: Span,
    skip_puts: bool,
    skip_deletes: bool,
    pub(crate) prev_kv: bool,
    pub(crate) fragment: bool,
    pub(crate) progress_notify: bool,
    /// No events since the last time progress was due.
    pub(crate) quiet: bool,
    /// The first revision for which progress may be reported: the requested start, or the revision at creation.
    pub(crate) start: Revision,
    /// The first revision that may be sent.
    pub(crate) next: Revision,
    /// Up to this revision, the hub's recent changes may lack its keys, or be too large for it.
    pub(crate) history_until: Revision,
    /// The memory that its next page of history needs for a large delete.
    pub(crate) withheld_bytes: Option<usize>,
    pub(crate) mode: Mode,
    /// Whether it is in its stream's queue.
    pub(crate) queued: bool,
}

/// Where a watcher gets its events from.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Each applied change is matched with it. These revisions concern it and have not been sent; bounded.
    Current(VecDeque<Revision>),
    /// It catches up from `next` when its client can receive.
    Behind,
    /// The host reads a page of history for it, from `next` on.
    Reading,
}

impl Watcher {
    pub(crate) fn new(
        (stream, id): (StreamId, i64),
        source: Source,
        span: Span,
        create: &Create,
        next: Revision,
    ) -> Self {
        Self {
            stream,
            id,
            source,
            span,
            skip_puts: create.skip_puts,
            skip_deletes: create.skip_deletes,
            prev_kv: create.prev_kv,
            fragment: create.fragment,
            progress_notify: create.progress_notify,
            quiet: true,
            start: if create.start.0 == 0 { Revision(next.0 - 1) } else { create.start },
            next,
            history_until: Revision(0),
            withheld_bytes: None,
            mode: Mode::Current(VecDeque::new()),
            queued: false,
        }
    }

    /// A copy of this watch that receives its changes from all partitions. Its present source is at `current`.
    pub(crate) fn moved_to_all(&self, current: Revision) -> Self {
        Self {
            source: Source::All,
            span: self.span.clone(),
            next: Revision(self.sent_through(current).0 + 1),
            mode: Mode::Behind,
            queued: false,
            ..*self
        }
    }

    /// Whether an event of its keys is one it wants.
    pub(crate) fn wants(&self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.skip_puts,
            EventKind::Delete => !self.skip_deletes,
        }
    }

    /// The events of a change that it wants, as it wants them.
    pub(crate) fn select(&self, change: &Change) -> impl Iterator<Item = Event> {
        let wanted = |event: &&Event| self.span.contains(&event.kv.key) && self.wants(event.kind);
        change.events.iter().filter(wanted).map(|event| Event {
            kind: event.kind,
            kv: event.kv.clone(),
            prev_kv: if self.prev_kv { event.prev_kv.clone() } else { None },
        })
    }

    /// Whether it must read this change from history, to reserve memory for its deleted values. The recent changes are
    /// shared, but each stream encodes a copy. A single value may have any size.
    pub(crate) fn needs_reservation(&self, change: &Change, page: EventBudget) -> bool {
        if !self.prev_kv || self.skip_deletes {
            return false;
        }
        let deletes =
            change.events.iter().filter(|event| event.kind == EventKind::Delete && self.span.contains(&event.kv.key));
        deletes.filter_map(Event::deleted_value_bytes).skip(1).sum::<usize>() > crate::unreserved_bytes_max(page)
    }

    /// The first revision that waits for it, if it keeps up.
    pub(crate) fn next_pending(&self) -> Option<Revision> {
        let Mode::Current(pending) = &self.mode else { return None };
        pending.front().copied()
    }

    /// Everything of interest up to here has been sent, `current` being how far changes have been taken in.
    pub(crate) fn sent_through(&self, current: Revision) -> Revision {
        let before_next = Revision(self.next.0 - 1);
        match &self.mode {
            Mode::Current(pending) => match pending.front() {
                Some(first) => Revision(first.0 - 1),
                None => before_next.max(current),
            },
            Mode::Behind | Mode::Reading => before_next,
        }
    }
}
