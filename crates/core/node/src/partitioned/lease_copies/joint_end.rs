//! Ends a lease with keys in several partitions by a transaction, which deletes all its keys at one revision.
//!
//! Invariant: the transaction is retried until it commits, however busy the partitions are. It is abandoned only if a
//! partition stays without a leader or has a stalled transaction, because the keys elsewhere, which may be locks, must
//! not wait for that one. Neither do the other leases.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant, Threshold};
use mvcc::{Lease, LeaseInstance};

/// The timeout of the first attempt, which may block whole partitions. It doubles with each further attempt, up to the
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
    /// The leases that wait for a partition to get a leader.
    deferred: Vec<Lease>,
    /// The leases of the current transaction.
    sent: Vec<Lease>,
    /// The start and the timeout of the last attempt.
    last_attempt: Option<(Instant, Duration)>,
    leaderless_since: BTreeMap<GroupId, Instant>,
}

impl JointEnds {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.deferred.is_empty() && self.sent.is_empty()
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
        let current: BTreeMap<GroupId, Instant> = leaderless.map(since).collect();
        if self.leaderless_since.keys().any(|partition| !current.contains_key(partition)) {
            self.waiting.extend(self.deferred.drain(..));
        }
        let lost = current.iter().filter(|(_, since)| now >= **since + timeout);
        let lost: Vec<GroupId> = lost.map(|(partition, _)| *partition).collect();
        self.leaderless_since = current;
        self.take_with_keys_in(&lost)
    }

    /// Removes and returns the leases with keys in the partitions that have refused an attempt. The other leases of
    /// that attempt are due again.
    pub(super) fn take_refused(&mut self, partitions: &[GroupId]) -> Vec<Lease> {
        if !partitions.is_empty() {
            self.last_attempt = None;
        }
        self.take_with_keys_in(partitions)
    }

    fn take_with_keys_in(&mut self, partitions: &[GroupId]) -> Vec<Lease> {
        if partitions.is_empty() {
            return Vec::new();
        }
        let has_keys = |lease: &Lease| copies(lease).any(|(partition, _)| partitions.contains(&partition));
        let (mut taken, waiting): (Vec<_>, Vec<_>) = self.waiting.drain(..).partition(has_keys);
        self.waiting = waiting.into();
        taken.extend(self.deferred.extract_if(.., |lease| has_keys(lease)));
        taken.extend(self.sent.extract_if(.., |lease| has_keys(lease)));
        taken
    }

    /// The next attempt, if the last one has ended or timed out. All its partitions have leaders.
    pub(super) fn due(&mut self, now: Instant) -> Option<JointEnd> {
        if !self.sent.is_empty() && self.last_attempt.is_some_and(|(began, time)| now < began + time) {
            return None;
        }
        let lacks_leader = |lease: &mut Lease| copies(lease).any(|(at, _)| self.leaderless_since.contains_key(&at));
        self.deferred.extend(self.sent.extract_if(.., lacks_leader));
        while self.sent.is_empty() {
            self.sent = self.waiting.drain(..Threshold::LeasesPerTransaction.cap(self.waiting.len())).collect();
            self.last_attempt = None;
            if self.sent.is_empty() {
                return None;
            }
            self.deferred.extend(self.sent.extract_if(.., lacks_leader));
        }
        let mut ends: BTreeMap<GroupId, Vec<LeaseInstance>> = BTreeMap::new();
        self.sent.iter().flat_map(copies).for_each(|(partition, copy)| ends.entry(partition).or_default().push(copy));
        let time = self.last_attempt.map_or(ATTEMPT_TIMEOUT, |(_, time)| (2 * time).min(ATTEMPT_TIMEOUT_MAX));
        self.last_attempt = Some((now, time));
        Some(JointEnd { ends, deadline: now + time })
    }
}

/// The copy of a lease in each partition that was noted for it.
fn copies(lease: &Lease) -> impl Iterator<Item = (GroupId, LeaseInstance)> {
    lease.noted.iter().map(|(partition, number)| (*partition, LeaseInstance { id: lease.id, instance: *number }))
}
