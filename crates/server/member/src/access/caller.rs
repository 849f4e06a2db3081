//! The credentials and origin of a call, not verified yet.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use http::{Extensions, HeaderMap, HeaderValue};
use mvcc::Identity;

/// The common name of a client's certificate. If certificates identify users (`--client-cert-auth`), the listener adds
/// it to the extensions of each request on the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateName(pub Arc<str>);

/// The source address and method of a call. It is added to the request's extensions while authentication or auditing is
/// enabled.
#[derive(Debug, Clone)]
pub struct Origin {
    /// The client's address.
    pub address: SocketAddr,
    /// The path of the call: `/etcdserverpb.KV/Put`.
    pub call: Arc<str>,
}

/// Request extension that marks a call from another member at the peer port. That member has authorized it.
#[derive(Debug, Clone, Copy)]
pub struct FromMember;

/// Request extension that marks a poll of the console which the audit log has recorded recently.
#[derive(Debug, Clone, Copy)]
pub struct Repeated;

/// The credentials and origin of a call.
#[derive(Debug, Clone, Default)]
pub(crate) struct Caller {
    /// The token from the request's metadata.
    pub(crate) token: Option<Arc<str>>,
    pub(crate) certificate: Option<Arc<str>>,
    pub(crate) origin: Option<Origin>,
    /// Whether the call is [`Repeated`], so that only a refusal is logged.
    pub(crate) is_repeated: bool,
    /// The token's identity when it was first accepted. A stream may outlive its token.
    pub(crate) authenticated: OnceLock<Identity>,
}

/// The headers that may carry a token; the second is standard HTTP.
pub const TOKEN_HEADERS: [&str; 2] = ["token", "authorization"];
/// The header set by a JSON-to-gRPC proxy, and by edges. The proxy's certificate does not identify the caller.
pub const PROXY_HEADER: &str = "grpcgateway-accept";

/// The token in a header, without `Bearer`, which HTTP clients may write in any case.
pub(super) fn token_of(header: &HeaderValue) -> &str {
    // A value that is not text must count as an invalid token, not as a missing one.
    let value = header.to_str().unwrap_or("?");
    value.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("Bearer")).map_or(value, |(_, token)| token)
}

impl Caller {
    pub(crate) fn of(headers: &HeaderMap, extensions: &Extensions) -> Self {
        let token = TOKEN_HEADERS.iter().find_map(|name| headers.get(*name));
        let token = token.map(|header| token_of(header).into());
        let certificate = extensions.get::<CertificateName>().filter(|_| !headers.contains_key(PROXY_HEADER));
        Self {
            token,
            certificate: certificate.map(|CertificateName(name)| Arc::clone(name)).filter(|name| !name.is_empty()),
            origin: extensions.get::<Origin>().cloned(),
            is_repeated: extensions.get::<Repeated>().is_some(),
            authenticated: OnceLock::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(headers: &[(&'static str, &'static [u8])], certificate: Option<&str>) -> Caller {
        let value = |value: &&'static [u8]| HeaderValue::from_bytes(value).expect("a value");
        let headers = headers.iter().map(|(name, text)| (http::HeaderName::from_static(name), value(text))).collect();
        let mut extensions = Extensions::new();
        if let Some(name) = certificate {
            extensions.insert(CertificateName(name.into()));
        }
        Caller::of(&headers, &extensions)
    }

    #[test]
    fn a_token_is_read_from_each_supported_header() {
        assert_eq!(caller(&[], None).token, None);
        for headers in [
            &[("token", &b"abc"[..])][..],
            &[("authorization", b"abc")],
            &[("authorization", b"Bearer abc")],
            &[("authorization", b"other"), ("token", b"abc")],
        ] {
            assert_eq!(caller(headers, None).token.as_deref(), Some("abc"), "{headers:?}");
        }
        assert!(caller(&[("token", b"\xff")], None).token.is_some(), "an invalid token is not a missing token");
    }

    #[test]
    fn a_certificate_identifies_its_owner_but_not_clients_behind_a_proxy() {
        assert_eq!(caller(&[], Some("alice")).certificate.as_deref(), Some("alice"));
        assert_eq!(caller(&[], Some("")).certificate, None);
        assert_eq!(caller(&[(PROXY_HEADER, b"application/json")], Some("proxy")).certificate, None);
    }
}
