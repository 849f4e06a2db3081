//! Makes nodes that are short of CPU time start their rounds of writes at the same moments. See decision 0055.
//!
//! With spread leaders, each node has a small share of the writes, so its rounds stay small however busy the cluster
//! is. A saturated node therefore starts rounds only at multiples of a period on the wall clock. Other nodes do the
//! same, so each flush and wake-up serves several leaders, and clients send their next writes in time for one round.
//!
//! Invariant: this only delays rounds, by less than the longest period. Clocks that disagree cost efficiency and
//! nothing else.

use std::ops::RangeInclusive;
use std::time::Duration;

use base::time::micros;
use base::{GroupId, Index, Instant};

/// Each period divides the previous one, so nodes that choose different ones still meet.
const PERIODS: [Duration; 3] = [Duration::from_millis(20), Duration::from_millis(10), Duration::from_millis(5)];
/// A period is at most this multiple of the time that replication loses in queues. That approximates what a write loses
/// on its whole way from the client and back.
const QUEUEING_FACTOR: u32 = 10;
/// The writes that a period must gather. Larger rounds are efficient anyway.
const WRITES_PER_PERIOD: RangeInclusive<u64> = 2..=64;
/// With no more concurrent writes than this, a delay would gather nothing.
const FEW_CONCURRENT_WRITES: u64 = 2;
/// A node is saturated if it waits for a CPU for at least one part in this many of the time.
const SATURATED_WAIT_PARTS: u32 = 5;
/// The time between two choices of the period.
const WINDOW: Duration = Duration::from_millis(200);
/// In each window the fastest round ages by one part in this many, so that a slower network is learned within minutes.
const AGING_WINDOWS: u32 = 256;

/// The moments at which rounds may start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Schedule {
    period: Duration,
    wall_offset: Duration,
}

impl Schedule {
    /// The first such moment at or after `time`.
    pub(super) fn next(self, time: Instant) -> Instant {
        let on_wall_clock = (time + self.wall_offset).0;
        time + Duration::from_micros(on_wall_clock.next_multiple_of(micros(self.period)) - on_wall_clock)
    }
}

/// Measures the writes of the partitions that a node leads, and chooses their [`Schedule`].
#[derive(Debug, Default)]
pub(crate) struct Cadence {
    schedule: Option<Schedule>,
    /// The shortest time from an append to its commit.
    fastest: Option<Duration>,
    window: Window,
}

/// The measurements since the last choice.
#[derive(Debug, Default)]
struct Window {
    began: Instant,
    /// The total wait for a CPU until then.
    cpu_wait: Duration,
    /// The writes that this node has appended, and the entries that all its partitions have committed.
    appended: u64,
    committed: u64,
    /// The entry that is being timed, and when it was appended. The next one is timed when this one is committed.
    timed: Option<(GroupId, Index, Instant)>,
    /// The number of timed entries, and how much longer than the fastest they took in total.
    samples: u32,
    queueing: Duration,
}

impl Cadence {
    /// The schedule in effect, or `None` if rounds may start at any time.
    pub(crate) const fn schedule(&self) -> Option<Schedule> {
        self.schedule
    }

    /// This node has appended a write.
    pub(crate) fn on_appended(&mut self, now: Instant, group: GroupId, index: Index) {
        self.window.appended += 1;
        self.window.timed.get_or_insert((group, index, now));
    }

    /// A partition has committed `count` more entries, up to `last`.
    pub(crate) fn on_committed(&mut self, now: Instant, group: GroupId, count: u64, last: Index) {
        let window = &mut self.window;
        window.committed += count;
        let Some((.., appended)) = window.timed.take_if(|timed| timed.0 == group && timed.1 <= last) else { return };
        let took = now.since(appended);
        let fastest = self.fastest.map_or(took, |fastest| fastest.min(took));
        self.fastest = Some(fastest);
        window.queueing += took - fastest;
        window.samples += 1;
    }

    /// Handles [`Event::ClocksRead`](crate::Event::ClocksRead), and chooses the schedule if a window has passed.
    pub(crate) fn on_clocks_read(&mut self, now: Instant, cpu_wait: Duration, wall_offset: Duration) {
        if now >= self.window.began + WINDOW {
            self.schedule = self.window.period(now, cpu_wait).map(|period| Schedule { period, wall_offset });
            self.fastest = self.fastest.map(|fastest| (fastest + fastest / AGING_WINDOWS).min(WINDOW));
            // This also abandons the timed entry, which may never be committed.
            self.window = Window { began: now, cpu_wait, ..Window::default() };
        }
    }
}

impl Window {
    fn period(&self, now: Instant, cpu_wait: Duration) -> Option<Duration> {
        let elapsed = now.since(self.began);
        let is_saturated = cpu_wait.saturating_sub(self.cpu_wait) >= elapsed / SATURATED_WAIT_PARTS;
        let is_concurrent = self.appended > FEW_CONCURRENT_WRITES * u64::from(self.samples);
        let follows_busy_leaders = self.committed >= self.appended + self.appended / 2;
        if !(is_saturated && is_concurrent && follows_busy_leaders) {
            return None;
        }
        let period_max = QUEUEING_FACTOR * self.queueing.checked_div(self.samples)?;
        let gathered = |period| self.appended * micros(period) / micros(elapsed);
        PERIODS.into_iter().find(|period| *period <= period_max && WRITES_PER_PERIOD.contains(&gathered(*period)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn only_small_concurrent_rounds_on_a_saturated_node_follow_a_schedule() {
        let busy = || Window { appended: 100, committed: 300, samples: 20, queueing: 60 * MS, ..Window::default() };
        for (window, period_ms, case) in [
            (busy(), Some(20), "saturated"),
            (Window { queueing: 20 * MS, ..busy() }, Some(10), "shorter queues"),
            (Window { queueing: MS, ..busy() }, None, "no queues"),
            (Window { cpu_wait: 70 * MS, ..busy() }, None, "queues for the disk or the network"),
            (Window { samples: 100, queueing: 300 * MS, ..busy() }, None, "a single client"),
            (Window { committed: 100, ..busy() }, None, "the only busy leader"),
            (Window { appended: 5000, committed: 15_000, ..busy() }, None, "large rounds"),
            (Window::default(), None, "idle"),
        ] {
            assert_eq!(window.period(Instant(0) + WINDOW, 80 * MS), period_ms.map(Duration::from_millis), "{case}");
        }
    }

    #[test]
    fn nodes_that_started_at_different_times_meet_on_the_wall_clock() {
        for (period, wall_ms, offset_ms) in [(PERIODS[0], 1001, 7), (PERIODS[0], 1020, 333), (PERIODS[2], 1016, 0)] {
            let wall_offset = offset_ms * MS;
            let due = Schedule { period, wall_offset }.next(Instant(wall_ms * 1000) - wall_offset);
            assert_eq!(due + wall_offset, Instant(1_020_000));
        }
    }
}
