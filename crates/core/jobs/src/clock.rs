//! The cluster's wall-clock time, used for schedules, deadlines and retries.
//!
//! Invariant: one badly skewed clock has no effect, even if it is the leader's. The time is the median of the members'
//! clocks. With an even count it is the earlier of the middle two, because a late action can be made up and an early
//! one cannot be undone. Between comparisons, the time advances with the monotonic clock.

use base::Instant;

/// A stored time that is further ahead than this was written before a clock was set back.
pub(crate) const AHEAD_MS_MAX: u64 = 60_000;
/// A larger skew produces a warning.
const OFF_MS_MAX: u64 = 5_000;

/// The members' clocks, compared at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Clock {
    wall_ms: u64,
    at: Instant,
    own_ahead_ms: i64,
}

impl Clock {
    /// Takes the median of this member's clock, which read `own_ms` at `at`, and the others, given as offsets from it.
    /// Returns `None` unless the samples cover a majority of `voters`.
    #[must_use]
    pub fn agree(own_ms: u64, at: Instant, others_ahead_ms: &[i64], voters: usize) -> Option<Self> {
        let mut ahead = [others_ahead_ms, &[0]].concat();
        if 2 * ahead.len() <= voters {
            return None;
        }
        ahead.sort_unstable();
        let median = ahead[(ahead.len() - 1) / 2];
        Some(Self { wall_ms: own_ms.saturating_add_signed(median), at, own_ahead_ms: median.saturating_neg() })
    }

    /// The Unix time in milliseconds at `at`.
    #[must_use]
    pub fn now_ms(&self, at: Instant) -> u64 {
        self.wall_ms.saturating_add(u64::try_from(at.since(self.at).as_millis()).unwrap_or(u64::MAX))
    }

    /// A warning for the operator if this member's clock is skewed.
    #[must_use]
    pub fn skew_warning(&self) -> Option<String> {
        let seconds = self.own_ahead_ms.unsigned_abs() / 1000;
        let way = if self.own_ahead_ms > 0 { "ahead of" } else { "behind" };
        (self.own_ahead_ms.unsigned_abs() > OFF_MS_MAX)
            .then(|| format!("this member's clock is {seconds} s {way} the cluster time that jobs use: synchronize it"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR: i64 = 365 * 24 * 3_600_000;
    const NOON: u64 = 1_800_000_000_000;

    fn agreed(others: &[i64], voters: usize) -> Option<i64> {
        let clock = Clock::agree(NOON, Instant(7), others, voters)?;
        Some(clock.now_ms(Instant(7)) as i64 - NOON as i64)
    }

    #[test]
    fn one_skewed_clock_does_not_affect_the_agreed_time() {
        assert_eq!(agreed(&[], 1), Some(0));
        assert_eq!(agreed(&[20, YEAR], 3), Some(20), "another one");
        assert_eq!(agreed(&[-YEAR, 10 - YEAR], 3), Some(10 - YEAR), "this one");
        assert_eq!(agreed(&[-YEAR], 3), Some(-YEAR), "of two the earlier one");
        assert_eq!(agreed(&[YEAR], 3), Some(0), "of two the earlier one");
        assert_eq!(agreed(&[], 3), None, "no other member responded");
        assert_eq!(agreed(&[0], 4), None, "half is no majority");
    }

    #[test]
    fn time_advances_with_the_monotonic_clock() {
        let clock = Clock::agree(NOON, Instant(1_000_000), &[0, 0], 3).unwrap();
        assert_eq!(clock.now_ms(Instant(3_500_000)), NOON + 2_500);
        assert_eq!(clock.skew_warning(), None);
    }

    #[test]
    fn a_skewed_clock_is_reported() {
        let skew_warning =
            |others: &[i64]| Clock::agree(NOON, Instant(0), others, 3).and_then(|clock| clock.skew_warning());
        assert!(skew_warning(&[-60_000, -60_000]).unwrap().contains("60 s ahead"));
        assert!(skew_warning(&[60_000, 60_000]).unwrap().contains("60 s behind"));
        assert_eq!(skew_warning(&[-60_000, 0]), None, "it is the other one");
    }
}
