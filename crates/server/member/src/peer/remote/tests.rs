//! Calls over real sockets, with the connection broken at each point.

use std::assert_matches;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use base::limits::RESPONSES_BYTES_MAX;
use base::{ClusterId, GroupId, NodeId};
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use procedures::remote::{CALL_BYTES_MAX, Call, CallFailure, HolderError, Reply, Service};
use tls::Socket;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::caller_stream::CallerStream;
use super::handover::{self, Detached, NodeSide};
use super::record::{self, CALLS_MAX, Recipient};
use super::stream::STREAMS_MAX;
use super::{Connections, Handler, Listener, method_stream, stream};
use crate::errors::Error;
use crate::peer::call::{self, Incoming};
use crate::shared::member_list::{Member, MemberList};

/// Longer than any test.
const LONG: Duration = Duration::from_secs(3600);
const SHORT: Duration = Duration::from_millis(10);
const HOLD: &[u8] = b"hold";

/// Replies with the body of the call. A call with the body [`HOLD`] waits until it is released.
#[derive(Default)]
struct Echo {
    held: Notify,
    release: Notify,
    /// Notified when a held call ends, even by cancellation.
    ended: Notify,
}

impl Handler for Echo {
    async fn handle(&self, _: NodeId, call: Call) -> Reply {
        if call.body == HOLD {
            let _ended = DropGuard::new(&self.ended, Notify::notify_one);
            self.held.notify_one();
            self.release.notified().await;
        }
        served(call.body)
    }
}

fn served(body: impl Into<Bytes>) -> Reply {
    Reply { leaders: Vec::new(), result: Ok(body.into()) }
}

fn write(body: impl Into<Bytes>) -> Call {
    Call { service: Service::Write, partitions: vec![GroupId(1)], body: body.into() }
}

/// The two ends of a connection.
async fn sockets() -> (Socket, Socket) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let outbound = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (inbound, _) = listener.accept().await.unwrap();
    [&outbound, &inbound].into_iter().for_each(|stream| stream.set_nodelay(true).unwrap());
    (Socket::Plain(outbound.into()), Socket::Plain(inbound.into()))
}

async fn read_to_end(mut body: h2::RecvStream) -> BytesMut {
    let mut all = BytesMut::new();
    while let Some(data) = stream::next_data(&mut body).await.unwrap() {
        all.extend_from_slice(&data);
    }
    all
}

/// A caller and a holder. The test takes the place of their node threads.
struct Pair {
    connections: Connections,
    node: NodeSide,
    echo: Arc<Echo>,
    listener: Listener,
    member_list: Arc<MemberList>,
    stop: watch::Sender<bool>,
    /// The calls of methods that have arrived.
    incoming: tokio::sync::Mutex<mpsc::Receiver<Incoming>>,
}

impl Pair {
    fn new(ping_timeout: Duration, call_timeout: Duration) -> Self {
        let (node, dials, mut accepted) = handover::channels(1);
        let (echo, stop) = (Arc::<Echo>::default(), watch::Sender::new(false));
        let (member_list, (calls, incoming)) = (Arc::new(MemberList::empty(ClusterId(1), NodeId(2))), mpsc::channel(8));
        let listener = Listener::new(LONG, Arc::clone(&member_list), calls);
        tokio::spawn(listener.clone().serve(accepted.remove(0), Arc::clone(&echo), stop.subscribe()));
        let connections = Connections::new(dials, ping_timeout, call_timeout);
        Self { connections, node, echo, listener, member_list, stop, incoming: incoming.into() }
    }

    /// Opens a connection, and returns the holder's end of it.
    async fn dial(&mut self) -> Socket {
        let (outbound, inbound) = sockets().await;
        self.connections.start_connecting(NodeId(2));
        let dial = self.node.dials.recv().await.unwrap();
        assert!(dial.result.send(Ok(Detached::new(outbound))).is_ok());
        while !self.connections.is_open(NodeId(2)) {
            tokio::task::yield_now().await;
        }
        inbound
    }

    async fn connected(call_timeout: Duration) -> Self {
        let mut pair = Self::new(LONG, call_timeout);
        let inbound = pair.dial().await;
        pair.node.distributor.hand_over(NodeId(1), inbound).unwrap();
        pair
    }

    /// Connects to a holder that receives each request to its end, and responds with the replies of `script`.
    async fn scripted(script: fn(Vec<Bytes>) -> Vec<(Recipient, Reply)>) -> Self {
        let mut pair = Self::new(LONG, LONG);
        let mut connection = h2::server::handshake(pair.dial().await).await.unwrap();
        tokio::spawn(async move {
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                tokio::spawn(async move {
                    let (id, mut body) = (respond.stream_id().as_u32(), read_to_end(request.into_body()).await);
                    let calls =
                        (0..=CALLS_MAX).map_while(|position| record::take_call(&mut body, id, position).unwrap());
                    let mut replies = Vec::new();
                    for (recipient, reply) in script(calls.collect()) {
                        record::put_reply(&mut replies, id, recipient, &reply);
                    }
                    let mut response = respond.send_response(http::Response::new(()), false).unwrap();
                    response.send_data(replies.into(), true).unwrap();
                });
            }
        });
        pair
    }

    async fn call(&self, body: impl Into<Bytes>) -> Result<Result<Bytes, HolderError>, CallFailure> {
        self.connections.call(NodeId(2), &write(body)).await.map(|reply| reply.result)
    }

    async fn call_method(&self) -> Result<String, Error> {
        call::decode_message(
            self.connections
                .call_method(NodeId(2), "/a/B", Bytes::from_static(b"\x0a\x01m"), call::CALL_TIMEOUT)
                .await?,
        )
    }

    /// Calls a method, and responds with its message.
    async fn echo_method(&self) -> String {
        let serve = async {
            let call = self.incoming.lock().await.recv().await.unwrap();
            assert_eq!(call.method, "/a/B");
            call.response.send(Ok(call.message)).unwrap();
        };
        tokio::try_join!(self.call_method(), serve.map(Ok)).unwrap().0
    }

    /// Checks that the call of a method is refused as not applied, and is not executed.
    async fn check_method_is_refused(&self) {
        assert_eq!(tonic::Status::from(self.call_method().await.unwrap_err()).code(), tonic::Code::Unavailable);
        assert!(self.incoming.lock().await.is_empty());
    }
}

#[tokio::test]
async fn a_call_without_a_connection_is_not_sent() {
    let mut pair = Pair::new(LONG, LONG);
    pair.node.dials.close();
    assert_eq!(pair.call("a").await, Err(CallFailure::NotSent));
}

#[tokio::test]
async fn a_waiting_call_and_a_large_one_do_not_block_others() {
    let pair = Pair::connected(LONG).await;
    let large = Bytes::from(vec![7; 6 << 20]);
    let others = async {
        pair.echo.held.notified().await;
        let results = tokio::join!(pair.call(large.clone()), pair.call("small"));
        pair.echo.release.notify_one();
        results
    };
    let (held, (echoed, small)) = tokio::join!(pair.call(HOLD), others);
    assert_eq!((held, small), (Ok(Ok(HOLD.into())), Ok(Ok("small".into()))));
    assert!(echoed == Ok(Ok(large)));
}

#[tokio::test]
async fn a_call_is_lost_if_the_holder_closes_the_connection_or_freezes() {
    let mut pair = Pair::new(LONG, LONG);
    let mut inbound = pair.dial().await;
    let close_after_the_call = async move {
        let mut received = Vec::new();
        while !received.ends_with(HOLD) {
            received.push(inbound.read_u8().await.unwrap());
        }
    };
    let (result, ()) = tokio::join!(pair.call(HOLD), close_after_the_call);
    assert_eq!(result, Err(CallFailure::Lost));

    let mut pair = Pair::new(SHORT, LONG);
    let _never_read = pair.dial().await;
    assert_eq!(pair.call("a").await, Err(CallFailure::Lost));
    assert_eq!(pair.call("b").await, Err(CallFailure::NotSent));
}

#[tokio::test]
async fn a_call_without_a_reply_is_lost_at_its_timeout() {
    assert_eq!(Pair::connected(SHORT).await.call(HOLD).await, Err(CallFailure::Lost));
}

#[tokio::test]
async fn a_cancelled_call_is_cancelled_at_the_holder() {
    let pair = Pair::connected(LONG).await;
    tokio::select! {
        result = pair.call(HOLD) => panic!("the call ended with {result:?}"),
        () = pair.echo.held.notified() => {}
    }
    pair.echo.ended.notified().await;
    assert_eq!(pair.call("a").await, Ok(Ok("a".into())));
}

#[tokio::test]
async fn a_stopping_holder_finishes_its_calls() {
    let pair = Pair::connected(LONG).await;
    let stop = async {
        pair.echo.held.notified().await;
        pair.stop.send_replace(true);
        tokio::task::yield_now().await;
        pair.echo.release.notify_one();
    };
    assert_eq!(tokio::join!(pair.call(HOLD), stop).0, Ok(Ok(HOLD.into())));
}

#[tokio::test]
async fn an_open_stream_sends_no_call_after_the_holder_announces_its_shutdown() {
    let (outbound, inbound) = sockets().await;
    let (sender, connection) = h2::client::handshake(outbound).await.unwrap();
    tokio::spawn(connection);
    let (stream, mut queue) = CallerStream::open(sender.clone()).unwrap();
    let mut holder = h2::server::handshake(inbound).await.unwrap();
    let _pending = holder.accept().await.unwrap().unwrap();
    holder.graceful_shutdown();
    tokio::spawn(async move { holder.accept().await });
    while sender.clone().ready().await.is_ok() {
        tokio::task::yield_now().await;
    }
    let (caller, mut result) = oneshot::channel();
    queue.push((write("a"), caller)).unwrap();
    assert_matches!(stream.run().now_or_never(), Some(Ok(())), "the stream waits for a reply");
    assert_eq!(result.try_recv(), Ok(Err(CallFailure::NotSent)));
}

#[tokio::test]
async fn small_calls_share_a_stream() {
    let pair = Pair::scripted(|calls| vec![(Recipient::From(0), served(calls.len().to_string()))]).await;
    assert_eq!(pair.call("cancelled before it is sent").now_or_never(), None);
    let sizes = tokio::join!(pair.call("a"), pair.call(vec![0; 5000]), pair.call("b"));
    assert_eq!(sizes, (Ok(Ok("2".into())), Ok(Ok("1".into())), Ok(Ok("2".into()))));
}

#[tokio::test]
async fn each_of_many_calls_receives_its_own_reply() {
    let pair = Pair::connected(LONG).await;
    let bodies = (0..3 * CALLS_MAX + 1).map(|number| Bytes::from(number.to_string().repeat(1000)));
    let results = join_all(bodies.clone().map(|body| pair.call(body))).await;
    assert!(results.into_iter().eq(bodies.map(|body| Ok(Ok(body)))));
}

#[tokio::test]
async fn a_waiting_call_does_not_delay_its_stream_and_can_still_be_cancelled() {
    let pair = Pair::connected(LONG).await;
    tokio::select! {
        biased;
        result = pair.call(HOLD) => panic!("the call ended with {result:?}"),
        result = pair.call("a") => assert_eq!(result, Ok(Ok("a".into()))),
    }
    pair.echo.ended.notified().await;
}

#[tokio::test]
async fn cancelling_a_call_does_not_cancel_the_others_of_its_stream() {
    let pair = Pair::connected(LONG).await;
    let cancelled = async {
        tokio::select! {
            result = pair.call(HOLD) => panic!("the call ended with {result:?}"),
            () = pair.echo.held.notified() => {}
        }
        // These calls fill the stream, so that its request ends, and continue on the next one.
        for _ in 0..2 * CALLS_MAX {
            assert_eq!(pair.call("a").await, Ok(Ok("a".into())));
        }
        pair.echo.release.notify_waiters();
    };
    assert_eq!(tokio::join!(biased; cancelled, pair.call(HOLD)).1, Ok(Ok(HOLD.into())));
}

#[tokio::test]
async fn the_calls_that_a_response_omits_are_lost() {
    let ended = Pair::scripted(|_| vec![(Recipient::One(1), served("b"))]).await;
    let repeated = Pair::scripted(|_| [1, 1, 0].map(|at| (Recipient::One(at), served("b"))).into()).await;
    let unknown = Pair::scripted(|_| [1, 2, 0].map(|at| (Recipient::One(at), served("b"))).into()).await;
    for pair in [ended, repeated, unknown] {
        assert_eq!(tokio::join!(biased; pair.call("a"), pair.call("b")), (Err(CallFailure::Lost), Ok(Ok("b".into()))));
    }
}

#[tokio::test]
async fn an_oversized_call_is_refused() {
    let result = Pair::connected(LONG).await.call(vec![0; CALL_BYTES_MAX + 1]).await;
    assert_matches!(result, Ok(Err(HolderError::Invalid(_))));
}

#[tokio::test]
async fn a_refusal_does_not_apply_to_a_call_that_has_started() {
    let pair = Pair::connected(LONG).await;
    let refused = async {
        pair.echo.held.notified().await;
        assert!(pair.listener.budget.reserve(RESPONSES_BYTES_MAX).is_none(), "the running call is not counted");
        let everything = pair.listener.budget.hold(vec![0; RESPONSES_BYTES_MAX]);
        let overloaded = Ok(Err(HolderError::Overloaded));
        assert_eq!(tokio::join!(pair.call("a"), pair.call("b")), (overloaded.clone(), overloaded));
        drop(everything);
        assert_eq!(pair.call("c").await, Ok(Ok("c".into())));
        pair.echo.release.notify_one();
    };
    assert_eq!(tokio::join!(pair.call(HOLD), refused).0, Ok(Ok(HOLD.into())));
}

#[tokio::test]
async fn no_call_is_executed_after_a_refusal() {
    let pair = Pair::new(LONG, LONG);
    let (outbound, inbound) = sockets().await;
    pair.node.distributor.hand_over(NodeId(1), inbound).unwrap();
    let (mut sender, connection) = h2::client::handshake(outbound).await.unwrap();
    tokio::spawn(connection);
    let head = http::Request::post("http://sinew/").body(()).unwrap();
    let (response, mut request) = sender.send_request(head, false).unwrap();
    let id = request.stream_id().as_u32();
    for (position, is_last) in [(0, false), (2, false), (1, true)] {
        let mut out = Vec::new();
        record::put_call(&mut out, id, position, &write("a"));
        request.send_data(out.into(), is_last).unwrap();
    }
    let mut body = read_to_end(response.await.unwrap().into_body()).await;
    let records = std::iter::from_fn(|| record::take_reply(&mut body, id).unwrap());
    let replies: Vec<_> = records.map(|(recipient, reply)| (recipient, Reply::decode(reply).unwrap())).collect();
    assert_eq!(replies.len(), 2, "{replies:?}");
    assert!(replies.contains(&(Recipient::One(0), served("a"))), "{replies:?}");
    let refusal = replies.iter().find(|(recipient, _)| *recipient == Recipient::From(1)).unwrap();
    assert_matches!(refusal.1.result, Err(HolderError::Unavailable(_)), "{replies:?}");
}

#[tokio::test]
async fn a_thread_stops_only_after_the_others_have_stopped_serving() {
    let connections = Pair::new(LONG, LONG).connections;
    let other = connections.register_thread();
    let mut first = std::pin::pin!(connections.drain(connections.register_thread()));
    assert_eq!(first.as_mut().now_or_never(), None);
    assert_eq!((connections.drain(other).now_or_never(), first.now_or_never()), (Some(()), Some(())));
}

#[tokio::test]
async fn a_method_without_a_connection_is_not_applied_and_the_next_call_connects_again() {
    let mut pair = Pair::new(LONG, LONG);
    let mut dials = std::mem::replace(&mut pair.node.dials, mpsc::channel(1).1);
    let refuse = async { drop(dials.recv().await.unwrap().result.send(Err("refused".to_owned()))) };
    tokio::join!(pair.check_method_is_refused(), refuse);
    let accept = async {
        let (dial, (outbound, inbound)) = (dials.recv().await.unwrap(), sockets().await);
        pair.node.distributor.hand_over(NodeId(1), inbound).unwrap();
        drop(dial.result.send(Ok(Detached::new(outbound))));
    };
    assert_eq!(tokio::join!(pair.echo_method(), accept).0, "m");
}

#[tokio::test]
async fn a_method_on_a_dead_connection_is_unknown_and_is_not_sent_again() {
    let mut pair = Pair::new(SHORT, LONG);
    let _never_read = pair.dial().await;
    assert_matches!(pair.call_method().await, Err(Error::Unknown(_)));
    assert!(pair.node.dials.is_empty());
}

#[tokio::test]
async fn a_silent_member_does_not_delay_the_methods_of_another() {
    let pair = Pair::connected(LONG).await;
    tokio::select! {
        biased;
        result = pair.connections.call_method(NodeId(3), "/a/B", Bytes::new(), call::CALL_TIMEOUT) => panic!("it ended with {result:?}"),
        echoed = pair.echo_method() => assert_eq!(echoed, "m"),
    }
}

#[tokio::test]
async fn methods_and_calls_to_the_holder_do_not_share_their_limits() {
    let pair = Pair::connected(LONG).await;
    let everything = pair.listener.budget.hold(vec![0; RESPONSES_BYTES_MAX]);
    assert_eq!(pair.call("a").await, Ok(Err(HolderError::Overloaded)));
    let link = pair.connections.link(NodeId(2));
    let in_flight = link.permits.try_acquire_many(STREAMS_MAX as u32).unwrap();
    assert_eq!(pair.call("a").await, Err(CallFailure::NotSent));
    assert_eq!(pair.echo_method().await, "m");
    drop((everything, in_flight));

    let _running = pair.listener.methods.permits.try_acquire_many(method_stream::CALLS_MAX as u32).unwrap();
    pair.check_method_is_refused().await;
    assert_eq!(pair.call("a").await, Ok(Ok("a".into())));
}

#[tokio::test]
async fn a_removed_member_cannot_call_methods_on_its_open_connection() {
    let pair = Pair::connected(LONG).await;
    assert_eq!(pair.echo_method().await, "m");
    let member = Member { id: NodeId(1), name: String::new(), peer_urls: Vec::new(), promotes: false };
    pair.member_list.load(vec![mvcc::MemberRecord { removed: true, ..member.into() }]);
    pair.check_method_is_refused().await;
}
