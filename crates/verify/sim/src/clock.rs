//! A node's clocks: a monotonic clock with its own zero and rate, and the offset of the wall clock.
//!
//! Invariant: the monotonic clock that nodes read never goes backwards or jumps, like `CLOCK_BOOTTIME`, regardless of
//! changes to its rate or to the wall clock. Only a planted defect reads the wall clock.

use base::Instant;
use base::planted::{Defect, planted};

/// Rates are in parts per million.
const UNIT: i128 = 1_000_000;

/// Local time as a piecewise linear function of world time.
#[derive(Clone, Debug)]
pub(crate) struct Clock {
    world: u64,
    local: u64,
    ppm: i64,
    /// The offset of the wall clock in microseconds.
    moved: i64,
}

impl Clock {
    /// Creates a clock that reads `local` at world time `world`.
    pub(crate) const fn new(world: u64, local: u64) -> Self {
        Self { world, local, ppm: 0, moved: 0 }
    }

    /// The local time at world time `world`.
    pub(crate) fn read(&self, world: u64) -> Instant {
        let local = self.steady(world);
        Instant(if planted(Defect::WallClock) { local.saturating_add_signed(self.moved) } else { local })
    }

    fn steady(&self, world: u64) -> u64 {
        let passed = i128::from(world.saturating_sub(self.world));
        self.local + (passed * (UNIT + i128::from(self.ppm)) / UNIT) as u64
    }

    /// Steps the wall clock.
    pub(crate) fn move_wall(&mut self, by_us: i64) {
        self.moved += by_us;
    }

    /// The world time at which the clock reaches `local`.
    pub(crate) fn when(&self, local: Instant) -> u64 {
        let ahead = i128::from(local.0.saturating_sub(self.local));
        let rate = UNIT + i128::from(self.ppm);
        self.world + ((ahead * UNIT + rate - 1) / rate) as u64
    }

    /// From now on the clock runs fast by this many parts per million.
    pub(crate) fn set_rate(&mut self, world: u64, ppm: i64) {
        assert!(ppm.abs() < 900_000, "clock rate error of {ppm} ppm is out of range");
        let local = self.steady(world);
        *self = Self { world, local, ppm, ..*self };
    }

    /// Restarts the clock, which counts from boot.
    pub(crate) fn reboot(&mut self, world: u64) {
        *self = Self { world, local: 1_000_000, ..*self };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_convert_to_world_time_at_any_rate() {
        let mut clock = Clock::new(500, 77);
        for (step, ppm) in [0, 50_000, -50_000, 123, -7].into_iter().enumerate() {
            let now = 1000 * (step as u64 + 1);
            let before = clock.read(now);
            clock.set_rate(now, ppm);
            assert_eq!(clock.read(now), before, "a rate change must not make the clock jump");
            for ahead in [0, 1, 999, 1_000_000] {
                let local = Instant(before.0 + ahead);
                let at = clock.when(local);
                assert!(clock.read(at) >= local, "{ahead} at {ppm}");
                assert!(ahead == 0 || clock.read(at - 1) < local || at == now, "{ahead} at {ppm} is late");
            }
        }
    }
}
