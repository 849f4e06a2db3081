//! Large responses, many connections, and clients that do not read their responses.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use api::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use tonic::codec::CompressionEncoding;

use crate::support::client::{get_request, prefix_request, put};
use crate::support::cluster::Cluster;
use crate::support::environment::is_reference;
use crate::support::json_client::{Http, base64};
use crate::support::scenario::{eventually, run, run_also_on_etcd};
use crate::support::watch::{self, Stream};

/// Idle connections that must not hurt anybody.
const IDLE_CONNECTIONS: usize = 1_000;

#[test]
fn large_value_round_trips() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(3).await;
        let value: Vec<u8> = (0..1_400 * 1024).map(|at: u32| (at % 251) as u8).collect();
        for (at, node) in cluster.clients().iter().enumerate() {
            let key = format!("large/{at}");
            node.put(&key, value.clone()).await.expect("a large put");
            let reader = cluster.client((at + 1) % 3);
            let response = reader.get(&key).await.expect("a large get");
            assert_eq!(response.kvs[0].value.len(), value.len());
            assert!(response.kvs[0].value == value, "the value came back changed");
        }
    });
}

#[test]
fn a_list_that_is_encoded_in_pieces_arrives_whole_through_every_interface() {
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        let pairs: Vec<_> = (0..30).map(|number| (format!("list/{number:02}"), vec![number; 40_000])).collect();
        for (key, value) in &pairs {
            put(&client, key, value.clone()).await;
        }
        let list = RangeRequest { limit: 29, ..prefix_request("list/") };
        let plain = client.range(list.clone()).await.expect("a list");
        assert_eq!((plain.count, plain.more, plain.kvs.len()), (30, true, 29));
        assert!(plain.header.is_some_and(|header| header.revision > 0));
        assert!(plain.kvs.iter().zip(&pairs).all(|(kv, (key, value))| kv.key == key && kv.value == value));

        let compressed = client.kv().accept_compressed(CompressionEncoding::Gzip).range(list).await;
        assert!(compressed.expect("a list").into_inner() == plain);

        let mut http = Http::connect(&cluster.nodes[0].endpoint()).await;
        let list = json!({"key": base64("list/"), "range_end": base64("list0"), "limit": 29});
        let found = http.post("/v3/kv/range", list).await.ok();
        let values: Vec<_> = found["kvs"].as_array().expect("pairs").iter().map(|kv| kv["value"].clone()).collect();
        assert!(values == pairs[..29].iter().map(|(_, value)| base64(value)).collect::<Vec<_>>());
        assert_eq!((&found["count"], &found["more"]), (&json!("30"), &json!(true)));
    });
}

#[test]
fn the_largest_request_that_may_be_allowed_is_replicated_watched_and_kept() {
    run_also_on_etcd(async {
        let flags = ["--max-request-bytes", "10485760"];
        let mut cluster = Cluster::start_with(3, &flags).await;
        let mut watcher = Stream::open(&cluster.client(2)).await;
        watcher.created(watch::key("largest")).await;
        let value: Vec<u8> = (0..10 * 1024 * 1024 - 100).map(|at: u32| (at % 251) as u8).collect();
        let writer = cluster.client(0);
        // Taken once all members have said that they take it.
        let put = || async { writer.put("largest", value.clone()).await.map_err(|status| status.to_string()) };
        eventually("a put of 10 MiB", put).await;
        let event = watcher.events(1).await.remove(0);
        assert!(event.kv.expect("a pair").value == value, "the watch sees it as it was put");
        cluster.kill(1);
        cluster.restart(1);
        cluster.wait_ready().await;
        for node in cluster.clients() {
            assert!(node.get("largest").await.expect("a large get").kvs[0].value == value, "it came back changed");
        }
        let refused = writer.put("larger", vec![0; 10 * 1024 * 1024]).await.expect_err("beyond the flag");
        assert_eq!(refused.message(), "etcdserver: request is too large");
    });
}

#[test]
fn thousand_idle_connections_and_a_stalled_reader_do_not_affect_other_clients() {
    raise_file_limit();
    run_also_on_etcd(async {
        let cluster = Cluster::start(3).await;
        let port = cluster.nodes[0].client_port;
        let node = cluster.client(0);
        for at in 0..20 {
            node.put(&format!("slow/{at:02}"), vec![b'x'; 1_000_000]).await.expect("a put");
        }
        let idle: Vec<TcpStream> = (0..IDLE_CONNECTIONS)
            .map(|at| {
                TcpStream::connect(("127.0.0.1", port)).unwrap_or_else(|cause| panic!("connection {at}: {cause}"))
            })
            .collect();
        // Asks for twenty megabytes again and again, and never reads a byte.
        let mut slow = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
        slow.set_write_timeout(Some(Duration::from_millis(200))).expect("a timeout");
        for _ in 0..200 {
            // Once the node stops reading from us, writing fails: that is its right.
            if slow.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n").is_err() {
                break;
            }
        }
        let stalled = cluster.client(0);
        let mut streams = Vec::new();
        for _ in 0..4 {
            let request = prefix_request("slow/");
            let mut kv = stalled.kv();
            streams.push(tokio::spawn(async move {
                if is_reference() {
                    return drop(kv.range(request).await);
                }
                let stream = kv.range_stream(request).await;
                tokio::time::sleep(Duration::from_secs(600)).await;
                drop(stream);
            }));
        }
        let other = cluster.client(0);
        for at in 0..100 {
            other.put("slow/other", at.to_string()).await.expect("a put beside idle and slow connections");
            let response = other.get("slow/other").await.expect("a get beside idle and slow connections");
            assert_eq!(response.kvs[0].value, at.to_string().as_bytes());
        }
        assert_eq!(idle.len(), IDLE_CONNECTIONS);
        streams.iter().for_each(tokio::task::JoinHandle::abort);
    });
}

/// A thousand connections need a thousand descriptors here and as many in the node, which inherits the limit.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    setrlimit(Resource::Nofile, raised).expect("the limit on open files up to its maximum");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn small_requests_with_long_scans_take_effect_once() {
        run_also_on_etcd(async {
            let cluster = Cluster::start(1).await;
            let client = cluster.client(0);
            let first = put(&client, "other", "v").await;
            // One of these puts halves a bucket of key counts, and scans more than the node thread may.
            const KEYS: i64 = 2100;
            for number in 1..=KEYS {
                assert_eq!(put(&client, &format!("k{number}"), vec![7; 990]).await, first + number);
            }
            // The response is small enough for the client thread, but the scan is not.
            let keys = client.range(RangeRequest { keys_only: true, ..prefix_request("k") }).await.expect("a list");
            assert_eq!((keys.count, keys.kvs.len() as i64), (KEYS, KEYS));
            assert!(keys.kvs.iter().all(|kv| kv.version == 1));
        });
    }

    #[test]
    #[ignore = "slow"]
    fn an_idle_member_frees_the_disk_space_of_compacted_history() {
        // etcd needs a defragmentation.
        run(async {
            let cluster = Cluster::start(1).await;
            let client = cluster.client(0);
            // Values in the engine's tables, and values in files of their own.
            for (count, bytes) in [(150, 100_000), (8, 1_000_000)] {
                for number in 0..count {
                    client.put(&format!("gone/{bytes}/{number}"), vec![number; bytes]).await.expect("a put");
                }
            }
            let range = prefix_request("gone/");
            let all = DeleteRangeRequest { key: range.key, range_end: range.range_end, prev_kv: false };
            client.kv().delete_range(all).await.expect("a delete");
            // A physical compaction would free the space on request.
            let compaction = CompactionRequest { revision: put(&client, "kept", "v").await, physical: false };
            client.kv().compact(compaction).await.expect("a compaction");
            eventually("the space is free", || async {
                let size = client.status().await.map_err(|status| status.to_string())?.db_size;
                if size < 4 << 20 { Ok(()) } else { Err(format!("{size} bytes")) }
            })
            .await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn streamed_range_merges_to_the_plain_one() {
        run(async {
            let cluster = Cluster::start(3).await;
            let node = cluster.client(1);
            for at in 0..300 {
                node.put(&format!("stream/{at:04}"), vec![b'x'; 10_000 + at]).await.expect("a put");
            }
            for request in [
                prefix_request("stream/"),
                RangeRequest { limit: 7, ..prefix_request("stream/") },
                RangeRequest { keys_only: true, ..prefix_request("stream/") },
                RangeRequest { count_only: true, ..prefix_request("stream/") },
                get_request("stream/missing"),
            ] {
                let plain = node.range(request.clone()).await.expect("a range");
                let mut stream = node.kv().range_stream(request).await.expect("a streamed range").into_inner();
                let (mut pairs, mut chunks, mut last) = (Vec::new(), 0, None);
                while let Some(chunk) = stream.message().await.expect("a chunk") {
                    let response = chunk.range_response.expect("a chunk carries a range");
                    pairs.extend(response.kvs.clone());
                    chunks += 1;
                    last = Some(response);
                }
                let last = last.expect("at least one chunk");
                assert!(pairs == plain.kvs, "{} pairs streamed, {} in one answer", pairs.len(), plain.kvs.len());
                assert_eq!((last.count, last.more), (plain.count, plain.more));
                assert!(last.header.is_some(), "the last chunk carries the header");
                let bytes: usize = pairs.iter().map(|pair| pair.value.len()).sum();
                assert!(chunks > 1 || bytes < 1_000_000, "{bytes} bytes came in one chunk");
            }
        });
    }
}
