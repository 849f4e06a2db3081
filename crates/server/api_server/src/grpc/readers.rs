//! `sinew.v1.Replication/Readers`: which parts of an edge's prefix its clients may read.
//!
//! Invariant: the response describes one state of users and roles that is at least as recent as the request, and only
//! keys that the caller may read itself. It has no password hash and no name of a role.

use std::sync::Arc;

use api::sinew::v1 as pb;
use bytes::Bytes;
use http::HeaderValue;
use member::access::TokenExpiry;
use member::clock;
use member::errors::Error;
use member::request::{Authenticator, Authorizer, RequestPath, replication_status};
use member::state::MemberState;
use mvcc::{Auth, Need, Permission, Right, Span};
use tonic::Request;

use super::key_ranges::KeyRanges;

/// The maximum number of readers and tokens in one request.
pub const READERS_PER_REQUEST_MAX: usize = 128;

/// The range that a request is about.
///
/// # Errors
/// The request names too many clients.
pub fn requested_span(request: &pb::ReadersRequest) -> Result<Span, Error> {
    if request.readers.len() + request.tokens.len() > READERS_PER_REQUEST_MAX {
        let limit = READERS_PER_REQUEST_MAX;
        return Err(Error::invalid(format!("sinew: the request has more than {limit} readers and tokens; split it")));
    }
    Ok(Span::new(&request.key, &request.range_end))
}

/// Serves the method.
pub(super) struct Readers {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    authenticator: Arc<Authenticator>,
}

impl Readers {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            authenticator: Arc::clone(&path.authenticator),
        }
    }

    pub(super) async fn report(&self, request: Request<pb::ReadersRequest>) -> Result<pb::ReadersResponse, Error> {
        let context = self.authorizer.context(&request);
        let request = request.into_inner();
        let span = requested_span(&request)?;
        let (auth, _) = self.authenticator.latest(&context).await?;
        self.authorizer.allow(&context, || vec![Need::Keys(Right::Read, span.clone())]).await?;
        if !auth.is_enabled() {
            return Ok(pb::ReadersResponse::default());
        }
        let token_access = |token| self.token_access(&auth, token, &span).unwrap_or_default();
        Ok(pb::ReadersResponse {
            auth_enabled: true,
            auth_revision: auth.revision(),
            certificates_name_users: self.state.access.certificates_name_users,
            readers: request.readers.into_iter().map(|reader| access(&auth, reader, &span)).collect(),
            tokens: request.tokens.into_iter().map(token_access).collect(),
            history_id: replication_status(&self.state)?.history_id,
        })
    }

    /// What the holder of a token may read, if this member would accept a request that carries it.
    fn token_access(&self, auth: &Auth, token: Bytes, within: &Span) -> Option<pb::ReaderAccess> {
        let (identity, expiry) = self.state.access.verify_header(auth, &HeaderValue::from_maybe_shared(token).ok()?)?;
        let user = auth.user(&identity.user).filter(|user| user.since <= identity.revision)?;
        // 0 would denote a certificate, which outlives a change of the password.
        let holder = pb::Reader { user: identity.user, password_revision: user.since.max(1) };
        let (token_ttl_ms, is_renewed_by_use) = match expiry {
            TokenExpiry::At { unix_ms: u64::MAX } => (u64::MAX, false),
            // The current millisecond has partly passed.
            TokenExpiry::At { unix_ms } => (unix_ms.saturating_sub(clock::unix_ms() + 1), false),
            TokenExpiry::Idle(ttl) => (u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX), true),
        };
        Some(pb::ReaderAccess { token_ttl_ms, is_renewed_by_use, ..access(auth, holder, within) })
    }
}

fn access(auth: &Auth, reader: pb::Reader, within: &Span) -> pb::ReaderAccess {
    pb::ReaderAccess { ranges: readable(auth, &reader, within).to_wire(), reader: Some(reader), ..Default::default() }
}

/// The keys of `within` that a reader may read.
fn readable(auth: &Auth, reader: &pb::Reader, within: &Span) -> KeyRanges {
    let Some(user) = auth.user(&reader.user) else { return KeyRanges::default() };
    if reader.password_revision != 0 && reader.password_revision < user.since {
        return KeyRanges::default();
    }
    if Auth::is_root(user) {
        return KeyRanges::new([Span::all()], within);
    }
    let permissions = user.roles.iter().filter_map(|role| auth.role(role)).flatten();
    KeyRanges::new(permissions.filter(|permission| permission.read).map(Permission::span), within)
}
