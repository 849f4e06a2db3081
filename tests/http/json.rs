//! The JSON gateway's single calls: messages, errors, limits, metadata and authentication.

use ::tls::{Certificate, Settings, Tls};
use api::authpb::permission::Type;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::support::auth::Admin;
use crate::support::certificates::{CLIENT_URLS, Certificates, with_tls};
use crate::support::cluster::Cluster;
use crate::support::json_client::{Http, WebSocket, base64};
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run};

fn put(key: &str, value: impl AsRef<[u8]>) -> Value {
    json!({"key": base64(key), "value": base64(value)})
}

fn get(key: &str) -> Value {
    json!({"key": base64(key)})
}

#[test]
fn json_calls_have_the_messages_errors_and_metrics_of_etcd() {
    run(async {
        let cluster = Cluster::start(1).await;
        // One connection serves every request, including those after errors.
        let mut http = Http::connect(&cluster.nodes[0].endpoint()).await;
        let revision = http.post("/v3/kv/put", put("a", "1")).await.ok()["header"]["revision"].clone();
        assert_eq!(cluster.client(0).get("a").await.expect("a read").kvs[0].value, "1");
        let kv = json!({"key": "YQ==", "create_revision": revision, "mod_revision": revision, "version": "1"});
        for prefix in ["/v3", "/v3beta", "/v3alpha"] {
            let request = json!({"key": "YQ==", "rangeEnd": "Yg==", "keys_only": true, "retry": null});
            let range = http.post(&format!("{prefix}/kv/range"), request).await.ok();
            assert_eq!(range, json!({"header": range["header"], "kvs": [kv], "count": "1"}));
        }

        let txn = json!({
            "compare": [{"key": "YQ==", "target": "CREATE", "createRevision": 0}],
            "failure": [{"request_txn": {"success": [{"request_range": get("a")}]}}],
        });
        let txn = http.post("/v3/kv/txn", txn).await.ok();
        assert_eq!(txn.get("succeeded"), None);
        assert_eq!(txn["responses"][0]["response_txn"]["responses"][0]["response_range"]["kvs"][0]["value"], "MQ==");

        let lease = json!({"ID": http.post("/v3/lease/grant", json!({"TTL": 600})).await.ok()["ID"]});
        assert_eq!(http.post("/v3/lease/leases", "").await.ok()["leases"], json!([lease]));
        assert_eq!(http.post("/v3/kv/lease/timetolive", &lease).await.ok()["grantedTTL"], "600");
        http.post("/v3/kv/lease/revoke", &lease).await.ok();
        http.post("/v3/lease/revoke", &lease).await.assert_error(404, 5, "etcdserver: requested lease not found");
        http.post("/v3/kv/put", "").await.assert_error(400, 3, "etcdserver: key is not provided");
        http.post("/v3/auth/authenticate", "{}").await.assert_error(400, 9, "authentication is not enabled");
        let members = http.post("/v3/cluster/member/list", "{}").await.ok();
        assert_eq!(members["members"][0]["clientURLs"], json!([format!("http://{}", cluster.nodes[0].endpoint())]));
        assert!(http.post("/v3/sinew/partitions/list", "").await.ok()["partitions"].is_array());

        for (path, text) in [("/v3/kv/other", "Not Found\n"), ("/v2/keys", "404 page not found\n")] {
            let reply = http.post(path, "{}").await;
            assert_eq!((reply.status, reply.body.as_str()), (404, text));
        }
        http.write("GET /v3/kv/put HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
        assert_eq!(http.reply().await.status, 405);
        http.send("/v3/kv/put", &[], put("a", "2")).await;
        http.finish_sending().await;
        http.reply().await.ok();

        let metrics = metrics(&cluster, 0).await;
        for code in ["OK", "NotFound"] {
            let labels = format!("grpc_code=\"{code}\",grpc_method=\"LeaseRevoke\"");
            assert_eq!(metrics.values("grpc_server_handled_total", &labels), [1.0], "{code}");
        }
    });
}

#[test]
fn invalid_and_oversized_json_is_refused_and_large_json_is_served() {
    run(async {
        let cluster = Cluster::start_with(1, &["--max-request-bytes=200000"]).await;
        let mut http = Http::connect(&cluster.nodes[0].endpoint()).await;
        let nested = |depth| format!("{}{{}}{}", r#"{"success":[{"request_txn":"#.repeat(depth), "}]}".repeat(depth));
        for (path, body, status, code, part) in [
            ("/v3/kv/put", "{\n\"key\": \"YQ==\",\n}".to_owned(), 400, 3, "at line 3, column 1: trailing comma"),
            ("/v3/kv/deleterange", r#"{"key":"app","range_end":"web"}"#.to_owned(), 400, 3, "invalid base64"),
            ("/v3/watch", "{x".to_owned(), 400, 3, "at line 1, column 2"),
            ("/v3/kv/txn", r#"{"compare":[{"result":"GRATER"}]}"#.to_owned(), 400, 3, "expected one of EQUAL"),
            ("/v3/kv/txn", nested(21), 400, 3, "too many operations"),
            ("/v3/kv/txn", nested(10_000), 400, 3, "nested deeper than 64 levels"),
            ("/v3/kv/txn", format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(100_000)), 400, 3, "at most 100000"),
            ("/v3/kv/put", put("a", vec![0; 300_000]).to_string(), 400, 3, "etcdserver: request is too large"),
            ("/v3/kv/put", put("a", vec![0; 800_000]).to_string(), 429, 8, "received message larger than max"),
            ("/v3/kv/put", " ".repeat(8_000_000), 429, 8, "its JSON exceeds 1448576 bytes"),
        ] {
            http.post(path, body).await.assert_error(status, code, part);
        }

        let oversized = json!({"create_request": get(&"a".repeat(9_000_000))});
        http.post("/v3/watch", oversized).await.assert_error(429, 8, "its JSON exceeds");
        let malformed = http.post_with("/v3/kv/put", &["Grpc-Timeout: 5s"], put("a", "1")).await;
        malformed.assert_error(400, 3, "grpc-timeout");
        http.post_with("/v3/kv/range", &["Trace: 1"; 110], get("a")).await.ok();

        let value: Vec<u8> = (0..190_000).map(|index| (index % 251) as u8).collect();
        for number in 0..7 {
            http.post("/v3/kv/put", put(&format!("large/{number}"), &value)).await.ok();
        }
        let range = json!({"key": base64("large/"), "range_end": base64("large0")});
        let txn = http.post("/v3/kv/txn", json!({"success": [{"request_range": range}]})).await.ok();
        let kvs = txn["responses"][0]["response_range"]["kvs"].as_array().expect("keys");
        assert_eq!(kvs.iter().filter(|kv| kv["value"] == base64(&value)).count(), 7);
    });
}

#[test]
fn metadata_travels_in_headers_and_an_unknown_outcome_invites_no_retry() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let mut http = Http::connect(&cluster.nodes[leader].endpoint()).await;
        let lease = http.post("/v3/lease/grant", json!({"TTL": 600})).await.ok()["ID"].clone();
        let locked = http.post("/v3/lock/lock", json!({"name": base64("lock"), "lease": lease})).await;
        let key = format!("lock/{:x}", lease.as_str().expect("a string").parse::<i64>().expect("a number"));
        assert_eq!(locked.ok()["key"], base64(&key));
        let token = &locked.headers["sinew-fence-token"];
        assert_eq!(&locked.headers["grpc-metadata-sinew-fence-token"], token);

        let fence = format!("{key}={token}");
        let fences = [
            format!("Sinew-Fence: {fence}"),
            format!("Grpc-Metadata-Sinew-Fence: {fence}"),
            format!("Sinew-Fence-Bin: {}", base64(&fence)),
        ];
        for fence in &fences {
            http.post_with("/v3/kv/put", &[fence, "Grpc-Accept-Encoding: gzip"], put("a", "1")).await.ok();
        }
        http.post("/v3/lock/unlock", get(&key)).await.ok();
        for fence in &fences {
            http.post_with("/v3/kv/put", &[fence], put("a", "2")).await.assert_error(400, 9, &key);
        }
        http.post_with("/v3/kv/put", &["Sinew-Ack: some"], put("a", "2")).await.assert_error(400, 3, "sinew-ack");

        (0..3).filter(|at| *at != leader).for_each(|at| cluster.kill(at));
        let timed_out = http.post_with("/v3/kv/put", &["Grpc-Timeout: 50m"], put("b", "1")).await;
        timed_out.assert_error(500, 13, "etcdserver: request timed out");
        let timed_out = http.post_with("/v3/kv/range", &["Grpc-Timeout: 50m"], get("a")).await;
        timed_out.assert_error(504, 4, "deadline exceeded");
        let timed_out = http.post_with("/v3/election/leader", &["Grpc-Timeout: 50m"], json!({"name": "YQ=="})).await;
        timed_out.assert_error(504, 4, "deadline exceeded");
        let stale = http.post_with("/v3/kv/range", &["Grpc-Metadata-Sinew-Consistency: eventual"], get("a")).await;
        assert_eq!(stale.ok()["kvs"][0]["value"], base64("1"));
    });
}

#[test]
fn tokens_are_checked_and_audited_as_over_grpc() {
    run(async {
        let directory = tempfile::tempdir().expect("a directory");
        let audit = directory.path().join("audit.log");
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4", &format!("--audit-log={}", audit.display())]).await;
        let mut admin = Admin::new(cluster.client(0).channel());
        admin.add_user("alice", Some((Type::Readwrite, "app/", "app0"))).await;
        admin.enable().await;
        let endpoint = cluster.nodes[0].endpoint();
        let mut http = Http::connect(&endpoint).await;
        let credentials = json!({"name": "alice", "password": "alice"});
        let token = http.post("/v3/auth/authenticate", credentials).await.ok()["token"].take();
        let token = token.as_str().expect("a token");

        for name in ["Authorization:", "Authorization: Bearer", "Grpc-Metadata-Token:"] {
            http.post_with("/v3/kv/put", &[&format!("{name} {token}")], put("app/a", "1")).await.ok();
        }
        let alice = format!("Authorization: {token}");
        http.post("/v3/kv/range", get("app/a")).await.assert_error(400, 3, "etcdserver: user name is empty");
        let invalid = http.post_with("/v3/kv/range", &["Authorization: other"], get("app/a")).await;
        invalid.assert_error(401, 16, "etcdserver: invalid auth token");
        for path in ["/v3/kv/put", "/v3/auth/user/list", "/v3/sinew/insight/top"] {
            http.post_with(path, &[&alice], put("b", "1")).await.assert_error(403, 7, "permission denied");
        }
        assert_eq!(http.post("/v2/keys", "").await.status, 404);
        assert_eq!(http.post_with("/v3/maintenance/snapshot", &[&alice], "").await.status, 403);
        assert_eq!(http.chunk().await.expect("an error")["error"]["grpc_code"], 7);

        for (token, is_canceled) in [(Some(token), Value::Null), (None, json!(true))] {
            let mut socket = WebSocket::connect(&endpoint, "/v3/watch", token).await;
            socket.send(json!({"create_request": get("app/a")})).await;
            assert_eq!(socket.receive().await.expect("a response")["result"]["canceled"], is_canceled);
        }

        for (call, is_allowed) in [("KV/Put", true), ("KV/Put", false), ("Auth/UserList", false), ("Watch/Watch", true)]
        {
            let matches = |line: Value| {
                line["call"] == format!("etcdserverpb.{call}")
                    && (&line["user"], &line["allowed"]) == (&json!("alice"), &json!(is_allowed))
                    && line["from"].as_str().is_some_and(|from| from.starts_with("127.0.0.1:"))
            };
            eventually(call, || async {
                let log = std::fs::read_to_string(&audit).map_err(|error| error.to_string())?;
                if log.lines().flat_map(serde_json::from_str).any(matches) { Ok(()) } else { Err(log) }
            })
            .await;
        }
    });
}

#[test]
fn a_client_certificate_identifies_its_user() {
    run(async {
        let certificates = Certificates::new();
        let mut cluster = Cluster::prepare(1, &["--client-cert-auth", "--bcrypt-cost=4"]);
        with_tls(&mut cluster.nodes[0].flags, &CLIENT_URLS);
        cluster.nodes[0].flags.extend(certificates.flags(""));
        cluster.restart(0);
        let endpoint = cluster.nodes[0].endpoint();
        let client = eventually("the member serves reads", || async {
            let client = certificates.client_as("client", &endpoint).await?;
            client.get("a").await.map(|_| client.channel()).map_err(|status| status.to_string())
        });
        let mut admin = Admin::new(client.await);
        admin.add_user("client", Some((Type::Readwrite, "app/", "app0"))).await;
        admin.enable().await;

        let tls = Tls::load(Settings {
            certificate: Certificate::None,
            client_certificate: Some(certificates.pair("client")),
            trusted: Some(certificates.file("ca.crt")),
            ..Settings::default()
        });
        let stream = TcpStream::connect(&endpoint).await.expect("a connection");
        let socket = tls.expect("certificates").connect(stream, "127.0.0.1", &[b"http/1.1"]).await;
        let mut http = Http::over(socket.expect("a handshake"));
        http.post("/v3/kv/put", put("app/a", "1")).await.ok();
        http.post("/v3/kv/put", put("b", "1")).await.assert_error(403, 7, "permission denied");
        assert_eq!(http.post("/v3/watch", json!({"create_request": get("app/a")})).await.status, 200);
        assert_eq!(http.result().await.get("canceled"), None);
    });
}
