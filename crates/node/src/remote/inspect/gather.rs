//! Runs a query on one replica of each partition: concurrently, with one call per member.
//!
//! Invariant: the result has exactly one finding for each requested partition. After a failure, only the partitions
//! that are still missing are requested again.

use std::collections::BTreeMap;

use base::GroupId;
use futures_util::future::join_all;

use super::holder;
use super::host::Host;
use super::message::{Finding, Query, decode_findings};
use crate::remote::read::Error;
use crate::remote::{self, Call, Caller as _, Retry, Service, Target};

pub(super) type Findings = BTreeMap<GroupId, Finding>;

/// Uses the member's own replica where it has one, so that the hash of a damaged member differs from the others'.
pub(super) async fn gather<H: Host>(
    host: &H,
    partitions: &[GroupId],
    query: &Query,
) -> Result<Findings, Error<H::Error>> {
    let mut retry = Retry::new(host.caller(), Service::Inspect);
    let mut findings = Findings::new();
    loop {
        let missing = partitions.iter().copied().filter(|partition| !findings.contains_key(partition));
        let (held, absent): (Vec<_>, Vec<_>) =
            host.caller().locator(|locator| missing.partition(|partition| locator.holds(*partition)));
        if held.is_empty() && absent.is_empty() {
            return Ok(findings);
        }
        let mut targets = retry.assign(host.caller(), &absent).await?;
        if !held.is_empty() {
            targets.insert(Target::Local, held);
        }
        let mut attempts = Vec::new();
        for (target, partitions) in &targets {
            attempts.push(attempt(host, *target, partitions, query));
        }
        for (result, target) in join_all(attempts).await.into_iter().zip(targets.keys()) {
            match (result, target) {
                (Ok(found), _) => findings.extend(found),
                (Err(Error::Call(error)), Target::Remote(holder)) => retry.failed(*holder, error)?,
                (Err(error), _) => return Err(error),
            }
        }
    }
}

/// Runs a query on the replicas of one member.
pub(super) async fn attempt<H: Host>(
    host: &H,
    target: Target,
    partitions: &[GroupId],
    query: &Query,
) -> Result<Findings, Error<H::Error>> {
    let found = match target {
        Target::Local => holder::respond(host, partitions, query).await?,
        Target::Remote(holder) => {
            let call = Call { service: Service::Inspect, partitions: partitions.to_vec(), body: query.encode() };
            decode_findings(remote::call(host.caller(), holder, &call).await?).map_err(Error::Malformed)?
        }
    };
    if found.len() != partitions.len() {
        return Err(Error::Mismatched("partitions"));
    }
    Ok(partitions.iter().copied().zip(found).collect())
}
