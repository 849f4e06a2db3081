//! The planned times of a schedule.

use crate::cron::Cron;

/// When a schedule is due.
#[derive(Debug, Clone)]
pub enum Times {
    /// At the times of an expression.
    Cron(Cron),
    /// At each multiple of this many milliseconds since 1970, so that the times do not depend on the schedule's age.
    Every(std::num::NonZeroU64),
}

impl Times {
    /// The first planned time after this one, both in milliseconds since 1970.
    #[must_use]
    pub fn next(&self, after_ms: u64) -> Option<u64> {
        match self {
            Self::Cron(cron) => cron.next(after_ms),
            Self::Every(interval_ms) => after_ms.checked_add(1)?.checked_next_multiple_of(interval_ms.get()),
        }
    }

    /// The time after which to look for the last `count` planned ones up to `now_ms`, and how many that passes over. A
    /// short interval would otherwise take minutes to catch up with a long outage.
    pub(crate) fn skip(&self, after_ms: u64, now_ms: u64, count: usize) -> (u64, u64) {
        let Self::Every(interval_ms) = self else { return (after_ms, 0) };
        let passed = (now_ms.saturating_sub(after_ms) / *interval_ms).saturating_sub(count as u64);
        (after_ms + passed * interval_ms.get(), passed)
    }
}
