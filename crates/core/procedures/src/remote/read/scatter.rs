//! Sends one request to a holder of each partition: concurrently, with one call per member.
//!
//! Invariant: the result covers every partition, and for [`At::Exactly`] all of it is from that revision. After a
//! failure, only the partitions that are still missing are requested again.

use std::sync::Arc;

use base::{GroupId, Revision};
use futures_util::future::join_all;
use mvcc::State;

use super::coverage::{Coverage, Covered};
use super::holder;
use super::host::{Error, RemoteReadHost};
use super::message::{At, Body, Request, Response};
use crate::remote::{self, Call, Retry, Service, Target};
use node::protocol::CallGrants;

/// What the responses to a request report about their partitions.
#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    /// The keys of the request are complete up to this revision in all partitions.
    pub(super) revision: Revision,
    /// The highest compaction floor.
    pub(super) floor: Revision,
    /// The newest partition rule that a holder knows.
    pub(super) rules: u32,
}

impl Header {
    /// Before any response.
    pub(super) const fn at(revision: Revision) -> Self {
        Self { revision, floor: State::FRESH.compacted, rules: 0 }
    }

    pub(super) fn of(covered: &Covered) -> Self {
        let mut header = Self::at(Revision(i64::MAX));
        for response in covered.responses() {
            header.revision = header.revision.min(response.revision);
            header.rules = header.rules.max(response.rules);
            if let Body::Found(floor, _) = response.body {
                header.floor = header.floor.max(floor);
            }
        }
        header
    }
}

/// Fails with [`Error::Overtaken`] if the revision of the read has been compacted in one of the partitions, or if this
/// member lacks a change of users.
pub(super) async fn scatter<H: RemoteReadHost>(
    host: &H,
    partitions: &[GroupId],
    request: &Request,
) -> Result<Covered, Error<H::Error>> {
    assert!(!partitions.is_empty(), "a read of no partition: {request:?}");
    let mut retry = Retry::new(host, Service::Read);
    let mut coverage = Coverage::of(partitions);
    loop {
        let mut attempts = Vec::new();
        for (target, partitions) in retry.assign(host, coverage.missing()).await? {
            attempts.push(attempt(host, target, partitions, request));
        }
        for (target, result) in join_all(attempts).await {
            match result {
                Ok(response) => {
                    check(request, &response)?;
                    coverage = coverage.with(response).map_err(|_| Error::Mismatched("partitions"))?;
                }
                Err(Error::Call(error)) => retry.failed(target.member(host), error)?,
                Err(error) => return Err(error),
            }
        }
        coverage = match coverage.finish() {
            Ok(covered) => return Ok(covered),
            Err(incomplete) => incomplete,
        };
    }
}

async fn attempt<H: RemoteReadHost>(
    host: &H,
    target: Target,
    partitions: Vec<GroupId>,
    request: &Request,
) -> (Target, Result<Response, Error<H::Error>>) {
    let grants = match request.at {
        At::Exactly(revision) => host.freshness(|freshness| freshness.grants.for_call(&partitions, revision)),
        At::AtLeast(_) | At::Current(_) => None,
    };
    let result = match target {
        Target::Local => {
            let result = holder::respond(host, &partitions, request, grants.map(Arc::new)).await;
            result.map_err(|error| error.of_local(host, &partitions))
        }
        Target::Remote(holder) => {
            let call = Call { service: Service::Read, partitions, body: CallGrants::prepend(grants, request.encode()) };
            match remote::call(host, holder, &call).await {
                Ok(body) => Response::decode(body).map_err(Error::Malformed),
                Err(error) => Err(error.into()),
            }
        }
    };
    (target, result)
}

fn check<E>(request: &Request, response: &Response) -> Result<(), Error<E>> {
    if matches!(request.at, At::Exactly(revision) if revision != response.revision) {
        return Err(Error::Mismatched("revision"));
    }
    if matches!(response.body, Body::Compacted | Body::UsersChanged) { Err(Error::Overtaken) } else { Ok(()) }
}
