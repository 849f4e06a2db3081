//! The server side of the console: its files, its requests, and who may make them. `tests/console/` tests the pages.

use api::authpb::permission::Type;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{CompactionRequest, LeaseGrantRequest, PutRequest};
use base::ClusterVersion;
use serde_json::{Value, json};
use tls::{Certificate, Settings, Tls};
use tokio::net::TcpStream;

use crate::support::auth::Admin;
use crate::support::certificates::{CLIENT_URLS, Certificates, with_tls};
use crate::support::client::{Client, put_request, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::ctl;
use crate::support::edge::Edge;
use crate::support::json_client::{Http, Reply, base64};
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run};
use crate::support::versions::wait_for_format;

/// The pages of one member.
struct Console {
    endpoint: String,
    headers: Vec<String>,
}

impl Console {
    fn at(endpoint: String) -> Self {
        Self { endpoint, headers: Vec::new() }
    }

    async fn login(&self, user: &str) -> Self {
        let response = self.call("login", json!({"name": user, "password": user})).await.ok();
        let header = format!("Authorization: {}", response["token"].as_str().expect("a token"));
        Self { endpoint: self.endpoint.clone(), headers: vec![header] }
    }

    async fn open(&self, name: &str, body: Value) -> (Reply, Http) {
        let headers: Vec<&str> = self.headers.iter().map(String::as_str).collect();
        let mut http = Http::connect(&self.endpoint).await;
        (http.post_with(&format!("/console/api/{name}"), &headers, body).await, http)
    }

    async fn call(&self, name: &str, body: Value) -> Reply {
        self.open(name, body).await.0
    }

    /// Sends a request without a body.
    async fn send(&self, line: &str, headers: &str) -> Reply {
        let mut http = Http::connect(&self.endpoint).await;
        http.write(&format!("{line} HTTP/1.1\r\n{headers}\r\nContent-Length: 0\r\n\r\n")).await;
        http.reply().await
    }

    async fn get(&self, path: &str) -> Reply {
        self.send(&format!("GET {path}"), "Host: localhost").await
    }

    async fn overview_when(&self, holds: impl Fn(&Value) -> bool) -> Value {
        eventually("the overview changes", || async {
            let overview = self.call("overview", json!({})).await.ok();
            if holds(&overview) { Ok(overview) } else { Err(overview.to_string()) }
        })
        .await
    }
}

/// One field of each element of a list; null where it is missing.
fn column(list: &Value, pointer: &str) -> Value {
    list.as_array().expect("a list").iter().map(|row| row.pointer(pointer).cloned().unwrap_or_default()).collect()
}

/// Joins the queue of a lock with a new lease.
async fn contend(client: &Client, name: &str, lease: i64) {
    LeaseClient::new(client.channel()).lease_grant(LeaseGrantRequest { ttl: 600, id: lease }).await.expect("a lease");
    client.put_request(PutRequest { lease, ..put_request(&format!("{name}/{lease:x}"), "") }).await.expect("a put");
}

#[test]
fn only_its_own_pages_reach_the_console_and_cannot_write() {
    run(async {
        let metrics = format!("127.0.0.1:{}", free_port());
        let flags = ["--enable-grpc-gateway=false", "--cors=*", &format!("--listen-metrics-urls=http://{metrics}")];
        let mut cluster = Cluster::start_with(1, &flags).await;
        let console = Console::at(cluster.nodes[0].endpoint());
        assert_eq!(console.get("/console").await.headers["location"], "console/");
        let watch = console.call("watch", json!({"create_request": {"key": base64("a")}})).await;
        for reply in [console.get("/console/").await, console.call("overview", json!({})).await, watch] {
            assert_eq!(reply.status, 200, "{reply:?}");
            assert!(reply.headers["content-security-policy"].starts_with("default-src 'none'; script-src 'self';"));
            assert_eq!(reply.headers["x-content-type-options"], "nosniff");
            assert_eq!(reply.headers["cache-control"], "no-store");
            assert!(!reply.headers.contains_key("access-control-allow-origin"));
        }
        for (line, headers, status) in [
            ("POST /console/api/session", "Host: localhost\r\nOrigin: http://localhost", 200),
            ("POST /console/api/session", "Host: localhost\r\nOrigin: http://page.example", 403),
            (
                "POST /console/api/watch",
                "Host: a.example\r\nOrigin: http://a.example\r\nSec-Fetch-Site: same-origin",
                421,
            ),
            ("GET /console/main.js", "Host: a.example\r\nOrigin: http://a.example", 200),
            ("GET /console/api/overview", "Host: a.example\r\nOrigin: http://a.example", 405),
            ("GET /console/api/watch", "Host: localhost", 405),
            ("POST /console/api/kv/put", "Host: localhost", 404),
            ("POST /console/api/../../v3/kv/put", "Host: localhost", 404),
            ("GET /console/../Cargo.toml", "Host: localhost", 404),
        ] {
            assert_eq!(console.send(line, headers).await.status, status, "{line} with {headers}");
        }
        assert_eq!(Console::at(metrics).get("/console/").await.status, 404);
        let edge = Edge::start(&console.endpoint, &["--prefix=a"]).await;
        assert!(Console::at(edge.endpoint()).get("/console").await.body.contains("an edge has no console"));

        cluster.kill(0);
        cluster.nodes[0].flags.push("--enable-console=false".to_owned());
        cluster.restart(0);
        cluster.wait_ready().await;
        for reply in [console.get("/console/").await, console.call("watch", json!({})).await] {
            assert!(reply.status == 404 && reply.body.contains("--enable-console=false"), "{reply:?}");
        }
    });
}

#[test]
fn keys_are_paged_with_bounded_values_and_their_history() {
    run(async {
        let cluster = Cluster::start(1).await;
        let (client, console) = (cluster.client(0), Console::at(cluster.nodes[0].endpoint()));
        for key in ["k/1", "k/2", "k/3", "l"] {
            client.put(key, vec![0xff; 100_000]).await.expect("a put");
        }
        let first = console.call("keys", json!({"prefix": base64("k/"), "limit": 2})).await.ok();
        assert_eq!(column(&first["pairs"], "/key"), json!(["k/1", "k/2"].map(base64)));
        assert_eq!(first["count"], 3);
        assert_eq!(first["pairs"][0]["value"], base64([0xff; 256]));
        let second = console.call("keys", json!({"prefix": base64("k/"), "from": first["next"]})).await.ok();
        assert_eq!((column(&second["pairs"], "/key"), &second["next"]), (json!([base64("k/3")]), &Value::Null));
        let pair = console.call("value", json!({"key": base64("l")})).await.ok()["pair"].take();
        assert!(pair["value"] == base64(vec![0xff; 65_536]) && pair["value_bytes"] == 100_000);
        for (from, pairs, directories, next) in [("", vec![], vec!["k/"], Some("l")), ("l", vec!["l"], vec![], None)] {
            let page = console.call("keys", json!({"directories": true, "limit": 1, "from": base64(from)})).await.ok();
            let encoded = |keys: Vec<&str>| keys.into_iter().map(base64).collect::<Value>();
            assert_eq!((column(&page["pairs"], "/key"), &page["directories"]), (encoded(pairs), &encoded(directories)));
            assert_eq!(page["next"], json!(next.map(base64)));
        }

        client.put("h", "1").await.expect("a put");
        client.delete("h").await.expect("a delete");
        let floor = revision(client.put("h", "2").await.expect("a put").header.as_ref());
        client.delete("h").await.expect("a delete");
        let history = || async {
            let history = console.call("history", json!({"key": base64("h")})).await.ok();
            json!([column(&history["versions"], "/pair/value"), history["compacted"]])
        };
        assert_eq!(history().await, json!([[null, base64("2"), null, base64("1")], false]));
        client.kv().compact(CompactionRequest { revision: floor, physical: false }).await.expect("a compaction");
        assert_eq!(history().await, json!([[null, base64("2")], true]));

        for (name, body, advice) in [
            ("keys", json!({"limit": 201}), "between 1 and 200"),
            ("keys", json!({"prefix": "?"}), "expected base64"),
            ("value", json!({}), "missing field `key`"),
            ("leases", json!({"id": "x"}), "expected a hexadecimal ID"),
        ] {
            console.call(name, body).await.assert_error(400, 3, advice);
        }
    });
}

#[test]
fn users_see_only_what_they_may_read_and_polls_are_audited_once() {
    run(async {
        let directory = tempfile::tempdir().expect("a directory");
        let audit = directory.path().join("audit");
        let flags = ["--bcrypt-cost=4", "--zone=east", &format!("--audit-log={}", audit.display())];
        let cluster = Cluster::start_with(1, &flags).await;
        let client = cluster.client(0);
        for (name, lease) in [("app/lock", 0xb), ("app/lock", 0xa), ("secret", 0xc), ("sinew-jobs/worker", 1)] {
            contend(&client, name, lease).await;
        }
        client.put_request(PutRequest { lease: 0xb, ..put_request("vault", "") }).await.expect("a put");
        cluster.succeeds(0, &["limit", "set", "hidden", "--prefix=secret/", "--keys=1"]).await;
        cluster.succeeds(0, &["queue", "create", "foreign"]).await;
        let mut admin = Admin::new(client.channel());
        admin.add_user("app", Some((Type::Read, "app/", "app0"))).await;
        admin.add_user("writer", Some((Type::Write, "app/", "app0"))).await;
        admin.enable().await;
        let anonymous = Console::at(cluster.nodes[0].endpoint());
        let (app, root) = (anonymous.login("app").await, anonymous.login("root").await);
        let secret = json!({"key": base64("secret/c")});
        let open =
            ["session", "overview", "charts", "events", "keys", "jobs", "leases"].map(|name| (name, json!({}), 200));
        let closed = ["top", "clients", "minutes", "prefixes", "slow", "limits", "transactions", "advice"]
            .map(|name| (name, json!({}), 403));
        let keyed =
            [("value", secret.clone(), 403), ("history", secret.clone(), 403), ("leases", json!({"id": "c"}), 403)];
        for (name, body, restricted) in open.into_iter().chain(closed).chain(keyed) {
            for (console, status) in [(&anonymous, 401), (&app, restricted), (&root, 200)] {
                let reply = console.call(name, body.clone()).await;
                assert_eq!(reply.status, status, "{name}: {reply:?}");
            }
        }
        for (console, is_refused) in [(&anonymous, true), (&app, true), (&root, false)] {
            let (_, mut watch) = console.open("watch", json!({"create_request": secret})).await;
            assert_eq!(watch.result().await["canceled"] == true, is_refused);
        }
        assert_eq!(app.call("tasks", json!({"name": "a"})).await.status, 403);
        assert_eq!(app.call("keys", json!({"directories": true})).await.ok()["directories"], json!([base64("app/")]));
        let page = app.call("keys", json!({})).await.ok();
        assert_eq!(column(&page["pairs"], "/key"), json!(["app/lock/a", "app/lock/b"].map(base64)));
        assert_eq!(page["count"], 2);
        assert_eq!(anonymous.login("writer").await.call("keys", json!({})).await.ok()["pairs"], json!([]));
        let own = app.call("leases", json!({})).await.ok();
        assert_eq!((column(&own["leases"], "/id"), &own["count"]), (json!(["a", "b"]), &Value::Null));
        assert_eq!(column(&own["leases"], "/key_count"), json!([1, 1]));
        assert_eq!(column(&own["locks"]["held"], "/holder/keys"), json!([[]]));
        assert_eq!(column(&own["locks"]["held"][0]["queue"], "/lease"), json!(["b", "a"]));
        assert_eq!(app.call("leases", json!({"lock": base64("secret")})).await.status, 403);
        assert_eq!(column(&root.call("leases", json!({"skip": 2})).await.ok()["leases"], "/id"), json!(["b", "c"]));
        assert_eq!(
            column(&root.call("leases", json!({})).await.ok()["locks"]["held"], "/name"),
            json!(["app/lock", "secret"].map(base64))
        );
        root.overview_when(|now| now["nodes"][0]["zone"] == "east").await;
        assert_eq!(app.call("overview", json!({})).await.ok()["nodes"][0]["zone"], "");
        root.overview_when(|now| now["findings"].to_string().contains("hidden")).await;
        assert!(!app.call("overview", json!({})).await.body.contains("hidden"));

        let poller = anonymous.login("writer").await;
        for name in ["overview", "overview", "jobs", "jobs", "top", "top"] {
            poller.call(name, json!({})).await;
        }
        // Omitting a foreign queue is no refusal.
        eventually("the audit log has the first poll and every refusal", || async {
            let log = std::fs::read_to_string(&audit).expect("the audit log");
            let count = |call: &str| log.lines().filter(|line| line.contains("writer") && line.contains(call)).count();
            if [count("api/overview"), count("api/jobs"), count("api/top")] == [1, 0, 2] { Ok(()) } else { Err(log) }
        })
        .await;
    });
}

#[test]
fn locks_are_paged_and_none_is_omitted_silently() {
    run(async {
        let cluster = Cluster::start(1).await;
        let (client, console) = (cluster.client(0), Console::at(cluster.nodes[0].endpoint()));
        contend(&client, "many/first", 1).await;
        for number in 0..102 {
            let put = PutRequest { lease: 1, ..put_request(&format!("many/{number}/1"), "") };
            client.put_request(put).await.expect("a put");
        }
        contend(&client, "last", 2).await;
        let first = console.call("leases", json!({})).await.ok()["locks"].take();
        assert_eq!(json!([first["held"].as_array().map(Vec::len), first["omitted"]]), json!([100, 3]));
        let second = console.call("leases", json!({"locks_skip": first["next"]})).await.ok()["locks"].take();
        assert_eq!(json!([column(&second["held"], "/name"), second["next"]]), json!([[base64("last")], null]));
    });
}

#[test]
fn reads_of_the_console_and_of_the_member_make_no_prefix_hot() {
    run(async {
        let cluster = Cluster::start(1).await;
        let console = Console::at(cluster.nodes[0].endpoint());
        cluster.succeeds(0, &["queue", "create", "mail"]).await;
        assert_eq!(column(&console.call("jobs", json!({})).await.ok()["queues"], "/name"), json!(["mail"]));
        console.call("tasks", json!({"name": "mail"})).await.ok();
        let top = console.call("top", json!({})).await.ok();
        let of_jobs = |prefix: &&Value| prefix["prefix"].as_str().expect("a key").starts_with(&base64("sinew-job"));
        let reads =
            top["prefixes"].as_array().expect("a list").iter().filter(of_jobs).map(|it| &it["reads_per_second"]);
        assert_eq!(reads.filter_map(Value::as_f64).reduce(f64::max), Some(0.0), "{top}");
    });
}

#[test]
fn a_client_certificate_names_the_user_for_the_consoles_own_pages() {
    run(async {
        let certificates = Certificates::new();
        let mut cluster = Cluster::prepare(1, &["--client-cert-auth", "--bcrypt-cost=4"]);
        with_tls(&mut cluster.nodes[0].flags, &CLIENT_URLS);
        cluster.nodes[0].flags.extend(certificates.flags(""));
        cluster.restart(0);
        let endpoint = cluster.nodes[0].endpoint();
        let channel = eventually("the member serves reads", || async {
            let client = certificates.client_as("client", &endpoint).await?;
            client.get("a").await.map(|_| client.channel()).map_err(|status| status.to_string())
        });
        let mut admin = Admin::new(channel.await);
        admin.add_user("client", Some((Type::Read, "app/", "app0"))).await;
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
        let (path, origin) = ("/console/api/session", "Origin: https://db.example");
        let session = http.post_with(path, &[origin, "Sec-Fetch-Site: same-origin"], "{}").await.ok();
        assert_eq!(session["user"], "client");
        assert_eq!(session["readable"], json!([{"key": base64("app/"), "end": base64("app0")}]));
        assert_eq!(http.post_with(path, &[origin, "Sec-Fetch-Site: same-site"], "{}").await.status, 403);
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_overview_agrees_with_status_and_needs_no_quorum() {
        run(async {
            let mut cluster = Cluster::start(3).await;
            // Until then, the console does not fetch the resources of other members.
            wait_for_format(&cluster, ClusterVersion::LATEST).await;
            let console = Console::at(cluster.nodes[0].endpoint());
            // The test has no control over the free space of its machine.
            let is_about_disk = |finding: &Value| finding.to_string().contains("The disk is nearly full");
            let is_quiet = |now: &Value| now["findings"].as_array().expect("a list").iter().all(is_about_disk);
            let healthy = console.overview_when(|now| now["failures_tolerated"] == 1 && is_quiet(now)).await;
            assert_eq!(healthy["availability"], "available");
            let writer = cluster.client(2);
            eventually("the writes through another member are counted", || async {
                writer.put("a", "1").await.map_err(|status| status.to_string())?;
                let load = console.call("overview", json!({})).await.ok()["load"].take();
                if load["write_p99_ms"].as_f64() > Some(0.0) { Ok(()) } else { Err(load.to_string()) }
            })
            .await;
            let other = &healthy["nodes"][2];
            eventually("the sum of all members", || async {
                let sum = console.call("top", json!({})).await.ok();
                let is_whole = sum["silent_members"] == 0 && column(&sum["largest"], "/key") == json!([base64("a")]);
                if is_whole { Ok(()) } else { Err(sum.to_string()) }
            })
            .await;
            let top = console.call("top", json!({"member": other["id"]})).await.ok();
            assert_eq!(top["member"], other["id"]);
            assert_eq!(column(&top["largest"], "/key"), json!([base64("a")]));
            assert!(other["memory_bytes"].as_u64() > Some(0) && other["disk_bytes"].as_u64() > Some(0), "{other}");
            for name in ["charts", "minutes", "prefixes", "slow"] {
                eventually("every member sends its records", || async {
                    let missing = console.call(name, json!({})).await.ok()["missing"].take();
                    if missing.as_array().expect("a list").iter().all(|it| !it["until_unix_ms"].is_null()) {
                        Ok(())
                    } else {
                        Err(missing.to_string())
                    }
                })
                .await;
            }

            cluster.kill(2);
            let risky = console
                .overview_when(|now| now["availability"] == "at_risk" && now["nodes"][2]["reachable"] == false)
                .await;
            let finding = format!("{} does not respond", other["name"].as_str().expect("a name"));
            assert!(risky["findings"].to_string().contains(&finding), "{risky}");
            assert_eq!(risky["nodes"][2]["memory_bytes"], Value::Null);
            let missing = console.call("slow", json!({})).await.ok()["missing"].take();
            let silent = json!({"member": other["id"], "until_unix_ms": null});
            assert!(missing.as_array().expect("a list").contains(&silent), "{missing}");
            let status = ctl(&console.endpoint, "", &["status", "-w", "json"]).output;
            let status: Value = serde_json::from_str(&status).expect("JSON");
            assert_eq!(risky["failures_tolerated"], status["failures_left"]);
            assert_eq!(risky["voters_reachable"], status["voters_answering"]);

            cluster.kill(1);
            let lost = console.overview_when(|now| now["leader"].is_null() && now["voters_reachable"] == 1).await;
            assert!(lost["stale"] == true && lost["availability"] == "unavailable", "{lost}");
            assert_eq!(lost["findings"][0]["severity"], "critical");
            assert_eq!(console.call("keys", json!({})).await.ok()["stale"], true);
            assert_eq!(console.call("top", json!({})).await.status, 503, "its list of users may be out of date");
        });
    }
}
