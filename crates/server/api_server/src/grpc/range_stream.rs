//! `RangeStream`: streams a range in chunks, all read at one revision.

use std::sync::Arc;

use api::etcdserverpb as pb;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use member::convert;
use member::errors::{self, Error};
use member::request::{Cursor, Reader};
use member::shared::requester::Requester;
use member::state::MemberState;
use mvcc::Chunk;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// Key-value pairs in the first chunk, which is small so that it arrives quickly.
const FIRST_CHUNK_KEYS: usize = 10;
/// The maximum number of key-value pairs in each later chunk.
const CHUNK_KEYS: usize = 16_384;

/// The chunks of a range, until its end or an error. Each is read when the client has received the previous one.
pub(super) fn chunks(
    reader: Arc<Reader>,
    state: Arc<MemberState>,
    cursor: Cursor,
) -> BoxStream<'static, Result<pb::RangeStreamResponse, Status>> {
    let requester = Requester::current();
    let next = move |(cursor, keys_max)| {
        let (reader, state) = (Arc::clone(&reader), Arc::clone(&state));
        let reading = requester.clone().scope(async move {
            let next = reader.next_chunk(cursor, keys_max).await.map_err(|error| state.read_error(error))?;
            Ok::<_, Error>(next.map(|(cursor, chunk)| (response(&state, chunk), (cursor, CHUNK_KEYS))))
        });
        // On its own task, because the stream of a slow client may not be polled, and would keep its turn to read.
        let reading = AbortOnDropHandle::new(tokio::spawn(reading));
        async { Ok(reading.await.map_err(|_| errors::stopped())??) }
    };
    stream::try_unfold((cursor, FIRST_CHUNK_KEYS), next).boxed()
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
