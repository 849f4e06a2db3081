//! One connection to one endpoint, with its token, for programs that send many requests or keep a stream open.
//!
//! Invariant: a session sends each request once. Its owner decides whether to retry, and when to replace the session,
//! because that depends on what the requests do.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU8, Ordering};

use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use api::methods::UnaryRequest;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::transport::Dialler;
use super::{AttemptError, Boxed, Connector, Token, unary};

/// A connection to one endpoint.
#[derive(Debug)]
pub struct Session {
    /// The connector that opened it, which describes its errors.
    pub connector: Connector,
    /// The endpoint, as the user gave it.
    pub endpoint: String,
    /// The metadata of every request, apart from the token.
    pub metadata: MetadataMap,
    pub(super) channel: Channel,
    pub(super) token: Token,
    /// A bit for each feature that the server is known to have.
    pub(super) features: AtomicU8,
    /// The same for those that it lacks.
    pub(super) missing_features: AtomicU8,
    /// When the first call began that has timed out since the last response.
    silent_since: Mutex<Option<Instant>>,
    /// Set once the history ID has been read.
    pub(super) history_read: OnceCell<()>,
    pub(super) dialler: Dialler,
}

/// An open watch stream. It ends when its member has no leader, instead of falling silent.
pub struct WatchStream {
    /// The responses to all watches on the stream.
    pub responses: Streaming<WatchResponse>,
    requests: mpsc::Sender<WatchRequest>,
}

impl Connector {
    /// Connects to one endpoint, without authenticating.
    pub fn open<'a>(&'a self, endpoint: &'a str) -> Boxed<'a, Result<Session, AttemptError>> {
        self.open_at(endpoint, None)
    }

    /// Like [`Connector::open`], at one address of the endpoint if that is given.
    pub(super) fn open_at<'a>(
        &'a self,
        endpoint: &'a str,
        pinned: Option<SocketAddr>,
    ) -> Boxed<'a, Result<Session, AttemptError>> {
        Box::pin(async move {
            let (channel, dialler) = self.try_connect(endpoint, pinned).await?;
            let (connector, endpoint, metadata) = (self.clone(), endpoint.to_owned(), self.config.metadata.clone());
            let token = Token::new(self.config.identity.clone());
            Ok(Session {
                connector,
                endpoint,
                metadata,
                channel,
                token,
                features: AtomicU8::new(0),
                missing_features: AtomicU8::new(0),
                silent_since: Mutex::default(),
                history_read: OnceCell::new(),
                dialler,
            })
        })
    }

    /// Connects to the first reachable endpoint, and obtains a new token.
    pub async fn session(&self) -> Result<Session, AttemptError> {
        let mut unreachable = Vec::new();
        let (endpoints, first) = (&self.config.endpoints, self.first());
        for at in (first..endpoints.len()).chain(0..first) {
            let endpoint = &endpoints[at];
            match self.open(endpoint).await {
                Ok(session) => {
                    self.hints.first.store(at, Ordering::Relaxed);
                    session.authenticate().await.map_err(|status| self.explained(status))?;
                    return Ok(session);
                }
                Err(reason) => unreachable.push(format!("{endpoint}: {reason}")),
            }
        }
        Err(AttemptError::Unreachable(format!("cannot connect ({})", unreachable.join("; "))))
    }

    /// Opens a new session and builds a request without a timeout, for blocking calls and streams.
    pub async fn connected<M>(&self, message: M) -> Result<(Channel, Request<M>), AttemptError> {
        Ok(self.session().await?.prepare(message))
    }

    /// Opens a watch stream on a new session with one endpoint. See [`Session::watch`].
    pub async fn watch(
        &self,
        endpoint: &str,
        watches: Vec<WatchCreateRequest>,
        requests_max: usize,
    ) -> Result<WatchStream, AttemptError> {
        let session = self.open(endpoint).await?;
        session.authenticate().await.map_err(|status| self.classify(status))?;
        session
            .watch(watches, requests_max, self.config.receive_bytes_max)
            .await
            .map_err(|status| self.classify(status))
    }
}

impl Session {
    /// Makes every request claim the exemption from an operator's limits. A server that does not grant it ignores it.
    #[must_use]
    pub fn claiming_exemption(mut self) -> Self {
        self.metadata.insert(api::EXEMPT_METADATA, MetadataValue::from_static("true"));
        self
    }

    /// Obtains a token, or replaces one that has expired.
    pub fn authenticate(&self) -> Boxed<'_, Result<(), Status>> {
        self.token.authenticate(&self.channel)
    }

    /// Makes later connections avoid the address of this one, even if others have connected elsewhere since.
    pub fn skip_address(&self) {
        self.dialler.demote_accepted();
    }

    /// Records that a call which began at `started` has timed out, and returns whether the member counts as failed. One
    /// caller's short timeout says nothing about it, but a series without any response does.
    pub(super) fn on_timeout(&self, started: Instant) -> bool {
        let silence = self.silent_since.lock().get_or_insert(started).elapsed();
        self.connector.config.failover.is_none_or(|failover| silence >= failover)
    }

    pub(super) fn on_response(&self) {
        *self.silent_since.lock() = None;
    }

    /// Whether requests have a token. They have none while authentication is disabled.
    pub fn has_token(&self) -> bool {
        self.token.value.lock().is_some()
    }

    /// The connection, and a request with the metadata and the token, but without a timeout.
    pub fn prepare<M>(&self, message: M) -> (Channel, Request<M>) {
        self.prepare_with(self.metadata.clone(), message)
    }

    /// Like [`Session::prepare`], with other metadata.
    pub(crate) fn prepare_with<M>(&self, metadata: MetadataMap, message: M) -> (Channel, Request<M>) {
        (self.channel.clone(), self.token.request(metadata, message))
    }

    /// Sends a request with the request timeout, and accepts a response of up to `receive_bytes_max` bytes.
    pub async fn call<M: UnaryRequest>(&self, message: M, receive_bytes_max: usize) -> Result<M::Response, Status> {
        let (channel, mut request) = self.prepare(message);
        request.set_timeout(self.connector.config.request_timeout);
        unary(channel, request, receive_bytes_max).await.map(Response::into_inner)
    }

    /// Opens a stream with these watches. Its queue holds `requests_max` unsent requests, or one for each watch.
    pub fn watch(
        &self,
        watches: Vec<WatchCreateRequest>,
        requests_max: usize,
        receive_bytes_max: usize,
    ) -> Boxed<'static, Result<WatchStream, Status>> {
        let (requests, outgoing) = mpsc::channel(requests_max.max(watches.len()));
        for create in watches {
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            requests.try_send(request).expect("the channel has capacity for all watches");
        }
        let (channel, mut request) = self.prepare(ReceiverStream::new(outgoing));
        require_leader(request.metadata_mut());
        Box::pin(async move {
            let mut client = WatchClient::new(channel).max_decoding_message_size(receive_bytes_max);
            Ok(WatchStream { responses: client.watch(request).await?.into_inner(), requests })
        })
    }
}

/// Makes a member without a leader refuse the call, or end the stream, so that the client can use another one.
pub fn require_leader(metadata: &mut MetadataMap) {
    metadata.insert("hasleader", MetadataValue::from_static("true"));
}

impl WatchStream {
    /// Queues a request. Returns `false` if the queue is full, or the stream has ended.
    #[must_use]
    pub fn send(&self, request: RequestUnion) -> bool {
        self.requests.try_send(WatchRequest { request_union: Some(request) }).is_ok()
    }

    /// Requests a progress notification, which closes the gap between the last event and the current revision.
    pub fn request_progress(&self) {
        // If the queue is full, a request is pending. If it is closed, `responses` reports the end of the stream.
        let _ = self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }
}
