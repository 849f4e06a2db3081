//! Metrics and the audit log reveal neither names nor passwords to those who may not know them.

use std::net::TcpStream;

use api::authpb::permission::Type;
use api::sinew::v1::QueueSettings;
use serde_json::Value;

use crate::support::auth::{Admin, sign_in, sign_in_with};
use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::files::{file, path};
use crate::support::http::exchange;
use crate::support::metrics::Metrics;
use crate::support::ports::free_port;
use crate::support::queues::Queue;
use crate::support::scenario::{eventually, run};
use crate::support::versions::wait_for_last_format;

fn scrape(port: u16, token: Option<&str>) -> Metrics {
    let stream = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
    let authorization = token.map(|token| format!("Authorization: Bearer {token}"));
    let headers = Vec::from_iter(["Host: localhost"].into_iter().chain(authorization.as_deref()));
    let reply = exchange(stream, ("GET /metrics", ""), &headers);
    assert_eq!(reply.status, 200, "{}", reply.body);
    Metrics(reply.body)
}

/// Whether the metrics have both queues, both limits and both archives of the test, with their values.
fn has_names(found: &Metrics) -> bool {
    found.values("sinew_queue_tasks", r#"queue="private-a",state="ready""#) == [1.0]
        && found.values("sinew_queue_tasks", r#"queue="private-b",state="ready""#) == [1.0]
        && found.values("sinew_limit_used", r#"limit="private-small""#) == [1.0]
        && found.values("sinew_limit_max", r#"limit="private-large""#) == [1000.0]
        && found.values("sinew_backup_lag_seconds", r#"archive="/private-"#).len() == 2
}

#[test]
fn with_authentication_the_client_port_shows_names_only_to_root() {
    run(async {
        let (http_port, metrics_port) = (free_port(), free_port());
        let flags = [
            "--bcrypt-cost=4",
            &format!("--listen-client-http-urls=http://127.0.0.1:{http_port}"),
            &format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}"),
        ];
        let cluster = Cluster::start_with(1, &flags).await;
        let client = cluster.client(0);
        wait_for_last_format(&cluster).await;
        for name in ["private-a", "private-b"] {
            Queue::open(&client, name, QueueSettings::default()).await.add("1", "", 0).await.expect("a task");
        }
        client.put("small/1", "").await.expect("a put");
        cluster.succeeds(0, &["limit", "set", "private-small", "--prefix=small/", "--keys=1"]).await;
        cluster.succeeds(0, &["limit", "set", "private-large", "--prefix=large/", "--keys=1000"]).await;
        client.report_progress("/private-current", 0).await;
        client.report_progress("/private-stale", 600_000).await;
        eventually("without authentication, anyone sees the names", || async {
            let found = scrape(http_port, None);
            if has_names(&found) { Ok(()) } else { Err(found.0) }
        })
        .await;

        let mut admin = Admin::new(client.channel());
        admin.add_user("alice", Some((Type::Readwrite, "a", "z"))).await;
        admin.enable().await;
        let alice = sign_in(client.channel(), "alice").await.expect("a token");
        let root = sign_in(client.channel(), "root").await.expect("a token");
        for port in [cluster.nodes[0].client_port, http_port] {
            for token in [None, Some("invalid"), Some(alice.as_str())] {
                let found = scrape(port, token);
                assert!(!found.0.contains("private-"), "{token:?}: {}", found.0);
                assert_eq!(found.values("sinew_queue_tasks", r#"{state="ready"}"#), [2.0]);
                assert_eq!(found.values("sinew_queue_oldest_age_seconds", "").len(), 1);
                // The quota that is full, and the archive that is behind, still raise their alerts.
                assert_eq!(found.values("sinew_limit_used", r#"{mode="enforce",resource="keys"}"#), [1.0]);
                assert_eq!(found.values("sinew_limit_max", r#"{mode="enforce",resource="keys"}"#), [1.0]);
                assert!(found.sum("sinew_backup_lag_seconds") >= 600.0, "{}", found.0);
                assert_eq!(found.values("sinew_backup_failing", ""), [0.0]);
            }
            let found = scrape(port, Some(&root));
            assert!(has_names(&found), "{}", found.0);
        }
        let found = scrape(metrics_port, None);
        assert!(has_names(&found), "{}", found.0);
    });
}

#[test]
fn the_audit_log_omits_a_password_that_is_sent_as_part_of_the_name() {
    run(async {
        let log = file("");
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4", "--audit-log", path(&log)]).await;
        let channel = cluster.client(0).channel();
        let mut admin = Admin::new(channel.clone());
        admin.add_user("system:node", None).await;
        admin.enable().await;

        let get = Cli::new(["get", "a", "--user=alice:swordfish"]).endpoints(&cluster.endpoints());
        get.env("SINEW_PASSWORD", "other").fails(1, "authentication failed");
        sign_in_with(channel, "system:node", "wrong".to_owned()).await.expect_err("a wrong password");

        let text = eventually("a user that exists is logged under its whole name", || async {
            let text = std::fs::read_to_string(&log).expect("the audit log");
            if text.ends_with("\"user\":\"system:node\"}\n") { Ok(text) } else { Err(text) }
        })
        .await;
        assert!(!text.contains("swordfish"), "{text}");
        let mut lines = text.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        assert!(lines.any(|line| line["user"] == "alice" && line["allowed"] == false), "{text}");
        assert!(!cluster.output(0).contains("swordfish"), "{}", cluster.output(0));
    });
}
