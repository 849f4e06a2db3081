//! Calls over real sockets, with the connection broken at each point.

use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, NodeId};
use bytes::Bytes;
use node::remote::{Call, CallFailure, HolderError, Reply, Service};
use tls::Socket;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};

use super::handover::{self, Detached, NodeSide};
use super::{Connections, Handler, Listener};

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

struct NotifyOnDrop<'a>(&'a Notify);

impl Drop for NotifyOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl Handler for Echo {
    async fn handle(&self, _: NodeId, call: Call) -> Reply {
        if call.body == HOLD {
            let _ended = NotifyOnDrop(&self.ended);
            self.held.notify_one();
            self.release.notified().await;
        }
        Reply { leaders: Vec::new(), result: Ok(call.body) }
    }
}

/// A caller and a holder. The test takes the place of their node threads.
struct Pair {
    connections: Connections,
    node: NodeSide,
    echo: Arc<Echo>,
    stop: watch::Sender<bool>,
}

impl Pair {
    fn new(ping_timeout: Duration, call_timeout: Duration) -> Self {
        let (node, dials, mut accepted) = handover::channels(1);
        let (echo, stop) = (Arc::<Echo>::default(), watch::Sender::new(false));
        tokio::spawn(Listener::new(LONG).serve(accepted.remove(0), Arc::clone(&echo), stop.subscribe()));
        Self { connections: Connections::new(dials, ping_timeout, call_timeout), node, echo, stop }
    }

    /// Opens a connection, and returns the holder's end of it.
    async fn dial(&mut self) -> Socket {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let outbound = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (inbound, _) = listener.accept().await.unwrap();
        [&outbound, &inbound].into_iter().for_each(|stream| stream.set_nodelay(true).unwrap());
        self.connections.start_connecting(NodeId(2));
        let dial = self.node.dials.recv().await.unwrap();
        assert!(dial.result.send(Ok(Detached::new(Socket::Plain(outbound.into())))).is_ok());
        while !self.connections.is_open(NodeId(2)) {
            tokio::task::yield_now().await;
        }
        Socket::Plain(inbound.into())
    }

    async fn connected(call_timeout: Duration) -> Self {
        let mut pair = Self::new(LONG, call_timeout);
        let inbound = pair.dial().await;
        pair.node.distributor.hand_over(NodeId(1), inbound);
        pair
    }

    async fn call(&self, body: impl Into<Bytes>) -> Result<Result<Bytes, HolderError>, CallFailure> {
        let call = Call { service: Service::Write, partitions: vec![GroupId(1)], body: body.into() };
        self.connections.call(NodeId(2), &call).await.map(|reply| reply.result)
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
    let inbound = pair.dial().await;
    let (result, ()) = tokio::join!(biased; pair.call("a"), async { drop(inbound) });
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
