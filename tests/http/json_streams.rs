//! The JSON gateway's streams: chunked lines, HTTP/2 and WebSocket, and their end when either side leaves.

use std::assert_matches;

use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;

use crate::support::client::prefix_request;
use crate::support::cluster::Cluster;
use crate::support::json_client::{Http, WebSocket, base64};
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run, run_also_on_etcd};

fn watch(key: &str) -> Value {
    json!({"create_request": {"key": base64(key)}})
}

async fn wait_for_no_watch_stream(cluster: &Cluster) {
    eventually("every watch stream has ended", || async {
        let streams = metrics(cluster, 0).await.values("etcd_debugging_mvcc_watch_stream_total", "");
        if streams == [0.0] { Ok(()) } else { Err(format!("{streams:?}")) }
    })
    .await;
}

#[test]
fn a_watch_outlives_its_request_body_but_not_its_client() {
    run(async {
        let cluster = Cluster::start(1).await;
        let (endpoint, client) = (cluster.nodes[0].endpoint(), cluster.client(0));
        let mut http = Http::connect(&endpoint).await;
        let reply = http.post("/v3/watch", watch("a")).await;
        assert_eq!((reply.status, reply.headers["transfer-encoding"].as_str()), (200, "chunked"));
        let created = http.result().await;
        assert_eq!(created, json!({"header": created["header"], "created": true}));
        for value in [vec![1], vec![2; 500_000]] {
            client.put("a", value.clone()).await.expect("a put");
            let event = http.result().await["events"][0].take();
            assert!(event.get("type").is_none() && event["kv"]["value"] == base64(value));
        }
        client.delete("a").await.expect("a deletion");
        assert_eq!(http.result().await["events"][0]["type"], "DELETE");
        // Nothing more is written to this connection, so the server must notice its end by reading.
        drop(http);
        wait_for_no_watch_stream(&cluster).await;

        let mut http = Http::connect(&endpoint).await;
        let chunk = |json: String| format!("{:x}\r\n{json}\r\n", json.len());
        http.write("POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n").await;
        http.write(&chunk(watch("a").to_string())).await;
        assert_eq!((http.reply().await.status, http.result().await["created"].as_bool()), (200, Some(true)));
        http.write(&chunk(json!({"cancel_request": {}}).to_string())).await;
        assert_eq!(http.result().await["canceled"], true);
        http.write(&chunk("{x}".to_owned())).await;
        let error = http.chunk().await.expect("an error")["error"].take();
        assert_eq!((&error["grpc_code"], &error["http_code"]), (&json!(3), &json!(400)));
        assert!(error["message"].to_string().contains("request 3 of the stream at line 1, column 2"), "{error}");
        assert_eq!(http.chunk().await, None);
        wait_for_no_watch_stream(&cluster).await;
    });
}

#[test]
fn a_wait_for_a_lock_ends_when_its_client_leaves() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let (endpoint, client) = (cluster.nodes[0].endpoint(), cluster.client(0));
        let wait_for_queue = async |length| {
            eventually("the length of the lock's queue", || async {
                let count = client.range(prefix_request("lock/")).await.map_err(|status| status.to_string())?.count;
                if count == length { Ok(()) } else { Err(format!("{count}, not {length}")) }
            })
            .await;
        };
        for length in [1, 2] {
            let mut http = Http::connect(&endpoint).await;
            let lease = http.post("/v3/lease/grant", json!({"TTL": 600})).await.ok()["ID"].take();
            http.send("/v3/lock/lock", &[], json!({"name": base64("lock"), "lease": lease})).await;
            if length == 1 {
                http.reply().await.ok();
            }
            wait_for_queue(length).await;
        }
        wait_for_queue(1).await;
    });
}

#[test]
fn finite_streams_end_and_leave_the_connection_usable() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let mut http = Http::connect(&cluster.nodes[0].endpoint()).await;
        http.post("/v3/lease/grant", json!({"ID": 7, "TTL": 600})).await.ok();
        assert_eq!(http.post("/v3/lease/keepalive", r#"{"ID":"7"}{"ID":8}"#).await.status, 200);
        assert_eq!(http.result().await["TTL"], "600");
        assert_eq!(http.result().await.get("TTL"), None);
        assert_eq!(http.chunk().await, None);

        // The service ignores an error in its requests, but the client receives it.
        assert_eq!(http.post("/v3/lease/keepalive", r#"{"ID":7} {"ID":"#).await.status, 200);
        assert_eq!(http.result().await["ID"], "7");
        assert_eq!(http.chunk().await.expect("an error")["error"]["grpc_code"], 3);
        assert_eq!(http.chunk().await, None);

        let first = json!({"job": {"name": "json"}, "tasks": [{"payload": "YQ=="}]});
        let submitted = http.post("/v3/sinew/jobs/submit", format!("{first}\n{}", json!({"tasks": [{}]}))).await;
        assert_eq!(submitted.ok(), json!({"tasks": 2}));

        assert_eq!(http.post("/v3/maintenance/snapshot", "").await.status, 200);
        let mut parts = 0;
        while let Some(line) = http.chunk().await {
            parts += usize::from(line["result"]["blob"].is_string());
        }
        assert!(parts > 0);

        assert_eq!(http.post("/v3/watch", watch("a")).await.status, 200);
        http.result().await;
        cluster.terminate(0);
        assert_eq!(http.chunk().await.expect("an error")["error"]["http_code"], 503);
        assert!(cluster.wait_exit(0).await.success());
    });
}

#[test]
fn a_watch_over_http_2_ends_with_its_stream() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let stream = TcpStream::connect(cluster.nodes[0].endpoint()).await.expect("a connection");
        let (mut sender, connection) = h2::client::handshake(stream).await.expect("a handshake");
        tokio::spawn(connection);
        let request = http::Request::post("http://localhost/v3/watch").body(()).expect("a request");
        let (response, mut requests) = sender.send_request(request, false).expect("a stream");
        requests.send_data(watch("a").to_string().into(), true).expect("sent");
        let mut lines = response.await.expect("a response").into_body();
        let line = lines.data().await.expect("a line").expect("no error");
        assert_eq!(serde_json::from_slice::<Value>(&line).expect("JSON")["result"]["created"], true);
        requests.send_reset(h2::Reason::CANCEL);
        wait_for_no_watch_stream(&cluster).await;
    });
}

#[test]
fn a_websocket_carries_every_kind_of_call() {
    run(async {
        let cluster = Cluster::start(1).await;
        let endpoint = cluster.nodes[0].endpoint();
        let connect = async |path| WebSocket::connect(&endpoint, path, None).await;
        let mut watcher = connect("/v3beta/watch").await;
        for (key, id) in [("a", Value::Null), ("b", json!("1"))] {
            watcher.send(watch(key)).await;
            let created = watcher.receive().await.expect("a response")["result"].take();
            assert_eq!((&created["created"], &created["watch_id"]), (&json!(true), &id));
        }
        watcher.0.send(Message::Ping(Bytes::new())).await.expect("sent");
        assert_matches!(watcher.0.next().await, Some(Ok(Message::Pong(_))));

        let mut writer = connect("/v3/kv/put").await;
        writer.send(json!({"key": base64("b"), "value": base64(vec![1; 200_000])})).await;
        let revision = writer.receive().await.expect("a response")["header"]["revision"].take();
        assert_eq!(writer.receive().await, None);
        assert_eq!(watcher.receive().await.expect("an event")["result"]["events"][0]["kv"]["mod_revision"], revision);

        let mut submitter = connect("/v3/sinew/jobs/submit").await;
        for message in [r#"{"job":{"name":"json"}}"#, r#"{"tasks":[{}]}"#, ""] {
            submitter.send(message).await;
        }
        assert_eq!(submitter.receive().await, Some(json!({"tasks": 1})));

        let mut invalid = connect("/v3/watch").await;
        invalid.send("{x}").await;
        assert_eq!(invalid.receive().await.expect("an error")["code"], 3);
        assert_eq!(invalid.receive().await, None);

        // The header of a masked text frame of 1 GiB.
        let mut oversized = connect("/v3/watch").await;
        let header = [0x81, 0xff, 0, 0, 0, 0, 0x40, 0, 0, 0, 0, 0, 0, 0];
        tokio::io::AsyncWriteExt::write_all(oversized.0.get_mut(), &header).await.expect("written");
        assert_eq!(oversized.receive().await.expect("an error")["error"]["http_code"], 429);

        let mut vanishing = connect("/v3/watch").await;
        vanishing.send(watch("a")).await;
        vanishing.receive().await.expect("a response");
        drop(vanishing);
        watcher.0.close(None).await.expect("sent");
        assert_eq!(watcher.receive().await, None, "the server completes the closing handshake");
        wait_for_no_watch_stream(&cluster).await;
    });
}
