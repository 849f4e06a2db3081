//! Runs a query on one replica of each partition: concurrently, with one call per member.
//!
//! Invariant: the result has exactly one finding for each requested partition.

use std::collections::BTreeMap;

use base::GroupId;
use futures_util::future::join;

use super::holder;
use super::message::{Finding, Query, decode_findings};
use crate::host::Member;
use crate::remote::read::Error;
use crate::remote::{self, Call, Service, Target};

pub(super) type Findings = BTreeMap<GroupId, Finding>;

/// Uses the member's own replica where it has one, so that the hash of a damaged member differs from the others'.
pub(super) async fn gather<H: Member>(
    host: &H,
    partitions: &[GroupId],
    query: &Query,
) -> Result<Findings, Error<H::Error>> {
    let (held, absent): (Vec<GroupId>, Vec<GroupId>) =
        host.locator(|locator| partitions.iter().partition(|partition| locator.holds(**partition)));
    let local =
        async { if held.is_empty() { Ok(Findings::new()) } else { attempt(host, Target::Local, &held, query).await } };
    let (local, remote) = join(local, scatter(host, &absent, query)).await;
    let local = match local {
        // One of the local replicas has left this member.
        Err(Error::Call(_)) => scatter(host, &held, query).await,
        local => local,
    };
    Ok(local?.into_iter().chain(remote?).collect())
}

async fn scatter<H: Member>(host: &H, partitions: &[GroupId], query: &Query) -> Result<Findings, Error<H::Error>> {
    let findings = remote::scatter(host, Service::Inspect, partitions, |target, partitions| async move {
        match attempt(host, target, &partitions, query).await {
            Err(Error::Call(error)) => Ok(Err(error)),
            findings => findings.map(Ok),
        }
    });
    Ok(findings.await?.into_iter().flatten().collect())
}

/// Runs a query on the replicas of one member.
pub(super) async fn attempt<H: Member>(
    host: &H,
    target: Target,
    partitions: &[GroupId],
    query: &Query,
) -> Result<Findings, Error<H::Error>> {
    let found = match target {
        Target::Local => {
            holder::respond(host, partitions, query).await.map_err(|error| error.of_local(host, partitions))?
        }
        Target::Remote(holder) => {
            let call = Call { service: Service::Inspect, partitions: partitions.to_vec(), body: query.encode() };
            decode_findings(remote::call(host, holder, &call).await?).map_err(Error::Malformed)?
        }
    };
    if found.len() != partitions.len() {
        return Err(Error::Mismatched("partitions"));
    }
    Ok(partitions.iter().copied().zip(found).collect())
}
