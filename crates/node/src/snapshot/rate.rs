//! The rate limit that all snapshot transfers of a node share, in both directions: a token bucket.
//!
//! The size of a chunk is known only after it is read or received, so the balance may become negative. The overdraft is
//! at most one window for each transfer, and no transfer continues before it is repaid.

use base::{Instant, limits};

/// The largest burst: a fifth of a second at the full rate. It must cover the interval between two polls of the node.
const BURST_BYTES: i64 = limits::SNAPSHOT_BYTES_PER_SECOND as i64 / 5;

#[derive(Debug)]
pub(super) struct RateLimit {
    balance_bytes: i64,
    refilled_at: Instant,
}

impl RateLimit {
    pub(super) const fn new(now: Instant) -> Self {
        Self { balance_bytes: BURST_BYTES, refilled_at: now }
    }

    /// Whether transfers may continue now.
    pub(super) fn allows(&mut self, now: Instant) -> bool {
        self.refill(now);
        self.balance_bytes > 0
    }

    /// Counts bytes that were sent or received.
    pub(super) fn charge(&mut self, now: Instant, bytes: usize) {
        self.refill(now);
        self.balance_bytes = self.balance_bytes.saturating_sub(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    fn refill(&mut self, now: Instant) {
        let earned =
            now.since(self.refilled_at).as_micros() * u128::from(limits::SNAPSHOT_BYTES_PER_SECOND) / 1_000_000;
        let earned = i64::try_from(earned).unwrap_or(i64::MAX);
        self.balance_bytes = self.balance_bytes.saturating_add(earned).min(BURST_BYTES);
        self.refilled_at = now;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn idle_time_earns_one_burst_and_an_overdraft_is_repaid() {
        let mut rate = RateLimit::new(Instant(0));
        let later = Instant(0) + Duration::from_secs(60);
        rate.charge(later, BURST_BYTES as usize + limits::SNAPSHOT_BYTES_PER_SECOND as usize);
        assert!(!rate.allows(later + Duration::from_millis(999)));
        assert!(rate.allows(later + Duration::from_millis(1001)));
    }
}
