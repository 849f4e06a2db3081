//! Serves the lookups of an edge that follows this one. Forwarding them would lose its certificate.
//!
//! Invariant: as on a member, the response is at least as recent as the request, and describes only keys that the
//! caller may read itself.

use api::sinew::v1 as pb;
use api_server::grpc::readers::requested_span;
use base::{HistoryId, Instant};
use bytes::Bytes;
use http::HeaderValue;
use member::errors::Error;
use mvcc::{Need, Right, Span};

use crate::admission::{self, Admission, Sender, Verdict};
use crate::permissions::{Credential, Lifetime, Reader};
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
    admission::wait_until(edge, |status| is_over(status, round)).await?;
    let status = edge.status.borrow();
    if !is_served(&status)? {
        return Ok(None);
    }
    let permissions = &status.permissions;
    if permissions.round < round {
        return Err(admission::timed_out());
    }
    response(&status, request, &span, begun).map(Some).ok_or_else(|| admission::unknown(permissions))
}

fn credentials(request: &pb::ReadersRequest) -> impl Iterator<Item = Credential> {
    let readers = request.readers.iter().map(|reader| Credential::Reader(Reader::from_wire(reader)));
    let tokens = request.tokens.iter().filter_map(|token| HeaderValue::from_bytes(token).ok()).map(Credential::Token);
    readers.chain(tokens).filter(Credential::is_within_limit)
}

/// Whether the round has ended, or cannot end.
fn is_over(Status { standing, permissions, .. }: &Status, round: u64) -> bool {
    permissions.round >= round || standing.link == LinkState::Down || !standing.has_auth
}

/// The response to a request that arrived at `begun`; `None` if one of its readers has remained unknown.
fn response(
    Status { permissions, history, .. }: &Status,
    request: &pb::ReadersRequest,
    span: &Span,
    begun: Instant,
) -> Option<pb::ReadersResponse> {
    let access = |reader: &Reader| {
        let ranges = permissions.readable(reader)?.within(span);
        Some(pb::ReaderAccess { reader: Some(reader.to_wire()), ranges: ranges.to_wire(), ..Default::default() })
    };
    // The other edge forwards the requests with a token that is reported as invalid, so nothing is lost.
    let holder = |token: &Bytes| {
        let verified = permissions.token(token).filter(|verified| verified.at >= begun)?;
        // The other edge counts this time from an earlier moment than this one does.
        let Lifetime { ttl, is_renewed_by_use } = verified.lifetime();
        let token_ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        Some(pb::ReaderAccess { token_ttl_ms, is_renewed_by_use, ..access(&verified.holder)? })
    };
    Some(pb::ReadersResponse {
        auth_enabled: true,
        auth_revision: permissions.auth_revision?,
        certificates_name_users: permissions.certificates_name_users,
        readers: request.readers.iter().map(|reader| access(&Reader::from_wire(reader))).collect::<Option<_>>()?,
        tokens: request.tokens.iter().map(|token| holder(token).unwrap_or_default()).collect(),
        history_id: history.map_or(0, HistoryId::get),
    })
}
