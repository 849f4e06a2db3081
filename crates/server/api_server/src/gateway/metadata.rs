//! Converts HTTP headers to the metadata of a gRPC call, and the metadata of its response to HTTP headers.
//!
//! A header is metadata under its own name, as in gRPC, or with the prefix `Grpc-Metadata-`, as in etcd's gateway.

use api::ErrorCode;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request};
use member::access::caller::Origin;
use tonic::Status;
use tonic::body::Body;

use super::routes::Route;

const PREFIX: &str = "grpc-metadata-";
/// Sinew's own response metadata is also sent without [`PREFIX`].
const OWN_PREFIX: &str = "sinew-";
/// The gateway neither compresses nor decompresses messages.
static ENCODINGS: [HeaderName; 2] =
    [HeaderName::from_static("grpc-encoding"), HeaderName::from_static("grpc-accept-encoding")];

/// The gRPC request for the HTTP request with this `head`. It keeps the client's address and certificate.
pub(super) fn request(mut head: Parts, route: &Route, body: Body) -> Request<Body> {
    let without_prefix = |(name, value): (&HeaderName, &HeaderValue)| {
        Some((HeaderName::try_from(name.as_str().strip_prefix(PREFIX)?).ok()?, value.clone()))
    };
    for (name, value) in head.headers.iter().filter_map(without_prefix).collect::<Vec<_>>() {
        // The map holds tens of thousands of names, far more than the HTTP parsers admit.
        head.headers.append(name, value);
    }
    for name in &ENCODINGS {
        head.headers.remove(name);
    }
    head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if let Some(origin) = head.extensions.get_mut::<Origin>() {
        origin.call = route.uri.path().into();
    }
    head.method = Method::POST;
    head.uri = route.uri.clone();
    Request::from_parts(head, body)
}

/// The HTTP headers for the code of an error and for the limit that caused it, if it has them.
pub(super) fn error(status: &Status) -> HeaderMap {
    let header =
        |code: ErrorCode| (HeaderName::from_static(ErrorCode::METADATA), HeaderValue::from_static(code.name()));
    let limit = status.metadata().as_ref().get(ErrorCode::LIMIT_METADATA);
    let limit = limit.map(|name| (HeaderName::from_static(ErrorCode::LIMIT_METADATA), name.clone()));
    response(&ErrorCode::of(status).map(header).into_iter().chain(limit).collect())
}

/// The HTTP headers for the metadata of a response.
pub(super) fn response(metadata: &HeaderMap) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in metadata {
        if name == CONTENT_TYPE || name.as_str().starts_with("grpc-") {
            continue;
        }
        let prefixed = HeaderName::try_from(format!("{PREFIX}{name}"));
        headers.append(prefixed.expect("the services use short names"), value.clone());
        if name.as_str().starts_with(OWN_PREFIX) {
            headers.append(name, value.clone());
        }
    }
    headers
}
