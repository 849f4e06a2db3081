//! The connection to the cluster, and the three calls of the etcd API that transactions use.

use std::fmt;
use std::future::Future;
use std::time::Duration;

use api::etcdserverpb::{LeaseGrantRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use api::methods::UnaryRequest;
use sinew_client::raw::records::{self, Purpose};
use sinew_client::raw::transport::{Address, Dialler, TlsRejection};
use sinew_client::raw::{AttemptError, CallError, Identity, Token, root_cause, unary};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::{Client, Error, ErrorCode};

/// A connection to a store with the etcd API.
pub trait Store: Send + Sync {
    /// Reads a range of keys.
    fn range(&self, request: RangeRequest) -> impl Future<Output = Result<RangeResponse, Status>>;

    /// Executes a transaction, at most once. After an error it is unknown whether it was applied, unless the status
    /// code rules that out.
    fn txn(&self, request: TxnRequest) -> impl Future<Output = Result<TxnResponse, Status>>;

    /// Grants a lease and returns its id.
    fn grant(&self, ttl_s: i64) -> impl Future<Output = Result<i64, Status>>;
}

/// How to connect.
#[derive(Debug, Clone)]
pub struct Options {
    /// The user, where authentication is enabled.
    pub credentials: Option<Credentials>,
    /// The timeout for connecting and authenticating together: 5 s by default.
    pub connect_timeout: Duration,
    /// The timeout of each request: 30 s by default.
    pub request_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self { credentials: None, connect_timeout: Duration::from_secs(5), request_timeout: Duration::from_secs(30) }
    }
}

/// A user of the cluster.
#[derive(Clone)]
pub struct Credentials {
    /// The name.
    pub user: String,
    /// The password; `Debug` leaves it out.
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

/// A gRPC channel.
#[derive(Debug)]
pub struct Wire {
    channel: Channel,
    token: Option<Token>,
}

impl Wire {
    /// Uses this channel, with its TLS configuration.
    #[must_use]
    pub const fn new(channel: Channel) -> Self {
        Self { channel, token: None }
    }

    /// Uses this channel and authenticates as a user, again whenever the token becomes invalid.
    ///
    /// # Errors
    /// The password is wrong, or the server is unreachable.
    pub async fn signed_in(channel: Channel, credentials: Credentials) -> Result<Self, Error> {
        let token = Token::new(Identity::Password { name: credentials.user, password: credentials.password });
        token.authenticate(&channel).await.map_err(Error::Refused)?;
        Ok(Self { channel, token: Some(token) })
    }

    pub(crate) async fn connect(address: &str, options: Options) -> Result<Self, Error> {
        let Options { credentials, connect_timeout, request_timeout } = options;
        let failed = |reason: String| Error::Address(format!("cannot connect to {address}: {reason}"));
        let endpoint = Channel::from_shared(address.to_owned()).map_err(|error| failed(error.to_string()))?;
        let endpoint = endpoint.timeout(request_timeout);
        let uri = endpoint.uri();
        let (scheme, host) =
            uri.scheme_str().zip(uri.host()).ok_or_else(|| failed("expected http://host:port".to_owned()))?;
        let port = uri.port_u16().unwrap_or(if scheme == "https" { 443 } else { 80 });
        let target = Address::Tcp(format!("{host}:{port}"));
        let dialler = Dialler::new(target.clone(), None, TlsRejection::default(), connect_timeout);
        let connecting = async {
            let channel = endpoint.connect_with_connector(dialler).await.map_err(|error| failed(root_cause(&error)))?;
            match credentials {
                Some(credentials) => Self::signed_in(channel, credentials).await,
                None => Ok(Self::new(channel)),
            }
        };
        let connected = tokio::time::timeout(connect_timeout, connecting).await;
        let connected = connected.unwrap_or_else(|_| Err(failed(target.describe_timeout(connect_timeout))));
        connected.inspect_err(|_| target.rotate())
    }

    async fn call<M: UnaryRequest + Clone>(&self, message: M) -> Result<M::Response, Status> {
        let send = |request| unary(self.channel.clone(), request, usize::MAX);
        let response = match &self.token {
            Some(token) => {
                token.with_renewal(&self.channel, || send(token.request(MetadataMap::new(), message.clone()))).await
            }
            None => send(Request::new(message)).await,
        };
        response.map(Response::into_inner)
    }
}

impl Store for Wire {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.call(request).await
    }

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.call(request).await
    }

    async fn grant(&self, ttl_s: i64) -> Result<i64, Status> {
        self.call(LeaseGrantRequest { ttl: ttl_s, id: 0 }).await.map(|granted| granted.id)
    }
}

/// Runs the transactions of `sinew_client` on a [`Store`].
#[derive(Debug)]
pub(crate) struct Calls<S>(pub(crate) Client<S>);

impl<S: Store> records::Store for Calls<S> {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, CallError> {
        self.0.store.range(request).await.map_err(call_error)
    }

    async fn txn(&self, _: Purpose, request: TxnRequest) -> Result<TxnResponse, CallError> {
        self.0.store.txn(request).await.map_err(call_error)
    }

    async fn grant(&self, ttl_s: i64) -> Result<i64, CallError> {
        self.0.store.grant(ttl_s).await.map_err(call_error)
    }
}

pub(crate) fn refused(cause: AttemptError) -> Error {
    match cause {
        AttemptError::Refused(status) => Error::Refused(status),
        AttemptError::Unreachable(reason) | AttemptError::Tls(reason) => Error::Address(reason),
    }
}

fn call_error(status: Status) -> CallError {
    CallError { may_be_applied: !is_refusal(&status), cause: AttemptError::Refused(status) }
}

/// Whether the request was certainly not applied. Implementations of [`Store`] rely on exactly these codes.
fn is_refusal(status: &Status) -> bool {
    if ErrorCode::of(status) == Some(ErrorCode::ResponseDropped) {
        return false;
    }
    matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::ResourceExhausted
            | Code::FailedPrecondition
            | Code::OutOfRange
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_whose_response_was_dropped_is_not_a_refusal() {
        let mut status = Status::out_of_range("any text");
        assert!(is_refusal(&status));
        ErrorCode::ResponseDropped.attach(&mut status);
        assert!(!is_refusal(&status));
    }
}
