//! A persistent connection for the many small requests of the job subcommands.
//!
//! Invariant: [`Connection::send`] never resends a request that may have been applied. It reports the outcome as
//! unknown, because only the caller knows how to determine it.

use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::{LeaseRevokeRequest, TxnResponse, WatchCreateRequest};
use api::sinew::v1::{TimeRequest, TimeResponse};
use base::Revision;
use bytes::Bytes;
use connect::server_error::ServerError;
use connect::{Client, Failure, Settings};
use jobs::{StoreResponse, txn};
use mvcc::{KeyValue, Op, OpResult, RangeRequest, RangeResult, Txn, TxnResult};
use parking_lot::Mutex;
use sinew_client::raw::history::{Dependency, Epoch};
use sinew_client::raw::lease::KeptLease;
use sinew_client::raw::{self, Call, CallError, Feature, Kind, RECEIVE_BYTES_DEFAULT, RETRY_BACKOFF, WatchStream};
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::convert;

/// How long a member may be silent on a pinned connection. Requests have their own timeout.
const PINNED_FAILOVER: Duration = Duration::from_secs(30);

/// A connection that is opened on first use and reopened after a failure.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) client: Client,
    timeout: Duration,
    shared: raw::Connection,
    /// See [`Self::pinned`].
    epoch: Option<Epoch>,
    last_error: Arc<Mutex<Failure>>,
}

impl Connection {
    pub(super) fn new(settings: &Settings) -> Self {
        let (client, timeout) = (Client::new(settings), settings.command_timeout);
        let last_error = Arc::new(Mutex::new(Failure::Request(String::new())));
        Self { shared: raw::Connection::new(&client), client, timeout, epoch: None, last_error }
    }

    /// Another connection, which sends nothing once the cluster has a new history.
    pub(super) fn pinned(&self) -> Self {
        let config = raw::Config { failover: Some(PINNED_FAILOVER), ..raw::Config::clone(&self.client.config) };
        let connector = raw::Connector::new(config);
        Self { shared: raw::Connection::new(&connector), epoch: Some(connector.epoch()), ..self.clone() }
    }

    /// Whether a pinned connection has found a new history.
    pub(super) fn has_new_history(&self) -> bool {
        self.epoch.is_some_and(|epoch| epoch != self.shared.connector.epoch())
    }

    fn options(&self, kind: Kind) -> Call {
        Call {
            reads_history: self.epoch.is_some(),
            dependency: self.epoch.map(Dependency::Revisions),
            receive_bytes_max: usize::MAX,
            ..self.client.call_options(kind)
        }
    }

    /// Why the last failed request got no response.
    pub(super) fn last_error(&self) -> Failure {
        self.last_error.lock().clone()
    }

    /// Sends a transaction once.
    pub(super) async fn send(&self, txn: &Txn) -> StoreResponse {
        self.store_response(self.shared.call(&self.options(Kind::Write), convert::request(txn)).await)
    }

    /// Like [`Self::send`], but a lost fence or a missing permission is an error, with the message for a worker.
    /// A denied result is only refused; see [`jobs::WorkerPool::writes_result`].
    pub(super) async fn send_for_worker(&self, txn: &Txn, has_result: bool) -> Result<StoreResponse, String> {
        let mut call = self.options(Kind::Write);
        // As in the transactions of the libraries. A server that ignores it rejects a large one.
        call.metadata.insert(api::LARGE_TXN_METADATA, MetadataValue::from_static("true"));
        match self.shared.call(&call, convert::request(txn)).await {
            Err(error) if error.cause.has_code(ErrorCode::FenceLost) => Err(error.cause.to_string()),
            Err(error) if !has_result && error.cause.server_error() == Some(ServerError::PermissionDenied) => {
                Err(format!("{}: {}", error.cause, jobs::worker_pool::PERMISSIONS))
            }
            result => Ok(self.store_response(result)),
        }
    }

    /// Like [`Self::send`], without the fences of the command.
    pub(super) async fn send_unfenced(&self, txn: &Txn) -> StoreResponse {
        let mut call = self.options(Kind::Write);
        call.metadata.remove_bin(Feature::Fences.key());
        self.store_response(self.shared.call(&call, convert::request(txn)).await)
    }

    fn store_response(&self, result: Result<TxnResponse, CallError>) -> StoreResponse {
        match result {
            Ok(response) => {
                let revision = response.header.as_ref().map_or(0, |header| header.revision);
                StoreResponse::Done(Revision(revision), convert::result(response))
            }
            Err(error) if error.cause.status().is_some_and(is_permanent) => {
                StoreResponse::Refused(error.cause.to_string())
            }
            Err(error) => {
                let is_full = error.cause.server_error() == Some(ServerError::NoSpace)
                    || error.cause.has_code(ErrorCode::QuotaExceeded);
                let response =
                    if is_full { StoreResponse::Full(error.cause.to_string()) } else { StoreResponse::Unknown };
                *self.last_error.lock() = error.into();
                response
            }
        }
    }

    /// Retries a transaction until it gets a response or times out. Only for reads and idempotent steps.
    pub(super) async fn send_with_retry(&self, txn: &Txn) -> Result<(Revision, TxnResult), Failure> {
        let deadline = Instant::now() + self.timeout;
        loop {
            match self.shared.call(&self.options(Kind::Write), convert::request(txn)).await {
                Ok(response) => {
                    let revision = response.header.as_ref().map_or(0, |header| header.revision);
                    return Ok((Revision(revision), convert::result(response)));
                }
                Err(error) if error.cause.status().is_some_and(is_permanent) => return Err(error.into()),
                Err(error) => *self.last_error.lock() = error.into(),
            }
            if Instant::now() >= deadline {
                return Err(self.last_error());
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// The cluster's time and version; `None` if the server has no job service.
    pub(super) async fn time(&self) -> Result<Option<TimeResponse>, Failure> {
        match self.shared.call(&Call { is_persistent: true, ..self.options(Kind::Read) }, TimeRequest {}).await {
            Err(error) if error.cause.status().map(Status::code) == Some(Code::Unimplemented) => Ok(None),
            response => Ok(Some(response?)),
        }
    }

    /// Reads a range, and returns it with the revision of the response. It may end before its limit; see `more`.
    pub(super) async fn range(&self, mut request: RangeRequest) -> Result<(Revision, RangeResult), Failure> {
        self.page(&mut request).await
    }

    /// Reads a range, and lowers its limit until the response fits the server's memory budget.
    async fn page(&self, request: &mut RangeRequest) -> Result<(Revision, RangeResult), Failure> {
        let call = Call { is_persistent: true, ..self.options(Kind::Read) };
        loop {
            let read = txn::always(vec![Op::Range(request.clone())]);
            match self.shared.call(&call, convert::request(&read)).await {
                Ok(response) => {
                    let revision = response.header.as_ref().map_or(0, |header| header.revision);
                    return Ok((Revision(revision), only_range(convert::result(response))?));
                }
                Err(error) if request.limit > 1 && error.cause.has_code(ErrorCode::ResponseTooLarge) => {
                    request.limit /= 2;
                }
                Err(error) => return Err(error.into()),
            }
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
            let (revision, page) = self.page(&mut request).await?;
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

    /// Grants a lease, and keeps it alive.
    pub(super) async fn grant(&self, ttl_s: i64) -> Result<KeptLease, Failure> {
        Ok(KeptLease::grant(&self.shared, &self.options(Kind::Read), ttl_s).await?)
    }

    /// Revokes a lease. Errors are ignored, because the lease then expires.
    pub(super) async fn revoke(&self, id: i64) {
        let _ = self.shared.call(&self.options(Kind::Write), LeaseRevokeRequest { id }).await;
    }

    /// Watches all keys with this prefix for new events.
    pub(super) async fn watch(&self, prefix: Bytes) -> Result<WatchStream, Failure> {
        let create = WatchCreateRequest { range_end: txn::end_of(&prefix), key: prefix, ..Default::default() };
        self.watch_all(&[create]).await
    }

    /// Creates several watches on one stream.
    pub(super) async fn watch_all(&self, creates: &[WatchCreateRequest]) -> Result<WatchStream, Failure> {
        let call = self.options(Kind::Read);
        Ok(self.shared.run(&call, &|session| session.watch(creates.to_vec(), 1, RECEIVE_BYTES_DEFAULT)).await?)
    }
}

fn only_range(result: TxnResult) -> Result<RangeResult, Failure> {
    match result.responses.into_iter().next().map(|response| response.result) {
        Some(OpResult::Range(range)) => Ok(range),
        _ => Err(Failure::Request("the response to a range request has the wrong type".to_owned())),
    }
}

/// Whether the request was not applied, and a retry would fail in the same way. The next call renews a stale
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
