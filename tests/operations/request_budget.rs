//! Requests have a memory budget under every limit, and it follows that limit while the member runs.

use std::fs;

use api::etcdserverpb::PutRequest;
use futures_util::future::{join_all, select_all};
use serde_json::json;
use tokio::time::timeout;
use tonic::Code;
use tonic::codec::CompressionEncoding;

use crate::support::client::{prefix_request, put, put_request};
use crate::support::cluster::Cluster;
use crate::support::edge::Edge;
use crate::support::json_client::{Http, WebSocket, base64};
use crate::support::raw_grpc::{connect, framed, open, status};
use crate::support::scenario::{TIMEOUT, eventually, run};

const TOO_MANY: &str = "etcdserver: too many requests";

/// Begins `count` reads with about `bytes` of padding on one connection, and expects the refusal of exactly one. Runs
/// `meanwhile`, and then completes the others, beginning with those that wait.
async fn check_flood(port: u16, count: usize, bytes: usize, meanwhile: impl Future<Output = ()>) {
    let sender = connect(1, port).await;
    let message = framed(&Padded { key: "key".to_owned(), padding: vec![7; bytes] });
    let mut statuses = Vec::new();
    let mut bodies = Vec::new();
    for _ in 0..count {
        let (response, mut body) = open(sender.clone(), "KV/Range").await;
        body.send_data(message.slice(..100), false).expect("the start of a request");
        bodies.push(body);
        statuses.push(Box::pin(status(response)));
    }
    let (refusal, at, others) = timeout(TIMEOUT, select_all(statuses)).await.expect("a refusal");
    assert_eq!(refusal.message(), TOO_MANY);
    bodies.remove(at);
    meanwhile.await;
    for body in bodies.iter_mut().rev() {
        body.send_data(message.slice(100..), true).expect("the rest of a request");
    }
    for status in join_all(others).await {
        assert_eq!(status.code(), Code::Ok, "{status}");
    }
}

/// A range request with an unknown field, which takes memory but no disk space.
#[derive(prost::Message)]
struct Padded {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "vec", tag = "1000")]
    padding: Vec<u8>,
}

#[test]
fn requests_have_a_budget_under_a_high_limit_on_a_member_and_an_edge() {
    run(async {
        let flags = ["--memory-limit=1536MiB"];
        let cluster = Cluster::start_with(1, &flags).await;
        let edge = Edge::start(&cluster.endpoints()[0], &flags).await;
        for port in [cluster.nodes[0].client_port, edge.port] {
            // The share of one client covers 167 of these requests, and 128 may wait.
            check_flood(port, 167 + 128 + 1, 1_000_000, async {}).await;
        }
    });
}

#[test]
fn requests_below_64_kib_have_a_budget() {
    run(async {
        let cluster = Cluster::start_with(1, &["--memory-limit=256MiB"]).await;
        check_flood(cluster.nodes[0].client_port, (32 << 20) / 60_000 + 1, 60_000, async {}).await;
    });
}

#[test]
fn compressed_and_chunked_requests_count_with_their_real_size() {
    run(async {
        let cluster = Cluster::start_with(1, &["--memory-limit=256MiB"]).await;
        let endpoint = cluster.nodes[0].endpoint();
        let compressed = async |request: PutRequest| {
            cluster.client(0).kv().send_compressed(CompressionEncoding::Gzip).put(request).await
        };
        let chunked = async |bytes: usize| {
            let body = json!({ "key": base64("other"), "value": base64(vec![7; bytes]) }).to_string();
            let head = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked";
            let mut http = Http::connect(&endpoint).await;
            http.write(&format!("{head}\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len())).await;
            http.reply().await
        };
        let while_full = async {
            let refusal = compressed(put_request("other", vec![7; 1_000_000])).await.expect_err("a large put");
            assert_eq!(refusal.message(), TOO_MANY);
            chunked(50_000).await.assert_error(429, 8, TOO_MANY);
            compressed(put_request("other", "small")).await.expect("a small put");
            chunked(10).await.ok();
            let mut socket = WebSocket::connect(&endpoint, "/v3/kv/range", None).await;
            socket.send(json!({ "key": base64("other") })).await;
            assert_eq!(socket.receive().await.expect("a response")["count"], "1");
        };
        check_flood(cluster.nodes[0].client_port, 25 + 128 + 1, 300_000, while_full).await;
        compressed(put_request("other", vec![7; 1_000_000])).await.expect("a large put");
        chunked(500_000).await.ok();
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_budgets_follow_a_machine_that_is_resized() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let path = file.path().to_str().expect("UTF-8");
        let resize = |mebibytes: u64| fs::write(path, format!("MemTotal: {} kB\n", mebibytes << 10)).expect("written");
        // Only the member sees this file, in its private mount namespace.
        let wrapper = ["unshare", "--mount", "sh", "-c", r#"mount --bind "$0" /proc/meminfo && exec "$@""#, path];
        if !test_machine::probe(&[&wrapper[..], &["true"]].concat()) {
            return test_machine::skip_for_lack_of("permission to mount a file");
        }
        run(async {
            resize(1024);
            let mut cluster = Cluster::prepare(1, &["--max-request-bytes=6MiB"]);
            cluster.nodes[0].wrapper = wrapper.map(str::to_owned).into();
            cluster.restart(0);
            cluster.wait_ready().await;
            let client = cluster.client(0).with_timeout(TIMEOUT);
            for key in ["big/1", "big/2"] {
                put(&client, key, vec![7; 3_000_000]).await;
            }
            client.range(prefix_request("big/")).await.expect("6 MB");

            resize(200);
            eventually("the lower limit", || async {
                let output = cluster.output(0);
                if output.contains("set the limit for the end of a lease") { Ok(()) } else { Err(output) }
            })
            .await;
            let refusal = client.range(prefix_request("big/")).await.map(drop).expect_err("6 MB");
            assert!(refusal.message().contains("4 MiB"), "{refusal}");
            check_flood(cluster.nodes[0].client_port, 4 + 128 + 1, 300_000, async {}).await;
        });
    }
}
