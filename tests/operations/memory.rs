//! Requests and responses follow the memory of the member, and a slow reader holds only what it has not read.

use std::time::Duration;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{DeleteRangeRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use futures_util::future::{join_all, select_all};
use h2::RecvStream;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tonic::Code;

use crate::support::client::{Client, get_request, prefix_request, put, put_request};
use crate::support::cluster::Cluster;
use crate::support::edge::{Edge, metric};
use crate::support::json_client::{WebSocket, base64};
use crate::support::raw_grpc::{body_bytes, connect, open, read, request};
use crate::support::scenario::{TIMEOUT, eventually, run};
use crate::support::watch::{Stream, from, prefix, revisions};

const LIMITED: &str = "--memory-limit=256MiB";
const BATCHES: &str = "etcd_disk_backend_commit_duration_seconds_count";
const MB: usize = 1_000_000;

async fn fill(client: &Client, megabytes: usize) {
    for number in 0..megabytes {
        put(client, &format!("big/{number:02}"), vec![7; MB]).await;
    }
}

fn first(megabytes: usize) -> RangeRequest {
    RangeRequest { limit: megabytes as i64, ..prefix_request("big/") }
}

/// Runs `work` while these responses are read at 160 kB/s, and then reads their rest. Returns their total size.
async fn beside_slow_readers(bodies: &mut [RecvStream], work: impl Future<Output = ()>) -> usize {
    let mut bytes = 0;
    let trickle = async {
        loop {
            for body in &mut *bodies {
                let piece = read(body, 1).await.expect("a reader that advances is not reset");
                assert!(piece > 0, "the work has waited for a slow reader");
                bytes += piece;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! { () = work => {}, () = trickle => {} }
    for body in bodies {
        bytes += read(body, usize::MAX).await.expect("the rest of a response");
    }
    bytes
}

#[test]
fn with_256_mib_a_response_of_16_mb_succeeds_and_larger_reads_and_deletes_are_refused() {
    run(async {
        let cluster = Cluster::start_with(1, &[LIMITED]).await;
        let client = cluster.client(0);
        fill(&client, 30).await;
        let edge = Edge::start(&cluster.endpoints()[0], &[LIMITED]).await;
        for client in [&client, &edge.client()] {
            assert_eq!(client.range(first(16)).await.expect("a page").kvs.len(), 16);
            let refusal = client.range(first(30)).await.map(drop).expect_err("30 MB");
            assert!(refusal.code() == Code::ResourceExhausted && refusal.message().contains("19 MiB"), "{refusal}");
        }

        let RangeRequest { key, range_end, .. } = prefix_request("big/");
        let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
        let txn = TxnRequest {
            success: vec![RequestOp { request: Some(Request::RequestDeleteRange(delete.clone())) }],
            ..Default::default()
        };
        let replace = |count| {
            let put = |number| Request::RequestPut(put_request(&format!("big/{number:02}"), "small"));
            let success = (0..count).map(|number| RequestOp { request: Some(put(number)) }).collect();
            client.txn(TxnRequest { success, ..Default::default() })
        };
        let deleted = client.kv().delete_range(delete).await;
        for refusal in [deleted.map(drop), client.txn(txn).await.map(drop), replace(30).await.map(drop)] {
            let refusal = refusal.expect_err("30 MB");
            assert!(refusal.code() == Code::InvalidArgument && refusal.message().contains("19 MiB"), "{refusal}");
        }
        replace(15).await.expect("15 MB");
        assert_eq!(cluster.succeeds(0, &["del", "--prefix", "big/", "--in-parts"]).await.trim(), "30");
    });
}

#[test]
fn with_256_mib_a_lease_of_30_mb_expires_in_parts() {
    let check = async |partitions: usize, groups: usize| {
        let cluster = Cluster::start_with(1, &[LIMITED, &format!("--partitions={partitions}")]).await;
        eventually("the limit in each group", || async {
            let count = cluster.output(0).matches("set the limit for the end of a lease").count();
            if count >= groups { Ok(()) } else { Err(format!("{count} groups")) }
        })
        .await;
        let client = cluster.client(0);
        let (lease, mut last) = (client.grant(5).await.expect("a lease"), 0);
        for number in 0..30 {
            let request = PutRequest { lease, ..put_request(&format!("big/{number:02}"), vec![7; MB]) };
            last = client.put_request(request).await.expect("a put").header.expect("a header").revision;
            client.keep_alive(lease).await.expect("a renewal");
        }
        if partitions == 1 {
            let refusal = client.leases().lease_revoke(LeaseRevokeRequest { id: lease }).await.expect_err("30 MB");
            assert!(refusal.code() == Code::InvalidArgument && refusal.message().contains("19 MiB"), "{refusal}");
        }
        let mut watch = Stream::open(&client).await;
        watch.created(from(last + 1, prefix("big/"))).await;
        let deleted_at = revisions(&watch.events(30).await);
        assert_eq!(deleted_at.chunk_by(|a, b| a == b).map(<[i64]>::len).collect::<Vec<_>>(), [21, 9]);
    };
    run(async {
        tokio::join!(check(1, 1), check(2, 3));
    });
}

/// A write moves the pair that it replaces to history, so a small command may need a lot of memory.
#[test]
fn deletes_of_large_values_are_applied_in_small_batches() {
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0).with_timeout(TIMEOUT);
        fill(&client, 60).await;
        let batches = async || metric(cluster.nodes[0].client_port, BATCHES).await.expect("a metric");
        let before = batches().await;
        let keys: Vec<_> = (0..60).map(|number| format!("big/{number:02}")).collect();
        for deleted in join_all(keys.iter().map(|key| client.delete(key))).await {
            assert_eq!(deleted.expect("a delete").deleted, 1);
        }
        let count = batches().await - before;
        assert!(count >= 12.0, "60 MB were deleted in {count} batches");
    });
}

#[test]
fn websockets_wait_for_the_memory_of_their_requests() {
    run(async {
        let cluster = Cluster::start_with(1, &[LIMITED]).await;
        let endpoint = cluster.nodes[0].endpoint();
        let mut sockets = join_all((0..140).map(|_| WebSocket::connect(&endpoint, "/v3/kv/put", None))).await;
        for socket in &mut sockets {
            socket.0.get_mut().write_all(&[0x81]).await.expect("the first byte of a text message");
        }
        let refusal = select_all(sockets.iter_mut().map(|socket| Box::pin(socket.receive()))).await.0;
        assert!(refusal.as_ref().is_some_and(|it| it.to_string().contains("too many requests")), "{refusal:?}");
        sockets.clear();
        eventually("a put", || async {
            let mut socket = WebSocket::connect(&endpoint, "/v3/kv/put", None).await;
            socket.send(json!({ "key": base64("key"), "value": base64(vec![7; MB]) })).await;
            let response = socket.receive().await.expect("a response");
            if response["header"].is_object() { Ok(()) } else { Err(response.to_string()) }
        })
        .await;
    });
}

#[test]
fn streams_and_rare_calls_wait_for_the_memory_of_their_requests() {
    run(async {
        let cluster = Cluster::start_with(1, &[LIMITED]).await;
        let sender = connect(1, cluster.nodes[0].client_port).await;
        for method in ["Watch/Watch", "Lease/LeaseKeepAlive", "Auth/UserAdd"] {
            let (mut statuses, mut bodies) = (Vec::new(), Vec::new());
            for _ in 0..140 {
                let (response, mut body) = open(sender.clone(), method).await;
                body.send_data([0, 0, 16, 0, 0].as_slice().into(), false).expect("the prefix of a message of 1 MiB");
                bodies.push(body);
                statuses.push(Box::pin(async {
                    let (head, mut body) = response.await.expect("a response").into_parts();
                    read(&mut body, usize::MAX).await.expect("a body");
                    tonic::Status::from_header_map(&body.trailers().await.expect("trailers").unwrap_or(head.headers))
                }));
            }
            let refusal = tokio::time::timeout(TIMEOUT, select_all(statuses)).await.expect("a refusal").0;
            assert_eq!(refusal.expect("a status").message(), "etcdserver: too many requests", "{method}");
            bodies.iter_mut().for_each(|body| body.send_reset(h2::Reason::CANCEL));
            let client = cluster.client(0);
            eventually("a put", || async { client.put("key", vec![7; MB]).await.map_err(|it| it.to_string()) }).await;
        }

        let mut socket = WebSocket::connect(&cluster.endpoints()[0], "/v3/watch", None).await;
        socket.send(json!({ "create_request": { "key": base64("key") }, "padding": " ".repeat(140_000) })).await;
        let refusal = socket.receive().await.expect("a response");
        assert!(refusal.to_string().contains("131072"), "{refusal}");
    });
}

#[test]
fn large_writes_beyond_the_budget_wait_and_only_a_flood_is_refused() {
    run(async {
        let cluster = Cluster::start_with(1, &[LIMITED]).await;
        let client = cluster.client(0).with_timeout(TIMEOUT);
        let refused = async |count: usize| {
            let results = join_all((0..count).map(|_| client.put("key", vec![7; 300_000]))).await;
            let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
            assert!(errors.iter().all(|error| error.message() == "etcdserver: too many requests"), "{errors:?}");
            errors.len()
        };
        assert_eq!(refused(100).await, 0);
        let written = client.get("key").await.expect("a get").kvs[0].version as usize;
        let count = refused(400).await;
        assert_eq!(client.get("key").await.expect("a get").kvs[0].version as usize, written + 400 - count);
    });
}

#[test]
fn a_slow_reader_holds_only_its_unread_bytes_and_a_stalled_websocket_is_reset() {
    run(async {
        let cluster = Cluster::start_with(1, &[LIMITED]).await;
        let (client, port) = (cluster.client(0).with_timeout(TIMEOUT), cluster.nodes[0].client_port);
        fill(&client, 18).await;
        let mut body = request(connect(1, port).await, "Range", first(18)).await.into_body();
        let early = read(&mut body, 10 * MB).await.expect("a part");
        let list = async { assert_eq!(client.range(first(10)).await.expect("a list").kvs.len(), 10) };
        assert!(early + beside_slow_readers(&mut [body], list).await > 18 * MB);

        let mut stalled = WebSocket::connect(&cluster.endpoints()[0], "/v3/kv/range", None).await;
        stalled.send(json!({ "key": base64("big/"), "range_end": base64("big0") })).await;
        stalled.0.get_ref().readable().await.expect("the start of the response");
        assert_eq!(client.range(first(18)).await.expect("a list").kvs.len(), 18);
    });
}

#[test]
fn slow_streams_and_lists_delay_no_other_list_of_their_address() {
    run(async {
        let cluster = Cluster::start_with(1, &["--max-request-bytes=10MiB"]).await;
        let (client, port) = (cluster.client(0).with_timeout(TIMEOUT), cluster.nodes[0].client_port);
        fill(&client, 70).await;
        let mut bodies = Vec::new();
        for method in ["RangeStream", "RangeStream", "RangeStream", "RangeStream", "Range"] {
            bodies.push(request(connect(1, port).await, method, first(15)).await.into_body());
        }
        let lists = async {
            let small = request(connect(1, port).await, "RangeStream", get_request("big/00")).await;
            assert!(body_bytes(small).await.expect("a stream") > MB);
            assert_eq!(client.range(first(70)).await.expect("a list").kvs.len(), 70);
        };
        assert!(beside_slow_readers(&mut bodies, lists).await > 75 * MB);
    });
}

#[test]
fn a_stream_continues_in_small_chunks_while_stalled_ones_fill_the_budget() {
    run(async {
        let cluster = Cluster::start_with(1, &[LIMITED]).await;
        let (client, port) = (cluster.client(0), cluster.nodes[0].client_port);
        for number in 0..150 {
            put(&client, &format!("big/{number:03}"), vec![7; 20_000]).await;
        }
        let (sender, mut stalled) = (connect(1, port).await, Vec::new());
        for _ in 0..40 {
            let mut body = request(sender.clone(), "RangeStream", first(150)).await.into_body();
            read(&mut body, 300_000).await.expect("more than the first chunk");
            stalled.push(body);
        }
        let whole = body_bytes(request(sender, "RangeStream", first(150)).await).await.expect("a stream");
        assert!(whole > 3 * MB, "{whole} bytes");
    });
}
