//! Decides when a member's overload begins and ends, from samples of its load.
//!
//! Invariant: there are at most two events in [`CALM_MIN`], however the load varies.

use std::time::{Duration, Instant};

/// A member is overloaded once it has been busy for this long.
const BUSY_MIN: Duration = Duration::from_secs(5);
/// Its overload ends when it has not been busy for this long.
const CALM_MIN: Duration = Duration::from_secs(30);
/// It is busy while this many requests wait for their turn, or ten times as many writes are in flight.
const WAITING_MIN: u64 = 50;

/// A change that is an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Began(Instant),
    Ended(Instant),
}

/// Whether a member is overloaded.
#[derive(Debug, Default)]
pub(crate) struct Overload {
    is_on: bool,
    /// Since when all samples have contradicted that.
    contradicted_since: Option<Instant>,
}

impl Overload {
    pub(crate) fn sample(&mut self, now: Instant, waiting: u64, writes: u64) -> Option<Change> {
        let is_busy = waiting >= WAITING_MIN || writes >= 10 * WAITING_MIN;
        if is_busy == self.is_on {
            self.contradicted_since = None;
            return None;
        }
        let since = *self.contradicted_since.get_or_insert(now);
        let required = if is_busy { BUSY_MIN } else { CALM_MIN };
        if now < since + required {
            return None;
        }
        self.contradicted_since = None;
        self.is_on = is_busy;
        Some(if is_busy { Change::Began(since) } else { Change::Ended(since) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_flood_and_its_lasting_end_are_events() {
        let (start, mut overload) = (Instant::now(), Overload::default());
        let at = |second| start + Duration::from_secs(second);
        let sample = |second| {
            let is_flooded = matches!(second, 0..4 | 10..20 | 40..42);
            overload.sample(at(second), if is_flooded { 50 } else { 49 }, 499)
        };
        assert_eq!((0..100).filter_map(sample).collect::<Vec<_>>(), [Change::Began(at(10)), Change::Ended(at(42))]);
    }
}
