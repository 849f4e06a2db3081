//! Isolation under overload: members and edges bound a client's memory, delay its requests, and serve other clients.

use std::time::{Duration, Instant};

use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
};
use bytes::Bytes;
use h2::RecvStream;
use h2::client::SendRequest;
use http::Response;
use tokio::task::JoinSet;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;

use crate::support::client::{Client, prefix_request, put_request};
use crate::support::cluster::Cluster;
use crate::support::edge::{Edge, metric};
use crate::support::metrics::resident_bytes;
use crate::support::raw_grpc::{body_bytes, connect, request};
use crate::support::scenario::{TIMEOUT, eventually, run};

/// Ask for everything at once, and then read none of it.
const GREEDY_REQUESTS: usize = 128;
/// What each of them asks for: together eight times what a node holds for one client.
const KEYS: usize = 16;
const VALUE_BYTES: usize = 1_000_000;
/// Clients that write meanwhile.
const WRITERS: usize = 32;
/// What the node may use at most: one client's share of the budget for large responses, and the rest for other work.
const RESIDENT_BYTES_MAX: u64 = 700 << 20;
/// The least that is granted with the election timeout below.
const LEASE_TTL_S: i64 = 8;

async fn request_range(sender: SendRequest<Bytes>) -> Response<RecvStream> {
    request(sender, "Range", prefix_request("large/")).await
}

/// Keeps a lease alive until aborted; fails if it has ended.
async fn keep_alive(client: Client, id: i64) {
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let mut lease = LeaseClient::new(client.channel());
    let stream = lease.lease_keep_alive(ReceiverStream::new(requests));
    sender.send(LeaseKeepAliveRequest { id }).await.expect("room for a request");
    let mut responses = stream.await.expect("a stream").into_inner();
    loop {
        let response = responses.message().await.expect("an answer").expect("the stream goes on");
        assert_eq!(response.ttl, LEASE_TTL_S, "the lease has ended");
        tokio::time::sleep(Duration::from_millis(300)).await;
        sender.send(LeaseKeepAliveRequest { id }).await.expect("room for a request");
    }
}

/// Asks a watch for its progress `count` times, and waits for each answer.
async fn progress(client: Client, count: usize) -> i64 {
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let send = async |union| sender.send(WatchRequest { request_union: Some(union) }).await.expect("room");
    let create = WatchCreateRequest { key: b"watched".to_vec().into(), ..Default::default() };
    send(RequestUnion::CreateRequest(create)).await;
    let mut responses =
        WatchClient::new(client.channel()).watch(ReceiverStream::new(requests)).await.expect("a watch").into_inner();
    assert!(responses.message().await.expect("an answer").is_some_and(|response| response.created));
    let mut revision = 0;
    for _ in 0..count {
        send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
        // One that is asked while a watch is behind may be left out: then it is asked again.
        while let Ok(response) = tokio::time::timeout(Duration::from_secs(2), responses.message()).await {
            let response = response.expect("an answer").expect("the stream goes on");
            let received = response.header.map_or(0, |header| header.revision);
            assert!(received >= revision && !response.canceled, "{response:?} after {revision}");
            revision = received;
            if response.watch_id == -1 {
                break;
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    revision
}

/// Fills the share of an address with responses that nobody reads. Another program at that address still gets its
/// response, because a stalled one is reset, and the memory stays bounded.
async fn check_stalled_responses(port: u16) {
    let (mut greedy, sender) = (JoinSet::new(), connect(1, port).await);
    (0..4 * GREEDY_REQUESTS).for_each(|_| drop(greedy.spawn(request_range(sender.clone()))));
    let mut held = Vec::new();
    while held.len() < 16 {
        held.push(greedy.join_next().await.expect("a request").expect("a response"));
    }
    let bytes = body_bytes(request_range(connect(1, port).await).await).await.expect("a whole response");
    assert!(bytes > KEYS * VALUE_BYTES, "{bytes} bytes");
    let resident = resident_bytes(port).await;
    assert!(resident < RESIDENT_BYTES_MAX, "{resident} bytes");
    drop(greedy);
    let ends = futures_util::future::join_all(held.into_iter().map(body_bytes)).await;
    assert!(ends.iter().any(Result::is_err) && ends.iter().flatten().all(|whole| *whole > bytes - 99), "{ends:?}");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn more_writes_than_a_leader_accepts_at_once_are_delayed_instead_of_refused() {
        run(async {
            // The leader must keep its role without followers until it has received the writes.
            let cluster = Cluster::start_with(3, &["--partitions=1", "--election-timeout=10000"]).await;
            let at = cluster.leader().await;
            let (client, port) = (cluster.client(at), cluster.nodes[at].client_port);
            let followers = (0..3).filter(|other| *other != at);
            followers.clone().for_each(|follower| cluster.pause(follower));
            let mut writes = JoinSet::new();
            for _ in 0..96 {
                let client = client.with_timeout(TIMEOUT);
                writes.spawn(async move { client.put("large", vec![7; VALUE_BYTES]).await.map(drop) });
            }
            eventually("most writes wait for their turn", || async {
                let queued = metric(port, "sinew_requests_queued").await?;
                if queued > 48.0 { Ok(()) } else { Err(format!("{queued} are queued")) }
            })
            .await;
            followers.for_each(|follower| cluster.resume(follower));
            let results = writes.join_all().await;
            assert!(results.iter().all(Result::is_ok), "{results:?}");
        });
    }

    #[test]
    #[ignore = "slow"]
    fn overload_is_refused_with_a_retry_hint_and_other_requests_continue() {
        // etcd takes everything, until it is out of memory.
        run(async {
            // A busy machine is not what is tested.
            let cluster = Cluster::start_with(3, &["--election-timeout=5000"]).await;
            let at = cluster.leader().await;
            let (client, port) = (cluster.client(at), cluster.nodes[at].client_port);
            for key in 0..KEYS {
                client.put(&format!("large/{key:02}"), vec![b'x'; VALUE_BYTES]).await.expect("a put");
            }
            let grant = LeaseGrantRequest { id: 0, ttl: LEASE_TTL_S };
            let lease = LeaseClient::new(client.channel()).lease_grant(grant).await.expect("a lease").into_inner();
            let put = PutRequest { lease: lease.id, ..put_request("leased", "v") };
            client.put_request(put).await.expect("a put");
            let before = client.status().await.expect("a status");
            let keeping = tokio::spawn(keep_alive(cluster.client(at), lease.id));
            let watching = tokio::spawn(progress(cluster.client(at), 10));
            let mut writers = JoinSet::new();
            for writer in 0..WRITERS {
                let client = cluster.client(at);
                writers.spawn(async move {
                    let begin = Instant::now();
                    let mut written = 0;
                    while begin.elapsed() < Duration::from_secs(8) {
                        written += u64::from(client.put(&format!("writer/{writer}"), vec![b'y'; 50_000]).await.is_ok());
                    }
                    written
                });
            }
            let (mut greedy, sender) = (JoinSet::new(), connect(1, port).await);
            (0..GREEDY_REQUESTS).for_each(|_| drop(greedy.spawn(request_range(sender.clone()))));
            let responses = greedy.join_all().await;
            let status = |response: &Response<RecvStream>| response.headers().get("grpc-status").cloned();
            let (refused, held): (Vec<_>, Vec<_>) =
                responses.into_iter().partition(|response| status(response).is_some());
            assert!(!refused.is_empty(), "everything fitted");
            assert!(held.len() >= 8, "only {} had an answer", held.len());
            for response in &refused {
                assert_eq!(status(response).expect("refused"), "8", "resource exhausted: {:?}", response.headers());
                assert!(response.headers().contains_key("grpc-retry-pushback-ms"), "no hint: {:?}", response.headers());
            }
            let other = request_range(connect(2, port).await).await;
            assert_eq!(status(&other), None, "another client has its own share of the memory");
            let resident = resident_bytes(port).await;
            assert!(resident < RESIDENT_BYTES_MAX, "{resident} bytes with {} answers held", held.len());
            let written: u64 = writers.join_all().await.into_iter().sum();
            assert!(written > WRITERS as u64, "only {written} writes");
            let received = watching.await.expect("progress was told");
            assert!(received > before.header.as_ref().map_or(0, |header| header.revision), "no progress: {received}");
            assert!(!keeping.is_finished(), "{:?}", keeping.await);
            keeping.abort();
            assert_eq!(client.get("leased").await.expect("a get").count, 1, "the lease ended");
            let after = client.status().await.expect("a status");
            assert_eq!((after.raft_term, after.leader), (before.raft_term, before.leader), "leadership moved");
            // Those who hold their answers go away, and there is room for others.
            drop(held);
            eventually("a large read", || async {
                let found = client.range(prefix_request("large/")).await.map_err(|status| status.to_string())?;
                if found.count == KEYS as i64 { Ok(()) } else { Err(format!("{} keys", found.count)) }
            })
            .await;
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn stalled_responses_are_reset_for_other_connections_on_a_member_without_replicas_and_on_an_edge() {
        run(async {
            let cluster =
                Cluster::start_with(2, &["--partitions=4", "--replication-factor=1", "--election-timeout=5000"]).await;
            cluster.set_drained(1, true).await;
            for key in 0..KEYS {
                cluster.client(0).put(&format!("large/{key:02}"), vec![b'x'; VALUE_BYTES]).await.expect("a put");
            }
            check_stalled_responses(cluster.nodes[1].client_port).await;
            check_stalled_responses(Edge::start(&cluster.endpoints()[0], &[]).await.port).await;
        });
    }
}
