//! Diagnostics for operators: slow requests, hot prefixes, large keys and connected clients.

use std::time::Duration;

use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;

use crate::support::cluster::Cluster;
use crate::support::commands::prints;
use crate::support::environment::{has_partitions, is_reference};
use crate::support::http;
use crate::support::scenario::{eventually, run, run_also_on_etcd, skip};

/// The others are frozen while a client writes, so that the leader has to wait for them.
#[test]
fn a_slow_request_logs_what_it_waited_for() {
    if has_partitions() {
        return skip("the write may wait on another member, which leads its partition");
    }
    run_also_on_etcd(async {
        let cluster = Cluster::start_with(3, &["--warning-unary-request-duration=100ms"]).await;
        let leader = cluster.leader().await;
        let others = (0..3).filter(|at| *at != leader);
        others.clone().for_each(|at| cluster.pause(at));
        let client = cluster.client(leader);
        let write = tokio::spawn(async move { client.put("why/slow", "nobody's business").await });
        let port = cluster.nodes[leader].client_port;
        eventually("the write waits", || async {
            let found = tokio::task::spawn_blocking(move || http::get(port, "/metrics")).await.expect("a thread");
            let text = found.map_err(|error| error.to_string())?.1;
            // The member's own first writes may be pending too.
            let is_put = |line: &str| line.starts_with("grpc_server_started_total{grpc_method=\"Put\"");
            let has_arrived = text.lines().any(|line| is_put(line) && line.ends_with(" 1"));
            if has_arrived && !text.contains("etcd_server_proposals_pending 0\n") { Ok(()) } else { Err(text) }
        })
        .await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        others.for_each(|at| cluster.resume(at));
        // It may have become uncertain if the machine was busy for long; it was slow in any case.
        drop(write.await.expect("no panic"));
        if is_reference() {
            return;
        }
        let line = eventually("a line about it", || async {
            let output = cluster.output(leader);
            let line = output.lines().find(|line| line.contains("slow request") && line.contains("why/slow"));
            line.map(str::to_owned).ok_or(output)
        })
        .await;
        let figure = |name: &str| -> u64 {
            let rest = line.split_once(&format!(" {name}=")).unwrap_or_else(|| panic!("no {name}: {line}")).1;
            rest.split(' ').next().expect("a value").parse().expect("a number")
        };
        assert!(line.contains("method=etcdserverpb.KV/Put") && line.contains("client=127.0.0.1:"), "{line}");
        assert!(figure("took_ms") >= 200 && figure("log_ms") >= 200, "{line}");
        assert!(figure("request_bytes") > 20 && !cluster.output(leader).contains("business"), "{line}");
    });
}

#[test]
fn top_shows_hot_prefixes_large_keys_and_clients_of_all_members() {
    run(async {
        let cluster = Cluster::start(3).await;
        let (requests, outgoing) = tokio::sync::mpsc::channel(1);
        let create = WatchCreateRequest { key: "top/watched".into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send(request).await.expect("room for a request");
        let watch = WatchClient::new(cluster.client(0).channel()).watch(ReceiverStream::new(outgoing)).await;
        let mut watch = watch.expect("a stream").into_inner();
        assert!(watch.message().await.expect("an answer").is_some_and(|response| response.created));
        for at in 0..3 {
            let client = cluster.client(at);
            client.put("top/written/large", vec![7; 100_000]).await.expect("a put");
            for _ in 0..20 {
                client.get("/top/read/key").await.expect("a get");
            }
        }
        let endpoint = &cluster.endpoints()[1];
        let text = prints(endpoint, &["top", "--once"], "");
        assert!(text.starts_with("Members 3 ") && text.contains("\nPREFIX "), "{text}");
        let found: serde_json::Value =
            serde_json::from_str(&prints(endpoint, &["top", "-w", "json"], "")).expect("JSON");
        assert_eq!((&found["members"], &found["silent"]), (&3.into(), &serde_json::json!([])), "{found}");
        let prefixes = found["prefixes"].as_array().expect("a list");
        let prefix = |name: &str| prefixes.iter().find(|prefix| prefix["prefix"] == name).expect(name);
        assert!(prefix("/top/read/")["reads_per_second"].as_f64() > Some(0.5), "{found}");
        let written = prefix("top/written/");
        assert!(written["written_bytes_per_second"].as_f64() > Some(3000.0), "{found}");
        assert!(written["keys"] == 1 && written["bytes"].as_u64() >= Some(100_000), "{found}");
        assert_eq!(found["largest_keys"][0]["key"], "top/written/large", "{found}");
        let client = &found["clients"][0];
        assert!(client["address"] == "127.0.0.1" && client["watches"] == 1, "{found}");
    });
}
