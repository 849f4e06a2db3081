//! Progress notifications: the responses to progress requests, and the periodic ones for idle watchers.
//!
//! With several partitions, both first wait for a query; see `partitions`.

use base::planted::{Defect, planted};
use base::{Instant, Revision};

use super::hub::Hub;
use super::queries::Purpose;
use super::watcher::{Mode, Watcher};
use super::{NO_WATCH, Response, ResponseKind, StreamId};

impl Hub {
    /// Handles a progress request. The response follows all events up to the present. As in etcd, there is none if a
    /// watch starts in the future.
    pub fn progress(&mut self, stream: StreamId, revision: Revision) {
        self.seen = self.seen.max(revision);
        if self.feeds.is_one() || planted(Defect::WatchProgressUnsettled) {
            self.aim(stream, self.seen);
        } else {
            self.request_progress(stream);
        }
    }

    /// Schedules a progress response of at least `revision`, after all events up to it.
    pub(crate) fn aim(&mut self, stream: StreamId, revision: Revision) {
        let Some(on) = self.streams.get_mut(&stream) else { return };
        let mut watchers = on.watches.values().filter_map(|watcher| self.watchers.get(watcher));
        if !on.watches.is_empty() && watchers.all(|watcher| watcher.start <= revision) {
            on.progress = Some(revision);
            self.awaiting_progress.insert(stream);
        } else {
            on.progress = None;
            self.awaiting_progress.remove(&stream);
        }
    }

    /// The response to a progress request, once everything that it covers has been sent.
    pub(crate) fn progress_made(&mut self, stream: StreamId) -> Option<Response> {
        let on = self.streams.get_mut(&stream)?;
        let requested = on.progress_due()?;
        let is_here = self.feeds.reached(on.sources.keys()) >= requested;
        // Only these watchers can have unsent events, unless changes are still in flight to all.
        let outstanding = || on.ready.iter().chain(on.in_history()).filter_map(|watcher| self.watchers.get(watcher));
        let is_sent =
            |watcher: &Watcher| watcher.sent_through(self.feeds.of(&watcher.source).recent.current()) >= requested;
        let is_sent = (is_here || planted(Defect::WatchProgressUnsettled)) && outstanding().all(is_sent);
        if is_sent || planted(Defect::WatchEarlyProgress) {
            on.progress = None;
            // An older query may still complete.
            on.sent = on.sent.max(requested);
            self.awaiting_progress.remove(&stream);
            return Some(Response { id: NO_WATCH, revision: requested, kind: ResponseKind::Progress });
        }
        if !is_here && !self.feeds.is_one() {
            self.level(stream, requested);
        }
        None
    }

    /// When [`tick`](Self::tick) is next wanted.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        let due = self.due.first().into_iter().chain(self.held.first()).chain(self.postponed.front());
        due.map(|(due, _)| *due).min()
    }

    /// Advances the time.
    pub fn tick(&mut self, now: Instant) {
        self.release_held(now);
        self.resume_postponed(now);
        while let Some((due, stream)) = self.due.first().copied().filter(|(due, _)| *due <= now) {
            self.due.remove(&(due, stream));
            let next = self.next_due(now);
            let Some(on) = self.streams.get_mut(&stream) else { continue };
            on.due = next;
            on.notices.clear();
            on.overdue.clear();
            self.due.insert((next, stream));
            for watcher in on.watches.values() {
                let Some(state) = self.watchers.get_mut(watcher).filter(|watcher| watcher.progress_notify) else {
                    continue;
                };
                if !std::mem::replace(&mut state.quiet, true) {
                    continue;
                }
                if self.feeds.is_one() {
                    on.notices.push_back(*watcher);
                    self.woken.insert(stream);
                } else {
                    on.overdue.push(*watcher);
                    self.queries.want([state.source.clone()], stream, Purpose::Notices);
                }
            }
        }
    }

    /// etcd's period: the interval and up to a tenth of it, so that not all watches are notified at once.
    pub(crate) fn next_due(&mut self, now: Instant) -> Instant {
        let interval = self.config.progress_interval;
        let tenth = u64::try_from(interval.as_micros() / 10).unwrap_or(u64::MAX).max(1);
        now + interval + std::time::Duration::from_micros(self.jitter.below(tenth))
    }

    /// Periodic progress for a watcher without pending events.
    pub(crate) fn next_notice(&mut self, stream: StreamId) -> Option<Response> {
        let on = self.streams.get_mut(&stream)?;
        while let Some(watcher) = on.notices.pop_front() {
            let Some(state) = self.watchers.get(&watcher) else { continue };
            let revision = self.feeds.of(&state.source).recent.current();
            let is_idle = matches!(&state.mode, Mode::Current(pending) if pending.is_empty());
            // A page of history may have been ahead of the changes.
            let is_behind = state.next.0 > revision.0 + 1;
            if is_idle && state.quiet && state.start <= revision && !is_behind {
                // The stream's pending progress response covers this watch too, and must not be lower.
                on.sent = on.sent.max(revision);
                return Some(Response { id: state.id, revision, kind: ResponseKind::Progress });
            }
        }
        None
    }
}
