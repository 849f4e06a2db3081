//! Unary gRPC calls: one message in, one message out, and nothing between.
//!
//! Most calls of a busy node are unary, and tonic's general machinery for streams of messages (boxes, buffers,
//! adapters) costs more than reading and writing the one message. The bytes on the wire are the same.
//!
//! Invariant: a call gets its handler's response, or a status that describes what is wrong with the request; a message
//! is never decoded before it is complete, nor buffered beyond the limit.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use member::errors;
use member::request::{EncodedFields, ResponsePermit, UNIT_BYTES, request_permit};
use member::shared::call_timing::{self, Stage};
use member::shared::fair_queue::Permit;
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::client_port::gzip;

/// The size of a message's prefix: the compression flag and the length.
pub const PREFIX_BYTES: usize = 5;
/// Encoding a larger response would delay the other clients of this thread.
const INLINE_ENCODING_BYTES: usize = 1024 * 1024;

/// Reads the request's message of at most `bytes_max`, calls the handler, and encodes its response.
pub(crate) async fn serve<B, M, R, F>(
    request: http::Request<B>,
    bytes_max: usize,
    handler: impl FnOnce(Request<M>) -> F,
) -> http::Response<UnaryBody>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
    M: Message + Default,
    R: Message + 'static,
    F: Future<Output = Result<Response<R>, Status>>,
{
    let (head, body) = request.into_parts();
    let is_compressed = match gzip::is_used(&head.headers) {
        Ok(is_compressed) => is_compressed,
        Err(status) => return status.into_http(),
    };
    let compresses = is_compressed && gzip::is_accepted(&head.headers);
    let received = call_timing::waits(Stage::Receiving, receive(body, bytes_max, is_compressed)).await;
    let (message, _permit) = match received.and_then(|(message, permit)| Ok((decode(message)?, permit))) {
        Ok(received) => received,
        Err(status) => return status.into_http(),
    };
    let request = Request::from_parts(MetadataMap::from_headers(head.headers), head.extensions, message);
    match handler(request).await {
        Ok(response) => respond(response, compresses).await,
        Err(status) => status.into_http(),
    }
}

/// Encodes the response to a call. Its [`ResponsePermit`] stays in the extensions.
pub async fn respond<R: Message + 'static>(mut response: Response<R>, compresses: bool) -> http::Response<UnaryBody> {
    let permit = response.extensions_mut().remove::<ResponsePermit>();
    let mut reply = if permit.as_ref().is_some_and(|permit| permit.bytes() >= INLINE_ENCODING_BYTES) {
        let encoded = tokio::task::spawn_blocking(move || encode_response(response, compresses)).await;
        encoded.unwrap_or_else(|_| Status::from(errors::stopped_while_deciding()).into_http())
    } else {
        encode_response(response, compresses)
    };
    if compresses {
        Box::pin(compress(&mut reply)).await;
    }
    if let Some(permit) = permit {
        reply.extensions_mut().insert(permit);
    }
    reply
}

/// The one message of a call, which may be compressed if the call `is_compressed`. The permit covers its memory.
pub async fn receive<B>(mut body: B, bytes_max: usize, is_compressed: bool) -> Result<(Bytes, Option<Permit>), Status>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let (mut whole, mut permit) = (Bytes::new(), None);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::cancelled(format!("the request ended early: {error}")))?;
        // Clients send no trailers that mean anything.
        let Ok(data) = frame.into_data() else { continue };
        whole = if whole.is_empty() { data } else { joined(whole, &data) };
        check_prefix(&whole, bytes_max, is_compressed)?;
        // A message that arrives at once is small, or comes from the gateway, which has its permit.
        if permit.is_none() && whole.len() >= PREFIX_BYTES && whole.len() < PREFIX_BYTES + length(&whole) {
            // Large requests that waited to enlarge their permits could deadlock.
            let may_grow = whole[0] != 0 && length(&whole) >= UNIT_BYTES;
            permit = request_permit(if may_grow { bytes_max } else { length(&whole) }).await?;
        }
    }
    if whole.is_empty() {
        return Err(Status::internal("the request contains no message"));
    }
    if whole.len() < PREFIX_BYTES || whole.len() < PREFIX_BYTES + length(&whole) {
        return Err(Status::internal("the request ended in the middle of its message"));
    }
    let is_compressed = whole.get_u8() != 0;
    whole.advance(PREFIX_BYTES - 1);
    if is_compressed {
        (whole, permit) = Box::pin(decompress(whole, permit, bytes_max)).await?;
    }
    call_timing::received(&whole);
    Ok((whole, permit))
}

/// Decodes a request's message, or returns the status for a malformed one.
pub fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(format!("cannot decode the request message: {error}")))
}

/// Returns the content of a compressed message, with a permit for that size. The permit of a large message covers
/// `bytes_max` already.
async fn decompress(
    packed: Bytes,
    mut permit: Option<Permit>,
    bytes_max: usize,
) -> Result<(Bytes, Option<Permit>), Status> {
    if packed.len() < UNIT_BYTES {
        drop(permit);
        // If the message is invalid, the second attempt reports that.
        if let Ok(message) = gzip::unpack(&packed, bytes_max.min(UNIT_BYTES)) {
            let permit = request_permit(message.len()).await?;
            return Ok((message, permit));
        }
        permit = request_permit(bytes_max).await?;
    }
    let message = gzip::unpack(&packed, bytes_max)?;
    if let Some(permit) = &mut permit {
        permit.shrink_to(message.len().div_ceil(UNIT_BYTES));
    }
    Ok((message, permit))
}

fn joined(first: Bytes, second: &Bytes) -> Bytes {
    let mut joined = BytesMut::from(first);
    joined.extend_from_slice(second);
    joined.freeze()
}

/// The length that the prefix announces.
fn length(whole: &[u8]) -> usize {
    u32::from_be_bytes([whole[1], whole[2], whole[3], whole[4]]) as usize
}

/// Refuses an invalid message as soon as its first bytes show it.
fn check_prefix(whole: &[u8], bytes_max: usize, is_compressed: bool) -> Result<(), Status> {
    if whole.len() < PREFIX_BYTES {
        return Ok(());
    }
    if whole[0] > u8::from(is_compressed) {
        return Err(Status::internal("a message with the compressed flag, but no grpc-encoding was specified"));
    }
    let length = length(whole);
    if length > bytes_max {
        // This is grpc-go's error message, which etcd clients recognize.
        return Err(Status::resource_exhausted(format!(
            "grpc: received message larger than max ({length} vs. {bytes_max})"
        )));
    }
    if whole.len() > PREFIX_BYTES + length {
        return Err(Status::internal("the request contains more than one message"));
    }
    Ok(())
}

/// A message as it goes on the wire.
pub fn framed(message: &impl Message) -> Result<Bytes, Status> {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    put_prefix(&mut bytes, length)?;
    message.encode(&mut bytes).expect("the buffer has capacity for the message");
    Ok(bytes.into())
}

fn put_prefix(out: &mut Vec<u8>, length: usize) -> Result<(), Status> {
    let announced = u32::try_from(length).map_err(|_| {
        Status::resource_exhausted(format!("a response of {length} bytes exceeds gRPC's message size limit"))
    })?;
    out.put_u8(0);
    out.put_u32(announced);
    Ok(())
}

/// The body for a message that begins with encoded fields. They are copied only if it `compresses` the message.
fn body_after(first: EncodedFields, rest: &impl Message, compresses: bool) -> Result<UnaryBody, Status> {
    let mut prefix = Vec::with_capacity(PREFIX_BYTES);
    put_prefix(&mut prefix, first.bytes() + rest.encoded_len())?;
    let mut pieces = first.0;
    pieces.push(rest.encode_to_vec().into());
    if compresses {
        pieces.insert(0, prefix.into());
        return Ok(UnaryBody::new(pieces.concat().into()));
    }
    Ok(UnaryBody { later: pieces.into(), ..UnaryBody::new(prefix.into()) })
}

fn encode_response<R: Message>(response: Response<R>, compresses: bool) -> http::Response<UnaryBody> {
    let (metadata, message, mut extensions) = response.into_parts();
    let body = match extensions.remove() {
        Some(first) => body_after(first, &message, compresses),
        None => framed(&message).map(UnaryBody::new),
    };
    let mut reply = match body {
        Ok(body) => http::Response::new(body),
        Err(status) => return status.into_http(),
    };
    *reply.headers_mut() = metadata.into_headers();
    reply.headers_mut().insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    reply
}

async fn compress(reply: &mut http::Response<UnaryBody>) {
    if let Remaining::Message(message) = std::mem::take(&mut reply.body_mut().remaining) {
        reply.body_mut().remaining = Remaining::Message(gzip::pack(message).await);
        gzip::mark(reply.headers_mut());
    }
}

/// The part of the body that has not been sent yet.
#[derive(Debug, Default)]
enum Remaining {
    Message(Bytes),
    Trailers,
    #[default]
    Nothing,
}

/// The response to a unary call; without a message it is a status, which is in the headers.
#[derive(Default)]
pub struct UnaryBody {
    remaining: Remaining,
    /// The further pieces of a large message.
    later: VecDeque<Bytes>,
}

impl UnaryBody {
    /// One message as it goes on the wire.
    pub(crate) fn new(message: Bytes) -> Self {
        Self { remaining: Remaining::Message(message), later: VecDeque::new() }
    }

    /// The size of the message, before any of it is sent.
    pub(crate) fn message_bytes(&self) -> u64 {
        self.unsent_bytes().saturating_sub(PREFIX_BYTES) as u64
    }

    fn unsent_bytes(&self) -> usize {
        match &self.remaining {
            Remaining::Message(next) => next.len() + self.later.iter().map(Bytes::len).sum::<usize>(),
            Remaining::Trailers | Remaining::Nothing => 0,
        }
    }
}

impl Body for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(match std::mem::take(&mut self.remaining) {
            Remaining::Message(message) => {
                self.remaining = self.later.pop_front().map_or(Remaining::Trailers, Remaining::Message);
                Some(Ok(Frame::data(message)))
            }
            Remaining::Trailers => {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert("grpc-status", HeaderValue::from_static("0"));
                Some(Ok(Frame::trailers(trailers)))
            }
            Remaining::Nothing => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.remaining, Remaining::Nothing)
    }

    fn size_hint(&self) -> SizeHint {
        // No exact size, because a content-length would be sent then.
        let mut hint = SizeHint::new();
        hint.set_lower(self.unsent_bytes() as u64);
        hint
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::PutRequest;
    use http_body_util::StreamBody;
    use tonic::Code;

    use super::*;

    const BYTES_MAX: usize = 100;

    fn put(bytes: usize) -> PutRequest {
        PutRequest { key: Bytes::from_static(b"k"), value: vec![7; bytes].into(), ..PutRequest::default() }
    }

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        [&[flag], &u32::try_from(message.len()).expect("small").to_be_bytes()[..], message].concat()
    }

    /// Sends a body in these pieces to a handler that echoes the request.
    async fn echoed(pieces: Vec<&[u8]>) -> http::Response<UnaryBody> {
        echoed_with(&[], pieces).await
    }

    async fn echoed_with(headers: &[(&'static str, &'static str)], pieces: Vec<&[u8]>) -> http::Response<UnaryBody> {
        let frames = pieces.into_iter().map(|piece| Ok::<_, !>(Frame::data(Bytes::copy_from_slice(piece))));
        let body = StreamBody::new(tokio_stream::iter(frames.collect::<Vec<_>>()));
        let mut request = http::Request::new(body);
        request.headers_mut().insert("fence", HeaderValue::from_static("5"));
        for (name, value) in headers {
            request.headers_mut().insert(*name, HeaderValue::from_static(value));
        }
        serve(request, BYTES_MAX, |request: Request<PutRequest>| async move {
            assert_eq!(request.metadata().get("fence").expect("headers are metadata"), "5");
            let mut response = Response::new(request.into_inner());
            response.metadata_mut().insert("told", "yes".parse().expect("ascii"));
            Ok(response)
        })
        .await
    }

    async fn refusal(pieces: Vec<&[u8]>) -> (Code, String) {
        let response = echoed(pieces).await;
        assert!(response.body().is_end_stream(), "the status is in the headers");
        let status = Status::from_header_map(response.headers()).expect("a status");
        (status.code(), status.message().to_owned())
    }

    #[tokio::test]
    async fn a_message_is_accepted_however_it_is_split() {
        let wanted = put(40);
        let whole = framed(0, &wanted.encode_to_vec());
        for cut in 0..=whole.len() {
            for second in [cut, whole.len().min(cut + 3)] {
                let response = echoed(vec![&whole[..cut], &whole[cut..second], &whole[second..]]).await;
                assert_eq!(response.headers()["content-type"], "application/grpc");
                assert_eq!(response.headers()["told"], "yes");
                assert!(!response.headers().contains_key("grpc-status"));
                let reply = response.into_body().collect().await.expect("nothing fails");
                assert_eq!(reply.trailers().expect("trailers")["grpc-status"], "0");
                assert_eq!(reply.to_bytes(), whole, "cut at {cut} and {second}");
            }
        }
    }

    #[tokio::test]
    async fn anything_but_one_message_is_rejected_with_a_reason() {
        let good = framed(0, &put(10).encode_to_vec());
        let large = framed(0, &put(BYTES_MAX).encode_to_vec());
        let check = |of: (Code, String), code, part: &str| assert!(of.0 == code && of.1.contains(part), "{of:?}");
        check(refusal(vec![]).await, Code::Internal, "no message");
        check(refusal(vec![b""]).await, Code::Internal, "no message");
        check(refusal(vec![&good[..3]]).await, Code::Internal, "in the middle");
        check(refusal(vec![&good[..good.len() - 1]]).await, Code::Internal, "in the middle");
        check(refusal(vec![&good, &good]).await, Code::Internal, "more than one");
        check(refusal(vec![&good, b"\0"]).await, Code::Internal, "more than one");
        check(refusal(vec![&framed(1, b"zip")]).await, Code::Internal, "compressed");
        check(refusal(vec![&framed(0, b"\xff\xff\xff")]).await, Code::Internal, "cannot decode");
        // The rest of a message that is too large is not waited for.
        let sizes = format!("({} vs. {BYTES_MAX})", large.len() - PREFIX_BYTES);
        check(refusal(vec![&large[..5]]).await, Code::ResourceExhausted, &sizes);
    }

    #[tokio::test]
    async fn a_compressed_request_gets_a_compressed_response() {
        let wanted = put(60);
        let plain = Bytes::from(framed(0, &wanted.encode_to_vec()));
        let packed = gzip::pack(plain.clone()).await;
        for (accepted, flag) in [("identity,gzip", 1), ("identity", 0)] {
            // A client may send individual messages uncompressed.
            for sent in [&packed, &plain] {
                let headers = [("grpc-encoding", "gzip"), ("grpc-accept-encoding", accepted)];
                let response = echoed_with(&headers, vec![sent]).await;
                assert_eq!(response.headers().contains_key("grpc-encoding"), flag == 1);
                let reply = response.into_body().collect().await.expect("nothing fails").to_bytes();
                assert_eq!(reply[0], flag);
                let message = reply.slice(PREFIX_BYTES..);
                let message = if flag == 1 { gzip::unpack(&message, BYTES_MAX).expect("gzip") } else { message };
                assert_eq!(PutRequest::decode(message), Ok(wanted.clone()));
            }
        }
    }

    #[tokio::test]
    async fn a_message_that_decompresses_beyond_the_limit_is_refused() {
        let large = gzip::pack(framed(0, &put(BYTES_MAX).encode_to_vec()).into()).await;
        assert!(large.len() < BYTES_MAX, "repeated bytes compress well");
        let response = echoed_with(&[("grpc-encoding", "gzip")], vec![&large]).await;
        let status = Status::from_header_map(response.headers()).expect("a status");
        assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        let response = echoed_with(&[("grpc-encoding", "deflate")], vec![&large]).await;
        assert_eq!(response.headers()["grpc-status"], "12");
    }
}
