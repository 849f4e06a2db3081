//! Generates ids for leases whose clients do not choose one.

use std::sync::atomic::{AtomicU64, Ordering};

use base::LeaseId;

/// Generates lease ids that are positive and, in practice, unique within a cluster.
#[derive(Debug)]
pub(crate) struct LeaseIds(AtomicU64);

impl LeaseIds {
    /// `seed` must be random.
    pub(crate) fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }

    pub(crate) fn next(&self) -> LeaseId {
        // An odd stride visits every number before any repeats.
        let number = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        LeaseId(i64::try_from(number >> 1).unwrap_or(i64::MAX).max(1))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ids_are_positive_and_differ() {
        let ids = LeaseIds::new(u64::MAX - 5);
        let seen: BTreeSet<_> = (0..1000).map(|_| ids.next()).collect();
        assert!(seen.len() == 1000 && seen.iter().all(|id| id.0 > 0));
    }
}
