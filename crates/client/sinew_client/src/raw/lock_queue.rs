//! The queue of a lock or an election: etcd's recipe, on the same keys as the `Lock` and `Election` services.
//!
//! Invariant: a contender holds the lock only if one read showed its own key and no older contender. It creates that
//! key itself and waits with a watch, so no member cleans up after it, and it keeps its position when a member fails.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::watch_create_request::FilterType;
use api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::requests::{is_created_at, joined, op, pairs, read_key, read_prefix, revision};
use super::server_error::watch_rejection;
use super::{Boxed, Call, CallError, Connection, Kind, RECEIVE_BYTES_DEFAULT, RETRY_BACKOFF, Session};

/// The first contender of a queue.
#[derive(Debug)]
pub struct Holder {
    /// Its key, whose create revision is the fencing token.
    pub pair: KeyValue,
    /// The revision at which it was first.
    pub revision: i64,
}

/// How a wait in the queue has ended.
#[derive(Debug)]
pub enum Acquisition {
    /// The contender is first.
    Held(Holder),
    /// Its key was deleted.
    Deleted,
    /// This contender was still ahead after the deadline.
    Blocked(KeyValue),
}

/// The end of a wait.
#[derive(Debug, Clone, Copy)]
pub struct Deadline {
    /// When it ends.
    pub at: Instant,
    /// A request may take this long even if the deadline comes first.
    pub request_timeout_min: Duration,
}

impl Deadline {
    /// The timeout of a request that is sent now.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.at.saturating_duration_since(Instant::now()).max(self.request_timeout_min)
    }
}

/// Joins the queue, and waits to be first. Without a deadline it outlasts any outage, so the caller must stop waiting
/// when the lease is lost.
pub fn acquire<'a>(
    connection: &'a Connection,
    name: &'a [u8],
    lease: i64,
    value: Bytes,
    deadline: Option<Deadline>,
) -> Boxed<'a, Result<Acquisition, CallError>> {
    Box::pin(async move {
        let call = || Call::persistent(Kind::Read, deadline.as_ref().map(Deadline::request_timeout));
        let key = joined(name, format!("/{lease:x}"));
        let response = connection.call(&call(), join(name, &key, lease, value)).await?;
        let Some(pair) = pairs(&response).next().filter(|own| own.key == key).cloned() else {
            return Ok(Acquisition::Deleted);
        };
        if pairs(&response).nth(1) == Some(&pair) {
            return Ok(Acquisition::Held(Holder { pair, revision: revision(response.header) }));
        }
        loop {
            let mut response = connection.call(&call(), predecessors(name, &pair, 1)).await?;
            if pairs(&response).any(|other| !is_contender(name, &other.key)) {
                response = connection.call(&call(), predecessors(name, &pair, 0)).await?;
            }
            if !response.succeeded {
                return Ok(Acquisition::Deleted);
            }
            let revision = revision(response.header);
            let Some(ahead) = pairs(&response).find(|other| is_contender(name, &other.key)) else {
                return Ok(Acquisition::Held(Holder { pair, revision }));
            };
            warn_if_unleased(ahead);
            let left = deadline.map_or(Duration::MAX, |deadline| deadline.at.saturating_duration_since(Instant::now()));
            if left.is_zero() {
                return Ok(Acquisition::Blocked(ahead.clone()));
            }
            let step = |session| -> Boxed<'_, _> { Box::pin(deleted(session, ahead.key.clone(), revision)) };
            // A watch is silent in an outage too, so only the next read shows why a wait has timed out.
            if let Ok(watched) = timeout(left, connection.run(&Call::persistent(Kind::Read, None), &step)).await {
                watched?;
            }
        }
    })
}

/// Whether a key has the form `NAME/HEX`. Any other key below the name belongs to a nested lock, or is data.
pub fn is_contender(name: &[u8], key: &[u8]) -> bool {
    let Some(lease) = key.strip_prefix(name).and_then(|rest| rest.strip_prefix(b"/")) else { return false };
    // Go prints a negative ID with its sign.
    let digits = lease.strip_prefix(b"-").unwrap_or(lease);
    (1..=16).contains(&digits.len()) && digits.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// The contender among these keys that has waited longest.
pub fn holder<'a>(name: &[u8], keys: impl IntoIterator<Item = &'a KeyValue>) -> Option<&'a KeyValue> {
    keys.into_iter().filter(|pair| is_contender(name, &pair.key)).min_by_key(|pair| pair.create_revision)
}

/// Reports what is probably data with the key of a contender. It still counts as one, as for other clients.
fn warn_if_unleased(contender: &KeyValue) {
    if contender.lease == 0 {
        tracing::warn!(
            "the key {} has no lease, and blocks a lock until it is deleted: give the lock another name",
            contender.key.escape_ascii()
        );
    }
}

/// Reads the oldest key below the name, which is usually the holder's.
pub(crate) fn first(name: &[u8]) -> RangeRequest {
    let (sort_order, sort_target) = (SortOrder::Ascend.into(), SortTarget::Create.into());
    RangeRequest { limit: 1, sort_order, sort_target, ..read_prefix(&joined(name, "/")) }
}

/// Creates the key unless it exists, and reads it and the first one. A late duplicate fails for lack of the lease.
fn join(name: &[u8], key: &Bytes, lease: i64, value: Bytes) -> TxnRequest {
    let failure = vec![read(read_key(key.clone())), read(first(name))];
    let put = op(Request::RequestPut(PutRequest { key: key.clone(), value, lease, ..Default::default() }));
    TxnRequest { compare: vec![is_created_at(key.clone(), 0)], success: [&[put], &failure[..]].concat(), failure }
}

/// Reads the keys that are older than `own`, the nearest first, if that still exists. A limit of 0 reads all.
fn predecessors(name: &[u8], own: &KeyValue, limit: i64) -> TxnRequest {
    let (sort_order, max_create_revision) = (SortOrder::Descend.into(), own.create_revision - 1);
    let success = vec![read(RangeRequest { sort_order, max_create_revision, limit, keys_only: true, ..first(name) })];
    TxnRequest { compare: vec![is_created_at(own.key.clone(), own.create_revision)], success, failure: Vec::new() }
}

const fn read(range: RangeRequest) -> RequestOp {
    op(Request::RequestRange(range))
}

/// Waits until a key that exists at `start_revision` may have been deleted.
async fn deleted(session: Arc<Session>, key: Bytes, start_revision: i64) -> Result<(), Status> {
    let create =
        WatchCreateRequest { key, start_revision, filters: vec![FilterType::Noput.into()], ..Default::default() };
    let mut stream = session.watch(vec![create], 1, RECEIVE_BYTES_DEFAULT).await?;
    while let Some(response) = stream.responses.message().await? {
        if let Some(status) = watch_rejection(&response).filter(|_| response.compact_revision == 0) {
            return Err(status);
        }
        if response.canceled {
            sleep(RETRY_BACKOFF).await;
        }
        if response.canceled || !response.events.is_empty() {
            return Ok(());
        }
    }
    Err(Status::unavailable("the stream ended"))
}
