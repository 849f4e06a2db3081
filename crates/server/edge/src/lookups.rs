//! Looks up the permissions of clients at the upstream, in numbered *rounds* that concurrent requests share.
//!
//! Invariant: rounds run one after another, and consist of linearizable reads. A round that finds another auth revision
//! looks up every known client again. `lookup_queue` has the clients that wait for the next one.

use std::time::Duration;

use api::sinew::v1 as pb;
use api_server::grpc::key_ranges::KeyRanges;
use api_server::grpc::readers::READERS_PER_REQUEST_MAX;
use base::Fault;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use member::clock;
use tonic::{Code, Status};
use tracing::warn;

use crate::directory::Directory;
use crate::interruption::Interruption;
use crate::link::{Link, is_auth_refusal};
use crate::lookup_queue::Wanted;
use crate::permissions::{Credential, Findings, Lifetime, Reader, Report};
use crate::saved_permissions::SavedPermissions;
use crate::state::EdgeState;

/// The maximum number of concurrent requests of a round.
const REQUESTS_IN_FLIGHT_MAX: usize = 16;

/// Which of the known clients a round looks up again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// All, because the auth revisions of another link may belong to another history.
    All,
    /// All if the auth revision has changed, and otherwise none.
    Outdated,
}

/// Runs a round. Its report describes the history of `link`, and must be applied before the next round begins.
pub(crate) async fn run_round(edge: &EdgeState, link: &Link<'_>, scope: Scope) -> Result<Report, Interruption> {
    let wanted = edge.lookups.begin_round();
    let round = wanted.round;
    let sent = clock::now();
    let findings = match find(edge, link, wanted, scope).await {
        Ok(findings) => Some(findings),
        Err(Interruption::Upstream(status)) if status.code() == Code::Unimplemented || is_auth_refusal(&status) => {
            if !link.has_auth().await? {
                return Err(Interruption::AuthDisabled);
            }
            None
        }
        Err(interruption) => return Err(interruption),
    };
    if findings.is_none() && !edge.status.borrow().permissions.is_withheld {
        warn!(
            "the upstream reports no permissions, so requests with a token are forwarded, and certificates are \
             refused; its members and edges need release 0.7, and --upstream-user or --upstream-cert must name a user \
             who may read the whole prefix"
        );
    }
    Ok(Report { round, sent, findings })
}

/// Shows a report about the history of the current copy to requests and watches, and saves it.
pub(crate) fn record(edge: &EdgeState, directory: &mut Directory, report: Report) -> Result<(), Fault> {
    let before = edge.status.borrow().permissions.generation;
    edge.status.send_modify(|status| status.permissions.apply(report));
    let after = edge.status.borrow().permissions.generation;
    if after != before {
        edge.copy().inspect(|copy| copy.publisher.wake_all());
    }
    maybe_save(edge, directory)
}

/// Saves what a restarted edge needs of the permissions, if that has changed.
pub(crate) fn maybe_save(edge: &EdgeState, directory: &mut Directory) -> Result<(), Fault> {
    if !edge.status.borrow().permissions.is_unsaved {
        return Ok(());
    }
    edge.status.send_modify(|status| status.permissions.is_unsaved = false);
    let saved = SavedPermissions::of(&edge.status.borrow().permissions);
    directory.set_permissions(&saved)
}

async fn find(edge: &EdgeState, link: &Link<'_>, wanted: Wanted, scope: Scope) -> Result<Findings, Interruption> {
    let credentials = wanted.readers.into_iter().map(Credential::Reader);
    let credentials: Vec<_> = credentials.chain(wanted.tokens.into_iter().map(Credential::Token)).collect();
    let mut findings = look_up(edge, link, &credentials).await?;
    let known: Vec<_> = {
        let permissions = &edge.status.borrow().permissions;
        if scope == Scope::Outdated && permissions.auth_revision == Some(findings.auth_revision) {
            return Ok(findings);
        }
        permissions.permitted().map(|(reader, _)| Credential::Reader(reader.clone())).collect()
    };
    if !known.is_empty() {
        findings.readers.extend(look_up(edge, link, &known).await?.readers);
    }
    Ok(Findings { is_complete: true, ..findings })
}

/// Sends at least one request, so that there is an auth revision.
async fn look_up(edge: &EdgeState, link: &Link<'_>, credentials: &[Credential]) -> Result<Findings, Interruption> {
    let mut batches = credentials.chunks(READERS_PER_REQUEST_MAX);
    let first = batches.next().unwrap_or_default();
    let requests = std::iter::once(first).chain(batches).map(|batch| request(edge, batch));
    let mut responses = stream::iter(requests)
        .map(|request| async move { link.readers(request.clone()).await.map(|response| (request, response)) })
        .buffer_unordered(REQUESTS_IN_FLIGHT_MAX);
    let mut findings = Findings { auth_revision: u64::MAX, certificates_name_users: true, ..Findings::default() };
    while let Some((request, response)) = responses.try_next().await? {
        add(edge, &mut findings, request, &response)?;
    }
    Ok(findings)
}

fn request(edge: &EdgeState, credentials: &[Credential]) -> pb::ReadersRequest {
    let (key, range_end) = edge.prefix.range();
    let mut request = pb::ReadersRequest { key, range_end, ..Default::default() };
    for credential in credentials {
        match credential {
            Credential::Reader(reader) => request.readers.push(reader.to_wire()),
            Credential::Token(token) => request.tokens.push(Bytes::copy_from_slice(token.as_bytes())),
        }
    }
    request
}

fn add(
    edge: &EdgeState,
    findings: &mut Findings,
    request: pb::ReadersRequest,
    response: &pb::ReadersResponse,
) -> Result<(), Interruption> {
    if !response.auth_enabled {
        return Err(Interruption::AuthDisabled);
    }
    if response.readers.len() != request.readers.len() || response.tokens.len() != request.tokens.len() {
        return Err(Status::internal("the response has the permissions of other clients than were requested").into());
    }
    findings.auth_revision = findings.auth_revision.min(response.auth_revision);
    findings.certificates_name_users &= response.certificates_name_users;
    let prefix = edge.prefix.span();
    for (reader, access) in request.readers.iter().zip(&response.readers) {
        findings.readers.push((Reader::from_wire(reader), KeyRanges::from_wire(&access.ranges, &prefix)));
    }
    for (token, access) in request.tokens.into_iter().zip(&response.tokens) {
        let holder = access.reader.as_ref().map(Reader::from_wire);
        if let Some(holder) = &holder {
            findings.readers.push((holder.clone(), KeyRanges::from_wire(&access.ranges, &prefix)));
        }
        let ttl = Duration::from_millis(access.token_ttl_ms);
        let lifetime = Lifetime { ttl, is_renewed_by_use: access.is_renewed_by_use };
        findings.tokens.push((token, holder.map(|holder| (holder, lifetime))));
    }
    Ok(())
}
