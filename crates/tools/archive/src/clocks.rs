//! The clocks of a backup process and of its cluster, and which of them to believe.
//!
//! Invariant: one wrong clock causes no deletion, and records no date in the future.

use base::Defect;
use base::planted::planted;

/// Clocks that differ by more than this disagree.
pub(crate) const SKEW_MS_MAX: u64 = 3 * 60 * 1000;

/// Two readings of the same moment, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Clocks {
    /// The clock of the process.
    pub own_ms: u64,
    /// The median of the members' clocks.
    pub cluster_ms: u64,
}

impl Clocks {
    /// The time that both have reached, unless they disagree.
    #[must_use]
    pub fn agreed(self) -> Option<u64> {
        if planted(Defect::UncheckedClock) {
            return Some(self.own_ms);
        }
        (self.own_ms.abs_diff(self.cluster_ms) <= SKEW_MS_MAX).then_some(self.own_ms.min(self.cluster_ms))
    }

    /// The time to record in an archive whose last time is `end_ms`. If the clocks disagree, it is the earlier one,
    /// unless the archive shows that this one is behind.
    #[must_use]
    pub fn recorded(self, end_ms: u64) -> u64 {
        let (earlier, later) = (self.own_ms.min(self.cluster_ms), self.own_ms.max(self.cluster_ms));
        match self.agreed() {
            Some(_) => self.own_ms,
            None if is_future(end_ms, earlier) => later,
            None => earlier,
        }
    }
}

/// Whether a recorded time is so far ahead of the present that it must come from a wrong clock.
pub(crate) const fn is_future(recorded_ms: u64, now_ms: u64) -> bool {
    recorded_ms > now_ms.saturating_add(SKEW_MS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_right_time_is_recorded_whichever_clock_jumps() {
        let now = 100 * SKEW_MS_MAX;
        for wrong in [0, now - 2 * SKEW_MS_MAX, now + 2 * SKEW_MS_MAX, u64::MAX] {
            for clocks in [Clocks { own_ms: wrong, cluster_ms: now }, Clocks { own_ms: now, cluster_ms: wrong }] {
                assert_eq!((clocks.agreed(), clocks.recorded(now - 1000)), (None, now), "{clocks:?}");
            }
        }
        let close = Clocks { own_ms: now + 5, cluster_ms: now };
        assert_eq!((close.agreed(), close.recorded(0)), (Some(now), now + 5));
    }
}
