//! Heavy use of one connection: bursts, cancelled calls, large headers, and many waiting calls. As long as the client
//! behaves like a regular gRPC client, one call must not terminate another.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest, StatusRequest, WatchCreateRequest,
    WatchRequest,
};
use api::v3lockpb::lock_client::LockClient;
use api::v3lockpb::{LockRequest, UnlockRequest};
use bytes::{Buf as _, BytesMut};
use prost::Message;
use tokio::task::JoinSet;
use tonic::Request;

use crate::support::client::{prefix_request, put_request};
use crate::support::cluster::Cluster;
use crate::support::scenario::{TIMEOUT, eventually, run_also_on_etcd};

/// In one burst. etcd answers them all.
const RENEWALS: usize = 20_000;
/// Taken back at once.
const CANCELLED: u32 = 400;
/// The clients that wait for a lock.
const WAITING: usize = 5_000;
/// Each new waiter reads its whole queue. With a single lock, those reads would time out on a busy machine.
const LOCKS: usize = 50;

/// Nobody may wait for ever.
async fn soon<T>(what: &str, awaited: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, awaited).await.unwrap_or_else(|_| panic!("{what}: not after {TIMEOUT:?}"))
}

/// Frames of HTTP/2 written by hand, for what client libraries send only when the moment is right.
struct Frames(TcpStream);

const WINDOW: u32 = i32::MAX as u32;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const GO_AWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

impl Frames {
    fn connect(port: u16) -> Self {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        // Settings: a stream's window, as large as there is; and then that of the connection.
        let settings = frame(SETTINGS, 0, 0, &[&[0, 4][..], &WINDOW.to_be_bytes()].concat());
        let window = frame(WINDOW_UPDATE, 0, 0, &(WINDOW - 65_535).to_be_bytes());
        stream.write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &settings[..], &window].concat()).expect("sent");
        // What the server says of its own windows holds once it is confirmed.
        let mut frames = Self(stream);
        while frames.next_of(0).0 != WINDOW_UPDATE {}
        frames.0.write_all(&frame(SETTINGS, 1, 0, &[])).expect("sent");
        frames
    }

    /// The kind and the payload of the next frame of a stream.
    fn next_of(&mut self, stream: u32) -> (u8, Vec<u8>) {
        loop {
            let mut head = [0; 9];
            self.0.read_exact(&mut head).expect("the connection goes on");
            let [high, middle, low, kind, _, of @ ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            self.0.read_exact(&mut payload).expect("the whole frame");
            assert_ne!(kind, GO_AWAY, "{}", payload.escape_ascii());
            if u32::from_be_bytes(of) == stream {
                return (kind, payload);
            }
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, length @ ..] = u32::try_from(payload.len()).expect("small").to_be_bytes();
    [&length[..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The headers of a gRPC call to a server that the client calls `authority`.
fn call(stream: u32, path: &str, authority: &str) -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).expect("short")], text.as_bytes()].concat();
    let fields = [
        &[0x83, 0x86, 0x04][..],
        &text(path),
        &[0x01],
        &text(authority),
        &[0x0f, 0x10],
        &text("application/grpc"),
        &[0],
        &text("te"),
        &text("trailers"),
    ];
    frame(HEADERS, 4, stream, &fields.concat())
}

fn message(message: &impl Message) -> Vec<u8> {
    let message = message.encode_to_vec();
    [&[0][..], &u32::try_from(message.len()).expect("small").to_be_bytes(), &message].concat()
}

/// Each in a frame of its own, as the Go client sends them.
#[test]
fn every_renewal_of_a_burst_gets_a_response() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let id = cluster.client(0).grant(60).await.expect("a lease");
        let mut frames = Frames::connect(cluster.nodes[0].client_port);
        let renewal = frame(DATA, 0, 1, &message(&LeaseKeepAliveRequest { id }));
        let burst = [call(1, "/etcdserverpb.Lease/LeaseKeepAlive", "localhost"), renewal.repeat(RENEWALS)].concat();
        let mut outgoing = frames.0.try_clone().expect("a second handle");
        let sending = std::thread::spawn(move || outgoing.write_all(&burst));
        assert_eq!(frames.next_of(1).0, HEADERS);
        let mut responses = BytesMut::new();
        for number in 0..RENEWALS {
            let response = loop {
                match responses.split_first_chunk::<5>() {
                    Some(([_, length @ ..], rest)) if rest.len() >= u32::from_be_bytes(*length) as usize => {
                        let length = u32::from_be_bytes(*length) as usize;
                        responses.advance(5);
                        break responses.split_to(length);
                    }
                    _ => match frames.next_of(1) {
                        (DATA, more) => responses.extend_from_slice(&more),
                        (kind, _) => panic!("frame {kind} after {number} answers"),
                    },
                }
            };
            assert_eq!(LeaseKeepAliveResponse::decode(response).expect("an answer").ttl, 60, "renewal {number}");
        }
        sending.join().expect("no panic").expect("sent");
    });
}

#[test]
fn cancelled_calls_do_not_affect_other_streams() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let mut frames = Frames::connect(cluster.nodes[0].client_port);
        let create = WatchCreateRequest { key: "cancelled/seen".into(), ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let watch = call(1, "/etcdserverpb.Watch/Watch", "localhost");
        frames.0.write_all(&[watch, frame(DATA, 0, 1, &message(&create))].concat()).expect("sent");
        assert_eq!(frames.next_of(1).0, HEADERS);
        assert_eq!(frames.next_of(1).0, DATA, "the watch is there");
        // The server reads them together.
        let taken_back = (0..CANCELLED).flat_map(|number| {
            let stream = 3 + 2 * number;
            let begun = call(stream, "/etcdserverpb.KV/Range", "localhost");
            [begun, frame(RESET, 0, stream, &8_u32.to_be_bytes())].concat()
        });
        frames.0.write_all(&taken_back.collect::<Vec<_>>()).expect("sent");
        cluster.client(0).put("cancelled/seen", "v").await.expect("a put");
        assert_eq!(frames.next_of(1).0, DATA, "the event");
    });
}

/// What gRPC clients make of an endpoint with a scheme, and of several addresses for one server.
#[test]
fn a_client_may_send_any_authority() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let mut frames = Frames::connect(cluster.nodes[0].client_port);
        let status = message(&StatusRequest::default());
        for (stream, authority) in [(1, "http://host:2379/"), (3, "10.0.0.1:2379,10.0.0.2:2379"), (5, "host:2379")] {
            let requested = call(stream, "/etcdserverpb.Maintenance/Status", authority);
            frames.0.write_all(&[requested, frame(DATA, 1, stream, &status)].concat()).expect("sent");
            assert_eq!(frames.next_of(stream).0, HEADERS, "{authority}");
            assert_eq!(frames.next_of(stream).0, DATA, "{authority}");
        }
    });
}

#[test]
fn long_metadata_is_accepted() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        for length in [20_000, 100_000] {
            let mut request = Request::new(put_request("metadata", "v"));
            request.metadata_mut().insert("token", "t".repeat(length).parse().expect("printable"));
            client.kv().put(request).await.unwrap_or_else(|status| panic!("{length}: {status}"));
        }
    });
}

/// A probe that closes its half when it has asked, as `nc` does.
#[test]
fn a_half_closed_connection_still_gets_a_response() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let mut stream = TcpStream::connect(("127.0.0.1", cluster.nodes[0].client_port)).expect("a connection");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        stream.write_all(b"GET /health HTTP/1.0\r\n\r\n").expect("sent");
        stream.shutdown(Shutdown::Write).expect("closed");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("an answer");
        assert!(response.contains(" 200 ") && response.contains("true"), "{response}");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn lock_waiters_leave_capacity_for_the_holder() {
        run_also_on_etcd(async {
            // The server's request timeout grows with this flag, and a busy machine needs long for 500 calls at once.
            let cluster = Cluster::start_with(1, &["--election-timeout", "20000"]).await;
            let (client, observer) = (cluster.client(0), cluster.client(0));
            let lock = |number: usize| {
                let (mut leases, mut locks) = (LeaseClient::new(client.channel()), LockClient::new(client.channel()));
                async move {
                    // Without a lease of its own, a waiter would expire after a minute.
                    let lease = leases.lease_grant(LeaseGrantRequest { ttl: 3600, id: 0 }).await.expect("a lease");
                    let request =
                        LockRequest { name: format!("busy/{}", number % LOCKS).into(), lease: lease.into_inner().id };
                    locks.lock(request).await.expect("the lock").into_inner().key
                }
            };
            let first = lock(0).await;
            for number in 1..LOCKS {
                lock(number).await;
            }
            let mut waiting = JoinSet::new();
            // Not all at once, because the test is not about how long a busy machine takes for them.
            while waiting.len() < WAITING {
                (0..WAITING / 10).for_each(|number| drop(waiting.spawn(lock(number))));
                let expected = (LOCKS + waiting.len()) as i64;
                eventually("all wait", || async {
                    let queue = RangeRequest { count_only: true, ..prefix_request("busy/") };
                    let count = observer.range(queue).await.map_err(|status| status.to_string())?.count;
                    if count == expected { Ok(()) } else { Err(format!("{count} in the queue")) }
                })
                .await;
            }
            let unlock = UnlockRequest { key: first.clone() };
            soon("the unlock", LockClient::new(client.channel()).unlock(unlock)).await.expect("unlocked");
            let next = soon("the next one", waiting.join_next()).await.expect("many wait").expect("no panic");
            assert_ne!(next, first);
        });
    }
}
