//! Decides when a duty, which is a recurring background task, keeps failing. Members, `backup run` and `migrate` share
//! this rule, and each has its own list of duties.
//!
//! Invariant: a duty that has failed persistently counts as failing until it succeeds, whatever the others do.

use std::time::{Duration, Instant};

/// A duty keeps failing after this many consecutive failures, over at least this time.
const FAILURES_MIN: u32 = 3;
const FAILING_TIME_MIN: Duration = Duration::from_secs(5);

/// The failures of one duty since its last success.
#[derive(Debug, Default)]
pub struct Failures {
    first: Option<Instant>,
    count: u32,
    reason: Option<String>,
}

impl Failures {
    /// Records a failure that may be temporary.
    pub fn add(&mut self, reason: String, now: Instant) {
        let first = *self.first.get_or_insert(now);
        self.count = self.count.saturating_add(1);
        if self.count >= FAILURES_MIN && now - first >= FAILING_TIME_MIN {
            self.add_lasting(reason);
        }
    }

    /// Records a failure that no retry is expected to fix soon.
    pub fn add_lasting(&mut self, reason: String) {
        self.reason = Some(reason);
    }

    /// The last reason, if the duty keeps failing.
    pub fn reason(&self) -> Option<&str> {
        self.reason.as_deref()
    }
}
