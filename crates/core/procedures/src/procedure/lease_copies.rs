//! The copies of leases that a write needs. A lease is stored in group 0, and a partition needs a copy of it before it
//! attaches a key.
//!
//! Invariant: a copy is checked and made by a member that holds its partition.
//!
//! The first attempt at a write follows its copies into the log without waiting for them. If one is lost, overtaken or
//! refused, the partition rejects the write, and the next attempt waits until the copies are applied.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{GroupId, LeaseId};
use futures_util::future::join_all;
use mvcc::{Lease, Need, Outcome, OutcomeResult, Reject};

use super::host::WriteHost;
use crate::host::{Failure, if_leader_responds};
use node::LeaseRequestKind;

/// Attempts at a write when only some of its leases exist.
const ATTEMPTS_WITH_MISSING_LEASE: usize = 3;
/// Attempts at a write when all its leases exist: revocations may seal them repeatedly.
const ATTEMPTS_MAX: usize = 16;
/// How long a write leaves a sealed lease alone. Without it, a stream of writes could keep a lease from being revoked.
const SEAL_BACKOFF: Duration = Duration::from_millis(100);

/// The copies of leases that a command needs, whichever of its branches runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct LeaseCopies(pub(super) BTreeSet<(LeaseId, GroupId)>);

impl LeaseCopies {
    /// Collects them from the needs of the command in each of its partitions.
    pub(super) fn of(parts: impl IntoIterator<Item = (GroupId, Vec<Need>)>) -> Self {
        let copy = |group, need| if let Need::Attached(_, lease) = need { Some((lease, group)) } else { None };
        let of_part =
            |(group, needs): (GroupId, Vec<Need>)| needs.into_iter().filter_map(move |need| copy(group, need));
        Self(parts.into_iter().flat_map(of_part).collect())
    }

    /// The partitions that need a copy, in ascending order.
    pub(super) fn partitions(&self) -> Vec<GroupId> {
        self.0.iter().map(|(_, partition)| *partition).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The copies in these partitions.
    pub(super) fn within(&self, partitions: &[GroupId]) -> Self {
        Self(self.0.iter().filter(|(_, partition)| partitions.contains(partition)).copied().collect())
    }

    /// Runs `attempt`, again after `renew` if a copy is missing or sealed in its partition. `renew` must run
    /// [`Self::renew`] for all copies.
    ///
    /// The write is attempted even if a lease does not exist, because the branch that runs may not use it.
    pub(super) async fn write<E, A, R>(&self, attempt: impl Fn() -> A, renew: impl Fn() -> R) -> Result<Outcome, E>
    where
        E: From<Failure>,
        A: Future<Output = Result<Outcome, E>>,
        R: Future<Output = Result<usize, E>>,
    {
        let (mut attempts, mut is_last) = (0, self.0.is_empty());
        loop {
            let outcome = attempt().await?;
            attempts += 1;
            if outcome.result != OutcomeResult::Rejected(Reject::LeaseNotFound) || is_last {
                return Ok(outcome);
            }
            if attempts >= ATTEMPTS_MAX {
                return Err(Failure::Contention.into());
            }
            let existing = Box::pin(renew()).await?;
            is_last = existing == 0 || (existing < self.0.len() && attempts + 1 >= ATTEMPTS_WITH_MISSING_LEASE);
        }
    }

    /// Submits the copies that the local replicas lack.
    pub(super) async fn make<H: WriteHost>(&self, host: &H) -> Result<(), H::Error> {
        let mut requests = Vec::new();
        for &(lease, partition) in &self.0 {
            if local_copy(host, lease, partition)?.is_none() {
                requests.push(request_copy(host, lease, partition, LeaseRequestKind::SubmitCopy { partition }));
            }
        }
        for result in join_all(requests).await {
            result?;
        }
        Ok(())
    }

    /// Makes all copies again through the local replicas, replacing the sealed ones. Returns how many of them belong to
    /// a lease that exists.
    pub(super) async fn renew<H: WriteHost>(&self, host: &H) -> Result<usize, H::Error> {
        // No key is read, so the barrier need not wait for open transactions.
        host.barrier(self.partitions(), Some(Vec::new())).await?;
        let mut sealed = Vec::new();
        for &(lease, partition) in &self.0 {
            sealed.push(local_copy(host, lease, partition)?.filter(|copy| copy.is_sealed).map(|copy| copy.instance));
        }
        if sealed.iter().any(Option::is_some) {
            host.pause(SEAL_BACKOFF).await;
        }
        let mut existing = 0;
        for (&(lease, partition), sealed) in self.0.iter().zip(sealed) {
            let kind = LeaseRequestKind::EnsureCopy { partition, newer_than: sealed.unwrap_or(0) };
            existing += usize::from(request_copy(host, lease, partition, kind).await?);
        }
        Ok(existing)
    }
}

/// Returns whether the lease exists. If a split has replaced the partition meanwhile, the write is routed again.
async fn request_copy<H: WriteHost>(
    host: &H,
    lease: LeaseId,
    partition: GroupId,
    kind: LeaseRequestKind,
) -> Result<bool, H::Error> {
    let exists = host.lease(lease, kind).await;
    // The leader of group 0 may have applied the switch before this member.
    if exists.is_err() && if_leader_responds(host, Box::pin(host.catch_up())).await.is_some() {
        host.partitions().contains(&partition).ok_or(Failure::Rejected(Reject::Moved))?;
    }
    exists
}

fn local_copy<H: WriteHost>(host: &H, lease: LeaseId, partition: GroupId) -> Result<Option<Lease>, H::Error> {
    let view = host.view(partition)?;
    // A sealed partition accepts no copy, so the request for one would only wait.
    mvcc::state(&*view).map_err(Failure::Fault)?.check_readable().map_err(Failure::Rejected)?;
    Ok(mvcc::lease(&*view, lease).map_err(Failure::Fault)?)
}
