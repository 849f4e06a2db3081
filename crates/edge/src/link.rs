//! The connection with which an edge follows one upstream. No client's request is sent on it.
//!
//! Invariant: a link is anonymous unless the cluster has authentication enabled. So when it is enabled later, the
//! upstream ends the watch before any later change, and refuses every confirmation.

use std::cell::RefCell;
use std::time::Duration;

use api::etcdserverpb as pb;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api_server::client_port::call_options::NEEDS_LEADER;
use base::{Instant, Revision};
use connect::Client;
use connect::client::{UnaryRequest, unary};
use connect::server_error::ServerError;
use http::HeaderValue;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::metadata::{FOLLOWER, PROXIED, VIA};
use crate::state::EdgeState;

/// An upstream that owes data, and sends none for this long, is replaced.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest message from an upstream: a chunk of keys or a fragment of events, with room for the largest pair.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The result of a linearizable read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Confirmation {
    /// When the read was sent.
    pub(crate) sent: Instant,
    pub(crate) revision: Revision,
    pub(crate) cluster: u64,
    pub(crate) raft_term: u64,
}

/// A connection to one upstream.
pub(crate) struct Link<'a> {
    edge: &'a EdgeState,
    client: Client,
    channel: Channel,
    is_anonymous: bool,
    token: RefCell<Option<String>>,
}

/// The open watch of the prefix.
pub(crate) struct Feed {
    requests: mpsc::Sender<pb::WatchRequest>,
    pub(crate) responses: Streaming<pb::WatchResponse>,
}

impl<'a> Link<'a> {
    /// Connects anonymously. `client` has the settings, and keeps the reason of a failed handshake.
    pub(crate) async fn connect(edge: &'a EdgeState, client: &Client, endpoint: &str) -> Result<Self, Status> {
        let connecting = async { client.connect(endpoint).await.map_err(Status::unavailable) };
        let channel = within(edge.config.following.dial_timeout, connecting).await?;
        Ok(Self { edge, client: client.clone(), channel, is_anonymous: true, token: RefCell::default() })
    }

    /// Whether the cluster has authentication enabled, by a linearizable read.
    pub(crate) async fn has_auth(&self) -> Result<bool, Status> {
        Ok(self.call(pb::AuthStatusRequest {}).await?.enabled)
    }

    /// Uses the edge's password or certificate from now on.
    pub(crate) async fn identify(&mut self) -> Result<(), Status> {
        self.is_anonymous = false;
        self.renew_token().await
    }

    /// Reads the current revision of the cluster.
    pub(crate) async fn confirm(&self) -> Result<Confirmation, Status> {
        let sent = self.edge.begin_confirmation();
        // Whichever key is read, the header has the revision of the whole store.
        let read = pb::RangeRequest { key: self.edge.prefix.range().0, count_only: true, ..Default::default() };
        let header = self.call(read).await?.header.filter(|header| header.revision > 0);
        let header = header.ok_or_else(|| Status::internal("the response has no revision"))?;
        let (revision, cluster, raft_term) = (Revision(header.revision), header.cluster_id, header.raft_term);
        Ok(Confirmation { sent, revision, cluster, raft_term })
    }

    async fn call<M: UnaryRequest + Clone>(&self, message: M) -> Result<M::Response, Status> {
        self.call_within(self.edge.config.following.command_timeout, message).await
    }

    /// Sends a read, and repeats it once if the token has expired.
    pub(crate) async fn call_within<M: UnaryRequest + Clone>(
        &self,
        limit: Duration,
        message: M,
    ) -> Result<M::Response, Status> {
        let send =
            async |message| within(limit, unary(self.channel.clone(), self.request(message)?, MESSAGE_BYTES_MAX)).await;
        let response = match send(message.clone()).await {
            Err(status) if self.client.can_reauthenticate(&status) => {
                self.renew_token().await?;
                send(message).await
            }
            response => response,
        };
        response.map(Response::into_inner)
    }

    /// Lists the prefix at a revision.
    pub(crate) async fn list(&self, revision: Revision) -> Result<Streaming<pb::RangeStreamResponse>, Status> {
        let (key, range_end) = self.edge.prefix.range();
        let request = self.request(pb::RangeRequest { key, range_end, revision: revision.0, ..Default::default() })?;
        let mut client = KvClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        within(STALL_TIMEOUT, client.range_stream(request)).await.map(Response::into_inner)
    }

    /// Requests the changes of the prefix after a revision.
    pub(crate) async fn watch(&self, after: Revision) -> Result<Feed, Status> {
        let ((key, range_end), start_revision) = (self.edge.prefix.range(), after.0 + 1);
        let create = pb::WatchCreateRequest { key, range_end, start_revision, fragment: true, ..Default::default() };
        let (requests, outgoing) = mpsc::channel(1);
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.try_send(create).expect("a new channel has capacity");
        let mut request = self.request(ReceiverStream::new(outgoing))?;
        // An upstream that is cut off ends the stream instead of falling silent.
        request.metadata_mut().as_mut().insert(&NEEDS_LEADER, HeaderValue::from_static("true"));
        let mut client = WatchClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(Feed { requests, responses: self.in_time(client.watch(request)).await?.into_inner() })
    }

    /// Applies the timeout for one request.
    pub(crate) async fn in_time<T>(&self, response: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        within(self.edge.config.following.command_timeout, response).await
    }

    async fn renew_token(&self) -> Result<(), Status> {
        self.token.replace(self.in_time(self.client.token(self.channel.clone())).await?);
        Ok(())
    }

    fn request<M>(&self, message: M) -> Result<Request<M>, Status> {
        let mut request = self.client.with_metadata(self.token.borrow().clone(), message)?;
        let headers = request.metadata_mut().as_mut();
        headers.insert(&VIA, self.edge.via.clone());
        headers.insert(&FOLLOWER, HeaderValue::from_static("true"));
        if self.is_anonymous {
            headers.insert(&PROXIED, HeaderValue::from_static("*/*"));
        }
        Ok(request)
    }
}

impl Feed {
    /// Requests a progress notification, which closes the gap between the last event and the current revision.
    pub(crate) fn request_progress(&self) {
        let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        // If the queue is full, a request is pending. If it is closed, `responses` reports the end of the stream.
        let _ = self.requests.try_send(pb::WatchRequest { request_union: Some(progress) });
    }
}

/// Fails if there is no response within `limit`.
pub(crate) async fn within<T>(limit: Duration, response: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(limit, response).await.unwrap_or_else(|_| Err(Status::unavailable(format!("no response within {limit:?}"))))
}

/// Whether an upstream refused a request because authentication is enabled.
pub(crate) fn is_auth_refusal(status: &Status) -> bool {
    matches!(ServerError::of(status), Some(ServerError::UserNameEmpty | ServerError::PermissionDenied))
}
