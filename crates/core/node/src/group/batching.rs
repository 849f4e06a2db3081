//! Self-clocked batching: decides when the next round of writes or reads may start.
//!
//! A round (an append with its fsyncs and acknowledgements, or a leadership confirmation) costs the cluster about the
//! same however many requests it carries. So requests accumulate while a round is in progress, and after a round with
//! many requests the next one is delayed by as long as that one took. On an idle machine the delay is short; on a busy
//! one, rounds take longer and so become fewer, larger and cheaper. A single client, or a few, never wait.
//!
//! A round of writes costs fsyncs, so the more writes the last round carried, the longer the next one waits to gather
//! as many. A round of reads costs a few messages, so the next one waits no longer than the last one took.
//!
//! A client often sends its next request as soon as it gets a response. So when nearly as many writes wait as the last
//! round carried, plus those that already waited at its end, no more are expected and the pause ends early. Reads do
//! not do this: their pause is short, and in measurements ending it early cost more in rounds than it saved in waiting.

use std::time::Duration;

use base::Instant;

/// Requests in a round that count as many.
const MANY: usize = 8;

/// How long rounds of a kind may be delayed.
#[derive(Debug)]
struct Limits {
    /// The pause after a round that carried many requests, at most.
    pause_max: Duration,
    /// Whether that pause grows with what the round carried, and ends when enough have come.
    gathers: bool,
    /// Requests that have waited this long start a round even if one is in progress, so rounds overlap on a slow
    /// network.
    wait_max: Duration,
}

const WRITES: Limits =
    Limits { pause_max: Duration::from_millis(2), gathers: true, wait_max: Duration::from_millis(2) };
const READS: Limits =
    Limits { pause_max: Duration::from_millis(1), gathers: false, wait_max: Duration::from_millis(1) };

/// The pace of one kind of round in one group.
#[derive(Debug)]
pub(crate) struct Pace {
    limits: &'static Limits,
    /// While a round is in progress, the next one starts at least this long after it.
    pub(crate) spacing: Duration,
    /// When the last round started, and what it carried.
    started: Instant,
    carried: usize,
    /// When it was finished.
    finished: Option<Instant>,
    /// How many requests there were then, in the round and waiting for the next one.
    expected: usize,
    /// Since when requests wait for the next one, and how many.
    waiting_since: Option<Instant>,
    waiting: usize,
}

impl Pace {
    /// For rounds that append to the log.
    pub(crate) fn of_writes() -> Self {
        Self::new(&WRITES)
    }

    /// For rounds that confirm leadership.
    pub(crate) fn of_reads() -> Self {
        Self::new(&READS)
    }

    fn new(limits: &'static Limits) -> Self {
        let start = Instant::default();
        let finished = Some(start);
        Self {
            limits,
            spacing: Duration::ZERO,
            started: start,
            carried: 0,
            finished,
            expected: 0,
            waiting_since: None,
            waiting: 0,
        }
    }

    /// A request waits for the next round.
    pub(crate) fn wait(&mut self, now: Instant) {
        self.waiting_since.get_or_insert(now);
        self.waiting += 1;
    }

    /// The waiting requests cannot start a round yet, so none is due until the next [`Pace::wait`]. The size and the
    /// duration of the last round still determine the pause after it.
    pub(crate) const fn suspend(&mut self) {
        self.waiting_since = None;
    }

    /// The last round is over.
    pub(crate) fn finish(&mut self, now: Instant) {
        if self.finished.is_none() {
            self.finished = Some(now);
            self.expected = self.carried.saturating_add(self.waiting);
        }
    }

    /// Whether no round is in progress, and nothing waits for one.
    pub(crate) const fn is_at_rest(&self) -> bool {
        self.finished.is_some() && self.waiting_since.is_none()
    }

    /// When the next round may start, if any request waits for it.
    pub(crate) fn due(&self) -> Option<Instant> {
        let since = self.waiting_since?;
        Some(match self.finished {
            None => (since + self.limits.wait_max).max(self.started + self.spacing),
            Some(finished) if self.carried > MANY && !self.is_enough() => finished + self.pause(finished),
            Some(_) => since,
        })
    }

    /// Whether nearly all expected requests (seven eighths) wait.
    fn is_enough(&self) -> bool {
        self.limits.gathers && self.waiting >= self.expected - self.expected / 8
    }

    fn pause(&self, finished: Instant) -> Duration {
        let took = finished.since(self.started).min(self.limits.pause_max);
        let times = if self.limits.gathers { u32::try_from(self.carried / MANY).unwrap_or(u32::MAX) } else { 1 };
        took.saturating_mul(times).min(self.limits.pause_max)
    }

    /// A round starts now with this many requests.
    pub(crate) fn start(&mut self, now: Instant, carried: usize) {
        *self = Self { started: now, carried, finished: None, waiting_since: None, waiting: 0, ..*self };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant(1_000_000);

    #[test]
    fn a_single_request_is_not_delayed() {
        let mut pace = Pace::of_writes();
        assert_eq!(pace.due(), None);
        pace.wait(NOW);
        assert_eq!(pace.due(), Some(NOW));
        pace.start(NOW, 1);
        pace.finish(NOW + Duration::from_micros(300));
        pace.wait(NOW + Duration::from_micros(301));
        assert_eq!(pace.due(), Some(NOW + Duration::from_micros(301)));
    }

    /// The pause after a round that took so long and carried so much.
    fn pause_after(mut pace: Pace, took: u64, carried: usize) -> Duration {
        pace.start(NOW, carried);
        pace.wait(NOW + Duration::from_micros(100));
        let finished = NOW + Duration::from_micros(took);
        pace.finish(finished);
        pace.finish(finished + Duration::from_micros(50));
        pace.due().expect("somebody waits").since(finished)
    }

    #[test]
    fn a_round_with_many_reads_is_followed_by_an_equally_long_pause() {
        for (took, pause) in [(200, 200), (5000, 1000)] {
            for carried in [MANY + 1, 10 * MANY] {
                assert_eq!(pause_after(Pace::of_reads(), took, carried), Duration::from_micros(pause));
            }
        }
    }

    #[test]
    fn the_pause_grows_with_the_number_of_writes_in_the_last_round() {
        for (took, carried, pause) in [
            (200, MANY + 1, 200),
            (200, 2 * MANY, 400),
            (200, 5 * MANY + 1, 1000),
            (200, 11 * MANY, 2000),
            (5000, MANY + 1, 2000),
            (200, usize::MAX, 2000),
        ] {
            assert_eq!(pause_after(Pace::of_writes(), took, carried), Duration::from_micros(pause), "{took} {carried}");
        }
    }

    #[test]
    fn a_pause_ends_when_nearly_all_clients_have_sent_their_next_request() {
        let mut pace = Pace::of_writes();
        pace.start(NOW, 40);
        let wait = |pace: &mut Pace, times: usize| (0..times).for_each(|_| pace.wait(NOW + Duration::from_micros(300)));
        wait(&mut pace, 24);
        let finished = NOW + Duration::from_micros(400);
        pace.finish(finished);
        // Half of all is waiting already; were that enough, rounds would stay half as large as they can be.
        assert_eq!(pace.due(), Some(finished + WRITES.pause_max));
        wait(&mut pace, 31);
        assert_eq!(pace.due(), Some(finished + WRITES.pause_max));
        wait(&mut pace, 1);
        assert_eq!(pace.due(), Some(NOW + Duration::from_micros(300)), "56 of 64");
        pace.start(finished, 56);
        assert_eq!(pace.due(), None);
    }

    #[test]
    fn a_round_in_flight_delays_the_next_one_for_a_bounded_time() {
        for (mut pace, wait_max) in [(Pace::of_writes(), WRITES.wait_max), (Pace::of_reads(), READS.wait_max)] {
            pace.start(NOW, 1);
            pace.wait(NOW);
            pace.wait(NOW + Duration::from_micros(900));
            assert_eq!(pace.due(), Some(NOW + wait_max));
        }
    }
}
