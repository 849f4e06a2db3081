//! Reads the response of a gRPC call, and turns it into one JSON body, or into one JSON line for each message.
//!
//! Invariant: the next message is read only when the client can receive it, and dropping the JSON drops the call.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use api::methods::Effect;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt as _, StreamBody};
use member::request::ResponsePermit;
use tonic::body::Body;
use tonic::{Code, Status};

use super::requests::Failure;
use super::routes::Route;
use super::workers::Workers;
use super::{PREFIX_BYTES, encode, metadata, status};

/// A large body is passed to the connection in slices of this size, because the connection copies what it is given.
const SLICE_BYTES: usize = 64 * 1024;
/// A message of a stream above this size may own a [`PagePermit`](member::request::PagePermit).
const LARGE_MESSAGE_BYTES: usize = 1024 * 1024;

/// The response to a call, for HTTP or a WebSocket.
pub(super) struct Reply {
    status: StatusCode,
    headers: HeaderMap,
    content: Content,
    /// The share of the memory budget passes from the gRPC response to its JSON.
    permit: Option<ResponsePermit>,
}

enum Content {
    Single(SingleBody),
    /// Lines that end with a newline.
    Lines(BoxStream<'static, Bytes>),
}

impl Reply {
    pub(super) fn error(error: &Status) -> Self {
        let content = Content::Single(SingleBody { json: status::body(error), frame_bytes: SLICE_BYTES, _call: None });
        Self { status: status::http_status(error.code()), headers: metadata::error(error), content, permit: None }
    }

    /// Waits for the first message of a response, since an error in its place determines the HTTP status.
    pub(super) async fn read(response: Response<Body>, route: Arc<Route>, workers: Workers, failure: Failure) -> Self {
        let (mut head, body) = response.into_parts();
        let (headers, permit) = (metadata::response(&head.headers), head.extensions.remove());
        let end = Status::from_header_map(&head.headers);
        let mut responses = Responses { body, received: Bytes::new(), end, route, workers, failure };
        if responses.route.sends_many {
            let first = responses.next_json().await;
            let status = first.as_ref().map_or_else(|error| status::http_status(error.code()), |_| StatusCode::OK);
            return Self { status, headers, content: Content::Lines(responses.into_lines(first)), permit };
        }
        match responses.only_json().await {
            Ok(json) => {
                // The client port cuts a response that has a permit.
                let frame_bytes = if Option::is_some(&permit) { usize::MAX } else { SLICE_BYTES };
                let content = Content::Single(SingleBody { json, frame_bytes, _call: Some(responses.body) });
                Self { status: StatusCode::OK, headers, content, permit }
            }
            Err(error) => match responses.route.effect {
                Effect::Read => Self::error(&error),
                Effect::Write => Self::error(&status::of_write(error)),
            },
        }
    }

    /// Each line of a stream is one frame, and thus one chunk of HTTP/1.1: some clients parse chunk by chunk.
    pub(super) fn into_http(self) -> Response<Body> {
        let mut response = Response::new(match self.content {
            Content::Single(body) => Body::new(body),
            Content::Lines(lines) => Body::new(StreamBody::new(lines.map(|line| Ok::<_, Status>(Frame::data(line))))),
        });
        if let Some(permit) = self.permit {
            response.extensions_mut().insert(permit);
        }
        *response.status_mut() = self.status;
        *response.headers_mut() = self.headers;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }

    /// The JSON texts without newlines, each with the permit of the response. The call stays open as long as the stream
    /// exists.
    pub(super) fn into_texts(self) -> BoxStream<'static, (Bytes, ResponsePermit)> {
        let texts = match self.content {
            Content::Single(mut body) => stream::iter([()]).map(move |()| body.take_whole()).boxed(),
            Content::Lines(lines) => lines.map(|line| line.slice(..line.len() - 1)).boxed(),
        };
        texts.zip(stream::repeat(self.permit.unwrap_or_default())).boxed()
    }
}

/// Keeps a message, and thus its reserved memory, for as long as the connection has its JSON.
struct LargeLine {
    json: Vec<u8>,
    _message: Bytes,
}

impl AsRef<[u8]> for LargeLine {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

/// The messages of a gRPC response.
struct Responses {
    body: Body,
    /// Bytes of the body that belong to the next messages.
    received: Bytes,
    /// The status of the call, once it has ended.
    end: Option<Status>,
    route: Arc<Route>,
    workers: Workers,
    failure: Failure,
}

impl Responses {
    async fn only_json(&mut self) -> Result<Bytes, Status> {
        match (self.next_json().await?, self.next_message().await?) {
            (Some(json), None) => Ok(json),
            _ => Err(Status::internal("sinew: the service did not send exactly one response")),
        }
    }

    fn into_lines(self, first: Result<Option<Bytes>, Status>) -> BoxStream<'static, Bytes> {
        let next = |state: Option<(Self, Option<_>)>| async {
            let (mut responses, first) = state?;
            let json = match first {
                Some(first) => first,
                None => responses.next_json().await,
            };
            match json {
                Ok(line) => Some((line?, Some((responses, None)))),
                Err(error) => Some((status::line(&error), None)),
            }
        };
        stream::unfold(Some((self, Some(first))), next).boxed()
    }

    /// The next message as JSON; in a stream, as a `result` on a line of its own.
    async fn next_json(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(message) = self.next_message().await? else { return Ok(None) };
        let (route, bytes) = (Arc::clone(&self.route), message.len());
        let convert = move || {
            let (before, after) = if route.sends_many { (r#"{"result":"#, "}\n") } else { ("", "") };
            // Enough for base64, and for the names in a response with one key.
            let mut json = Vec::with_capacity(bytes + bytes / 2 + 256);
            json.extend_from_slice(before.as_bytes());
            encode::message(&route.response, &message, &mut json)
                .map_err(|error| Status::internal(format!("sinew: cannot convert the response to JSON: {error}")))?;
            json.extend_from_slice(after.as_bytes());
            if route.sends_many && bytes > LARGE_MESSAGE_BYTES {
                return Ok(Some(Bytes::from_owner(LargeLine { json, _message: message })));
            }
            Ok(Some(json.into()))
        };
        self.workers.run(bytes, convert).await
    }

    async fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(&[_, length @ ..]) = self.received.first_chunk::<PREFIX_BYTES>() {
                let end = PREFIX_BYTES + u32::from_be_bytes(length) as usize;
                if end <= self.received.len() {
                    return Ok(Some(self.received.split_to(end).split_off(PREFIX_BYTES)));
                }
            }
            if let Some(end) = &self.end {
                // A single response stands even if later requests were invalid: it may report a write.
                let failure = self.failure.get().filter(|_| self.route.sends_many);
                let error = Some(end).filter(|end| end.code() != Code::Ok).or(failure);
                return error.map_or(Ok(None), |error| Err(error.clone()));
            }
            self.receive().await?;
        }
    }

    async fn receive(&mut self) -> Result<(), Status> {
        let frame = self.body.frame().await;
        let frame =
            frame.ok_or_else(|| Status::internal("sinew: the service ended the response without a status"))??;
        match frame.into_data() {
            Ok(data) if self.received.is_empty() => self.received = data,
            Ok(data) => {
                let mut joined = BytesMut::from(std::mem::take(&mut self.received));
                joined.extend_from_slice(&data);
                self.received = joined.freeze();
            }
            Err(frame) => self.end = frame.trailers_ref().and_then(Status::from_header_map),
        }
        Ok(())
    }
}

/// A body of known length.
struct SingleBody {
    json: Bytes,
    frame_bytes: usize,
    /// Keeps the call open until the body is sent.
    _call: Option<Body>,
}

impl SingleBody {
    fn take_whole(&mut self) -> Bytes {
        std::mem::take(&mut self.json)
    }
}

impl http_body::Body for SingleBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let length = self.json.len().min(self.frame_bytes);
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.json.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.json.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.json.len() as u64)
    }
}
