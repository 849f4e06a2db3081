//! Leases whose keys are in partitions.
//!
//! A lease is stored in group 0. A partition needs a copy of it before it attaches a key, and a revocation is complete
//! only when every partition has deleted the lease's keys.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{GroupId, LeaseId};
use bytes::Bytes;
use mvcc::{Lease, Need, Outcome, OutcomeResult, Reject};

use super::host::{Failure, Host};
use crate::LeaseAsk;

/// Attempts at a write when only some of its leases exist.
const ATTEMPTS_WITH_MISSING_LEASE: usize = 3;
/// Attempts at a write when all its leases exist: revocations may seal them repeatedly.
const ATTEMPTS_MAX: usize = 16;
/// How long a write leaves a sealed lease alone. Without it, a stream of writes could keep a lease from being revoked.
const SEAL_BACKOFF: Duration = Duration::from_millis(100);

const NOT_FOUND: OutcomeResult = OutcomeResult::Rejected(Reject::LeaseNotFound);

/// The copies of leases that a command needs, whichever of its branches runs.
pub(super) struct LeaseCopies(BTreeSet<(LeaseId, GroupId)>);

impl LeaseCopies {
    /// Collects them from the needs of the command in each of its partitions.
    pub(super) fn of(parts: impl IntoIterator<Item = (GroupId, Vec<Need>)>) -> Self {
        let copy = |group, need| if let Need::Attached(_, lease) = need { Some((lease, group)) } else { None };
        let of_part =
            |(group, needs): (GroupId, Vec<Need>)| needs.into_iter().filter_map(move |need| copy(group, need));
        Self(parts.into_iter().flat_map(of_part).collect())
    }

    /// Makes the missing copies and runs `attempt`, again if a partition has ended or sealed a copy in the meantime.
    ///
    /// The write is attempted even if a lease does not exist, because the branch that runs may not use it.
    pub(super) async fn write<H: Host, F: Future<Output = Result<Outcome, H::Error>>>(
        &self,
        host: &H,
        attempt: impl Fn() -> F,
    ) -> Result<Outcome, H::Error> {
        for &(lease, partition) in &self.0 {
            if local_copy(host, lease, partition)?.is_none() {
                host.lease(lease, LeaseAsk::EnsureCopy { partition, newer_than: 0 }).await?;
            }
        }
        let (mut attempts, mut is_last) = (0, self.0.is_empty());
        loop {
            let outcome = attempt().await?;
            attempts += 1;
            if outcome.result != NOT_FOUND || is_last {
                return Ok(outcome);
            }
            if attempts >= ATTEMPTS_MAX {
                return Err(Failure::Contention.into());
            }
            let existing = Box::pin(self.renew(host)).await?;
            is_last = existing == 0 || (existing < self.0.len() && attempts + 1 >= ATTEMPTS_WITH_MISSING_LEASE);
        }
    }

    /// Makes all copies again, replacing the sealed ones. Returns how many of them belong to a lease that exists.
    async fn renew<H: Host>(&self, host: &H) -> Result<usize, H::Error> {
        let partitions: BTreeSet<GroupId> = self.0.iter().map(|(_, partition)| *partition).collect();
        host.read_barrier(partitions.into_iter().collect()).await?;
        let mut sealed = Vec::new();
        for &(lease, partition) in &self.0 {
            sealed.push(local_copy(host, lease, partition)?.filter(|copy| copy.is_sealed).map(|copy| copy.instance));
        }
        if sealed.iter().any(Option::is_some) {
            host.sleep(SEAL_BACKOFF).await;
        }
        let mut existing = 0;
        for (&(lease, partition), sealed) in self.0.iter().zip(sealed) {
            let request = LeaseAsk::EnsureCopy { partition, newer_than: sealed.unwrap_or(0) };
            existing += usize::from(host.lease(lease, request).await?);
        }
        Ok(existing)
    }
}

fn local_copy(host: &impl Host, lease: LeaseId, partition: GroupId) -> Result<Option<Lease>, Failure> {
    host.view(partition).and_then(|view| mvcc::lease(&*view, lease)).map_err(Failure::Fault)
}

/// Revokes a lease, and waits until its keys are deleted. "Not found" implies that too, so it waits as well.
pub(super) async fn revoke<H: Host>(host: &H, lease: LeaseId, payload: Bytes) -> Result<Outcome, H::Error> {
    let outcome = host.propose(GroupId::META, payload).await?;
    if outcome.result == OutcomeResult::LeaseRevoke || outcome.result == NOT_FOUND {
        host.lease(lease, LeaseAsk::WaitUntilEnded).await.map_err(|_| Failure::Incomplete)?;
    }
    Ok(outcome)
}
