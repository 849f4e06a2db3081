//! `get --stream`: reads a range with `RangeStream`.
//!
//! Invariant: the chunks are joined into the response that `Range` would return, so a stream that fails prints nothing.

use std::sync::Arc;

use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::{RangeRequest, RangeResponse};
use connect::{Client, Failure, Session};
use sinew_client::raw::{Connection, Kind};
use tonic::Status;

/// Reads the whole range within the command timeout.
pub(crate) async fn read(client: &Client, request: RangeRequest) -> Result<RangeResponse, Failure> {
    let call = client.call_options(Kind::Read);
    let bytes_max = call.receive_bytes_max;
    let connection = Connection::new(client);
    Ok(connection.run(&call, &|session| Box::pin(receive(session, request.clone(), bytes_max))).await?)
}

async fn receive(session: Arc<Session>, request: RangeRequest, bytes_max: usize) -> Result<RangeResponse, Status> {
    let (channel, request) = session.prepare(request);
    let mut client = KvClient::new(channel).max_decoding_message_size(bytes_max);
    let mut chunks = client.range_stream(request).await?.into_inner();
    let mut whole = RangeResponse::default();
    while let Some(chunk) = chunks.message().await? {
        let chunk = chunk.range_response.unwrap_or_default();
        whole.kvs.extend(chunk.kvs);
        // Only the last chunk has these.
        whole.header = chunk.header;
        whole.more = chunk.more;
        whole.count = chunk.count;
    }
    Ok(whole)
}
