//! Chooses what a stream sends next: responses to its requests, pending events, missed events from history, or
//! progress.
//!
//! Invariant: a watch's events are sent in revision order and in whole revisions, and neither a progress message nor
//! the header of a response with events covers an event that has not been sent. Work is done in bounded steps, and only
//! when the client can receive.

use std::time::Duration;

use base::planted::{Defect, planted};
use base::{Instant, Revision, Threshold};
use mvcc::{Event, EventPage, EventQuery};

use super::hub::Hub;
use super::watcher::Mode;
use super::{NO_REVISION, Next, PageRead, Response, ResponseKind, StreamId, WatcherId};

/// The backoff before a [postponed](PageRead::postponed) page is requested again. Meanwhile the stream's other watches
/// can read history.
const POSTPONED_BACKOFF: Duration = Duration::from_millis(50);

impl Hub {
    /// The next action for a stream whose client can receive another response.
    pub fn next(&mut self, stream: StreamId) -> Next {
        let mut left = Threshold::WatchChanges.get();
        loop {
            let Some(mut on) = self.streams.get_mut(&stream) else { return Next::Wait };
            if let Some(response) = on.control.pop_front() {
                return Next::Response(response);
            }
            if on.progress.is_some() {
                if let Some(response) = self.progress_made(stream) {
                    return Next::Response(response);
                }
                on = self.streams.get_mut(&stream).expect("the stream is open");
            }
            let reader = if on.reading.is_none() { on.readers.pop_front() } else { None };
            let watchers = &self.watchers;
            let Some(watcher) = reader.or_else(|| on.next_ready(|watcher| watchers.get(&watcher)?.next_pending()))
            else {
                if on.notices.is_empty() {
                    return Next::Wait;
                }
                return self.next_notice(stream).map_or(Next::Wait, Next::Response);
            };
            let Some(state) = self.watchers.get_mut(&watcher) else { continue };
            state.queued = false;
            let next = match &state.mode {
                Mode::Current(_) => self.send_pending(watcher, &mut left),
                Mode::Behind => self.catch_up(watcher, &mut left),
                Mode::Reading => None,
            };
            match next {
                Some(next) => return next,
                None if Threshold::WatchChanges.record(left == 0) => return Next::Yield,
                None => {}
            }
        }
    }

    /// Handles a page of history for a watcher, or the compaction floor if the page was compacted.
    pub fn page(&mut self, stream: StreamId, watcher: WatcherId, page: Result<EventPage, Revision>, now: Instant) {
        let Some(on) = self.streams.get_mut(&stream) else { return };
        self.woken.insert(stream);
        if on.reading == Some(watcher) {
            on.reading = None;
        }
        let Some(state) = self.watchers.get_mut(&watcher) else { return };
        if page.as_ref().is_ok_and(|page| is_postponed(page, state.next)) {
            if on.postponed.is_empty() {
                self.postponed.push_back((now + POSTPONED_BACKOFF, stream));
            }
            return on.postponed.push(watcher);
        }
        state.mode = Mode::Behind;
        match page {
            Ok(page) => {
                state.next = page.next;
                state.withheld_bytes = page.withheld_bytes;
                if planted(Defect::WatchHistoryTwice) {
                    state.next = page.next.min(Revision(self.feeds.of(&state.source).recent.current().0 + 1));
                }
                let wanted = |event: &Event| state.wants(event.kind);
                let events: Vec<_> = page.changes.into_iter().flat_map(|change| change.events).filter(wanted).collect();
                if let Some(last) = events.last() {
                    state.quiet = false;
                    on.sent = on.sent.max(last.kv.mod_revision);
                    self.counts.events += events.len() as u64;
                    let revision = header_revision(last.kv.mod_revision, page.next, page.current);
                    let kind = ResponseKind::Events { events, fragment: state.fragment };
                    on.control.push_back(Response { id: state.id, revision, kind });
                }
                self.queue(watcher);
            }
            Err(compacted) => {
                let (id, kind) = (state.id, ResponseKind::Compacted(compacted));
                on.watches.remove(&id);
                on.control.push_back(Response { id, revision: NO_REVISION, kind });
                self.forget(watcher);
            }
        }
    }

    /// Lets the watchers whose pages were postponed read again, if that is due.
    pub(crate) fn resume_postponed(&mut self, now: Instant) {
        while let Some((_, stream)) = self.postponed.pop_front_if(|(due, _)| *due <= now) {
            let Some(on) = self.streams.get_mut(&stream) else { continue };
            for watcher in std::mem::take(&mut on.postponed) {
                let Some(state) = self.watchers.get_mut(&watcher) else { continue };
                state.mode = Mode::Behind;
                self.queue(watcher);
            }
        }
    }

    /// Sends what is pending for a watcher that keeps up, as much as fits.
    fn send_pending(&mut self, watcher: WatcherId, left: &mut usize) -> Option<Next> {
        let state = self.watchers.get_mut(&watcher)?;
        let first = state.next_pending()?;
        let budget = self.config.budget;
        let recent = &self.feeds.of(&state.source).recent;
        let change_at = |revision| recent.get(revision).expect("a pending revision is among the recent ones");
        let is_evicted = first < recent.first();
        if is_evicted || state.needs_reservation(change_at(first), budget) {
            self.put_behind(watcher, first);
            return None;
        }
        let on = self.streams.get_mut(&state.stream)?;
        let until = on.may_send();
        if first > until {
            *left -= 1;
            self.queue(watcher);
            return None;
        }
        let Mode::Current(pending) = &mut state.mode else { return None };
        let mut pending = std::mem::take(pending);
        let (mut events, mut bytes, mut last) = (Vec::new(), 0, first);
        while events.len() < budget.events_max && bytes < budget.bytes_max {
            let may_send = |revision| revision <= until && !state.needs_reservation(change_at(revision), budget);
            let Some(revision) = pending.pop_front_if(|revision| may_send(*revision)) else { break };
            let change = change_at(revision);
            self.counts.pending -= 1;
            last = revision;
            let before = events.len();
            events.extend(state.select(change));
            bytes += events[before..].iter().map(size).sum::<usize>();
        }
        on.sent = on.sent.max(last);
        state.next = Revision(last.0 + 1);
        state.quiet = false;
        let is_more = !pending.is_empty();
        state.mode = Mode::Current(pending);
        self.counts.events += events.len() as u64;
        let kind = ResponseKind::Events { events, fragment: state.fragment };
        let response = Response { id: state.id, revision: last, kind };
        if is_more {
            self.queue(watcher);
        }
        Some(Next::Response(response))
    }

    /// Catches up a watcher that is behind: from recent changes if possible, otherwise from history.
    fn catch_up(&mut self, watcher: WatcherId, left: &mut usize) -> Option<Next> {
        let state = self.watchers.get_mut(&watcher)?;
        let recent = &self.feeds.of(&state.source).recent;
        if state.next < recent.first() || state.next <= state.history_until {
            return self.read_history(watcher);
        }
        let (budget, current) = (self.config.budget, recent.current());
        let (mut events, mut bytes, mut reached) = (Vec::new(), 0, current);
        for change in recent.from(state.next) {
            let needs_reservation = state.needs_reservation(change, budget);
            if needs_reservation {
                state.history_until = change.revision;
            }
            if needs_reservation || *left == 0 || events.len() >= budget.events_max || bytes >= budget.bytes_max {
                reached = Revision(change.revision.0 - 1);
                break;
            }
            *left -= 1;
            let before = events.len();
            events.extend(state.select(change));
            bytes += events[before..].iter().map(size).sum::<usize>();
        }
        state.next = state.next.max(Revision(reached.0 + 1));
        let (stream, id, fragment, next) = (state.stream, state.id, state.fragment, state.next);
        if !events.is_empty() {
            state.quiet = false;
        }
        if next > current {
            self.put_current(watcher);
        } else {
            self.queue(watcher);
        }
        let last = events.last()?.kv.mod_revision;
        if let Some(on) = self.streams.get_mut(&stream) {
            on.sent = on.sent.max(last);
        }
        self.counts.events += events.len() as u64;
        let revision = header_revision(last, next, current);
        Some(Next::Response(Response { id, revision, kind: ResponseKind::Events { events, fragment } }))
    }

    /// Asks for a page of history, one at a time.
    fn read_history(&mut self, watcher: WatcherId) -> Option<Next> {
        let state = self.watchers.get_mut(&watcher)?;
        let on = self.streams.get_mut(&state.stream)?;
        if on.reading.is_some() {
            on.readers.push_back(watcher);
            return None;
        }
        on.reading = Some(watcher);
        state.mode = Mode::Reading;
        let query = EventQuery { span: state.span.clone(), from: state.next, prev_kv: state.prev_kv };
        let (source, until) =
            (state.source.clone(), self.feeds.of(&state.source).recent.current().max(state.history_until));
        let reserved_bytes = state.withheld_bytes.take();
        Some(Next::Read(PageRead { watcher, source, until, query, budget: self.config.budget, reserved_bytes }))
    }
}

/// Whether a page for a watch at `next` covers nothing, although there is history to read.
fn is_postponed(page: &EventPage, next: Revision) -> bool {
    page.next == next && next <= page.current && page.withheld_bytes.is_none()
}

/// The revision for the header of a response that ends with an event at `last`, for a watch that continues at `next`.
/// It is the current one, as in etcd, only once the watch has caught up: some clients resume after the header's
/// revision.
fn header_revision(last: Revision, next: Revision, current: Revision) -> Revision {
    if next > current { current } else { last }
}

fn size(event: &Event) -> usize {
    let pair = |kv: &mvcc::KeyValue| kv.key.len() + kv.value.len();
    pair(&event.kv) + event.prev_kv.as_ref().map_or(0, pair)
}
