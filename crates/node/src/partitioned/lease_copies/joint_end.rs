//! Ends a lease with keys in several partitions by a transaction, which deletes all its keys at one revision.
//!
//! Invariant: the transaction is retried until it commits, however busy the partitions are. It is abandoned only if a
//! partition stays without a leader, because the keys elsewhere, which may be locks, must not wait for that one.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant, Threshold};
use mvcc::{Lease, LeaseInstance};

/// The timeout of the first attempt, which locks whole partitions. It doubles with each further attempt, up to the
/// maximum.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(16);

/// A transaction that ends leases.
pub(super) struct JointEnd {
    /// In each partition, the copies there.
    pub(super) ends: BTreeMap<GroupId, Vec<LeaseInstance>>,
    pub(super) deadline: Instant,
}

#[derive(Debug, Default)]
pub(super) struct JointEnds {
    waiting: VecDeque<Lease>,
    /// The leases of the current transaction.
    sent: Vec<Lease>,
    /// The start and the timeout of the last attempt.
    last_attempt: Option<(Instant, Duration)>,
    leaderless_since: BTreeMap<GroupId, Instant>,
}

impl JointEnds {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.sent.is_empty()
    }

    pub(super) fn push(&mut self, lease: Lease) {
        self.waiting.push_back(lease);
    }

    /// The copies in a partition that the current transaction ends.
    pub(super) fn in_flight(&self, partition: GroupId) -> impl Iterator<Item = LeaseInstance> {
        self.sent.iter().flat_map(copies).filter(move |(at, _)| *at == partition).map(|(_, copy)| copy)
    }

    /// Removes and returns the leases whose end all their partitions have applied.
    pub(super) fn take_ended(&mut self, has_applied_end: impl Fn(GroupId, &LeaseInstance) -> bool) -> Vec<Lease> {
        let has_ended = |lease: &mut Lease| {
            let mut seen = copies(lease).map(|(partition, copy)| has_applied_end(partition, &copy));
            if planted(Defect::RemovedTooSoon) { seen.any(|has| has) } else { seen.all(|has| has) }
        };
        self.sent.extract_if(.., has_ended).collect()
    }

    /// Removes and returns the leases with keys in a partition that has had no leader for `timeout`.
    pub(super) fn take_stranded(
        &mut self,
        now: Instant,
        leaderless: impl Iterator<Item = GroupId>,
        timeout: Duration,
    ) -> Vec<Lease> {
        if self.is_empty() {
            self.leaderless_since.clear();
            return Vec::new();
        }
        let since = |partition| (partition, self.leaderless_since.get(&partition).copied().unwrap_or(now));
        self.leaderless_since = leaderless.map(since).collect();
        let is_lost = |since: &Instant| now >= *since + timeout;
        if !self.leaderless_since.values().any(is_lost) {
            return Vec::new();
        }
        let is_stranded = |lease: &Lease| {
            copies(lease).any(|(partition, _)| self.leaderless_since.get(&partition).is_some_and(is_lost))
        };
        let (stranded, waiting) = self.waiting.drain(..).partition(is_stranded);
        self.waiting = waiting;
        self.sent.extract_if(.., |lease| is_stranded(lease)).chain(stranded).collect()
    }

    /// The next attempt, if the last one has timed out and all its partitions have leaders.
    pub(super) fn due(&mut self, now: Instant) -> Option<JointEnd> {
        if self.sent.is_empty() {
            self.sent = self.waiting.drain(..Threshold::LeasesPerTransaction.cap(self.waiting.len())).collect();
            self.last_attempt = None;
        }
        let is_running = self.last_attempt.is_some_and(|(began, time)| now < began + time);
        let all = || self.sent.iter().flat_map(copies);
        if self.sent.is_empty() || is_running || all().any(|(at, _)| self.leaderless_since.contains_key(&at)) {
            return None;
        }
        let mut ends: BTreeMap<GroupId, Vec<LeaseInstance>> = BTreeMap::new();
        all().for_each(|(partition, copy)| ends.entry(partition).or_default().push(copy));
        let time = self.last_attempt.map_or(ATTEMPT_TIMEOUT, |(_, time)| (2 * time).min(ATTEMPT_TIMEOUT_MAX));
        self.last_attempt = Some((now, time));
        Some(JointEnd { ends, deadline: now + time })
    }
}

/// The copy of a lease in each partition that was noted for it.
fn copies(lease: &Lease) -> impl Iterator<Item = (GroupId, LeaseInstance)> {
    lease.noted.iter().map(|(partition, number)| (*partition, LeaseInstance { id: lease.id, instance: *number }))
}
