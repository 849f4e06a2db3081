//! A persistent connection for the many small requests of the job subcommands.
//!
//! Invariant: [`Connection::send`] never resends a request that may have been applied. It reports the outcome as
//! unknown, because only the caller knows how to determine it.

use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use api::sinew::v1::TimeRequest;
use base::Revision;
use bytes::Bytes;
use connect::client::{RECEIVE_BYTES_DEFAULT, describe};
use connect::server_error::ServerError;
use connect::{Client, Failure, Session, Settings};
use jobs::{StoreResponse, txn};
use mvcc::{KeyValue, Op, OpResult, RangeRequest, Txn, TxnResult};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_stream::StreamExt as _;
use tonic::{Code, Status, Streaming};

use super::convert;

/// The delay before a request is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// A connection that is opened on first use and reopened after a failure.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) client: Client,
    timeout: Duration,
    session: Arc<Mutex<Option<Arc<Session>>>>,
    last_error: Arc<Mutex<String>>,
}

impl Connection {
    pub(super) fn new(settings: &Settings) -> Self {
        let (client, timeout) = (Client::new(settings), settings.command_timeout);
        Self { client, timeout, session: Arc::default(), last_error: Arc::default() }
    }

    async fn session(&self) -> Result<Arc<Session>, Failure> {
        if let Some(session) = self.session.lock().clone() {
            return Ok(session);
        }
        let session = Arc::new(self.client.session().await?);
        *self.session.lock() = Some(Arc::clone(&session));
        Ok(session)
    }

    /// Why the last failed request got no response.
    pub(super) fn last_error(&self) -> String {
        self.last_error.lock().clone()
    }

    fn failed(&self, reason: String) -> StoreResponse {
        *self.last_error.lock() = reason;
        *self.session.lock() = None;
        self.client.skip_endpoint();
        StoreResponse::Unknown
    }

    /// Sends a transaction once.
    pub(super) async fn send(&self, txn: &Txn) -> StoreResponse {
        let session = match self.session().await {
            Ok(session) => session,
            Err(failure) => return self.failed(failure.reason()),
        };
        match session.call(convert::request(txn), usize::MAX).await {
            Ok(response) => {
                let revision = response.header.as_ref().map_or(0, |header| header.revision);
                StoreResponse::Done(Revision(revision), convert::result(response))
            }
            Err(status) if is_permanent(&status) => StoreResponse::Refused(describe(&status)),
            Err(status) => self.failed(self.client.explain(status)),
        }
    }

    /// Retries a transaction until it gets a response or times out. Only for reads and idempotent steps.
    pub(super) async fn send_with_retry(&self, txn: &Txn) -> Result<(Revision, TxnResult), Failure> {
        let deadline = Instant::now() + self.timeout;
        loop {
            match self.send(txn).await {
                StoreResponse::Done(revision, result) => return Ok((revision, result)),
                StoreResponse::Refused(reason) => return Err(Failure::Request(reason)),
                StoreResponse::Unknown if Instant::now() >= deadline => {
                    return Err(Failure::Request(self.last_error()));
                }
                StoreResponse::Unknown => sleep(RETRY_BACKOFF).await,
            }
        }
    }

    /// The cluster's time in Unix milliseconds; `None` if the server has no job service.
    pub(super) async fn time(&self) -> Result<Option<u64>, Failure> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let reason = match self.session().await {
                Ok(session) => match session.call(TimeRequest {}, RECEIVE_BYTES_DEFAULT).await {
                    Ok(response) => return Ok(Some(response.unix_ms)),
                    Err(status) if status.code() == Code::Unimplemented => return Ok(None),
                    Err(status) if is_permanent(&status) => return Err(Failure::Request(describe(&status))),
                    Err(status) => describe(&status),
                },
                Err(failure) => failure.reason(),
            };
            if Instant::now() >= deadline {
                return Err(Failure::Request(reason));
            }
            self.failed(reason);
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Reads a range, and returns it with the revision of the response.
    pub(super) async fn range(&self, request: RangeRequest) -> Result<(Revision, mvcc::RangeResult), Failure> {
        let (revision, result) = self.send_with_retry(&txn::always(vec![Op::Range(request)])).await?;
        match result.responses.into_iter().next().map(|response| response.result) {
            Some(OpResult::Range(range)) => Ok((revision, range)),
            _ => Err(Failure::Request("the response to a range request has the wrong type".to_owned())),
        }
    }

    /// Reads a key.
    pub(super) async fn get(&self, key: Bytes) -> Result<Option<KeyValue>, Failure> {
        let request = RangeRequest { key, ..RangeRequest::default() };
        Ok(self.range(request).await?.1.kvs.into_iter().next())
    }

    /// Reads a long range page by page, all at one revision: the requested one, or that of the first page.
    pub(super) async fn pages(
        &self,
        mut request: RangeRequest,
        mut visit: impl FnMut(KeyValue) -> Result<(), Failure>,
    ) -> Result<Revision, Failure> {
        loop {
            let (revision, page) = self.range(request.clone()).await?;
            if request.revision.0 == 0 {
                request.revision = revision;
            }
            let last = page.kvs.last().map(|kv| kv.key.clone());
            page.kvs.into_iter().try_for_each(&mut visit)?;
            match last.filter(|_| page.more) {
                Some(last) => request.key = Bytes::from([&last[..], &[0]].concat()),
                None => return Ok(request.revision),
            }
        }
    }

    /// Grants a lease, and returns its ID and its TTL in seconds.
    pub(super) async fn grant(&self, ttl: i64) -> Result<(i64, i64), Failure> {
        // Not retried, so it must not use the token of the kept connection, which may have expired.
        let granted = self.client.session().await?.call(LeaseGrantRequest { id: 0, ttl }, RECEIVE_BYTES_DEFAULT).await;
        let granted = granted.map_err(|status| Failure::Request(self.client.explain(status)))?;
        Ok((granted.id, granted.ttl))
    }

    /// Revokes a lease. Errors are ignored, because the lease then expires.
    pub(super) async fn revoke(&self, id: i64) {
        let Ok(session) = self.session().await else { return };
        let _ = session.call(LeaseRevokeRequest { id }, RECEIVE_BYTES_DEFAULT).await;
    }

    /// Watches all keys with this prefix for new events.
    pub(super) async fn watch(&self, prefix: Bytes) -> Result<Streaming<WatchResponse>, Failure> {
        let create = WatchCreateRequest { range_end: txn::end_of(&prefix), key: prefix, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // The stream of requests stays open, or the server ends the watch.
        let (channel, request) =
            self.session().await?.prepare(tokio_stream::once(create).chain(tokio_stream::pending()));
        let responses = WatchClient::new(channel).watch(request).await;
        responses.map(tonic::Response::into_inner).map_err(|status| Failure::Request(describe(&status)))
    }
}

/// Whether a request failed for lack of permission.
pub(super) fn is_denied(reason: &str) -> bool {
    ServerError::parse(reason) == Some(ServerError::PermissionDenied)
}

/// Whether the request was not applied, and a retry would fail in the same way. The next connection renews a stale
/// token, and a write whose response was dropped has been applied.
fn is_permanent(status: &Status) -> bool {
    let codes = [
        Code::InvalidArgument,
        Code::PermissionDenied,
        Code::FailedPrecondition,
        Code::NotFound,
        Code::OutOfRange,
        Code::Unimplemented,
        Code::Unauthenticated,
    ];
    codes.contains(&status.code())
        && !matches!(
            ServerError::of(status),
            Some(ServerError::StaleToken | ServerError::Own(ErrorCode::ResponseDropped))
        )
}
