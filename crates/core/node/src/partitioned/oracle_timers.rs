//! The timing of a node's requests to the oracle: when one is resent, when all are abandoned, and how they overlap.
//!
//! Invariant: each request has its own timer, so the responses to later ones never hide that it is lost. Nothing here
//! affects safety.

use std::time::Duration;

use base::Instant;

/// The shortest time until a request is resent. The time doubles with each copy.
const RESEND_TIMEOUT: Duration = Duration::from_millis(250);
const RESEND_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// How often the time until requests are abandoned doubles, so that even a very slow response is eventually used.
const DOUBLINGS_MAX: u32 = 2;
/// The estimate of the shortest round trip rises by the elapsed time divided by this, and so follows a longer route.
const AGEING_DIVISOR: u32 = 128;

#[derive(Debug)]
struct Timer {
    number: u64,
    began: Instant,
    resend_at: Instant,
}

#[derive(Debug)]
pub(super) struct OracleTimers {
    /// In the order of their numbers. Those of completed requests stay until [`OracleTimers::take_overdue`].
    timers: Vec<Timer>,
    next_number: u64,
    /// The duration of a request that waits in no queue, and when that was last estimated.
    shortest: Option<(Duration, Instant)>,
    queueing_delay: Duration,
    doublings: u32,
}

impl OracleTimers {
    pub(super) const fn new(next_number: u64) -> Self {
        Self { timers: Vec::new(), next_number, shortest: None, queueing_delay: Duration::ZERO, doublings: 0 }
    }

    /// Starts the timers of the new requests below `next_number`.
    pub(super) fn start(&mut self, now: Instant, next_number: u64) {
        let resend_at = now + self.resend_timeout();
        self.timers.extend((self.next_number..next_number).map(|number| Timer { number, began: now, resend_at }));
        self.next_number = next_number;
    }

    fn resend_timeout(&self) -> Duration {
        let shortest = self.shortest.map_or(Duration::ZERO, |(shortest, _)| shortest);
        (shortest * 2).clamp(RESEND_TIMEOUT, RESEND_TIMEOUT_MAX)
    }

    /// A request has a confirmed response. Its reads may now wait for the leaders of their partitions.
    pub(super) fn on_response(&mut self, now: Instant, number: u64) {
        let Ok(index) = self.timers.binary_search_by_key(&number, |timer| timer.number) else { return };
        let took = now.since(self.timers[index].began);
        let shortest = self.shortest.map_or(took, |(shortest, at)| took.min(shortest + now.since(at) / AGEING_DIVISOR));
        self.shortest = Some((shortest, now));
        self.queueing_delay = took.saturating_sub(shortest);
        self.doublings = 0;
        self.timers[index] = Timer { number, began: now, resend_at: now + self.resend_timeout() };
    }

    /// How much longer the last request took than distance explains. Requests that overlap start at least this far
    /// apart, because on overloaded nodes further ones would only add work.
    pub(super) const fn queueing_delay(&self) -> Duration {
        self.queueing_delay
    }

    /// Returns the numbers of the requests to resend now, and drops the timers of those that are complete.
    pub(super) fn take_overdue(&mut self, now: Instant, is_pending: impl Fn(u64) -> bool) -> Vec<u64> {
        self.timers.retain(|timer| is_pending(timer.number));
        let mut overdue = Vec::new();
        for timer in self.timers.iter_mut().filter(|timer| timer.resend_at <= now) {
            timer.resend_at = now + now.since(timer.began).min(RESEND_TIMEOUT_MAX);
            overdue.push(timer.number);
        }
        overdue
    }

    /// Returns whether the oldest request has waited so long that all must be abandoned, and if so, gives the next ones
    /// more time. A node that is silent for `silence_max` is considered dead.
    pub(super) fn maybe_time_out(
        &mut self,
        now: Instant,
        silence_max: Duration,
        is_in_flight: impl Fn(u64) -> bool,
    ) -> bool {
        let timeout = silence_max.max(self.resend_timeout() * 2) * (1 << self.doublings);
        let oldest = self.timers.iter().find(|timer| is_in_flight(timer.number));
        let has_timed_out = oldest.is_some_and(|timer| timer.began + timeout <= now);
        if has_timed_out {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        }
        has_timed_out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant(ms * 1000)
    }

    #[test]
    fn a_lost_request_is_resent_although_later_ones_get_responses() {
        let mut timers = OracleTimers::new(0);
        timers.start(at(0), 1);
        let mut resent_at = Vec::new();
        for number in 1..=24 {
            let now = at(number * 50);
            timers.start(now, number + 1);
            timers.on_response(now, number);
            if timers.take_overdue(now, |number| number == 0) == [0] {
                resent_at.push(now);
            }
        }
        assert_eq!(resent_at, [250, 500, 1000].map(at));
    }

    #[test]
    fn a_longer_round_trip_counts_as_queueing_only_at_first() {
        let mut timers = OracleTimers::new(0);
        let mut number = 0;
        let mut delay_ms = |began, ended| {
            timers.start(at(began), number + 1);
            timers.on_response(at(ended), number);
            number += 1;
            timers.queueing_delay().as_millis()
        };
        assert_eq!([delay_ms(0, 50), delay_ms(98, 178), delay_ms(5000, 5080)], [0, 29, 0]);
    }
}
