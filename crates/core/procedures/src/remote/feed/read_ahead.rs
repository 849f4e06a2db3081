//! Keeps the backlogs of a member's watches between their pages, and divides memory among them.
//!
//! A watch's *window* is what it requests from all holders together. It starts at one page and doubles with each round
//! of calls, so a short history costs little memory and a long one few round trips.
//!
//! Invariant: the reservations never exceed their budget. A watch without one fetches a page at a time and keeps
//! nothing, which costs only time and traffic.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Instant;
use mvcc::EventBudget;

use super::backlog::Backlog;
use super::subscriptions::Subscriber;

/// The memory of all backlogs, unless the member has little.
const BYTES_MAX: usize = 16 * 1024 * 1024;
const WINDOW_PAGES_MAX: usize = 32;
/// The changes of a response share its buffer, which may still be in use when the next one arrives.
const RESERVED_WINDOWS: usize = 2;
/// A watch that has requested no page for this long loses its reservation.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Reservation {
    bytes: usize,
    window_pages: usize,
    /// The backlog, and the time of the last page. `None` while a page is being read.
    kept: Option<(Backlog, Instant)>,
}

#[derive(Debug)]
pub(super) struct ReadAhead {
    /// Windows grow only within half of it, so that further watches get a reservation too.
    bytes_max: usize,
    reservations: BTreeMap<Subscriber, Reservation>,
}

impl Default for ReadAhead {
    fn default() -> Self {
        Self::within(BYTES_MAX)
    }
}

impl ReadAhead {
    /// Uses no more memory than this.
    pub(super) fn within(bytes_max: usize) -> Self {
        Self { bytes_max: bytes_max.min(BYTES_MAX), reservations: BTreeMap::new() }
    }

    /// Takes out the backlog of a watch. Its memory stays reserved.
    pub(super) fn take(&mut self, watch: Subscriber) -> Option<Backlog> {
        self.reservations.get_mut(&watch)?.kept.take().map(|(backlog, _)| backlog)
    }

    /// The window for a watch's next round of calls.
    pub(super) fn next_window(&mut self, watch: Subscriber, page: EventBudget) -> EventBudget {
        let (window_pages, reserved, limit) = match self.reservations.get(&watch) {
            Some(before) => (WINDOW_PAGES_MAX.min(2 * before.window_pages), before.bytes, self.bytes_max / 2),
            None => (1, 0, self.bytes_max),
        };
        let bytes = page.bytes_max.saturating_mul(window_pages * RESERVED_WINDOWS).max(reserved);
        if bytes.saturating_add(self.bytes() - reserved) <= limit {
            self.reservations.insert(watch, Reservation { bytes, window_pages, kept: None });
        }
        let pages = self.reservations.get(&watch).map_or(1, |reservation| reservation.window_pages);
        EventBudget {
            events_max: page.events_max.saturating_mul(pages),
            bytes_max: page.bytes_max.saturating_mul(pages),
        }
    }

    /// Keeps a backlog for the watch's next page, if there is memory for it.
    pub(super) fn keep(&mut self, watch: Subscriber, backlog: Backlog, now: Instant) {
        let Some(Reservation { bytes, window_pages, .. }) = self.reservations.remove(&watch) else { return };
        // A response has at least one revision, however large that is.
        let bytes = bytes.max(backlog.memory_bytes());
        if self.bytes() + bytes <= self.bytes_max {
            self.reservations.insert(watch, Reservation { bytes, window_pages, kept: Some((backlog, now)) });
        }
    }

    pub(super) fn release(&mut self, watch: Subscriber) {
        self.reservations.remove(&watch);
    }

    /// Releases the memory of watches that request no more pages, or that have ended while they read one.
    pub(super) fn expire(&mut self, now: Instant, exists: impl Fn(Subscriber) -> bool) {
        self.reservations.retain(|watch, reservation| match &reservation.kept {
            Some((_, since)) => now.since(*since) < IDLE_TIMEOUT,
            None => exists(*watch),
        });
    }

    fn bytes(&self) -> usize {
        self.reservations.values().map(|reservation| reservation.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use base::limits::{WATCH_EVENTS_MAX, WATCH_RESPONSE_BYTES};
    use base::{GroupId, Revision};
    use mvcc::{EventQuery, Span};

    use super::*;
    use crate::remote::feed::SubscriptionId;

    const PAGE: EventBudget = EventBudget { events_max: WATCH_EVENTS_MAX, bytes_max: WATCH_RESPONSE_BYTES };

    /// Runs a round of calls. Returns the pages of its window, and whether the backlog was kept.
    fn round(all: &mut ReadAhead, number: u64, now: Instant) -> (usize, bool) {
        let watch = Subscriber::Request(SubscriptionId(number));
        let window = all.next_window(watch, PAGE);
        let query = EventQuery { span: Span::all(), from: Revision(1), prev_kv: false };
        all.keep(watch, Backlog::new(&[GroupId(1)], &query), now);
        (window.bytes_max / PAGE.bytes_max, all.reservations.contains_key(&watch))
    }

    #[test]
    fn a_member_with_little_memory_keeps_less() {
        let mut all = ReadAhead::within(1 << 20);
        let now = Instant::default();
        assert_eq!([0; 3].map(|number| round(&mut all, number, now).0), [1, 2, 2]);
        assert_eq!([1, 2, 3].map(|number| round(&mut all, number, now).1), [true, true, false]);
    }

    #[test]
    fn windows_grow_only_while_memory_is_left() {
        let mut all = ReadAhead::default();
        let start = Instant::default();
        assert_eq!([0; 7].map(|number| round(&mut all, number, start).0), [1, 2, 4, 8, 16, 32, 32]);
        for _ in 0..7 {
            let rounds: Vec<_> = (0..1000).map(|number| round(&mut all, number, start)).collect();
            let kept_pages: usize = rounds.iter().filter(|(_, is_kept)| *is_kept).map(|(pages, _)| pages).sum();
            assert_eq!(kept_pages * RESERVED_WINDOWS * PAGE.bytes_max, BYTES_MAX);
            assert_eq!(rounds[999], (1, false));
        }
        all.expire(start + IDLE_TIMEOUT, |_| true);
        assert_eq!(round(&mut all, 999, start + IDLE_TIMEOUT), (1, true), "the other clients have stopped reading");
    }
}
