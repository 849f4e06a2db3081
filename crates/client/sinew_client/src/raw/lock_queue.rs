//! The queue of a lock or an election: etcd's recipe, on the same keys as the `Lock` and `Election` services.
//!
//! Invariant: a contender holds the lock only if one read showed its own key and no older one. It creates that key
//! itself and waits with a watch, so no member cleans up after it, and it keeps its position when a member fails.

use std::sync::Arc;

use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::watch_create_request::FilterType;
use api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use tokio::time::sleep;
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

/// Joins the queue, and waits to be first; `None` if the key is deleted before. It outlasts any outage, so the caller
/// must stop waiting when the lease is lost.
pub fn acquire<'a>(
    connection: &'a Connection,
    name: &'a [u8],
    lease: i64,
    value: Bytes,
) -> Boxed<'a, Result<Option<Holder>, CallError>> {
    Box::pin(async move {
        let call = Call::persistent(Kind::Read, None);
        let key = joined(name, format!("/{lease:x}"));
        let response = connection.call(&call, join(name, &key, lease, value)).await?;
        let Some(pair) = pairs(&response).next().filter(|own| own.key == key).cloned() else { return Ok(None) };
        if pairs(&response).nth(1) == Some(&pair) {
            return Ok(Some(Holder { pair, revision: revision(response.header) }));
        }
        loop {
            let response = connection.call(&call, predecessor(name, &pair)).await?;
            if !response.succeeded {
                return Ok(None);
            }
            let revision = revision(response.header);
            let Some(ahead) = pairs(&response).next() else { return Ok(Some(Holder { pair, revision })) };
            warn_if_unleased(ahead);
            connection.run(&call, &|session| Box::pin(deleted(session, ahead.key.clone(), revision))).await?;
        }
    })
}

/// Reports what is probably data below the name of a lock. It still counts as a contender, as for other clients.
fn warn_if_unleased(contender: &KeyValue) {
    if contender.lease == 0 {
        tracing::warn!(
            key = %contender.key.escape_ascii(),
            "a key without a lease blocks a lock until it is deleted: give the lock a name that no data is stored under"
        );
    }
}

/// Reads the contender that has waited longest.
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

/// Reads the contender directly ahead of `own`, if that still exists.
fn predecessor(name: &[u8], own: &KeyValue) -> TxnRequest {
    let (sort_order, max_create_revision) = (SortOrder::Descend.into(), own.create_revision - 1);
    let success = vec![read(RangeRequest { sort_order, max_create_revision, ..first(name) })];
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
