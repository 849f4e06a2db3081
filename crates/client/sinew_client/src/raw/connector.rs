//! Connects to the endpoints of a cluster, and classifies the failures of those connections.
//!
//! Invariant: a connector holds no connection. Its clones share only what earlier ones have found out.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Extensions, Request, Status};

use super::errors::{TLS_REQUIRED, is_closed_with, is_connect_error, not_connected, requires_tls, root_cause};
use super::history::{Epoch, History};
use super::requests::random;
use super::security::Security;
use super::server_error::ServerError;
use super::token::token_value;
use super::transport::{self, Address, Dialler, TlsRejection};
use super::{AttemptError, Boxed, Identity, RECEIVE_BYTES_DEFAULT, Token, encoded};

/// How to reach a cluster.
#[derive(Debug, Clone)]
pub struct Config {
    /// The endpoints, as the user gave them; at least one.
    pub endpoints: Vec<String>,
    /// The timeout for connecting.
    pub dial_timeout: Duration,
    /// The timeout for a request.
    pub request_timeout: Duration,
    /// The TLS settings.
    pub security: Security,
    /// The credentials.
    pub identity: Identity,
    /// The initial metadata of each session.
    pub metadata: MetadataMap,
    /// The maximum size of a response with stored data.
    pub receive_bytes_max: usize,
    /// How long a member may be silent. With it, a connection is always probed, is pinged often, reads the history ID,
    /// and is never reestablished without notice. That does not suit the tools, which block their runtime while they
    /// read or print.
    pub failover: Option<Duration>,
}

/// Opens connections with one user's credentials.
#[derive(Debug, Clone)]
pub struct Connector {
    /// The settings.
    pub config: Arc<Config>,
    /// The TLS error of a server that rejected the connection.
    tls_rejection: TlsRejection,
    pub(super) hints: Arc<Hints>,
    /// The token of all [`Connection`](super::Connection)s.
    pub(super) token: Token,
    pub(crate) history: History,
}

/// What earlier connections have found out.
#[derive(Debug, Default)]
pub(super) struct Hints {
    /// The index of the endpoint to try first: the last one that was reachable.
    pub(super) first: AtomicUsize,
    /// etcd and some proxies close a connection that is pinged every second.
    refuses_fast_pings: AtomicBool,
    /// Determines the order in which this client prefers the members.
    pub(super) seed: u64,
}

impl Connector {
    /// Does not connect yet.
    pub fn new(config: Config) -> Self {
        let token = Token::new(config.identity.clone());
        Self {
            config: Arc::new(config),
            tls_rejection: TlsRejection::default(),
            hints: Arc::new(Hints { seed: random(), ..Hints::default() }),
            token,
            history: History::default(),
        }
    }

    /// A connector for a forked child, which knows the same history but shares nothing with this one.
    pub(crate) fn for_child(&self) -> Self {
        Self { history: self.history.copied(), ..Self::new(Config::clone(&self.config)) }
    }

    /// Returns a copy that uses only `endpoint`.
    pub fn only(&self, endpoint: &str) -> Self {
        let config = Config { endpoints: vec![endpoint.to_owned()], ..Config::clone(&self.config) };
        Self { config: Arc::new(config), token: self.token.with_own_renewals(), ..self.separate() }
    }

    /// The epoch of the history that its connections have seen last.
    pub fn epoch(&self) -> Epoch {
        self.history.epoch()
    }

    /// A copy for concurrent use, which does not report the TLS errors of this one.
    pub(super) fn separate(&self) -> Self {
        Self { tls_rejection: TlsRejection::default(), ..self.clone() }
    }

    /// The index of the endpoint that was reached last.
    pub(crate) fn first(&self) -> usize {
        self.hints.first.load(Ordering::Relaxed) % self.config.endpoints.len().max(1)
    }

    /// Makes the next connection start with another endpoint, because the current one stopped responding.
    pub fn skip_endpoint(&self) {
        if let Some(endpoint) = self.config.endpoints.get(self.first()) {
            self.skip_address(endpoint);
        }
        self.hints.first.fetch_add(1, Ordering::Relaxed);
    }

    /// Makes the next connection to `endpoint` start with another of its addresses, because the server has failed.
    pub fn skip_address(&self, endpoint: &str) {
        if let Some(address) = self.address(endpoint) {
            address.rotate();
        }
    }

    /// Describes a timeout while connecting to `endpoint`, if the lookup of its name is slow or has failed.
    pub fn describe_lookup_timeout(&self, endpoint: &str, limit: Duration) -> Option<String> {
        let address = self.address(endpoint)?;
        tls::dial::lookup_problem(address.authority()).map(|_| address.describe_timeout(limit))
    }

    /// `None` for an invalid endpoint, which every attempt to connect reports.
    pub(super) fn address(&self, endpoint: &str) -> Option<Address> {
        Some(self.config.security.target(endpoint).ok()?.address)
    }

    /// Pings later connections less often if the server has closed one for its pings.
    fn adapt_pings(&self, status: &Status) {
        if is_closed_with(status, h2::Reason::ENHANCE_YOUR_CALM) {
            self.hints.refuses_fast_pings.store(true, Ordering::Relaxed);
        }
    }

    /// Distinguishes a rejected connection from a rejected request.
    pub fn classify(&self, status: Status) -> AttemptError {
        self.adapt_pings(&status);
        match self.tls_rejection.take() {
            Some(reason) => AttemptError::Tls(reason),
            None if requires_tls(&status) => AttemptError::Tls(TLS_REQUIRED.to_owned()),
            // A channel reconnects by itself after it has lost its connection.
            None if is_connect_error(&status) => not_connected(&status),
            None => AttemptError::Refused(status),
        }
    }

    /// Describes the failure of a request on a channel from [`Connector::connected`], including a rejected certificate.
    pub fn explain(&self, status: Status) -> String {
        self.explained(status).to_string()
    }

    pub(super) fn explained(&self, status: Status) -> AttemptError {
        match self.classify(status) {
            AttemptError::Unreachable(reason) => AttemptError::Unreachable(format!("cannot connect: {reason}")),
            AttemptError::Tls(reason) => AttemptError::Tls(format!("cannot connect: {reason}")),
            refused @ AttemptError::Refused(_) => refused,
        }
    }

    /// Whether the server rejected only the token, and the next connection can obtain a new one.
    pub fn can_reauthenticate(&self, status: &Status) -> bool {
        matches!(self.config.identity, Identity::Password { .. })
            && ServerError::of(status) == Some(ServerError::StaleToken)
    }

    /// Builds a request with `token` and the configured metadata.
    pub fn with_metadata<M>(&self, token: Option<String>, message: M) -> Result<Request<M>, Status> {
        let mut request = Request::from_parts(self.config.metadata.clone(), Extensions::new(), message);
        if let Some(token) = token {
            request.metadata_mut().insert("token", token_value(token)?);
        }
        Ok(request)
    }

    /// Connects to one endpoint.
    pub fn connect<'a>(&'a self, endpoint: &'a str) -> Boxed<'a, Result<Channel, String>> {
        Box::pin(async move {
            let (channel, _) = self.try_connect(endpoint, None).await.map_err(|error| error.to_string())?;
            Ok(channel)
        })
    }

    /// The addresses of the only endpoint count as several endpoints: a server that accepts and then fails is skipped.
    pub(super) async fn try_connect(
        &self,
        endpoint: &str,
        pinned: Option<SocketAddr>,
    ) -> Result<(Channel, Dialler), AttemptError> {
        let (target, dialler) = self.target(endpoint).map_err(AttemptError::Unreachable)?;
        let dialler = dialler.with_history_check().pinned_to(pinned);
        let mut attempts = 0;
        loop {
            let error = match self.connect_once(&target, &dialler).await {
                Ok(channel) => return Ok((channel, dialler)),
                Err(error) => error,
            };
            attempts += 1;
            let was_accepted = dialler.demote_accepted();
            if !was_accepted
                || pinned.is_some()
                || self.config.endpoints.len() > 1
                || attempts >= dialler.address_count()
            {
                return Err(error);
            }
        }
    }

    async fn connect_once(&self, target: &Endpoint, dialler: &Dialler) -> Result<Channel, AttemptError> {
        let channel = target.connect_with_connector(dialler.clone()).await.map_err(|error| not_connected(&error))?;
        if self.config.endpoints.len() > 1 || dialler.has_name() || self.config.failover.is_some() {
            let headers = self.probe(&channel).await?;
            dialler.check_history(&headers).map_err(|error| AttemptError::Unreachable(error.to_string()))?;
        }
        dialler.begin_use();
        if self.config.failover.is_some() {
            dialler.disable();
        }
        Ok(channel)
    }

    /// Waits for any response to a health check, including `Unimplemented`, and returns its headers. The kernel accepts
    /// connections even for a process that is suspended or stopping.
    async fn probe(&self, channel: &Channel) -> Result<HeaderMap, AttemptError> {
        let check = Request::new(Bytes::new());
        let response = encoded::send(channel.clone(), "/grpc.health.v1.Health/Check", check, RECEIVE_BYTES_DEFAULT);
        match timeout(self.config.dial_timeout, response).await {
            Err(_) => Err(AttemptError::Unreachable("no response".to_owned())),
            // A status from the server has no source.
            Ok(Err(status)) if std::error::Error::source(&status).is_some() => Err(match self.classify(status) {
                AttemptError::Refused(status) => not_connected(&status),
                error @ (AttemptError::Unreachable(_) | AttemptError::Tls(_)) => error,
            }),
            Ok(Err(_)) => Ok(HeaderMap::new()),
            Ok(Ok(response)) => Ok(response.into_parts().0.into_headers()),
        }
    }

    /// Returns the tonic endpoint and the connector for `endpoint`.
    pub fn target(&self, endpoint: &str) -> Result<(Endpoint, Dialler), String> {
        let target = self.config.security.target(endpoint)?;
        let endpoint = Endpoint::from_shared(target.url()).map_err(|error| root_cause(&error))?;
        let mut endpoint = transport::tuned(endpoint);
        if let Some(failover) = self.config.failover
            && !self.hints.refuses_fast_pings.load(Ordering::Relaxed)
        {
            endpoint = transport::with_fast_pings(endpoint, failover);
        }
        Ok((endpoint, Dialler::new(target.address, target.tls, self.tls_rejection.clone(), self.config.dial_timeout)))
    }

    /// Authenticates and returns a token, or `None` if the client is anonymous or authentication is disabled.
    pub async fn token(&self, channel: Channel) -> Result<Option<String>, Status> {
        self.config.identity.token(channel).await
    }
}
