//! The start of a `Watch` call, on a member or an edge.
//!
//! Invariant: if a call starts with a request to create a watch, its response headers are sent only with the response
//! to that request, as in etcd. Clients such as Rust's `etcd-client` return when they have the headers, and their users
//! expect the watch to report every later write.

use std::pin::Pin;
use std::time::Duration;

use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchRequest, WatchResponse};
use futures_util::stream::{self, Stream, StreamExt as _};
use member::request::PagePermit;
use tonic::codec::{BufferSettings, CompressionEncoding};
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

use crate::client_port::{budgeted, streaming};
use crate::grpc::WatchRequests;

/// How long the headers wait for the first request. Unlike etcd, Sinew also serves a client that sends nothing until it
/// has the headers.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_millis(50);

/// Responds to a call with the stream that `open` makes of its requests.
pub async fn respond<S>(
    body: tonic::body::Body,
    encoding: Option<CompressionEncoding>,
    receive_max: usize,
    open: impl FnOnce(WatchRequests) -> Result<S, Status>,
) -> Result<http::Response<tonic::body::Body>, Status>
where
    S: Stream<Item = Result<(WatchResponse, Option<PagePermit>), Status>> + Send + Unpin + 'static,
{
    // Requests are small and few, and each stream keeps a buffer.
    let decoder = ProstCodec::<WatchResponse, _>::raw_decoder(BufferSettings::new(512, 0));
    let body = budgeted::request(body, receive_max);
    let mut requests = Streaming::new_request(decoder, body, encoding, Some(receive_max)).peekable();
    let request = tokio::time::timeout(FIRST_REQUEST_TIMEOUT, Pin::new(&mut requests).peek()).await;
    let creates = matches!(request, Ok(Some(Ok(WatchRequest { request_union: Some(RequestUnion::CreateRequest(_)) }))));
    let mut responses = open(requests)?;
    let first = if creates { responses.next().await } else { None };
    Ok(streaming::response_with_memory(stream::iter(first).chain(responses)))
}
