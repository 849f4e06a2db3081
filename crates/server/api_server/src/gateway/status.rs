//! Converts a gRPC status to etcd's HTTP status and error bodies.
//!
//! Invariant: a write with an unknown outcome never gets a code or an HTTP status that JSON clients retry
//! (docs/decisions/0023-json-gateway.md).

use bytes::Bytes;
use http::StatusCode;
use member::errors::Error;
use node::Uncertainty;
use serde_json::Value;
use tonic::{Code, Status};

/// The HTTP status for a gRPC code, as in etcd 3.5.
pub(super) const fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}

/// The status to report for a call that may have written. A gRPC client's own deadline passes before the server's, but
/// an HTTP client would receive the status of an interrupted call, and take it for an invitation to retry.
pub(super) fn of_write(status: Status) -> Status {
    match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => Error::from(Uncertainty::Timeout).into(),
        _ => status,
    }
}

/// The body of a failed call. etcd up to 3.5 has the message in `error`, and later versions in `message`.
pub(super) fn body(status: &Status) -> Bytes {
    let (code, message) = (i32::from(status.code()), Value::from(status.message()));
    format!(r#"{{"error":{message},"code":{code},"message":{message}}}"#).into()
}

/// The last line of a failed stream.
pub(super) fn line(status: &Status) -> Bytes {
    let (code, message) = (i32::from(status.code()), Value::from(status.message()));
    let http = http_status(status.code());
    let (number, reason) = (http.as_u16(), http.canonical_reason().unwrap_or_default());
    let error = format!(r#"{{"grpc_code":{code},"http_code":{number},"message":{message},"http_status":"{reason}"}}"#);
    format!("{{\"error\":{error}}}\n").into()
}

#[cfg(test)]
mod tests {
    use member::errors;

    use super::*;

    #[test]
    fn errors_have_the_bodies_of_etcd() {
        let status = Status::unavailable("no \"leader\"");
        assert_eq!(body(&status), r#"{"error":"no \"leader\"","code":14,"message":"no \"leader\""}"#);
        let error = r#"{"grpc_code":14,"http_code":503,"message":"no \"leader\"","http_status":"Service Unavailable"}"#;
        assert_eq!(line(&status), format!("{{\"error\":{error}}}\n"));
    }

    #[test]
    fn an_interrupted_write_is_an_unknown_outcome() {
        for status in [errors::deadline_exceeded(), Status::cancelled(""), errors::stopped_while_deciding().into()] {
            let status = of_write(status);
            assert_eq!((status.code(), http_status(status.code()).as_u16()), (Code::Internal, 500));
            assert!(status.message().starts_with("etcdserver: request timed out"), "{status}");
        }
        assert_eq!(of_write(errors::no_leader().into()).code(), Code::Unavailable);
    }
}
