//! Why an attempt or a call has failed, and the text for the user.
//!
//! Invariant: a write counts as not applied only if that is certain.

use std::fmt;

use api::ErrorCode;
use tonic::Status;

use super::server_error::{DEADLINE_EXCEEDED, ServerError, has_etcd_prefix, is_timeout, is_transient};
use super::transport;

/// Why one attempt failed.
#[derive(Debug)]
pub enum AttemptError {
    /// No connection could be established; nothing was sent.
    Unreachable(String),
    /// The server accepted the connection, but the two sides did not agree on TLS; no request was processed.
    Tls(String),
    /// The request failed with this status.
    Refused(Status),
}

impl AttemptError {
    /// Whether the server rejected the request with this code.
    pub fn has_code(&self, code: ErrorCode) -> bool {
        matches!(self, Self::Refused(status) if ErrorCode::of(status) == Some(code))
    }

    /// The status, if the request was sent.
    pub const fn status(&self) -> Option<&Status> {
        match self {
            Self::Refused(status) => Some(status),
            Self::Unreachable(_) | Self::Tls(_) => None,
        }
    }

    /// The server's error, if it is a known one.
    pub fn server_error(&self) -> Option<ServerError> {
        self.status().and_then(ServerError::of)
    }

    /// Whether the same request may succeed later, or at another member.
    pub fn is_transient(&self) -> bool {
        self.status().is_none_or(is_transient)
    }

    /// Whether the connection was closed because a ping was not acknowledged in time.
    pub(crate) fn is_ping_timeout(&self) -> bool {
        let first = self.status().and_then(std::error::Error::source);
        let causes = std::iter::successors(first, |cause| cause.source());
        causes.filter_map(|cause| cause.downcast_ref::<hyper::Error>()).any(hyper::Error::is_timeout)
    }

    /// Whether the error shows that the server is running.
    pub fn is_rejection(&self) -> bool {
        match self {
            Self::Unreachable(_) => false,
            Self::Tls(_) => true,
            Self::Refused(status) => has_etcd_prefix(status.message()),
        }
    }
}

impl fmt::Display for AttemptError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(reason) | Self::Tls(reason) => out.write_str(reason),
            Self::Refused(status) => out.write_str(&describe(status)),
        }
    }
}

/// Why a call has failed, after all its attempts.
#[derive(Debug)]
pub struct CallError {
    /// The last error.
    pub cause: AttemptError,
    /// Whether an attempt may have been applied, or may still be.
    pub may_be_applied: bool,
}

/// Describes a failure to connect.
pub(super) fn not_connected(error: &(dyn std::error::Error + 'static)) -> AttemptError {
    let reason = root_cause(error);
    if transport::is_handshake_error(error) { AttemptError::Tls(reason) } else { AttemptError::Unreachable(reason) }
}

/// Whether the request was not sent, because no connection could be established for it.
pub(super) fn is_connect_error(status: &Status) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.any(|cause| cause.is::<tonic::ConnectError>())
}

/// The error for a plaintext connection to a TLS port.
pub(super) const TLS_REQUIRED: &str =
    "the server requires TLS; use https:// in the endpoint, and pass --cacert, --cert and --key";

/// Whether the server closed a plaintext connection because it requires TLS.
pub(super) fn requires_tls(status: &Status) -> bool {
    is_closed_with(status, h2::Reason::INADEQUATE_SECURITY)
}

pub(super) fn is_closed_with(status: &Status, expected: h2::Reason) -> bool {
    let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    let mut reasons = causes.filter_map(|cause| cause.downcast_ref::<h2::Error>()?.reason());
    reasons.any(|reason| reason == expected)
}

/// Formats a status for the user: an etcd error as its text alone, any other with its code.
pub fn describe(status: &Status) -> String {
    if requires_tls(status) {
        return format!("cannot connect: {TLS_REQUIRED}");
    }
    let message = status.message();
    if is_timeout(status) {
        DEADLINE_EXCEEDED.to_owned()
    } else if let Some(limit) = status.metadata().get(ErrorCode::LIMIT_METADATA) {
        format!("{message} (limit {}; see `sinew limit list`)", limit.as_bytes().escape_ascii())
    } else if has_etcd_prefix(message) {
        message.to_owned()
    } else {
        // tonic reports only that the connection failed; the cause is in the source chain.
        let cause = std::error::Error::source(status).map(root_cause);
        format!("rpc error: code = {:?} desc = {}", status.code(), cause.as_deref().unwrap_or(message))
    }
}

/// The innermost error, which is the useful one ("Connection refused").
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_other_than_etcd_errors_show_their_code() {
        let text = "etcdserver: requested lease not found";
        assert_eq!(describe(&Status::not_found(text)), text);
        assert_eq!(describe(&Status::internal("etcdserver: request timed out")), "context deadline exceeded");
        assert_eq!(describe(&Status::unknown("hm")), "rpc error: code = Unknown desc = hm");
        assert_eq!(describe(&Status::deadline_exceeded("x")), "context deadline exceeded");
    }
}
