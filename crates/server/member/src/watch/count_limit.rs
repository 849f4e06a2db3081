//! A limit on the number of watches, or streams, across all client threads of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A counter with an upper limit.
#[derive(Debug)]
pub struct CountLimit {
    taken: AtomicUsize,
    max: usize,
}

impl CountLimit {
    /// Admits up to `max` at a time.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { taken: AtomicUsize::new(0), max })
    }

    /// Increments the counter, unless the limit is reached. Returns whether it did.
    pub(crate) fn take(&self) -> bool {
        let more = |taken| (taken < self.max).then_some(taken + 1);
        self.taken.try_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok()
    }

    pub(crate) fn release(&self, count: usize) {
        self.taken.fetch_sub(count, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_capacity_can_be_taken_again() {
        let limit = CountLimit::new(2);
        assert!(limit.take() && limit.take() && !limit.take());
        limit.release(1);
        assert!(limit.take() && !limit.take());
    }
}
