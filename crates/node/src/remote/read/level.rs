//! Turns a consistency level into the revision at which holders read.
//!
//! Invariant: a level is never weakened. A weak level becomes a lowest acceptable revision. A holder that is complete
//! up to it needs no leader; any other passes a read barrier or fails.

use std::pin::pin;
use std::time::Duration;

use base::{Consistency, GroupId, Revision};
use futures_util::future::{Either, select};
use mvcc::{Reject, State};
use placement::Reach;

use super::host::{Error, Host};
use super::message::{At, Request};
use super::scatter::scatter;
use crate::consistency::Recency;
use crate::remote::Caller as _;

/// How long a read that may be stale waits for the current revision.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(500);
/// How often eventual reads of several partitions request the current revision. Otherwise an idle partition, whose
/// holder does not learn of new revisions, would hold them back for ever.
const EVENTUAL_INTERVAL: Duration = Duration::from_secs(1);

/// Gets the current revision, and has a holder of each partition settle at it. Reads with bounded staleness can then
/// use that revision without a leader.
pub async fn confirm<H: Host>(host: &H, partitions: &[GroupId]) -> Result<Revision, Error<H::Error>> {
    let requested_at = host.caller().now();
    let revision = current(host, partitions).await?;
    scatter(host, partitions, &Request { at: At::Exactly(revision), query: None }).await?;
    host.confirmations(|known| known.record(partitions, requested_at, revision));
    Ok(revision)
}

/// Returns once reads at any level through this member include everything up to `revision`.
pub async fn make_visible<H: Host>(host: &H, revision: Revision) -> Result<(), Error<H::Error>> {
    let all = host.routing().groups(Reach::All);
    let mut held = all.clone();
    let settled = loop {
        host.caller().locator(|locator| held.retain(|partition| locator.holds(*partition)));
        if host.complete_to(&held) >= revision {
            break revision;
        }
        match host.read_barrier(held.clone()).await {
            Err(_) if host.caller().locator(|locator| locator.has_lost_any(&held)) => {}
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
    host.confirmations(|known| known.raise_visible(revision));
    Ok(())
}

/// The revision at which to read these partitions.
pub(super) async fn choose<H: Host>(host: &H, partitions: &[GroupId], recency: Recency) -> Result<At, Error<H::Error>> {
    let now = host.caller().now();
    let confirmed_within = |age_max| host.confirmations(|known| known.within(now, partitions, age_max));
    let least = match recency.level {
        // Revisions must not decrease from one partition to the next while there is a leader.
        None if recency.serializable => match try_confirm(host, partitions).await {
            Some(revision) => return Ok(At::Exactly(revision)),
            None => Revision(0),
        },
        None | Some(Consistency::Strong) => return current(host, partitions).await.map(At::Exactly),
        Some(Consistency::Bounded(age_max)) => {
            let Some(confirmed) = confirmed_within(age_max) else {
                return confirm(host, partitions).await.map(At::Exactly);
            };
            if host.confirmations(|known| known.maybe_refresh(now, partitions, age_max / 2)) {
                host.confirm_in_background(partitions.to_vec());
            }
            confirmed.max(recency.revision)
        }
        Some(Consistency::Session(least)) => least.max(recency.revision),
        Some(Consistency::Snapshot) => recency.revision,
        Some(Consistency::Eventual) => {
            if partitions.len() > 1
                && confirmed_within(EVENTUAL_INTERVAL).is_none()
                && let Some(revision) = try_confirm(host, partitions).await
            {
                return Ok(At::Exactly(revision));
            }
            recency.revision
        }
    };
    let acknowledged = host.acknowledged(partitions);
    // Until this member has learnt a revision after its start, one idle partition would make the store look as old as
    // that partition is.
    if partitions.len() > 1 && acknowledged.max(host.frontier()).0 == 0 && confirmed_within(Duration::MAX).is_none() {
        return confirm(host, partitions).await.map(At::Exactly);
    }
    // Holders lag by different amounts, but the revisions that this member returns must not decrease. It may also have
    // served earlier reads from its own replicas.
    let returned = acknowledged.max(host.complete_to(partitions));
    Ok(At::AtLeast(least.max(returned).max(host.confirmations(|known| known.visible()))))
}

/// The oracle's current revision. The same read barrier settles those of the partitions that are read locally.
/// It waits for no open transaction: each query does that for its own keys.
pub(super) async fn current<H: Host>(host: &H, partitions: &[GroupId]) -> Result<Revision, Error<H::Error>> {
    let mut local = partitions.to_vec();
    host.caller().locator(|locator| local.retain(|partition| !locator.is_remote(*partition)));
    let revision = match host.key_barrier(local.clone(), Vec::new()).await {
        Err(_) if host.caller().locator(|locator| locator.has_lost_any(&local)) => host.read_barrier(Vec::new()).await,
        revision => revision,
    };
    Ok(revision.map_err(Error::Host)?.max(State::FRESH.revision))
}

/// [`confirm`] for a read that can do without it. An error that also prevents the read is reported by the read.
async fn try_confirm<H: Host>(host: &H, partitions: &[GroupId]) -> Option<Revision> {
    if !host.has_leader() {
        return None;
    }
    let (confirmed, timeout) = (pin!(confirm(host, partitions)), pin!(host.caller().pause(CONFIRMATION_TIMEOUT)));
    match select(confirmed, timeout).await {
        Either::Left((confirmed, _)) => confirmed.ok(),
        Either::Right(_) => None,
    }
}
