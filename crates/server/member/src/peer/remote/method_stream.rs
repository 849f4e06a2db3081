//! Both sides of a stream that carries one call of a gRPC method: one record in each direction.
//!
//! Invariant: these calls have their own streams and limits, so calls to holders cannot use up their capacity. A call
//! that has started runs to its end, even if its stream is reset.

use std::sync::Arc;

use base::NodeId;
use base::codec::{self, put_bytes};
use base::limits::PEER_FRAME_BYTES_MAX;
use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use http::{Request, Uri};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tonic::Status;

use super::caller_stream::Interruption;
use super::record::{self, Damaged};
use super::stream;
use crate::peer::call::{self, CALL_TIMEOUT, Incoming};
use crate::shared::member_list::MemberList;

/// The path that distinguishes these streams from those of calls to holders.
pub(super) const PATH: &str = "/method";
/// The maximum number of calls that a member serves at a time, and that it has in flight to another.
pub(super) const CALLS_MAX: usize = 5 * placement::admin::NODES_MAX;

/// Queues a call on a connection. If this fails, it was not sent.
pub(super) fn send(connection: &SendRequest<Bytes>, method: &str, message: &[u8]) -> Result<ResponseFuture, h2::Error> {
    let head = Request::post(Uri::from_static("http://sinew/method")).body(()).expect("the request is well-formed");
    let (response, mut request) = connection.clone().send_request(head, false)?;
    request.send_data(encode_call(request.stream_id().as_u32(), method, message), true)?;
    Ok(response)
}

/// Waits for the encoded response.
pub(super) async fn receive(response: ResponseFuture) -> Result<Bytes, Interruption> {
    read_record(response.await?.into_body()).await
}

/// Serves the calls of all connections.
pub(super) struct Methods {
    member_list: Arc<MemberList>,
    incoming_calls: mpsc::Sender<Incoming>,
    pub(super) permits: Semaphore,
}

impl Methods {
    pub(super) fn new(member_list: Arc<MemberList>, incoming_calls: mpsc::Sender<Incoming>) -> Self {
        Self { member_list, incoming_calls, permits: Semaphore::new(CALLS_MAX) }
    }

    /// Serves a stream of member `from`.
    pub(super) async fn serve(
        self: Arc<Self>,
        from: NodeId,
        body: RecvStream,
        mut respond: SendResponse<Bytes>,
    ) -> Result<(), h2::Error> {
        let response = self.execute(from, body).await;
        let mut out = Vec::new();
        record::put(&mut out, respond.stream_id().as_u32(), 0, |out| call::encode_response(&response, out));
        respond.send_response(http::Response::new(()), false)?.send_data(out.into(), true)
    }

    /// Until the call is dispatched it is not applied, so the errors may invite a retry.
    async fn execute(&self, from: NodeId, body: RecvStream) -> Result<Bytes, Status> {
        let _permit = self.permits.try_acquire().map_err(|_| call::overloaded())?;
        let damaged = |error: String| Status::unavailable(format!("sinew: a call did not arrive intact: {error}"));
        let record = timeout(CALL_TIMEOUT, read_record(body)).await.map_err(|error| damaged(error.to_string()))?;
        let (method, message) = record.and_then(decode_call).map_err(|error| damaged(error.to_string()))?;
        // A connection may outlast the membership of the member that opened it.
        if self.member_list.was_removed(from) {
            return Err(Status::unavailable("etcdserver: the member has been removed from the cluster"));
        }
        call::dispatch(&self.incoming_calls, method, message, false).await
    }
}

fn encode_call(stream: u32, method: &str, message: &[u8]) -> Bytes {
    let mut out = Vec::new();
    record::put(&mut out, stream, 0, |out| {
        put_bytes(out, method.as_bytes());
        put_bytes(out, message);
    });
    out.into()
}

fn decode_call(contents: Bytes) -> Result<(String, Bytes), Interruption> {
    Ok(codec::decode(contents, "call of a method")?)
}

async fn read_record(mut body: RecvStream) -> Result<Bytes, Interruption> {
    let (id, mut input) = (body.stream_id().as_u32(), BytesMut::new());
    loop {
        if let Some((_, contents)) = record::take(&mut input, id, PEER_FRAME_BYTES_MAX)? {
            return Ok(contents);
        }
        input.extend_from_slice(&stream::next_data(&mut body).await?.ok_or(Damaged)?);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTENTS: &[u8] = b"\x04/a/B\x01m";

    #[test]
    fn golden_bytes_and_no_prefix_is_accepted() {
        assert_eq!(encode_call(3, "/a/B", b"m"), [b"\x07\0\0\0\0", CONTENTS, b"\x87\x0b\x49\x68"].concat());
        assert_eq!(decode_call(CONTENTS.into()).ok(), Some(("/a/B".to_owned(), "m".into())));
        assert!((0..CONTENTS.len()).all(|length| decode_call(CONTENTS[..length].into()).is_err()));
    }

    #[test]
    fn damaged_input_is_decoded_or_rejected() {
        let fuzz = fuzz::Fuzz::new("method_calls", env!("CARGO_MANIFEST_DIR")).seed(CONTENTS);
        fuzz.run(|input| drop(decode_call(Bytes::copy_from_slice(input))));
    }
}
