//! How long a request waits after [`Reject::Moved`](mvcc::Reject::Moved), before it is routed again.
//!
//! A sealed partition rejects requests until its split is either switched or aborted. A switch changes the routing, and
//! the host ends the pause as soon as it sees that. An abort changes nothing that every member can see, so the request
//! is also repeated after each pause.
//!
//! Invariant: only a request that was certainly not applied is repeated, and for at most [`MOVE_TIMEOUT`].

use std::time::Duration;

use base::limits::SPLIT_SEALED_MAX;

/// The total of the pauses of one request. It allows for a split that times out, and for an election meanwhile.
pub const MOVE_TIMEOUT: Duration = SPLIT_SEALED_MAX.saturating_mul(2);
/// Each repeated write adds an entry to the log of the sealed partition, which the split needs too.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The pauses of one request.
#[derive(Clone, Copy, Debug, Default)]
pub struct MoveWait {
    waited: Duration,
}

impl MoveWait {
    /// The total of the pauses so far.
    #[must_use]
    pub const fn waited(&self) -> Duration {
        self.waited
    }

    /// The longest time to wait for a new routing before the next attempt, or `None` if the request has timed out.
    pub fn next_pause(&mut self) -> Option<Duration> {
        let pause = self.waited.clamp(PAUSE_MIN, PAUSE_MAX);
        self.waited += pause;
        (self.waited <= MOVE_TIMEOUT).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_and_outlast_a_sealed_partition() {
        let mut wait = MoveWait::default();
        let pauses: Vec<_> = std::iter::from_fn(|| wait.next_pause()).collect();
        assert_eq!(pauses[..6], [20, 20, 40, 80, 160, 200].map(Duration::from_millis));
        assert!((SPLIT_SEALED_MAX + PAUSE_MAX..=MOVE_TIMEOUT).contains(&pauses.iter().sum()));
        assert_eq!(wait.next_pause(), None);
    }
}
