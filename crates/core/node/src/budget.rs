//! The budget for background work: how fast snapshots, the copies of splits and merges, the sweep and compactions may
//! run beside the requests of clients. See decision 0041.
//!
//! The rate is halved after each interval in which flushes of the log were slow or timers were late, and otherwise
//! grows by a fixed step. The kinds of work that are running get equal shares, and each spends its own [`Bucket`].
//!
//! Invariant: the budget only delays work. Every share has a minimum at which no transfer or copy times out.

use std::time::Duration;

use base::limits::{BACKGROUND_BYTES_PER_SECOND_MIN, REPAIR_BYTES_PER_SECOND_MIN, SNAPSHOT_BYTES_PER_SECOND};
use base::planted::{Defect, planted};
use base::{Instant, Lsn};

/// The time between two adjustments of the rate.
pub const INTERVAL: Duration = Duration::from_millis(100);
/// What the rate gains in an interval without delays, and its limit.
const STEP_BYTES_PER_SECOND: u64 = 2 << 20;
const BYTES_PER_SECOND_MAX: u64 = 256 << 20;
/// Shorter delays are harmless, however they compare with the usual ones.
const DELAY_MIN: Duration = Duration::from_millis(2);
/// A node has clients if it counts this many requests and commits in a second. An idle one has fewer of its own.
const CLIENT_EVENTS_MIN: u32 = 20;
const SECOND: Duration = Duration::from_secs(1);
/// The weight of an interval in the usual delay is one over this. At the lowest rate it is smaller, because the delay
/// may still be due to the work.
const USUAL_INTERVALS: u32 = 32;
const USUAL_INTERVALS_AT_MIN: u32 = 256;
/// The weight of an interval in the rate of copies is one over this.
const COPY_INTERVALS: u64 = 32;
/// How much unused time a bucket saves. It must cover the interval between two polls of the node.
const BURST: Duration = Duration::from_millis(200);

/// What the host has done in the background since its last report.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BackgroundWork {
    /// How many kinds of work are running.
    pub workers: u64,
    /// The bytes that splits and merges have copied.
    pub copied_bytes: u64,
}

/// A token bucket. Work is charged when its size is known, and continues once the debt is repaid.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bucket {
    repaid_at: Instant,
}

impl Bucket {
    /// Counts work that may run at `bytes_per_second`.
    pub fn charge(&mut self, now: Instant, bytes: u64, bytes_per_second: u64) {
        let cost = Duration::from_micros(bytes.saturating_mul(1_000_000) / bytes_per_second.max(1));
        self.repaid_at = self.repaid_at.max(now - BURST) + cost;
    }

    /// How long the work must wait.
    #[must_use]
    pub fn delay(&self, now: Instant) -> Duration {
        self.repaid_at.since(now)
    }
}

/// One kind of delay that background work can cause.
#[derive(Debug, Default)]
struct Delay {
    /// The samples of the current interval.
    sum: Duration,
    count: u32,
    /// The moving average while there was no such work.
    usual: Option<Duration>,
}

impl Delay {
    fn add(&mut self, sample: Duration) {
        (self.sum, self.count) = (self.sum + sample, self.count + 1);
    }

    /// Ends an interval, and returns whether its delay was excessive. `weight` is its weight in the usual delay.
    fn end_interval(&mut self, weight: Option<u32>) -> bool {
        let Some(mean) = std::mem::take(&mut self.sum).checked_div(std::mem::take(&mut self.count)) else {
            return false;
        };
        let is_excessive = mean > DELAY_MIN.max(2 * self.usual.unwrap_or_default());
        if let Some(intervals) = weight {
            self.usual = Some(self.usual.map_or(mean, |usual| (usual * (intervals - 1) + mean) / intervals));
        }
        is_excessive
    }
}

/// The budget of one node.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    /// `None` while the node has no clients.
    bytes_per_second: Option<u64>,
    interval_began: Instant,
    flushes: Delay,
    timers: Delay,
    /// The batch whose flush is being timed, and when it was issued.
    timed: Option<(Lsn, Instant)>,
    /// The requests and commits that are being counted, and since when.
    client_events: (u32, Instant),
    has_clients_until: Instant,
    host_workers: u64,
    has_transfers_until: Instant,
    copied_bytes: u64,
    copy_bytes_per_second: u64,
}

impl Budget {
    /// The bytes per second for each kind of work, or `None` if it is not limited.
    pub(crate) fn share(&self) -> Option<u64> {
        Some(self.bytes_per_second? / self.workers().max(1))
    }

    /// The bytes per second for all snapshots that the node sends and receives.
    pub(crate) fn snapshot_share(&self, is_repair: bool) -> u64 {
        let is_repair = is_repair && !planted(Defect::RepairYields);
        let min = if is_repair { REPAIR_BYTES_PER_SECOND_MIN } else { BACKGROUND_BYTES_PER_SECOND_MIN };
        self.share().unwrap_or(u64::MAX).clamp(min, SNAPSHOT_BYTES_PER_SECOND)
    }

    /// The recent rate of the snapshots that the node receives, and of the copies that it makes.
    pub(crate) const fn copy_bytes_per_second(&self) -> u64 {
        self.copy_bytes_per_second
    }

    /// A request has arrived, or a group has committed entries. The steps of a split do not count.
    pub(crate) fn on_client_event(&mut self, now: Instant) {
        let (count, since) = &mut self.client_events;
        *count += 1;
        if *count >= CLIENT_EVENTS_MIN && now < *since + SECOND {
            self.has_clients_until = now + SECOND;
        }
        if *count >= CLIENT_EVENTS_MIN || now >= *since + SECOND {
            self.client_events = (0, now);
        }
    }

    pub(crate) fn on_persist(&mut self, now: Instant, lsn: Lsn) {
        self.timed.get_or_insert((lsn, now));
    }

    pub(crate) fn on_persisted(&mut self, now: Instant, lsn: Lsn) {
        if let Some((_, issued)) = self.timed.take_if(|(timed, _)| *timed <= lsn) {
            self.flushes.add(now.since(issued));
        }
    }

    /// A timer has fired this long after it was due.
    pub(crate) fn on_timer(&mut self, lateness: Duration) {
        self.timers.add(lateness);
    }

    pub(crate) fn on_host_work(&mut self, work: BackgroundWork) {
        self.host_workers = work.workers;
        self.copied_bytes += work.copied_bytes;
    }

    /// A chunk of a snapshot was sent or received.
    pub(crate) fn on_chunk(&mut self, now: Instant, received_bytes: u64) {
        self.has_transfers_until = now + SECOND;
        self.copied_bytes += received_bytes;
    }

    /// Adjusts the rate if an interval has passed.
    pub(crate) fn maybe_adjust(&mut self, now: Instant) {
        let elapsed = now.since(self.interval_began);
        if elapsed < INTERVAL {
            return;
        }
        self.interval_began = now;
        self.measure_copies(elapsed);
        let (is_working, current) = (self.workers() > 0, self.bytes_per_second.unwrap_or(REPAIR_BYTES_PER_SECOND_MIN));
        let at_min = (current == BACKGROUND_BYTES_PER_SECOND_MIN).then_some(USUAL_INTERVALS_AT_MIN);
        let weight = if is_working { at_min } else { Some(USUAL_INTERVALS) };
        let is_delayed = self.flushes.end_interval(weight) | self.timers.end_interval(weight);
        let next = match (is_working, is_delayed && !planted(Defect::BudgetIgnoresDelays)) {
            (false, _) => REPAIR_BYTES_PER_SECOND_MIN,
            (true, true) => (current / 2).max(BACKGROUND_BYTES_PER_SECOND_MIN),
            (true, false) => (current + STEP_BYTES_PER_SECOND).min(BYTES_PER_SECOND_MAX),
        };
        self.bytes_per_second = (now < self.has_clients_until).then_some(next);
    }

    fn workers(&self) -> u64 {
        self.host_workers + u64::from(self.interval_began < self.has_transfers_until)
    }

    fn measure_copies(&mut self, elapsed: Duration) {
        let elapsed_ms = base::time::micros(elapsed) / 1000;
        let current = std::mem::take(&mut self.copied_bytes).saturating_mul(1000) / elapsed_ms;
        let weight = (elapsed_ms / INTERVAL.as_millis() as u64).min(COPY_INTERVALS);
        let before = if self.copy_bytes_per_second == 0 { current } else { self.copy_bytes_per_second };
        let average = (before * (COPY_INTERVALS - weight) + current * weight) / COPY_INTERVALS;
        self.copy_bytes_per_second = if self.workers() == 0 { 0 } else { average };
    }
}

#[cfg(test)]
mod tests {
    use base::planted::plant;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[derive(Default)]
    struct Run {
        budget: Budget,
        now: Instant,
    }

    impl Run {
        /// Runs intervals with these clients' requests, workers and delays in each. Returns the last share in MiB/s.
        fn check(&mut self, intervals: u32, requests: u32, workers: u64, [flush_ms, late_ms]: [u64; 2]) -> Option<u64> {
            for _ in 0..intervals {
                let Self { budget, now } = self;
                (0..requests).for_each(|_| budget.on_client_event(*now));
                budget.on_host_work(BackgroundWork { workers, copied_bytes: workers * MIB });
                budget.on_persist(*now, Lsn(1));
                budget.on_persisted(*now + Duration::from_millis(flush_ms), Lsn(1));
                budget.on_timer(Duration::from_millis(late_ms));
                *now = *now + INTERVAL;
                budget.maybe_adjust(*now);
            }
            self.budget.share().map(|share| share / MIB)
        }
    }

    #[test]
    fn the_rate_is_halved_while_clients_are_delayed_and_then_recovers() {
        for delays in [[3, 0], [1, 3]] {
            let mut run = Run::default();
            assert_eq!(run.check(20, 10, 0, [1, 0]), Some(16));
            assert_eq!(run.check(24, 10, 1, [1, 0]), Some(64));
            assert_eq!(run.check(1, 10, 1, delays), Some(32));
            assert_eq!(run.check(9, 10, 1, delays), Some(4));
            assert_eq!([false, true].map(|is_repair| run.budget.snapshot_share(is_repair) / MIB), [4, 16]);
            assert_eq!(run.check(10, 10, 3, [1, 0]), Some(8), "three kinds of work share 24 MiB/s");
            assert_eq!(run.check(200, 10, 1, [1, 0]), Some(256));
            assert_eq!(run.budget.snapshot_share(false), SNAPSHOT_BYTES_PER_SECOND);
        }
    }

    #[test]
    fn a_disk_that_is_always_slow_does_not_keep_the_rate_low() {
        let mut run = Run::default();
        run.check(20, 10, 0, [10, 0]);
        assert_eq!(run.check(10, 10, 1, [15, 0]), Some(36));
        assert_eq!(run.check(10, 10, 1, [40, 0]), Some(4));
        assert!(run.check(200, 10, 1, [40, 0]) > Some(64), "the work is not the cause");
    }

    #[test]
    fn work_is_not_limited_without_clients() {
        let mut run = Run::default();
        assert_eq!(run.check(30, 1, 1, [50, 50]), None);
        assert!(run.check(5, 10, 1, [50, 50]).is_some());
        assert_eq!(run.check(11, 0, 1, [50, 50]), None);
        assert_eq!(run.budget.copy_bytes_per_second(), 10 * MIB);
        run.check(1, 0, 0, [0, 0]);
        assert_eq!(run.budget.copy_bytes_per_second(), 0);
    }

    #[test]
    fn the_planted_defects_are_found() {
        for (defect, is_repair, expected) in [(Defect::BudgetIgnoresDelays, false, 4), (Defect::RepairYields, true, 16)]
        {
            let mut run = Run::default();
            plant(Some(defect));
            run.check(20, 10, 0, [1, 0]);
            run.check(10, 10, 1, [9, 0]);
            let share = run.budget.snapshot_share(is_repair);
            plant(None);
            assert_ne!(share / MIB, expected, "{}", defect.id());
        }
    }

    #[test]
    fn idle_time_earns_one_burst_and_a_debt_is_repaid() {
        let (mut bucket, now) = (Bucket::default(), Instant(0) + 60 * SECOND);
        bucket.charge(now, 12 * MIB, 10 * MIB);
        assert_eq!([now, now + 2 * SECOND].map(|at| bucket.delay(at)), [SECOND, Duration::ZERO]);
    }
}
