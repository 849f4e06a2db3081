//! `sinew.v1.Replication/Readers`: which parts of an edge's prefix its clients may read.
//!
//! Invariant: the response describes one state of users and roles that is at least as recent as the request, and only
//! keys that the caller may read itself. It has no password hash and no name of a role.

use std::sync::Arc;

use api::sinew::v1 as pb;
use bytes::Bytes;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use member::access::caller::TOKEN_HEADERS;
use member::errors::Error;
use member::request::{Authenticator, Authorizer, RequestPath};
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
        let access = |reader: Option<pb::Reader>| pb::ReaderAccess {
            ranges: reader.as_ref().map_or_default(|reader| readable(&auth, reader, &span).to_wire()),
            reader,
        };
        Ok(pb::ReadersResponse {
            auth_enabled: true,
            auth_revision: auth.revision(),
            certificates_name_users: self.state.access.certificates_name_users,
            readers: request.readers.into_iter().map(|reader| access(Some(reader))).collect(),
            tokens: request.tokens.into_iter().map(|token| access(self.holder(&auth, token))).collect(),
        })
    }

    /// The holder of a token, if this member would accept a request that carries it.
    fn holder(&self, auth: &Auth, token: Bytes) -> Option<pb::Reader> {
        let header = (HeaderName::from_static(TOKEN_HEADERS[0]), HeaderValue::from_maybe_shared(token).ok()?);
        let context = self.authorizer.context_of(&HeaderMap::from_iter([header]), &Extensions::new());
        let identity = self.authorizer.identity(&context).ok()??;
        let user = auth.user(&identity.user).filter(|user| user.since <= identity.revision)?;
        // 0 would denote a certificate, which outlives a change of the password.
        Some(pb::Reader { user: identity.user, password_revision: user.since.max(1) })
    }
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
