//! Sends a [`Query`] to one holder of each partition, which may be this member: concurrently, with one call per member.
//!
//! Invariant: the responses cover every partition exactly once, or the query fails. A query never changes a key, so its
//! failure is never reported as an unknown outcome.

use base::{GroupId, Revision};
use mvcc::State;

use super::holder::respond;
use super::host::{WriteHost, has_moved};
use super::query::{Query, Response};
use crate::remote::{self, Call, CallError, HolderError, Retry, Service, Target};

/// Returns what `expect` extracts from each response; it returns `None` for the response to another kind of query.
/// `partitions` must be in ascending order.
pub(super) async fn scatter<H: WriteHost, T>(
    host: &H,
    partitions: &[GroupId],
    query: &Query,
    expect: fn(Response) -> Option<T>,
) -> Result<Vec<T>, H::Error> {
    let responses = match host.has_remote_calls() {
        _ if partitions.is_empty() => Vec::new(),
        true => {
            let attempt = |target, partitions| attempt(host, target, partitions, query);
            remote::scatter(host, Service::Procedure, partitions, attempt).await?
        }
        false => vec![respond(host, partitions, query).await?],
    };
    let results: Option<Vec<T>> = responses.into_iter().map(expect).collect();
    Ok(results.ok_or_else(|| internal("the response of a holder does not match its request".to_owned()))?)
}

/// [`scatter`] for a query that reports nothing.
pub(super) async fn execute<H: WriteHost>(host: &H, partitions: &[GroupId], query: &Query) -> Result<(), H::Error> {
    scatter(host, partitions, query, |response| (response == Response::Done).then_some(())).await.map(drop)
}

/// Has a holder of each partition pass a read barrier. Returns the highest compaction floor among them.
pub(super) async fn settle<H: WriteHost>(host: &H, partitions: &[GroupId]) -> Result<Option<Revision>, H::Error> {
    let expect = |response| if let Response::Floor(floor) = response { Some(floor) } else { None };
    Ok(scatter(host, partitions, &Query::Settle, expect).await?.into_iter().max())
}

/// Groups partitions by the member that would serve them.
pub(super) async fn by_holder<H: WriteHost>(host: &H, partitions: Vec<GroupId>) -> Result<Vec<Vec<GroupId>>, H::Error> {
    if !host.has_remote_calls() {
        return Ok(vec![partitions]);
    }
    Ok(Retry::new(host, Service::Procedure).assign(host, &partitions).await?.into_values().collect())
}

/// The revision oracle's current revision. The same read barrier settles those of `partitions` that are not remote.
pub(super) async fn current_revision<H: WriteHost>(
    host: &H,
    mut partitions: Vec<GroupId>,
) -> Result<Revision, H::Error> {
    if host.has_remote_calls() {
        host.locator(|locator| partitions.retain(|partition| !locator.is_remote(*partition)));
    }
    let revision = match host.read_barrier(partitions.clone()).await {
        Err(error) if has_moved(host, &partitions, &error) => host.read_barrier(Vec::new()).await,
        revision => revision,
    };
    Ok(revision?.max(State::FRESH.revision))
}

async fn attempt<H: WriteHost>(
    host: &H,
    target: Target,
    partitions: Vec<GroupId>,
    query: &Query,
) -> Result<Result<Response, CallError>, H::Error> {
    let Target::Remote(holder) = target else {
        return match respond(host, &partitions, query).await {
            Err(error) if has_moved(host, &partitions, &error) => Ok(Err(CallError::NOT_HERE)),
            response => response.map(Ok),
        };
    };
    let call = Call { service: Service::Procedure, partitions, body: query.encode() };
    let malformed = |error| internal(format!("cannot decode the response of a holder: {error}"));
    Ok(remote::call(host, holder, &call).await.and_then(|body| Response::decode(body).map_err(malformed)))
}

const fn internal(message: String) -> CallError {
    CallError::Holder(HolderError::Internal(message))
}
