//! `RangeStream`: the answer of a range read in chunks, all at one revision.

use std::sync::Arc;

use api::etcdserverpb as pb;
use mvcc::{Chunk, RangeRequest, RangeStream, SortOrder, SortTarget, View};
use node::routing::Routing;
use tokio::sync::mpsc::Sender;
use tonic::Status;

use crate::grpc;
use crate::grpc::convert;
use crate::request::{AccessKind, Gateway, KeyAccess, ReadView, read_error};

/// Pairs in the first chunk, so that the client has something soon.
const FIRST_CHUNK_KEYS: usize = 10;
/// Pairs in later chunks at most.
const CHUNK_KEYS: usize = 16_384;

/// Checks the request and starts sending chunks.
pub(crate) async fn start(
    gateway: Arc<Gateway>,
    mut request: RangeRequest,
    sender: Sender<Result<pb::RangeStreamResponse, Status>>,
) -> Result<(), Status> {
    if request.sort_order == SortOrder::None {
        // Without an order, pairs come in the order of their keys, whatever the sort target is.
        request.sort_target = SortTarget::Key;
    }
    if !RangeStream::supports(&request) {
        return Err(Status::unimplemented("range stream does not support sorting by a field or filters by revision"));
    }
    gateway.count(KeyAccess { kind: AccessKind::Read, key: &request.key, range_end: &request.range_end });
    let reach = |routing: &Routing| routing.reach(&request.key, &request.range_end, request.revision);
    let read_view = gateway.read_view_of(reach, request.serializable, request.revision).await?;
    let verdict = gateway.allow(|| request.needs()).await?;
    let open = |view: &dyn View| RangeStream::open(view, request);
    let mut stream = read_view.look(&gateway.context.stores, open).map_err(|e| read_error(&e))?;
    let (reopen, mut now) = (read_view.reopener(), Some(read_view));
    tokio::spawn(async move {
        let mut keys = FIRST_CHUNK_KEYS;
        loop {
            // The first chunk has the state that the stream began with; the next ones read history.
            let seen = now.take().map_or_else(|| reopen(&gateway.context.stores), Ok);
            let read = match seen {
                Ok(seen) => read(&gateway, seen, stream, keys).await,
                Err(error) => Err(read_error(&error)),
            };
            match read.and_then(|read| gateway.confirm(&verdict).map(|()| read)) {
                Ok((_, None)) => return,
                Ok((rest, Some(chunk))) => {
                    stream = rest;
                    keys = CHUNK_KEYS;
                    // The client's pace: this waits while it has two chunks ahead.
                    if sender.send(Ok(response(&gateway, chunk))).await.is_err() {
                        return;
                    }
                }
                Err(status) => {
                    drop(sender.send(Err(status)).await);
                    return;
                }
            }
        }
    });
    Ok(())
}

/// Reads one chunk on a blocking thread.
async fn read(
    gateway: &Gateway,
    read_view: ReadView,
    stream: RangeStream,
    keys: usize,
) -> Result<(RangeStream, Option<Chunk>), Status> {
    let bytes = gateway.context.max_request_bytes;
    let read = move |view: &dyn View| {
        let mut stream = stream;
        stream.chunk(view, keys, bytes).map(|chunk| (stream, chunk))
    };
    gateway.read_blocking(read_view, read).await?.map_err(|error| read_error(&error))
}

/// Header, `more` and `count` stand in the last chunk only.
fn response(gateway: &Gateway, chunk: Chunk) -> pb::RangeStreamResponse {
    let mut response =
        pb::RangeResponse { kvs: chunk.kvs.into_iter().map(convert::key_value).collect(), ..Default::default() };
    if let Some(end) = chunk.end {
        response.header = grpc::header(&gateway.context, end.revision);
        response.more = end.more;
        response.count = end.count;
    }
    pb::RangeStreamResponse { range_response: Some(response) }
}
