//! The permits that the streams of one connection need to build messages.
//!
//! They bound the memory of unsent messages, and the work that the connection causes before others get their turn.
//! Streams that are not read keep theirs, and may belong to other clients of the same proxy or edge. So those are
//! replaced when no stream has got a permit for a while.
//!
//! Invariant: a stream gets a permit only while fewer than `DELIVERIES_MAX` others have had theirs for less than
//! [`STALL_TIMEOUT`], apart from stalled streams that resume.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;

/// The streams of one connection that may have unsent messages at a time.
const DELIVERIES_MAX: usize = 32;
/// After this long without a grant, the streams that have the permits count as stalled.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The permits of one connection.
#[derive(Debug)]
pub struct Deliveries {
    /// The permits. A stream that gets one calls [`Self::on_granted`].
    pub permits: Arc<Semaphore>,
    grants: AtomicU64,
}

impl Default for Deliveries {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(DELIVERIES_MAX)), grants: AtomicU64::new(0) }
    }
}

impl Deliveries {
    /// A number that changes with every grant.
    pub fn grants(&self) -> u64 {
        self.grants.load(Ordering::Relaxed)
    }

    /// Counts a grant, and drops the permits that stalled streams have returned after they were replaced.
    pub fn on_granted(&self) {
        self.grants.fetch_add(1, Ordering::Relaxed);
        if let surplus @ 1.. = self.permits.available_permits().saturating_sub(DELIVERIES_MAX - 1) {
            self.permits.forget_permits(surplus);
        }
    }

    /// Replaces all permits, unless one was granted since [`Self::grants`] returned `seen`.
    pub fn maybe_replace(&self, seen: u64) {
        if self.grants.compare_exchange(seen, seen + 1, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            self.permits.add_permits(DELIVERIES_MAX);
        }
    }
}
