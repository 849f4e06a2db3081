//! The response to a streaming call: messages are sent as they are produced.
//!
//! The bytes on the wire are the same as with tonic's own streams. Those keep a buffer of 8 KiB each and pass every
//! message through several layers, which is expensive on a node that reports each change to hundreds of watches.
//!
//! Invariant: a stream builds a message only while it has one of its connection's delivery permits. It keeps the permit
//! until the connection has written all its messages or its turn is over, and then queues behind the other streams.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use http::{HeaderMap, HeaderValue};
use http_body::{Body, Frame};
use member::request::PagePermit;
use member::shared::deliveries::{Deliveries, STALL_TIMEOUT};
use member::shared::requester::Requester;
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};
use tokio_stream::Stream;
use tokio_util::sync::PollSemaphore;
use tonic::Status;

use crate::client_port::unary::framed;

/// What a stream may send with one permit. It exceeds the send buffer, so a stream that is not read has at most two.
const TURN_BYTES: usize = 256 * 1024;

/// Builds a response from the messages of a stream, followed by its final status.
pub fn response<S, M>(messages: S) -> http::Response<tonic::body::Body>
where
    S: Stream<Item = Result<M, Status>> + Send + Unpin + 'static,
    M: Message + 'static,
{
    response_with_memory(messages.map_ok(|message| (message, None)))
}

/// Like [`response`], for messages that may hold reserved memory until the connection has written them.
pub(super) fn response_with_memory<S, M>(messages: S) -> http::Response<tonic::body::Body>
where
    S: Stream<Item = Result<(M, Option<PagePermit>), Status>> + Send + Unpin + 'static,
    M: Message,
{
    let deliveries = Requester::current().deliveries().cloned().map(Waiter::new);
    let body =
        StreamedBody { messages, deliveries, permit: Weak::new(), turn_bytes: 0, memory: None, has_ended: false };
    let mut response = http::Response::new(tonic::body::Body::new(body));
    response.headers_mut().insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// Like [`response`], for the stream that a handler has returned with its metadata and extensions.
pub fn respond<S, M>(handled: tonic::Response<S>) -> http::Response<tonic::body::Body>
where
    S: Stream<Item = Result<M, Status>> + Send + Unpin + 'static,
    M: Message + 'static,
{
    let (metadata, messages, extensions) = handled.into_parts();
    let mut response = response(messages);
    *response.extensions_mut() = extensions;
    response.headers_mut().extend(metadata.into_headers());
    response
}

struct StreamedBody<S> {
    messages: S,
    deliveries: Option<Waiter>,
    /// Owned by the unsent messages.
    permit: Weak<OwnedSemaphorePermit>,
    /// Sent with that permit.
    turn_bytes: usize,
    /// That of the last message. HTTP/1.1 and WebSockets copy a message, but poll again only when it has been sent.
    memory: Option<PagePermit>,
    has_ended: bool,
}

/// One stream's place in the queue for its connection's permits.
struct Waiter {
    deliveries: Arc<Deliveries>,
    permits: PollSemaphore,
    /// The grants at some earlier wait, and the timer that started then. Most waits are short, and do not reset it.
    stall: Option<(u64, Pin<Box<Sleep>>)>,
}

impl Waiter {
    fn new(deliveries: Arc<Deliveries>) -> Self {
        Self { permits: PollSemaphore::new(Arc::clone(&deliveries.permits)), deliveries, stall: None }
    }

    fn poll_acquire(&mut self, context: &mut Context<'_>) -> Poll<Option<OwnedSemaphorePermit>> {
        loop {
            if let Poll::Ready(permit) = self.permits.poll_acquire(context) {
                self.deliveries.on_granted();
                return Poll::Ready(permit);
            }
            let (seen, timer) =
                self.stall.get_or_insert_with(|| (self.deliveries.grants(), Box::pin(sleep(STALL_TIMEOUT))));
            ready!(timer.as_mut().poll(context));
            self.deliveries.maybe_replace(*seen);
            self.stall = None;
        }
    }
}

struct UnsentMessage {
    bytes: Bytes,
    _permit: Option<Arc<OwnedSemaphorePermit>>,
    _memory: Option<PagePermit>,
}

impl AsRef<[u8]> for UnsentMessage {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<S, M> Body for StreamedBody<S>
where
    S: Stream<Item = Result<(M, Option<PagePermit>), Status>> + Unpin,
    M: Message,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.memory = None;
        if self.has_ended {
            return Poll::Ready(None);
        }
        let held = self.permit.upgrade().filter(|_| self.turn_bytes < TURN_BYTES);
        if held.is_none() {
            (self.permit, self.turn_bytes) = (Weak::new(), 0);
        }
        let permit = match (held, &mut self.deliveries) {
            (None, Some(deliveries)) => ready!(deliveries.poll_acquire(context)).map(Arc::new),
            (held, _) => held,
        };
        let message = ready!(Pin::new(&mut self.messages).poll_next(context));
        self.permit = permit.as_ref().map_or_default(Arc::downgrade);
        let message = message.unwrap_or_else(|| Err(Status::ok("")));
        let status = match message.and_then(|(message, memory)| Ok((framed(&message)?, memory))) {
            Ok((bytes, memory)) => {
                self.turn_bytes += bytes.len();
                self.memory.clone_from(&memory);
                let unsent = UnsentMessage { bytes, _permit: permit, _memory: memory };
                return Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(unsent)))));
            }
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
    use futures_util::FutureExt as _;
    use http_body_util::BodyExt as _;
    use member::shared::clients::Clients;
    use tonic::Code;

    use super::*;

    fn watch_response(id: i64) -> WatchResponse {
        WatchResponse { watch_id: id, cancel_reason: "x".repeat(300), ..WatchResponse::default() }
    }

    #[tokio::test]
    async fn the_streams_of_a_connection_take_turns_once_too_many_have_unsent_messages() {
        let connected = Arc::<Clients>::default().connected(([10, 0, 0, 1], 1).into());
        let endless = || response(futures_util::stream::repeat_with(|| Ok(watch_response(1)))).into_body();
        let mut bodies: Vec<_> =
            connected.connection.anonymous().scope(async { (0..34).map(|_| endless()).collect() }).await;
        let mut next = |at: usize| tokio::task::unconstrained(bodies[at].frame()).now_or_never();
        let mut unsent: Vec<_> = (0..34).map(&mut next).collect();
        assert_eq!(unsent.iter().flatten().count(), 32);
        assert!(next(1).is_some(), "a stream with unsent messages has its permit");
        let turn = std::iter::from_fn(|| next(1)).take(TURN_BYTES).count();
        assert!((TURN_BYTES / 400..TURN_BYTES / 300).contains(&turn), "its turn ends after {turn} messages");
        unsent[0] = None;
        let [sent, later, first] = [0, 33, 32].map(&mut next);
        assert_eq!([sent.is_some(), later.is_some(), first.is_some()], [false, false, true]);
    }

    #[tokio::test]
    async fn streams_that_are_not_read_do_not_stop_the_others_of_their_connection() {
        let connected = Arc::<Clients>::default().connected(([10, 0, 0, 1], 1).into());
        let endless = || response(futures_util::stream::repeat_with(|| Ok(watch_response(1)))).into_body();
        let mut bodies: Vec<_> =
            connected.connection.anonymous().scope(async { (0..70).map(|_| endless()).collect() }).await;
        let take_all = |bodies: &mut [tonic::body::Body]| -> Vec<_> {
            bodies.iter_mut().filter_map(|body| tokio::task::unconstrained(body.frame()).now_or_never()).collect()
        };
        let stalled = take_all(&mut bodies[..32]);
        let sent = tokio::time::timeout(60 * STALL_TIMEOUT, bodies[32].frame()).await.expect("a replaced permit");
        drop((stalled, sent));
        assert_eq!(take_all(&mut bodies).len(), 32, "the returned permits are not added to the new ones");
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
