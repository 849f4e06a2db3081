//! The metadata that edges read and add.

use http::{Extensions, HeaderMap, HeaderName};
use member::access::caller::{CertificateName, PROXY_HEADER, TOKEN_HEADERS};
use member::shared::leadership::needs_leader;

use crate::standing::Caller;

/// In a response from a copy: see [`Standing::staleness_ms`](super::standing::Standing::staleness_ms).
pub(crate) static STALENESS: HeaderName = HeaderName::from_static("sinew-staleness-ms");
/// In a response from a copy to a following edge: the history ID of that copy, if it has one.
pub(crate) static HISTORY: HeaderName = HeaderName::from_static(api::HISTORY_METADATA);
/// In a request: the id of each edge that it has passed.
pub(crate) static VIA: HeaderName = HeaderName::from_static("sinew-via");
/// Marks the requests with which an edge follows its upstream.
pub(crate) static FOLLOWER: HeaderName = HeaderName::from_static("sinew-follower");
/// Makes members and edges ignore the certificate of the connection.
pub(crate) static PROXIED: HeaderName = HeaderName::from_static(PROXY_HEADER);

/// The sender of a request.
pub(crate) fn caller(headers: &HeaderMap, extensions: &Extensions) -> Caller {
    Caller {
        has_certificate: extensions.get::<CertificateName>().is_some(),
        has_token: TOKEN_HEADERS.iter().any(|name| headers.contains_key(*name)),
        is_proxied: headers.contains_key(&PROXIED),
        needs_leader: needs_leader(headers),
        is_follower: headers.contains_key(&FOLLOWER),
    }
}
