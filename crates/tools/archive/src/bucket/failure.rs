//! Why a request to a bucket failed, whether a retry can help, and what the operator can do.
//!
//! Invariant: decisions depend on the types of errors, the HTTP status and the error code of S3, never on a message.

use std::error::Error as StdError;
use std::time::Duration;
use std::{fmt, io};

use object_store::RetryError;
use object_store::client::{HttpError, HttpErrorKind};

use super::variables::Variables;

/// The codes of temporary failures. They also occur with the statuses 200, 400 and 409.
const TEMPORARY_CODES: [&str; 7] = [
    "ConditionalRequestConflict",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
];
/// The codes with which servers report a full disk or an exceeded quota.
const FULL_CODES: [&str; 4] =
    ["InsufficientCapacity", "QuotaExceeded", "XMinioAdminBucketQuotaExceeded", "XMinioStorageFull"];

/// The purpose of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    List,
    Read,
    Write,
    Delete,
}

/// A failed attempt.
pub(super) enum Failure {
    /// It made no progress for this long.
    Stalled(Duration),
    Library(object_store::Error),
}

/// What a failure is classified by.
enum Cause<'a> {
    /// The status of an error response, and its code, which may be empty.
    Response(u16, &'a str),
    Connection,
    Certificate,
    /// The request could not be built, or the response is not one of S3.
    Protocol,
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        Self::Library(error)
    }
}

impl Failure {
    pub(super) fn is_temporary(&self) -> bool {
        match self.cause() {
            // Waiting would only delay the pruning that frees space.
            Cause::Response(..) if self.is_full() => false,
            Cause::Response(408 | 429 | 500 | 502..=599, _) | Cause::Connection => true,
            Cause::Response(_, code) => TEMPORARY_CODES.contains(&code),
            Cause::Certificate | Cause::Protocol => false,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        matches!(self.cause(), Cause::Response(status, code) if status == 507 || FULL_CODES.contains(&code))
    }

    pub(super) fn is_response(&self) -> bool {
        matches!(self.cause(), Cause::Response(..))
    }

    /// A missing bucket has the same status, but must not be reported as damage.
    pub(super) fn is_missing_object(&self) -> bool {
        matches!(self, Self::Library(object_store::Error::NotFound { .. }))
            && !matches!(self.cause(), Cause::Response(_, "NoSuchBucket"))
    }

    /// The library reports a conflict with an unfinished write in the same way.
    pub(super) fn is_existing_object(&self) -> bool {
        matches!(self, Self::Library(object_store::Error::AlreadyExists { .. }))
            && !self.is_temporary()
            && !self.is_full()
    }

    /// The reason, without any secret, and the remedy if one is known.
    pub(super) fn explain(&self, action: Action, has_responded: bool, variables: &Variables) -> String {
        let reason = match self {
            Self::Stalled(idle) => format!("the request made no progress for {idle:?}"),
            Self::Library(error) => variables.redact(&describe(error)),
        };
        match self.remedy(action, has_responded, variables) {
            Some(remedy) => format!("{}; {remedy}", reason.trim_end_matches('.')),
            None => reason,
        }
    }

    fn remedy(&self, action: Action, has_responded: bool, variables: &Variables) -> Option<&'static str> {
        Some(match self.cause() {
            Cause::Connection if !has_responded && !variables.has_keys() => {
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY unless this machine has a role, and check \
                 AWS_ENDPOINT_URL, AWS_REGION and the network"
            }
            Cause::Connection if !has_responded => "check AWS_ENDPOINT_URL, AWS_REGION and the network",
            Cause::Connection if matches!(self, Self::Stalled(_)) => "if the server needs longer, raise AWS_TIMEOUT",
            Cause::Certificate => {
                "the server's certificate must be valid for the host of AWS_ENDPOINT_URL; for a private CA, set \
                 AWS_CA_BUNDLE to the file with its certificate"
            }
            Cause::Protocol => "check AWS_REGION, and that AWS_ENDPOINT_URL is the address of an S3 API",
            Cause::Response(..) if self.is_full() => "the bucket is full: add capacity, or shorten the retention",
            Cause::Response(..) if self.is_temporary() => return None,
            Cause::Response(_, "NoSuchBucket") => "create the bucket, or check its name and AWS_ENDPOINT_URL",
            Cause::Response(_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => {
                "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            }
            Cause::Response(_, "ExpiredToken" | "InvalidToken" | "InvalidTokenId") => "renew AWS_SESSION_TOKEN",
            Cause::Response(_, "RequestTimeTooSkewed") => "correct the clock of this machine",
            Cause::Response(_, "InvalidObjectState") => "move the object to a storage class that can be read at once",
            Cause::Response(300..400, _) | Cause::Response(_, "AuthorizationHeaderMalformed" | "InvalidRegion") => {
                "set AWS_REGION to the region of the bucket, and check AWS_ENDPOINT_URL"
            }
            Cause::Response(401 | 403, _) => {
                "the credentials need permission to list, read, write and delete below the prefix"
            }
            Cause::Response(400, _) if action == Action::Write => {
                "if the bucket requires checksums, as with Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256"
            }
            Cause::Response(501, _) if action == Action::Write => {
                "the server must support If-None-Match, multipart uploads and any AWS_SERVER_SIDE_ENCRYPTION"
            }
            Cause::Response(..) if action == Action::List => "check that AWS_ENDPOINT_URL is the address of an S3 API",
            Cause::Response(..) | Cause::Connection => return None,
        })
    }

    fn cause(&self) -> Cause<'_> {
        let error = match self {
            Self::Stalled(_) => return Cause::Connection,
            Self::Library(error) => error,
        };
        if let Some(response) = find::<RetryError>(error)
            && let Some(status) = response.status()
        {
            return Cause::Response(status.as_u16(), element(response.body().unwrap_or_default(), "Code"));
        }
        match (find::<rustls::Error>(error), find::<HttpError>(error).map(HttpError::kind)) {
            (Some(rustls::Error::InvalidCertificate(_)), _) => Cause::Certificate,
            (_, None | Some(HttpErrorKind::InvalidRequest)) => Cause::Protocol,
            (_, Some(_)) => Cause::Connection,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::List => "list",
            Self::Read => "read from",
            Self::Write => "write to",
            Self::Delete => "delete from",
        })
    }
}

/// The text of an error with its root cause. Of the XML of an error response, it keeps only the code and the message,
/// because the rest may repeat the request with its token.
pub(super) fn describe(error: &(dyn StdError + 'static)) -> String {
    let request = find::<RetryError>(error);
    if let Some((status, body)) = request.and_then(|request| request.status().zip(request.body())) {
        return format!("the server responded with {status}: {} {}", element(body, "Code"), element(body, "Message"))
            .trim_end_matches([' ', ':'])
            .to_owned();
    }
    let text = request.map_or_else(|| error.to_string(), ToString::to_string);
    match causes(error).last().map(ToString::to_string).filter(|root| !text.contains(root)) {
        Some(root) => format!("{text}: {root}"),
        None => text,
    }
}

/// The first error of a type among the causes.
pub(super) fn find<'a, T: StdError + 'static>(error: &'a (dyn StdError + 'static)) -> Option<&'a T> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    // The `source` of an IO error skips the error that it wraps.
    std::iter::successors(Some(error), |&error| match error.downcast_ref().and_then(io::Error::get_ref) {
        Some(wrapped) => Some(wrapped as &(dyn StdError + 'static)),
        None => error.source(),
    })
}

fn element<'a>(xml: &'a str, name: &str) -> &'a str {
    let rest = xml.split_once(&format!("<{name}>")).and_then(|(_, rest)| rest.split_once('<'));
    rest.map_or("", |(value, _)| value.trim())
}
