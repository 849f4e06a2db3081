//! Carries out the plan for the consistency level of a remote read; see [`crate::consistency`].
//!
//! Invariant: a level is never weakened. A weak level becomes a lowest acceptable revision. A holder that is complete
//! up to it needs no leader; any other passes a read barrier or fails.

use std::pin::pin;

use base::{GroupId, Revision};
use mvcc::{Reject, State};

use super::host::{Error, RemoteReadHost};
use super::message::{At, Request};
use super::scatter::scatter;
use crate::consistency::{HolderPlan, Recency, Refresh};
use crate::host::if_leader_responds;

/// Gets the current revision, and has a holder of each partition settle at it. Reads with bounded staleness can then
/// use that revision without a leader.
pub(crate) async fn confirm<H: RemoteReadHost>(host: &H, partitions: &[GroupId]) -> Result<Revision, Error<H::Error>> {
    let requested_at = host.now();
    let revision = current(host).await?;
    scatter(host, partitions, &Request { at: At::Exactly(revision), query: None }).await?;
    host.freshness(|freshness| freshness.holders.record(partitions, requested_at, revision));
    Ok(revision)
}

/// Returns once reads at any level through holders include everything up to `revision`.
pub(crate) async fn make_visible<H: RemoteReadHost>(host: &H, revision: Revision) -> Result<(), Error<H::Error>> {
    let all = host.partitions();
    let mut held = all.clone();
    let settled = loop {
        host.locator(|locator| held.retain(|partition| locator.holds(*partition)));
        if host.complete_to(&held) >= revision {
            break revision;
        }
        match host.read_barrier(held.clone()).await {
            Err(_) if host.locator(|locator| locator.has_lost_any(&held)) => {}
            settled => break settled.map_err(Error::Host)?.max(State::FRESH.revision),
        }
    };
    if settled < revision {
        return Err(Error::Rejected(Reject::FutureRevision));
    }
    if held != all {
        // A replica that is being filled may become readable at an earlier revision.
        host.acknowledge(&all, revision);
    }
    host.freshness(|freshness| freshness.holders.raise_visible(revision));
    Ok(())
}

/// The revision at which to read these partitions. If the read begins with one call, its holder may choose it.
pub(super) async fn choose<H: RemoteReadHost>(
    host: &H,
    partitions: &[GroupId],
    recency: Recency,
    is_one_call: bool,
) -> Result<At, Error<H::Error>> {
    let now = host.now();
    // An error that also prevents the read is reported by the read.
    if host.freshness(|freshness| freshness.prefers_confirmation(now, partitions, recency))
        && let Some(Ok(revision)) = if_leader_responds(host, pin!(confirm(host, partitions))).await
    {
        return Ok(At::Exactly(revision));
    }
    without_confirmation(host, partitions, recency, is_one_call).await
}

/// Like [`choose`], after no leader has responded.
pub(super) async fn without_confirmation<H: RemoteReadHost>(
    host: &H,
    partitions: &[GroupId],
    recency: Recency,
    is_one_call: bool,
) -> Result<At, Error<H::Error>> {
    let now = host.now();
    match host.freshness(|freshness| freshness.plan_at_holders(now, partitions, recency)) {
        HolderPlan::Current if let Some(at) = direct(host, is_one_call) => Ok(at),
        HolderPlan::Current => current(host).await.map(At::Exactly),
        HolderPlan::Confirm => confirm(host, partitions).await.map(At::Exactly),
        HolderPlan::AtLeast { revision, refresh } => {
            if refresh {
                host.refresh_in_background(Refresh::Holders(partitions.to_vec()));
            }
            // This member may have served earlier reads from its own replicas.
            Ok(At::AtLeast(revision.max(host.complete_to(partitions))))
        }
    }
}

/// Leaves the read barrier to the holder, if that is possible. Without a leader, this member's own barrier reports the
/// cause.
pub(super) fn direct(host: &impl RemoteReadHost, is_one_call: bool) -> Option<At> {
    (is_one_call && host.may_read_directly() && host.has_leader()).then(|| At::Current(host.auth_version()))
}

/// The oracle's current revision. Its grants are kept for the calls, so local and remote replicas settle concurrently.
pub(super) async fn current<H: RemoteReadHost>(host: &H) -> Result<Revision, Error<H::Error>> {
    let (revision, grants) = host.read_grants().await.map_err(Error::Host)?;
    host.freshness(|freshness| freshness.grants.update(grants));
    Ok(revision.max(State::FRESH.revision))
}

/// Settles the local replicas that the queries of a read have not reached. Later reads must not return an older
/// revision, so at a weak level they would wait for one that an idle partition never applies.
pub(super) async fn settle_local<H: RemoteReadHost>(
    host: &H,
    partitions: &[GroupId],
    revision: Revision,
) -> Result<(), Error<H::Error>> {
    let mut local = partitions.to_vec();
    host.locator(|locator| local.retain(|partition| !locator.is_remote(*partition)));
    if !local.is_empty() {
        scatter(host, &local, &Request { at: At::Exactly(revision), query: None }).await?;
    }
    Ok(())
}
