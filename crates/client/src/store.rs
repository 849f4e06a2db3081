//! The connection to the cluster, and the three calls of the etcd API that transactions use.

use std::fmt;
use std::future::Future;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{AuthenticateRequest, LeaseGrantRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::Error;

/// The errors for a request that needs a new token. Such a request was not applied.
const NEEDS_TOKEN: [&str; 3] =
    ["etcdserver: invalid auth token", "etcdserver: revision of auth store is old", "etcdserver: user name is empty"];
/// The error that means that no token is needed.
const AUTH_IS_OFF: &str = "etcdserver: authentication is not enabled";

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
    credentials: Option<Credentials>,
    token: Mutex<Option<AsciiMetadataValue>>,
}

impl Wire {
    /// Uses this channel, with its TLS configuration.
    #[must_use]
    pub const fn new(channel: Channel) -> Self {
        Self { channel, credentials: None, token: Mutex::new(None) }
    }

    /// Uses this channel and authenticates as a user, again whenever the token becomes invalid.
    ///
    /// # Errors
    /// The password is wrong, or the server is unreachable.
    pub async fn signed_in(channel: Channel, credentials: Credentials) -> Result<Self, Error> {
        let wire = Self { credentials: Some(credentials.clone()), ..Self::new(channel) };
        wire.sign_in(&credentials).await.map_err(Error::Refused)?;
        Ok(wire)
    }

    pub(crate) async fn connect(address: &str, options: Options) -> Result<Self, Error> {
        let Options { credentials, connect_timeout, request_timeout } = options;
        let failed = |reason: String| Error::Address(format!("cannot connect to {address}: {reason}"));
        let endpoint = Channel::from_shared(address.to_owned()).map_err(|error| failed(error.to_string()))?;
        let endpoint = endpoint.connect_timeout(connect_timeout).timeout(request_timeout);
        let connecting = async {
            let channel = endpoint.connect().await.map_err(|error| failed(error.to_string()))?;
            match credentials {
                Some(credentials) => Self::signed_in(channel, credentials).await,
                None => Ok(Self::new(channel)),
            }
        };
        let connected = tokio::time::timeout(connect_timeout, connecting).await;
        connected.map_err(|_| failed(format!("no response within {connect_timeout:?}")))?
    }

    async fn sign_in(&self, credentials: &Credentials) -> Result<(), Status> {
        let request = AuthenticateRequest { name: credentials.user.clone(), password: credentials.password.clone() };
        let token = match AuthClient::new(self.channel.clone()).authenticate(request).await {
            Ok(response) => {
                let token = response.into_inner().token.parse::<AsciiMetadataValue>();
                let mut token = token.map_err(|_| Status::unauthenticated("the server's token is not text"))?;
                token.set_sensitive(true);
                Some(token)
            }
            Err(status) if status.message() == AUTH_IS_OFF => None,
            Err(status) => return Err(status),
        };
        *self.token.lock().unwrap_or_else(PoisonError::into_inner) = token;
        Ok(())
    }

    fn with_token<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        let token = self.token.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(token) = token {
            request.metadata_mut().insert("token", token);
        }
        request
    }

    /// Sends a message; a second time only if it was refused for its token.
    async fn call<M: Clone, R, F>(&self, message: M, send: impl Fn(Request<M>) -> F) -> Result<R, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        if let Some(credentials) = &self.credentials {
            match send(self.with_token(message.clone())).await {
                Err(status) if NEEDS_TOKEN.contains(&status.message()) => self.sign_in(credentials).await?,
                response => return response.map(Response::into_inner),
            }
        }
        send(self.with_token(message)).await.map(Response::into_inner)
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }
}

impl Store for Wire {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.call(request, |request| async move { self.kv().range(request).await }).await
    }

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.call(request, |request| async move { self.kv().txn(request).await }).await
    }

    async fn grant(&self, ttl_s: i64) -> Result<i64, Status> {
        let send = |request| async move { LeaseClient::new(self.channel.clone()).lease_grant(request).await };
        self.call(LeaseGrantRequest { ttl: ttl_s, id: 0 }, send).await.map(|granted| granted.id)
    }
}
