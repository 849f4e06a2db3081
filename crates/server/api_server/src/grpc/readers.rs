//! `sinew.v1.Replication/Readers`: which parts of an edge's prefix its clients may read.
//!
//! Invariant: the response describes one state of users and roles that is at least as recent as the request, and only
//! keys that the caller may read itself. It has no password hash and no name of a role.

use std::sync::Arc;

use api::sinew::v1 as pb;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use bytes::Bytes;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use member::access::TokenKind;
use member::access::caller::TOKEN_HEADERS;
use member::clock;
use member::errors::Error;
use member::request::{Authenticator, Authorizer, RequestPath, replication_status};
use member::state::MemberState;
use mvcc::{Auth, Need, Permission, Right, Span};
use serde_json::Value;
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
        let access = |reader: pb::Reader| pb::ReaderAccess {
            ranges: readable(&auth, &reader, &span).to_wire(),
            reader: Some(reader),
            ..Default::default()
        };
        let token_access = |token: Bytes| {
            let Some(holder) = self.holder(&auth, token.clone()) else { return pb::ReaderAccess::default() };
            let config = &self.state.config.access;
            match config.token {
                TokenKind::Jwt(_) => {
                    let token_ttl_ms = jwt_ttl_ms(&token, clock::unix_ms()).unwrap_or(0);
                    pb::ReaderAccess { token_ttl_ms, ..access(holder) }
                }
                TokenKind::Simple | TokenKind::None => {
                    let token_ttl_ms = u64::try_from(config.token_ttl.as_millis()).unwrap_or(u64::MAX);
                    pb::ReaderAccess { token_ttl_ms, is_renewed_by_use: true, ..access(holder) }
                }
            }
        };
        Ok(pb::ReadersResponse {
            auth_enabled: true,
            auth_revision: auth.revision(),
            certificates_name_users: self.state.access.certificates_name_users,
            readers: request.readers.into_iter().map(access).collect(),
            tokens: request.tokens.into_iter().map(token_access).collect(),
            history_id: replication_status(&self.state)?.history_id,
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

/// The time until a JSON Web Token expires, rounded down. Its signature must have been verified, so that only signed
/// text is parsed.
fn jwt_ttl_ms(token: &[u8], now_unix_ms: u64) -> Option<u64> {
    let claims = BASE64.decode(token.rsplit(|byte| *byte == b'.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    let Some(expiry_s) = claims.get("exp") else { return Some(u64::MAX) };
    Some(((expiry_s.as_f64()? * 1000.0) as u64).saturating_sub(now_unix_ms + 1))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jwt_lasts_until_its_expiry_if_it_has_one() {
        let check = |claims: &str| jwt_ttl_ms(format!("Bearer a.{}.b", BASE64.encode(claims)).as_bytes(), 7000);
        assert_eq!([r#"{"exp":9}"#, r#"{"exp":7.5}"#, r#"{"exp":7}"#].map(check), [Some(1999), Some(499), Some(0)]);
        assert_eq!(["{}", r#"{"exp":"soon"}"#].map(check), [Some(u64::MAX), None]);
    }
}
