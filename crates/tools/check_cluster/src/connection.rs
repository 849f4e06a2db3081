//! One client's connection to one endpoint, and the classification of its responses.
//!
//! Invariant: a write counts as not applied only if the server rejects it with an error that it raises before
//! proposing. Any other error (a timeout, a broken connection, "leader changed") leaves the outcome unknown. A failed
//! connection is never reused or transparently re-established, because a restarted node may report an older state on a
//! new connection.

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, ResponseHeader,
    WatchProgressRequest, WatchRequest, WatchResponse,
};
use api::v3lockpb::{LockRequest, UnlockRequest};
use check::history::{Bytes, CompareTarget, Lease, Lock, Op, Outcome, Range, Request, Response, Revision, Txn, Watch};
use connect::client::{UnaryRequest, set_consistency, unary};
use connect::transport::{Dialler, TrackedSocket};
use connect::{Client, Settings};
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::Service;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::convert;

/// Metadata key for the token of a granted lock. A server that sends it also supports fences.
const TOKEN: &str = "sinew-fence-token";
/// Metadata of a write under a token.
const FENCE: &str = "sinew-fence-bin";

/// A connection.
pub(crate) struct Connection {
    channel: Channel,
    /// Whether the server has returned a lock token.
    supports_fences: Cell<bool>,
    token: Option<String>,
    timeout: Duration,
    receive_bytes_max: usize,
}

/// One watch on a stream of its own.
pub(crate) struct WatchStream {
    requests: mpsc::Sender<WatchRequest>,
    pub(crate) responses: Streaming<WatchResponse>,
}

impl WatchStream {
    /// Requests a progress notification. If the stream has ended, its reader detects that.
    pub(crate) fn request_progress(&self) {
        let request_union = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        let _ = self.requests.try_send(WatchRequest { request_union });
    }
}

/// The header and the response. The response is `None` if it is malformed.
type Received = (Option<ResponseHeader>, Option<Response>);

/// The result of a request.
pub(crate) struct CallResult {
    pub(crate) outcome: Outcome,
    /// Whether the connection must be discarded.
    pub(crate) is_broken: bool,
}

impl Connection {
    /// Connects and authenticates.
    pub(crate) async fn open(settings: &Settings, endpoint: &str) -> Result<Self, String> {
        let client = Client::new(settings).only(endpoint);
        let open = async {
            let (target, dialler) = client.target(endpoint)?;
            let once = ConnectOnce { dialler, is_used: false };
            let channel = target.connect_with_connector(once).await.map_err(|error| connect::root_cause(&error))?;
            let token = client.token(channel.clone()).await.map_err(|status| status.message().to_owned())?;
            Ok((channel, token))
        };
        let opened = tokio::time::timeout(settings.command_timeout, open).await;
        let (channel, token) = opened.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))?;
        let (timeout, receive_bytes_max) = (settings.command_timeout, settings.receive_bytes_max);
        Ok(Self { channel, supports_fences: Cell::default(), token, timeout, receive_bytes_max })
    }

    /// Sends `request` once.
    pub(crate) async fn call(&self, request: &Request) -> CallResult {
        self.classify(request, self.send(request)).await
    }

    /// Sends a token-guarded write as a fenced put, or as the equivalent transaction if the server does not support
    /// fences.
    pub(crate) async fn call_fenced(&self, request: &Request, txn: &Txn) -> CallResult {
        match self.supports_fences.get() {
            true => self.classify(request, self.send_fenced(txn)).await,
            false => self.call(request).await,
        }
    }

    /// Awaits `sending` and classifies the result.
    async fn classify(&self, request: &Request, sending: impl Future<Output = Result<Received, Status>>) -> CallResult {
        let result = match tokio::time::timeout(self.timeout, sending).await {
            Ok(result) => result,
            Err(_) => Err(Status::deadline_exceeded("context deadline exceeded")),
        };
        match result {
            Ok((header, Some(response))) => {
                let revision = header.map_or(0, |header| header.revision);
                CallResult { outcome: Outcome::Done { revision, response }, is_broken: false }
            }
            Ok((_, None)) => CallResult { outcome: Outcome::Unknown, is_broken: true },
            Err(status) => {
                let is_refusal = is_refusal(&status);
                let is_safe = is_refusal || !may_change(request);
                let reason = status.message().to_owned();
                let outcome = if is_safe { Outcome::Failed { reason } } else { Outcome::Unknown };
                CallResult { outcome, is_broken: !is_refusal }
            }
        }
    }

    async fn send(&self, request: &Request) -> Result<Received, Status> {
        Ok(match request {
            Request::Range(range) => {
                let mut request = self.framed(convert::range(range))?;
                if let Some(level) = convert::level(range.level) {
                    set_consistency(&mut request, level);
                }
                let response = self.unary(request).await?.into_inner();
                (response.header, Some(convert::range_response(response)))
            }
            Request::Put(put) => {
                let response = self.unary(self.framed(convert::put(put))?).await?.into_inner();
                (response.header, Some(convert::put_response(response)))
            }
            Request::DeleteRange(delete) => {
                let response = self.unary(self.framed(convert::delete(delete))?).await?.into_inner();
                (response.header, Some(convert::delete_response(response)))
            }
            Request::Txn(txn) => {
                let response = self.unary(self.framed(convert::txn(txn))?).await?.into_inner();
                (response.header, convert::txn_response(response))
            }
            Request::Lease(lease) => self.send_lease(lease).await?,
            Request::Lock(lock) => self.send_lock(lock).await?,
            Request::Compact(_) | Request::Watch(_) => {
                return Err(Status::unimplemented("the load does not send this"));
            }
        })
    }

    async fn send_fenced(&self, txn: &Txn) -> Result<Received, Status> {
        let ([compare], [Op::Put(put)], []) = (&txn.compares[..], &txn.success[..], &txn.failure[..]) else {
            return Err(Status::unimplemented("a fence guards one put"));
        };
        let CompareTarget::Create(token) = compare.target else {
            return Err(Status::unimplemented("a fence must compare a create revision"));
        };
        let mut request = self.framed(convert::put(put))?;
        let fence = [&compare.key[..], b"=", token.to_string().as_bytes()].concat();
        request.metadata_mut().append_bin(FENCE, MetadataValue::from_bytes(&fence));
        let mut response = self.unary(request).await?.into_inner();
        let header = response.header.take();
        Ok((header, Some(Response::Txn { succeeded: true, responses: vec![convert::put_response(response)] })))
    }

    async fn send_lock(&self, lock: &Lock) -> Result<Received, Status> {
        Ok(match lock {
            Lock::Acquire { name, lease } => {
                let request = LockRequest { name: bytes::Bytes::copy_from_slice(name), lease: *lease };
                let response = self.unary(self.framed(request)?).await?;
                let returned = response.metadata().get(TOKEN).and_then(|token| token.to_str().ok()?.parse().ok());
                self.supports_fences.set(returned.is_some());
                let response = response.into_inner();
                let key = Bytes::from(&response.key[..]);
                let token = match returned {
                    Some(token) => token,
                    None => self.read_token(&key).await?,
                };
                (response.header, Some(Response::Lock { key, token }))
            }
            Lock::Release { key } => {
                let request = UnlockRequest { key: bytes::Bytes::copy_from_slice(key) };
                let response = self.unary(self.framed(request)?).await?.into_inner();
                (response.header, Some(Response::Lock { key: key.clone(), token: 0 }))
            }
        })
    }

    /// Reads the create revision of the holder's key, because etcd does not return it with the lock.
    async fn read_token(&self, key: &Bytes) -> Result<Revision, Status> {
        let range = convert::range(&Range { key: key.clone(), ..Range::default() });
        let found = self.unary(self.framed(range)?).await?.into_inner();
        let pair = found.kvs.first().ok_or_else(|| Status::aborted("the lock was lost before its token was known"))?;
        Ok(pair.create_revision)
    }

    async fn send_lease(&self, lease: &Lease) -> Result<Received, Status> {
        let lease_response = |id, ttl| Some(Response::Lease { id, ttl });
        Ok(match *lease {
            Lease::Grant { id, ttl } => {
                let response = self.unary(self.framed(LeaseGrantRequest { id, ttl })?).await?.into_inner();
                (response.header, lease_response(response.id, response.ttl))
            }
            Lease::Revoke { id } => {
                let response = self.unary(self.framed(LeaseRevokeRequest { id })?).await?.into_inner();
                (response.header, lease_response(id, 0))
            }
            Lease::KeepAlive { id } => {
                let once = tokio_stream::once(LeaseKeepAliveRequest { id });
                let mut client = LeaseClient::new(self.channel.clone());
                let mut responses = client.lease_keep_alive(self.framed(once)?).await?.into_inner();
                match responses.message().await? {
                    Some(response) => (response.header, lease_response(response.id, response.ttl)),
                    None => (None, None),
                }
            }
            Lease::TimeToLive { id } => {
                let request = self.framed(LeaseTimeToLiveRequest { id, keys: false })?;
                let response = self.unary(request).await?.into_inner();
                (response.header, lease_response(response.id, response.ttl))
            }
            Lease::Expire { .. } => return Err(Status::unimplemented("lease expiry cannot be requested")),
        })
    }

    /// Starts a watch with progress notifications. A member without a leader cancels it.
    pub(crate) async fn watch(&self, watch: &Watch) -> Result<WatchStream, Status> {
        let (requests, outgoing) = mpsc::channel(4);
        let create = RequestUnion::CreateRequest(convert::watch(watch));
        let first = requests.try_send(WatchRequest { request_union: Some(create) });
        first.map_err(|_| Status::internal("cannot queue the first watch request"))?;
        let mut request = self.unbounded(ReceiverStream::new(outgoing))?;
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let mut client = WatchClient::new(self.channel.clone()).max_decoding_message_size(self.receive_bytes_max);
        let opened = tokio::time::timeout(self.timeout, client.watch(request)).await;
        let opened = opened.map_err(|_| Status::deadline_exceeded("context deadline exceeded"))??;
        Ok(WatchStream { requests, responses: opened.into_inner() })
    }

    async fn unary<M: UnaryRequest>(&self, request: tonic::Request<M>) -> Result<tonic::Response<M::Response>, Status> {
        unary(self.channel.clone(), request, self.receive_bytes_max).await
    }

    fn framed<M>(&self, message: M) -> Result<tonic::Request<M>, Status> {
        let mut request = self.unbounded(message)?;
        // Give the server the same deadline.
        request.set_timeout(self.timeout);
        Ok(request)
    }

    /// Builds a request without a deadline.
    fn unbounded<M>(&self, message: M) -> Result<tonic::Request<M>, Status> {
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            let token = MetadataValue::try_from(token.as_str())
                .map_err(|_| Status::unauthenticated("the token is not printable text"))?;
            request.metadata_mut().insert("token", token);
        }
        Ok(request)
    }
}

/// Whether a request can change state, so that its outcome is unknown without a response.
fn may_change(request: &Request) -> bool {
    match request {
        Request::Lease(lease) => !matches!(lease, Lease::TimeToLive { .. }),
        Request::Lock(_) => true,
        other => other.may_write(),
    }
}

/// A connector that connects only once. By default, the client library reconnects silently.
struct ConnectOnce {
    dialler: Dialler,
    is_used: bool,
}

impl Service<Uri> for ConnectOnce {
    type Response = TokioIo<TrackedSocket>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        match std::mem::replace(&mut self.is_used, true) {
            false => self.dialler.call(uri),
            true => Box::pin(std::future::ready(Err(io::Error::other("the connection is closed")))),
        }
    }
}

/// Whether the server itself rejected the request. The code alone is not enough: the client library uses some of these
/// codes for responses that it cannot decode.
fn is_refusal(status: &Status) -> bool {
    let is_code = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::OutOfRange
            | Code::NotFound
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::ResourceExhausted
    );
    is_code && (status.message().starts_with("etcdserver: ") || ErrorCode::of(status) == Some(ErrorCode::FenceLost))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_is_never_reopened_silently() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = connect::transport::Address::Tcp(listener.local_addr().expect("bound").to_string());
        let mut once =
            ConnectOnce { dialler: Dialler::new(address, None, Default::default(), Duration::MAX), is_used: false };
        once.call(Uri::default()).await.expect("somebody listens");
        once.call(Uri::default()).await.expect_err("a second connection");
    }

    #[test]
    fn only_the_servers_own_refusals_are_certain() {
        assert!(is_refusal(&Status::out_of_range("etcdserver: mvcc: required revision has been compacted")));
        assert!(is_refusal(&Status::resource_exhausted("etcdserver: too many requests")));
        let mut fence_lost = Status::failed_precondition("sinew: fence does not hold, nothing was done: k=1");
        ErrorCode::FenceLost.attach(&mut fence_lost);
        assert!(is_refusal(&fence_lost));
        assert!(!is_refusal(&Status::out_of_range("message length too large")));
        assert!(!is_refusal(&Status::unavailable("etcdserver: leader changed")));
        assert!(!is_refusal(&Status::deadline_exceeded("etcdserver: request timed out")));
        assert!(!is_refusal(&Status::unknown("h2 protocol error")));
    }
}
