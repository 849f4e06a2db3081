//! Requests and responses follow the memory of the member, and a slow reader holds only what it has not read.

use std::collections::BTreeSet;
use std::time::Duration;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{DeleteRangeRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use futures_util::future::{join_all, select_all};
use futures_util::{SinkExt as _, StreamExt as _};
use h2::RecvStream;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tonic::Code;

use crate::support::client::{Client, get_request, prefix_request, put, put_op, put_request};
use crate::support::cluster::Cluster;
use crate::support::commands::prints;
use crate::support::edge::{Edge, metric};
use crate::support::json_client::{Http, WebSocket, base64};
use crate::support::raw_grpc::{body_bytes, connect, framed, open, read, request, status};
use crate::support::resources::{memory_bytes, status_field};
use crate::support::scenario::{TIMEOUT, eventually, run};
use crate::support::watch::{Stream, from, prefix, revisions};

const LIMITED: &str = "--memory-limit=256MiB";
const LIMITED_PARTITIONS: [&str; 3] = [LIMITED, "--partitions=2", "--partition-rule==keys"];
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
        let delete = DeleteRangeRequest { key, range_end, prev_kv: true };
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
        // Without a watch, the deletes would move only the references to the values.
        let mut watch = Stream::open(&client).await;
        watch.created(prefix("big/")).await;
        let batches = async || metric(cluster.nodes[0].client_port, BATCHES).await.expect("a metric");
        let before = batches().await;
        let keys: Vec<_> = (0..60).map(|number| format!("big/{number:02}")).collect();
        // The member finds all requests at once when it resumes. If they arrived apart, each would be a batch anyway.
        cluster.pause(0);
        let resume = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            cluster.resume(0);
        };
        let (results, ()) = tokio::join!(join_all(keys.iter().map(|key| client.delete(key))), resume);
        for deleted in results {
            assert_eq!(deleted.expect("a delete").deleted, 1);
        }
        let count = batches().await - before;
        assert!(count >= 12.0, "60 MB were deleted in {count} batches");
    });
}

#[test]
fn what_transactions_over_partitions_read_waits_for_memory_and_is_not_stored() {
    run(async {
        let cluster = Cluster::start_with(1, &LIMITED_PARTITIONS).await;
        let client = cluster.client(0);
        fill(&client, 12).await;
        let list = RequestOp { request: Some(Request::RequestRange(prefix_request("big/"))) };
        let send = |number: usize| {
            client.txn(TxnRequest {
                success: vec![put_op(&format!("k{number}"), "v"), list.clone()],
                ..Default::default()
            })
        };
        for response in join_all((0..16).map(send)).await {
            assert!(prost::Message::encoded_len(&response.expect("a response")) > 12 * MB);
        }
        assert!(cluster.peak_resident_bytes(0) < 256 << 20, "{} bytes", cluster.peak_resident_bytes(0));
        let stored = client.status().await.expect("a status").db_size;
        assert!(stored < 20 * MB as i64, "{stored} bytes are stored");
    });
}

/// A change waits for the prepared transactions before it. Large ones are dropped meanwhile, and read from history.
#[test]
fn a_watch_gets_the_large_values_that_are_written_while_transactions_are_prepared() {
    run(async {
        let flags = ["--partitions=2", "--partition-rule==keys", "--max-request-bytes=4MiB"];
        let cluster = Cluster::start_with(1, &flags).await;
        let client = cluster.client(0).with_timeout(TIMEOUT);
        let mut watch = Stream::open(&client).await;
        watch.created(prefix("big/")).await;
        let transactions = async {
            let success: Vec<_> = (0..8).map(|number| put_op(&format!("small/{number}"), "")).collect();
            loop {
                client.txn(TxnRequest { success: success.clone(), ..Default::default() }).await.expect("a transaction");
            }
        };
        let puts = async {
            for number in 0..20 {
                let revision = put(&client, &format!("big/{number}"), vec![7; 5 * MB / 2]).await;
                assert_eq!(revisions(&watch.events(1).await), [revision]);
            }
        };
        tokio::select! { () = puts => {}, () = transactions => {} }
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
                statuses.push(Box::pin(status(response)));
            }
            let refusal = tokio::time::timeout(TIMEOUT, select_all(statuses)).await.expect("a refusal").0;
            assert_eq!(refusal.message(), "etcdserver: too many requests", "{method}");
            bodies.iter_mut().for_each(|body| body.send_reset(h2::Reason::CANCEL));
            let client = cluster.client(0);
            eventually("a put", || async { client.put("key", vec![7; MB]).await.map_err(|it| it.to_string()) }).await;
        }
    });
}

fn large_watch_request() -> String {
    json!({ "create_request": { "key": base64("key") }, "padding": "€".repeat(100_000) }).to_string()
}

#[test]
fn json_streams_accept_large_requests_and_hold_no_memory_between_them() {
    run(async {
        let cluster = Cluster::start_with(1, &[LIMITED]).await;
        let (endpoint, request) = (cluster.nodes[0].endpoint(), large_watch_request());
        let mut http = Http::connect(&endpoint).await;
        assert_eq!(http.post("/v3/watch", request.repeat(2)).await.status, 200);
        for _ in 0..2 {
            assert_eq!(http.result().await["created"], true);
        }
        let mut sockets = join_all((0..5).map(|_| WebSocket::connect(&endpoint, "/v3/watch", None))).await;
        for socket in &mut sockets {
            socket.send(&request).await;
            let (head, tail) = request.as_bytes().split_at(100_001);
            for (data, kind) in [(head, Data::Text), (tail, Data::Continue), (&[][..], Data::Continue)] {
                let fragment = Frame::message(data.to_vec(), OpCode::Data(kind), data.is_empty());
                socket.0.send(Message::Frame(fragment)).await.expect("sent");
                socket.0.send(Message::Pong("between fragments".into())).await.expect("sent");
            }
            for _ in 0..2 {
                assert_eq!(socket.receive().await.expect("a response")["result"]["created"], true);
            }
        }
    });
}

#[test]
fn a_stalled_request_of_a_json_stream_loses_its_memory_to_a_waiting_one() {
    run(async {
        let cluster = Cluster::start_with(1, &[LIMITED]).await;
        let (endpoint, request) = (cluster.nodes[0].endpoint(), large_watch_request());
        // A text message, masked with zeros.
        let frame = [&[0x81, 0xff][..], &(request.len() as u64).to_be_bytes(), &[0; 4], request.as_bytes()].concat();
        let (head, tail) = frame.split_at(80_000);
        let mut sockets = join_all((0..2).map(|_| WebSocket::connect(&endpoint, "/v3/watch", None))).await;
        for socket in &mut sockets {
            socket.0.get_mut().write_all(head).await.expect("sent");
        }
        let first = select_all(sockets.iter_mut().map(|socket| Box::pin(socket.receive())));
        let (refusal, at, _) = tokio::time::timeout(TIMEOUT, first).await.expect("a refusal");
        assert!(refusal.as_ref().is_some_and(|it| it.to_string().contains("has stalled")), "{refusal:?}");
        put(&cluster.client(0), "other", vec![7; MB]).await;
        let other = &mut sockets[1 - at];
        other.0.get_mut().write_all(tail).await.expect("sent");
        assert_eq!(other.receive().await.expect("a response")["result"]["created"], true);
    });
}

#[test]
fn large_writes_beyond_the_budget_wait_and_only_a_flood_is_refused() {
    run(async {
        let cluster = Cluster::start_with(1, &[LIMITED]).await;
        let client = cluster.client(0).with_timeout(TIMEOUT);
        let sender = connect(2, cluster.nodes[0].client_port).await;
        let message = framed(&put_request("key", vec![7; 300_000]));
        // The share of one client covers 25 of these writes, and 128 may wait.
        let (admitted, mut statuses, mut bodies) = (25 + 128, Vec::new(), Vec::new());
        for _ in 0..=admitted {
            let (response, mut body) = open(sender.clone(), "KV/Put").await;
            body.send_data(message.slice(..100), false).expect("the start of a write");
            bodies.push(body);
            statuses.push(Box::pin(status(response)));
        }
        let (refusal, at, others) = tokio::time::timeout(TIMEOUT, select_all(statuses)).await.expect("a refusal");
        assert_eq!(refusal.message(), "etcdserver: too many requests");
        client.put("other", vec![7; MB]).await.expect("a write from another address");
        bodies.remove(at);
        for body in &mut bodies {
            body.send_data(message.slice(100..), true).expect("the rest of a write");
        }
        for status in join_all(others).await {
            assert_eq!(status.code(), Code::Ok, "{status}");
        }
        assert_eq!(client.get("key").await.expect("a get").kvs[0].version, admitted);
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
        assert!(!matches!(stalled.0.next().await, Some(Ok(_))), "the stalled response has stayed in memory");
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

/// Counts 160 MB in 40 concurrent transactions with little memory, and replaces them in 40 more.
async fn read_and_replace_large_values(cluster: &Cluster) {
    let client = cluster.client(0).with_timeout(TIMEOUT);
    fill(&client, 160).await;
    let keys: Vec<_> = (0..160).map(|number| format!("big/{number:02}")).collect();
    let before = cluster.peak_resident_bytes(0);
    let transact = async |verb: &str, op: fn(&str) -> RequestOp| {
        let txn = |keys: &[String]| {
            let success = keys.iter().flat_map(|key| [op(key), put_op(&format!("{key}/{verb}"), "")]).collect();
            client.txn(TxnRequest { success, ..Default::default() })
        };
        for result in join_all(keys.chunks(4).map(txn)).await {
            result.expect("a transaction");
        }
    };
    let count = |key: &str| RequestOp {
        request: Some(Request::RequestRange(RangeRequest { count_only: true, ..get_request(key) })),
    };
    transact("read", count).await;
    let growth = cluster.peak_resident_bytes(0).saturating_sub(before);
    assert!(growth < 40 * MB, "counting 160 MB took {growth} bytes");

    let mut watch = Stream::open(&client).await;
    watch.created(prefix("big/")).await;
    transact("replace", |key| put_op(key, "small")).await;
    let changed: BTreeSet<_> = watch.events(320).await.into_iter().filter_map(|event| Some(event.kv?.key)).collect();
    assert_eq!(changed.len(), 320);
}

#[test]
fn an_idle_member_returns_the_memory_of_its_responses() {
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        fill(&client, 3).await;
        let before = memory_bytes(cluster.pid(0));
        for response in join_all((0..32).map(|_| client.range(first(3)))).await {
            assert_eq!(response.expect("a response").kvs.len(), 3);
        }
        eventually("the return of the memory", || async {
            let kept = memory_bytes(cluster.pid(0)).saturating_sub(before);
            if kept < 32 * MB as u64 { Ok(()) } else { Err(format!("{kept} bytes are kept")) }
        })
        .await;
    });
}

#[test]
fn sinew_uses_no_huge_pages_but_leaves_them_available_to_the_programs_that_it_runs() {
    run(async {
        let cluster = Cluster::start(1).await;
        assert_eq!(status_field(cluster.pid(0), "THP_enabled").as_deref(), Some("0"));

        let script = "grep THP_enabled /proc/self/status && grep VmFlags /proc/$PPID/smaps";
        let output = prints(&cluster.nodes[0].endpoint(), &["lock", "job", "--", "sh", "-c", script], "");
        let (inherited, mappings) = output.split_once('\n').expect("several lines");
        let own = status_field(std::process::id().cast_signed(), "THP_enabled").expect("the test's own setting");
        assert_eq!(inherited, format!("THP_enabled:\t{own}"));
        assert!(!mappings.split_whitespace().any(|flag| flag == "hg"), "`lock` requests huge pages: {mappings}");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_values_that_concurrent_transactions_read_do_not_add_up() {
        run(async {
            let cluster = Cluster::start_with(1, &LIMITED_PARTITIONS).await;
            read_and_replace_large_values(&cluster).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn large_transactions_of_all_members_on_the_same_keys_stay_within_the_limit() {
        run(async {
            let cluster = Cluster::start_with(3, &[LIMITED]).await;
            cluster.succeeds(0, &["partition", "split", "--at", "m"]).await;
            let clients: Vec<_> = cluster.clients().into_iter().map(|client| client.with_timeout(TIMEOUT)).collect();
            let success = vec![put_op("a", vec![7; 700_000]), put_op("z", vec![7; 700_000])];
            let write = async |number: usize| {
                for _ in 0..2 {
                    let txn = TxnRequest { success: success.clone(), ..Default::default() };
                    clients[number % 3].txn(txn).await.expect("a transaction");
                }
            };
            join_all((0..90).map(write)).await;
            let peaks = [0, 1, 2].map(|at| cluster.peak_resident_bytes(at) >> 20);
            assert!(peaks.iter().all(|peak| *peak < 256), "{peaks:?} MiB");
        });
    }

    #[test]
    #[ignore = "slow"]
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
}

mod soak {
    use api::etcdserverpb::WatchCreateRequest;
    use api::mvccpb::Event;

    use super::*;

    /// As Kamaji removes a tenant. The previous values of all keys fit a response only without the memory limit.
    #[test]
    #[ignore = "soak"]
    fn a_prefix_of_150_mb_is_deleted_at_one_revision_beside_watches_of_previous_values() {
        const KEYS: usize = 1500;
        let value = |number: usize| vec![number as u8; MB / 10];
        let with_values = |keys: &str| WatchCreateRequest { prev_kv: true, ..prefix(keys) };
        let check = async |flags: &[&str]| {
            let cluster = Cluster::start_with(1, flags).await;
            let client = cluster.client(0).with_timeout(TIMEOUT);
            for number in 0..KEYS {
                put(&client, &format!("tenant/{number:04}"), value(number)).await;
            }
            let mut keys = Stream::open(&client).await;
            keys.created(prefix("tenant/")).await;
            let mut last_values = Stream::open(&client).await;
            last_values.created(with_values("tenant/14")).await;
            let mut all_values = Stream::open(&client).await;
            all_values.created(with_values("tenant/")).await;

            let RangeRequest { key, range_end, .. } = prefix_request("tenant/");
            let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
            let refusal = client.kv().delete_range(DeleteRangeRequest { prev_kv: true, ..delete.clone() }).await;
            let refusal = refusal.map(drop).expect_err("150 MB in the response");
            assert!(refusal.message().contains("sinew del --in-parts"), "{refusal}");
            let deleted = client.kv().delete_range(delete).await.expect("a delete").into_inner();
            assert_eq!(deleted.deleted, KEYS as i64);
            let revision = deleted.header.expect("a header").revision;

            let assert_values = |events: Vec<Event>, count: usize| {
                assert_eq!(revisions(&events), vec![revision; count]);
                for event in events {
                    let previous = event.prev_kv.expect("a previous pair");
                    let key = String::from_utf8_lossy(&previous.key);
                    let number: usize = key["tenant/".len()..].parse().expect("a number");
                    assert!(previous.value == value(number), "{key} had another value");
                }
            };
            assert_eq!(revisions(&keys.next().await.events), vec![revision; KEYS]);
            assert_values(last_values.next().await.events, 100);
            let response = all_values.next().await;
            if flags.contains(&LIMITED) {
                assert_eq!((response.canceled, response.compact_revision), (true, revision + 1));
                let peak = cluster.peak_resident_bytes(0);
                assert!(peak < 256 << 20, "the member has used {peak} bytes");
            } else {
                assert_values(response.events, KEYS);
            }
        };
        run(async {
            check(&[]).await;
            check(&LIMITED_PARTITIONS).await;
        });
    }
}
