//! Serves a read request from the local replicas of the partitions that it names.
//!
//! Invariant: a holder reads only at a revision up to which the keys of the request are complete in those replicas.
//! Unless that is known, it passes a read barrier: at the revision of the call's grants, or else at the oracle's
//! current one. The revision of the request alone does not show that the oracle has reached it.

use std::pin::pin;
use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{GroupId, Revision};
use bytes::Bytes;
use mvcc::partial::Query;
use mvcc::{Joined, ReadError, Reject, State};

use super::host::{Error, RemoteReadHost};
use super::message::{At, Body, Request, Response};
use crate::call::serve_while_led;
use node::protocol::CallGrants;

/// Serves a call of another member, and returns the body of the reply.
pub async fn serve<H: RemoteReadHost>(host: &H, partitions: &[GroupId], body: Bytes) -> Result<Bytes, Error<H::Error>> {
    let (grants, body) = CallGrants::split(body).map_err(Error::Malformed)?;
    let request = Request::decode(body).map_err(Error::Malformed)?;
    let needs_barrier = || readable_to(host, partitions, &request.keys()) < request.at.least();
    // Waiting for a leader here would use up the time in which another holder could serve the read.
    if !host.has_leader() && needs_barrier() {
        return Err(Error::NoLeader);
    }
    let responding = pin!(respond(host, partitions, &request, grants));
    let response = serve_while_led(host, partitions, needs_barrier, responding).await?;
    Ok(response?.encode())
}

pub(super) async fn respond<H: RemoteReadHost>(
    host: &H,
    partitions: &[GroupId],
    request: &Request,
    grants: Option<Arc<CallGrants>>,
) -> Result<Response, Error<H::Error>> {
    let settled = settle(host, partitions, request, grants).await?;
    let revision = match request.at {
        At::AtLeast(_) | At::Current(_) => settled,
        At::Exactly(revision) if settled >= revision => revision,
        At::Exactly(_) => return Err(Error::Rejected(Reject::FutureRevision)),
    };
    let rules = host.newest_rule();
    let has_other_users = matches!(request.at, At::Current(auth) if auth != host.auth_version());
    let body = match &request.query {
        _ if has_other_users && !planted(Defect::OldUsersRead) => Body::UsersChanged,
        None => Body::Settled,
        Some(query) => read(host, partitions, revision, query).await?,
    };
    Ok(Response { partitions: partitions.to_vec(), revision, rules, body })
}

/// Returns a revision up to which the keys of a request are complete. It is below [`At::least`] only if the oracle is.
async fn settle<H: RemoteReadHost>(
    host: &H,
    partitions: &[GroupId],
    request: &Request,
    grants: Option<Arc<CallGrants>>,
) -> Result<Revision, Error<H::Error>> {
    let least = request.at.least();
    // This revision is preferred, because no later request of the same read has to wait at it.
    let mut revision = host.complete_to(partitions);
    if revision < least {
        let keys = request.keys();
        revision = readable_to(host, partitions, &keys);
        if revision < least {
            let passed = match grants.filter(|grants| grants.revision() >= least) {
                Some(grants) => host.barrier_at(partitions.to_vec(), keys, grants).await,
                None => host.barrier(partitions.to_vec(), Some(keys)).await,
            };
            revision = passed.map_err(Error::Host)?;
        }
    }
    Ok(revision.max(State::FRESH.revision))
}

fn readable_to(host: &impl RemoteReadHost, partitions: &[GroupId], keys: &[txn::Span]) -> Revision {
    host.freshness(|freshness| freshness.readable_to(partitions, Some(keys)))
}

async fn read<H: RemoteReadHost>(
    host: &H,
    partitions: &[GroupId],
    revision: Revision,
    query: &Query,
) -> Result<Body, Error<H::Error>> {
    let view = match Joined::new(host.views(partitions).map_err(Error::Host)?, revision) {
        Err(ReadError::Reject(Reject::Compacted)) => return Ok(Body::Compacted),
        view => view?,
    };
    let floor = mvcc::state(&view).map_err(Error::Fault)?.compacted;
    let found = match query.is_cheap() {
        true => query.run(&view),
        false => host.run_query(view, query.clone()).await.map_err(Error::Host)?,
    };
    Ok(Body::Found(floor, found?))
}
