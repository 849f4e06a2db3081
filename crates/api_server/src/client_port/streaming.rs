//! The response to a streaming call: messages are sent as they are produced.
//!
//! The bytes on the wire are the same as with tonic's own streams. Those keep a buffer of 8 KiB each and pass every
//! message through several layers, which is expensive on a node that reports each change to hundreds of watches.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use http_body::{Body, Frame};
use prost::Message;
use tokio_stream::Stream;
use tonic::Status;

use crate::client_port::unary::framed;

/// Builds a response from the messages of a stream, followed by its final status.
pub fn response<S, M>(messages: S) -> http::Response<tonic::body::Body>
where
    S: Stream<Item = Result<M, Status>> + Send + Unpin + 'static,
    M: Message,
{
    let mut response = http::Response::new(tonic::body::Body::new(StreamedBody { messages, has_ended: false }));
    response.headers_mut().insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

struct StreamedBody<S> {
    messages: S,
    has_ended: bool,
}

impl<S, M> Body for StreamedBody<S>
where
    S: Stream<Item = Result<M, Status>> + Unpin,
    M: Message,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let message = ready!(Pin::new(&mut self.messages).poll_next(context));
        let status = match message.unwrap_or_else(|| Err(Status::ok(""))).and_then(|message| framed(&message)) {
            Ok(message) => return Poll::Ready(Some(Ok(Frame::data(message)))),
            Err(status) => status,
        };
        self.has_ended = true;
        Poll::Ready(Some(last(&status)))
    }
}

/// The trailers that end a response with its status.
pub fn last(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::WatchResponse;
    use http_body_util::BodyExt as _;
    use tonic::Code;

    use super::*;

    fn watch_response(id: i64) -> WatchResponse {
        WatchResponse { watch_id: id, cancel_reason: "x".repeat(300), ..WatchResponse::default() }
    }

    #[tokio::test]
    async fn messages_are_framed_and_followed_by_the_status() {
        for (end, code, text) in [
            (None, Code::Ok, ""),
            (Some(Status::unavailable("no leader, 100 %")), Code::Unavailable, "no leader, 100 %"),
        ] {
            let messages = [Ok(watch_response(1)), Ok(watch_response(2))].into_iter().chain(end.map(Err));
            let response = response(tokio_stream::iter(messages.collect::<Vec<_>>()));
            assert_eq!(response.headers()["content-type"], "application/grpc");
            let whole = response.into_body().collect().await.expect("nothing fails");
            let status = Status::from_header_map(whole.trailers().expect("trailers")).expect("a status");
            assert_eq!((status.code(), status.message()), (code, text));
            let bytes = whole.to_bytes();
            let (first, second) = bytes.split_at(bytes.len() / 2);
            for (id, message) in [(1, first), (2, second)] {
                assert_eq!((message[0], &message[1..5]), (0, &(message.len() as u32 - 5).to_be_bytes()[..]));
                assert_eq!(WatchResponse::decode(&message[5..]), Ok(watch_response(id)));
            }
        }
    }
}
