//! `RangeStream`: streams a range in chunks, all read at one revision.

use std::sync::Arc;

use api::etcdserverpb as pb;
use member::convert;
use member::request::{Cursor, Reader};
use member::state::MemberState;
use mvcc::Chunk;
use tokio::sync::mpsc::Sender;
use tonic::Status;

/// Key-value pairs in the first chunk, which is small so that it arrives quickly.
const FIRST_CHUNK_KEYS: usize = 10;
/// The maximum number of key-value pairs in each later chunk.
const CHUNK_KEYS: usize = 16_384;

/// Sends the chunks of a range until its end, an error, or the disconnection of the client.
pub(super) async fn send(
    reader: Arc<Reader>,
    state: Arc<MemberState>,
    mut cursor: Cursor,
    sender: Sender<Result<pb::RangeStreamResponse, Status>>,
) {
    let mut keys_max = FIRST_CHUNK_KEYS;
    loop {
        let chunk;
        (cursor, chunk) = match reader.next_chunk(cursor, keys_max).await {
            Ok(Some(next)) => next,
            Ok(None) => return,
            Err(error) => return drop(sender.send(Err(state.read_error(error).into())).await),
        };
        keys_max = CHUNK_KEYS;
        // Backpressure: this waits while the channel to the client is full.
        if sender.send(Ok(response(&state, chunk))).await.is_err() {
            return;
        }
    }
}

/// Only the last chunk has the header, `more` and `count`.
fn response(state: &MemberState, chunk: Chunk) -> pb::RangeStreamResponse {
    let mut response =
        pb::RangeResponse { kvs: chunk.kvs.into_iter().map(convert::key_value).collect(), ..Default::default() };
    if let Some(end) = chunk.end {
        response.header = state.header(end.revision);
        response.more = end.more;
        response.count = end.count;
    }
    pb::RangeStreamResponse { range_response: Some(response) }
}
