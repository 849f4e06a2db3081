//! The revocation of a lease on a cluster with several partitions. Group 0 closes the lease, and its leader then ends
//! it in the partitions; see `partitioned::lease_copies`.
//!
//! Invariant: a revocation is acknowledged only when the lease's keys are deleted and its id is free. Its revision
//! covers the deletion, and later reads through this member treat it like any write to the lease's partitions.

use base::planted::{Defect, planted};
use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;
use futures_util::future::join;
use mvcc::{LeaseInstance, Outcome, OutcomeResult, Reject};

use super::host::WriteHost;
use super::scatter::current_revision;
use crate::host::Failure;
use node::LeaseRequestKind;

/// Proposes `payload`, which revokes the lease, and waits for its end.
pub(super) async fn revoke<H: WriteHost>(host: &H, id: LeaseId, payload: Bytes) -> Result<Outcome, H::Error> {
    let outcome = host.propose(GroupId::META, payload).await?;
    let revision = match &outcome.result {
        OutcomeResult::LeaseClosing(noted) => wait_for_end(host, id, noted).await.map_err(|_| Failure::Incomplete)?,
        // The lease had no keys, so its revision need not cover anything.
        OutcomeResult::LeaseRevoke => match current_revision(host, Vec::new()).await {
            Err(_) if host.needs_exact_revision() => return Err(Failure::Incomplete.into()),
            revision => revision.unwrap_or_else(|_| host.known_revision()),
        },
        // This response implies that the keys are deleted too, but the lease may still be closing.
        OutcomeResult::Rejected(Reject::LeaseNotFound) => {
            host.lease(id, LeaseRequestKind::WaitUntilEnded).await.map_err(|_| Failure::Incomplete)?;
            return Ok(outcome);
        }
        _ => return Ok(outcome),
    };
    Ok(Outcome { revision, result: OutcomeResult::LeaseRevoke })
}

/// Returns a revision that covers the deletion of the keys. It is requested while group 0 removes the lease.
async fn wait_for_end<H: WriteHost>(host: &H, id: LeaseId, noted: &[(GroupId, u64)]) -> Result<Revision, H::Error> {
    let after_deletion = async {
        host.lease(id, LeaseRequestKind::WaitUntilDeleted).await?;
        current_revision(host, Vec::new()).await
    };
    let (revision, removed) = join(after_deletion, host.lease(id, LeaseRequestKind::WaitUntilEnded)).await;
    let revision = removed.and(revision)?;
    let mut bound = Revision(0);
    for &(partition, instance) in noted {
        // An idle replica reaches the current revision only through a leader, so its own is the better bound.
        let local = local_revision_after_end(host, partition, &LeaseInstance { id, instance });
        bound = bound.max(local.unwrap_or(revision));
    }
    let partitions: Vec<_> = noted.iter().map(|(partition, _)| *partition).collect();
    host.acknowledge(&partitions, bound.min(revision));
    Ok(revision)
}

/// The revision of the local replica of a partition, if there is a readable one that has applied the end of the copy.
fn local_revision_after_end<H: WriteHost>(host: &H, partition: GroupId, copy: &LeaseInstance) -> Option<Revision> {
    if host.has_remote_calls() && host.locator(|locator| locator.is_remote(partition)) {
        return None;
    }
    let view = host.view(partition).ok()?;
    let has_ended = mvcc::has_ended(&*view, copy).ok()? || planted(Defect::LocalEndAssumed);
    has_ended.then_some(mvcc::state(&*view).ok()?.newest())
}
