//! The connection with which an edge follows one upstream. No client's request is sent on it.
//!
//! Invariant: a link is anonymous unless the cluster has authentication enabled. So when it is enabled later, the
//! upstream ends the watch before any later change, and refuses every confirmation.

use std::time::Duration;

use api::etcdserverpb as pb;
use api::etcdserverpb::kv_client::KvClient;
use api::sinew::v1::{ReadersRequest, ReadersResponse, ReplicationStatusRequest};
use base::{HistoryId, Instant, Revision};
use connect::client::{UnaryRequest, unary};
use connect::follow::{Follow, Position};
use connect::server_error::ServerError;
use connect::{Client, Session};
use http::HeaderValue;
use tokio::time::timeout;
use tonic::{Code, Response, Status, Streaming};

use crate::metadata::{FOLLOWER, HISTORY, PROXIED, STALENESS, VIA};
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
    session: Session,
    /// The history that all responses must belong to, once it has been [pinned](Self::pin_history).
    history: Option<HistoryId>,
}

impl<'a> Link<'a> {
    /// Connects anonymously. `client` has the settings, and keeps the reason of a failed handshake.
    pub(crate) async fn connect(edge: &'a EdgeState, client: &Client, endpoint: &str) -> Result<Self, Status> {
        let limit = edge.config.following.dial_timeout;
        let Ok(opened) = timeout(limit, client.open(endpoint)).await else {
            let reason = client.describe_lookup_timeout(endpoint, limit);
            return Err(Status::unavailable(reason.unwrap_or_else(|| format!("no response within {limit:?}"))));
        };
        let mut session = opened.map_err(|error| Status::unavailable(error.to_string()))?;
        let headers = session.metadata.as_mut();
        headers.insert(&VIA, edge.via.clone());
        headers.insert(&FOLLOWER, HeaderValue::from_static("true"));
        headers.insert(&PROXIED, HeaderValue::from_static("*/*"));
        Ok(Self { edge, session, history: None })
    }

    /// Whether the cluster has authentication enabled, by a linearizable read.
    pub(crate) async fn has_auth(&self) -> Result<bool, Status> {
        Ok(self.call(pb::AuthStatusRequest {}).await?.into_inner().enabled)
    }

    /// Uses the edge's password or certificate from now on.
    pub(crate) async fn identify(&mut self) -> Result<(), Status> {
        self.session.metadata.as_mut().remove(&PROXIED);
        self.in_time(self.session.authenticate()).await
    }

    /// Looks up the permissions of clients, by a linearizable read.
    pub(crate) async fn readers(&self, request: ReadersRequest) -> Result<ReadersResponse, Status> {
        let response = self.call(request).await?.into_inner();
        if response.auth_enabled {
            self.expect_history(HistoryId::new(response.history_id))?;
        }
        Ok(response)
    }

    /// Reads the current revision of the cluster, for the confirmation that has begun at `sent`.
    pub(crate) async fn confirm(&self, sent: Instant) -> Result<Confirmation, Status> {
        let header = self.probe().await?.into_inner().header.filter(|header| header.revision > 0);
        let header = header.ok_or_else(|| Status::internal("the response has no revision"))?;
        let (revision, cluster, raft_term) = (Revision(header.revision), header.cluster_id, header.raft_term);
        Ok(Confirmation { sent, revision, cluster, raft_term })
    }

    /// Reads the history that the upstream serves, and expects that one from now on.
    pub(crate) async fn pin_history(&mut self) -> Result<Option<HistoryId>, Status> {
        self.history = self.read_history().await?;
        Ok(self.history)
    }

    /// The history that the upstream serves, by a linearizable read; `None` if it reports none.
    async fn read_history(&self) -> Result<Option<HistoryId>, Status> {
        let headers = self.probe().await?.into_parts().0.into_headers();
        // An edge would forward the status request, although its copy may have another history than the cluster.
        if headers.contains_key(&STALENESS) {
            let history = headers.get(&HISTORY).map(|text| String::from_utf8_lossy(text.as_bytes()).parse());
            return history.transpose().map_err(|_| Status::internal("the response has a malformed history ID"));
        }
        match self.call(ReplicationStatusRequest { linearizable: true }).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            response => Ok(HistoryId::new(response?.into_inner().history_id)),
        }
    }

    /// Fails unless the upstream still has the pinned history.
    pub(crate) async fn check_history(&self) -> Result<(), Status> {
        self.expect_history(self.read_history().await?)
    }

    /// Each call may reconnect, or pass a load balancer, and so reach a restored cluster.
    fn expect_history(&self, reported: Option<HistoryId>) -> Result<(), Status> {
        match reported == self.history {
            true => Ok(()),
            false => Err(Status::unavailable("the history ID of the upstream has changed")),
        }
    }

    /// A linearizable read. Whichever key is read, the header has the revision of the whole store.
    async fn probe(&self) -> Result<Response<pb::RangeResponse>, Status> {
        self.call(pb::RangeRequest { key: self.edge.prefix.range().0, count_only: true, ..Default::default() }).await
    }

    async fn call<M: UnaryRequest + Clone>(&self, message: M) -> Result<Response<M::Response>, Status> {
        self.call_within(self.edge.config.following.command_timeout, message).await
    }

    /// Sends a read, and repeats it once if the token has expired.
    pub(crate) async fn call_within<M: UnaryRequest + Clone>(
        &self,
        limit: Duration,
        message: M,
    ) -> Result<Response<M::Response>, Status> {
        let send = async |message| {
            let (channel, request) = self.session.prepare(message);
            within(limit, unary(channel, request, MESSAGE_BYTES_MAX)).await
        };
        match send(message.clone()).await {
            Err(status) if self.session.connector.can_reauthenticate(&status) => {
                self.in_time(self.session.authenticate()).await?;
                send(message).await
            }
            response => response,
        }
    }

    /// Lists the prefix at a revision.
    pub(crate) async fn list(&self, revision: Revision) -> Result<Streaming<pb::RangeStreamResponse>, Status> {
        let (key, range_end) = self.edge.prefix.range();
        let range = pb::RangeRequest { key, range_end, revision: revision.0, ..Default::default() };
        let (channel, request) = self.session.prepare(range);
        let mut client = KvClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        within(STALL_TIMEOUT, client.range_stream(request)).await.map(Response::into_inner)
    }

    /// Requests the changes of the prefix after a revision.
    pub(crate) async fn watch(&self, after: Revision) -> Result<Follow, Status> {
        let ((key, range_end), start_revision) = (self.edge.prefix.range(), after.0 + 1);
        let create = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        self.in_time(Follow::open(&self.session, create, Position::new(after.0, false), MESSAGE_BYTES_MAX)).await
    }

    /// Applies the timeout for one request.
    pub(crate) async fn in_time<T>(&self, response: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        within(self.edge.config.following.command_timeout, response).await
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
