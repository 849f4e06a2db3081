//! Serves the lookups of an edge that follows this one. Forwarding them would lose its certificate.
//!
//! Invariant: as on a member, the response is at least as recent as the request, and describes only keys that the
//! caller may read itself.

use api::sinew::v1 as pb;
use api_server::grpc::key_ranges::KeyRanges;
use api_server::grpc::readers::requested_span;
use base::Instant;
use bytes::Bytes;
use member::errors::{self, Error};
use mvcc::{Need, Right, Span};
use tokio::time::timeout;

use crate::admission::{self, Admission, Sender, Verdict};
use crate::permissions::{Credential, Permissions, Reader};
use crate::standing::LinkState;
use crate::state::{EdgeState, Status};

/// Looks up the clients in a round of this edge. Returns `None` if the request must be forwarded instead.
pub(crate) async fn serve(
    edge: &EdgeState,
    sender: Sender,
    request: &pb::ReadersRequest,
) -> Result<Option<pb::ReadersResponse>, Error> {
    let span = requested_span(request)?;
    if !edge.prefix.covers(&span) {
        return Ok(None);
    }
    let sender = sender.without_waiver();
    let needs = [Need::Keys(Right::Read, span.clone())];
    let mut admission = Admission::begin().settle(edge, &sender, &needs).await?;
    let begun = admission.begun;
    let mut is_served = |status: &Status| match admission.step(edge, status, &sender, &needs) {
        Verdict::Allow(Some(_)) => Ok(true),
        // Without authentication, the cluster responds to everyone.
        Verdict::Allow(None) | Verdict::Forward => Ok(false),
        Verdict::Deny => Err(admission::denied()),
        Verdict::Unknown | Verdict::Pending => Err(admission::unknown(&status.permissions)),
    };
    if !is_served(&edge.status.borrow())? {
        return Ok(None);
    }
    let round = edge.lookups.want(credentials(request));
    wait_for_round(edge, round).await?;
    let status = edge.status.borrow();
    if !is_served(&status)? {
        return Ok(None);
    }
    let permissions = &status.permissions;
    if permissions.round < round {
        return Err(admission::timed_out());
    }
    response(permissions, request, &span, begun).map(Some).ok_or_else(|| admission::unknown(permissions))
}

fn credentials(request: &pb::ReadersRequest) -> impl Iterator<Item = Credential> {
    let readers = request.readers.iter().map(|reader| Credential::Reader(Reader::from_wire(reader)));
    let tokens = request.tokens.iter().map(|token| Credential::Token(Bytes::copy_from_slice(token)));
    readers.chain(tokens).filter(Credential::is_within_limit)
}

/// Waits until the round has ended, or cannot end.
async fn wait_for_round(edge: &EdgeState, round: u64) -> Result<(), Error> {
    let mut status = edge.status.subscribe();
    let is_over = |Status { standing, permissions, .. }: &Status| {
        permissions.round >= round || standing.link == LinkState::Down || !standing.has_auth
    };
    let waiting = async { status.wait_for(is_over).await.map(drop).map_err(|_| errors::stopped()) };
    timeout(edge.config.failover_timeout(), waiting).await.map_err(|_| admission::timed_out())?
}

/// The response to a request that arrived at `begun`; `None` if one of its readers has remained unknown.
fn response(
    permissions: &Permissions,
    request: &pb::ReadersRequest,
    span: &Span,
    begun: Instant,
) -> Option<pb::ReadersResponse> {
    let access = |reader: &Reader| {
        let ranges = KeyRanges::from_wire(&permissions.readable(reader)?.to_wire(), span);
        Some(pb::ReaderAccess { reader: Some(reader.to_wire()), ranges: ranges.to_wire() })
    };
    // The other edge forwards the requests with a token that is reported as invalid, so nothing is lost.
    let holder = |token: &Bytes| {
        let verified = permissions.token(token).filter(|verified| verified.at >= begun);
        verified.and_then(|verified| access(&verified.holder)).unwrap_or_default()
    };
    Some(pb::ReadersResponse {
        auth_enabled: true,
        auth_revision: permissions.auth_revision?,
        certificates_name_users: permissions.certificates_name_users,
        readers: request.readers.iter().map(|reader| access(&Reader::from_wire(reader))).collect::<Option<_>>()?,
        tokens: request.tokens.iter().map(holder).collect(),
    })
}
