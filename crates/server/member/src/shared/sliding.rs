//! A sliding-window counter over the last ten seconds, without a timestamp per event.
//!
//! Two counts are kept: the current window's, and the previous one's, weighted by its overlap with the last ten
//! seconds.

use std::time::{Duration, Instant};

/// The length of the window.
pub(crate) const WINDOW: Duration = Duration::from_secs(10);
/// The shortest time that a rate is averaged over, right after the start.
const COVERED_MIN: Duration = Duration::from_secs(1);

/// The counts of the current and the previous window.
#[derive(Debug)]
pub(crate) struct Sliding<T> {
    since: Instant,
    begun: Instant,
    current: T,
    before: T,
}

/// Two counts, each with the factor that turns it into its share of the rate per second.
pub(crate) type Rates<'a, T> = [(&'a T, f64); 2];

impl<T: Default> Sliding<T> {
    pub(crate) fn new(now: Instant) -> Self {
        Self { since: now, begun: now, current: T::default(), before: T::default() }
    }

    /// The count to add to.
    pub(crate) fn at(&mut self, now: Instant) -> &mut T {
        self.turn(now);
        &mut self.current
    }

    pub(crate) fn rates(&mut self, now: Instant) -> Rates<'_, T> {
        self.turn(now);
        let covered = now.saturating_duration_since(self.since).clamp(COVERED_MIN, WINDOW).as_secs_f64();
        let passed = now.saturating_duration_since(self.begun).as_secs_f64() / WINDOW.as_secs_f64();
        [(&self.current, 1.0 / covered), (&self.before, (1.0 - passed) / covered)]
    }

    /// Whether nothing was counted or read for two windows.
    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.begun) >= 2 * WINDOW
    }

    fn turn(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.begun);
        if passed < WINDOW {
            return;
        }
        let last = std::mem::take(&mut self.current);
        if passed < 2 * WINDOW {
            (self.before, self.begun) = (last, self.begun + WINDOW);
        } else {
            (self.before, self.begun) = (T::default(), now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_rate_is_reported_and_decays_when_it_ends() {
        let start = Instant::now();
        let mut count = Sliding::<u64>::new(start);
        let rate = |count: &mut Sliding<u64>, at: Duration| -> f64 {
            count.rates(start + at).iter().map(|(count, factor)| **count as f64 * factor).sum()
        };
        for tenths in 0..450 {
            let at = Duration::from_millis(100 * tenths);
            *count.at(start + at) += 5;
            if tenths >= 20 {
                let rate = rate(&mut count, at);
                assert!((45.0..55.0).contains(&rate), "{rate} after {at:?}");
            }
        }
        let later = [47, 52, 56, 70].map(|seconds| rate(&mut count, Duration::from_secs(seconds)));
        assert!(later.is_sorted_by(|one, next| one > next) && later[3] == 0.0, "{later:?}");
    }
}
