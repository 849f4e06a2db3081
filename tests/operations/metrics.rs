//! `/metrics` as read by existing etcd dashboards and alert rules.

use std::time::{Duration, SystemTime};

use base::ClusterVersion;

use crate::support::client::{self, get_request, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::environment::is_reference;
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run_also_on_etcd, seed};
use crate::support::versions::wait_for_format;

/// What etcd's alert rules and dashboards read (`contrib/mixin` in its repository, `op-guide/grafana.json` in its
/// documentation).
const READ_BY_ETCDS_MONITORING: [&str; 23] = [
    "etcd_disk_backend_commit_duration_seconds_bucket",
    "etcd_disk_wal_fsync_duration_seconds_bucket",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_round_trip_time_seconds_bucket",
    "etcd_network_peer_sent_bytes_total",
    "etcd_network_peer_sent_failures_total",
    "etcd_server_has_leader",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_failed_total",
    "etcd_server_proposals_pending",
    "etcd_server_quota_backend_bytes",
    "grpc_server_handled_total",
    // etcd has it with `--metrics=extensive`.
    "grpc_server_handling_seconds_bucket",
    "grpc_server_started_total",
    "process_resident_memory_bytes",
    // Of what every Prometheus client tells, and common rules for all programs read.
    "process_max_fds",
    "process_open_fds",
];
/// What other dashboards and rules for etcd read beside it.
const READ_BY_OTHERS: [&str; 14] = [
    "etcd_cluster_version",
    "etcd_debugging_mvcc_keys_total",
    "etcd_network_active_peers",
    "etcd_network_disconnected_peers_total",
    "etcd_server_health_failures",
    "etcd_server_health_success",
    "etcd_server_heartbeat_send_failures_total",
    "etcd_server_is_leader",
    "etcd_server_read_indexes_failed_total",
    "etcd_server_slow_apply_total",
    "etcd_server_slow_read_indexes_total",
    "etcd_server_version",
    "process_cpu_seconds_total",
    "process_start_time_seconds",
];

/// The alerts and the dashboard that come with Sinew.
const OURS: [&str; 2] =
    [include_str!("../../deploy/prometheus/sinew.rules.yaml"), include_str!("../../deploy/grafana/sinew.json")];

/// Every metric that they name, in a rule or in words.
fn read_by_ours() -> Vec<&'static str> {
    let is_of_a_name = |character: char| character.is_ascii_alphanumeric() || character == '_';
    let words = OURS.iter().flat_map(|text| text.split(move |character| !is_of_a_name(character)));
    let of_members = ["etcd_", "sinew_", "grpc_server_", "process_"];
    let mut names: Vec<_> = words.filter(|word| of_members.iter().any(|prefix| word.starts_with(prefix))).collect();
    // Only a standby, or a member with TLS or with queues, has these. The tests of those features read them.
    let special = [
        "sinew_standby_lag_seconds",
        "sinew_standby_failing",
        "sinew_certificate_expiry_timestamp_seconds",
        "sinew_queue_oldest_age_seconds",
        "sinew_queue_retrying_tasks",
        "sinew_queue_tasks",
        "sinew_queue_workers",
    ];
    names.retain(|name| !special.contains(name));
    names.sort_unstable();
    names.dedup();
    names
}

#[test]
fn everything_that_dashboards_and_alert_rules_read_is_there_and_measured() {
    let ours = if is_reference() { Vec::new() } else { read_by_ours() };
    // Only a managed cluster has the metrics of placement.
    let flags: &[&str] = if is_reference() { &[] } else { &["--replication-factor=all"] };
    assert!(ours.len() >= 15 || is_reference(), "{ours:?}");
    run_also_on_etcd(async {
        let cluster = Cluster::start_with(3, flags).await;
        let leader = cluster.leader().await;
        if !is_reference() {
            // These metrics exist only while there is a backup, and a limit.
            wait_for_format(&cluster, ClusterVersion::LATEST).await;
            cluster.client(leader).report_progress("/archive", 0).await;
            cluster.succeeds(leader, &["limit", "set", "all", "--prefix=metrics/", "--bytes=1GB"]).await;
            for at in 0..3 {
                eventually("the limit applies", || async {
                    let found = metrics(&cluster, at).await;
                    if found.values("sinew_limit_max", "").is_empty() { Err(found.0) } else { Ok(()) }
                })
                .await;
            }
        }
        for at in 0..3 {
            cluster.client(at).put("metrics/large", vec![7; 100_000]).await.expect("a put");
            cluster.client(at).get("metrics/large").await.expect("a get");
        }
        for at in 0..3 {
            let found = metrics(&cluster, at).await;
            let names = READ_BY_ETCDS_MONITORING.iter().chain(&READ_BY_OTHERS).chain(&ours);
            let optional = |name: &str| is_reference() && name == "grpc_server_handling_seconds_bucket";
            let missing: Vec<_> = names.filter(|name| found.values(name, "").is_empty() && !optional(name)).collect();
            assert!(missing.is_empty(), "node {at} does not tell {missing:?}:\n{}", found.0);

            let started = found.sum("process_start_time_seconds");
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs_f64();
            assert!((-2.0..600.0).contains(&(now - started)), "started at {started}, now {now}");
            assert!(found.sum("etcd_server_quota_backend_bytes") >= 2e9);
            for name in ["received", "sent"].map(|way| format!("etcd_network_client_grpc_{way}_bytes_total")) {
                assert!((100_000.0..1e6).contains(&found.sum(&name)), "{name}: {}", found.sum(&name));
            }
            assert_eq!(found.sum("etcd_network_active_peers"), 2.0, "{}", found.0);
            if !is_reference() {
                let free = found.values("sinew_disk_free_bytes", "");
                assert!(free.len() == 2 && free.iter().all(|bytes| *bytes > 0.0), "{free:?}");
                assert_eq!(found.values("sinew_alarm", "").len(), 6, "two kinds for each of three members");
                assert!(found.sum("sinew_client_connections_open") >= 1.0, "{}", found.0);
            }
        }
        let found = metrics(&cluster, leader).await;
        for at in (0..3).filter(|at| *at != leader) {
            let id = format!("=\"{:x}\"", cluster.client(at).id().await);
            let sent = found.values("etcd_network_peer_sent_bytes_total", &id);
            assert!(sent.len() == 1 && sent[0] > 200_000.0, "the leader sent {sent:?} to {id}");
            let received = metrics(&cluster, at).await.sum("etcd_network_peer_received_bytes_total");
            assert!(received > 200_000.0, "{received}");
        }
        if is_reference() {
            return; // It looks every 30 seconds.
        }
        eventually("round trips to both are measured", || async {
            let found = metrics(&cluster, leader).await;
            let counts = found.values("etcd_network_peer_round_trip_time_seconds_count", "To=");
            if counts.len() == 2 && counts.iter().all(|count| *count > 0.0) {
                Ok(())
            } else {
                Err(format!("{counts:?}"))
            }
        })
        .await;
    });
}

#[test]
fn a_dead_member_shows_in_the_metrics_of_the_others() {
    run_also_on_etcd(async {
        let mut cluster = Cluster::start(3).await;
        let gone = format!("Remote=\"{:x}\"", cluster.client(2).id().await);
        cluster.kill(2);
        eventually("the others see it", || async {
            let found = metrics(&cluster, 0).await;
            let active = found.values("etcd_network_active_peers", &gone);
            let failures = found.sum("etcd_network_peer_sent_failures_total");
            if active == [0.0] && failures > 0.0 { Ok(()) } else { Err(format!("{active:?}, {failures}")) }
        })
        .await;
    });
}

#[test]
fn the_size_metric_follows_stored_data_and_no_quota_is_minus_one() {
    run_also_on_etcd(async {
        let mut cluster = Cluster::start_with(1, &["--quota-backend-bytes=-1"]).await;
        let client = cluster.client(0);
        let before = client.status().await.expect("a status").db_size;
        assert!(before > 0, "what was decided so far is stored, too");
        client.put("size/a", vec![7; 1_000_000]).await.expect("a put");
        let after = client.status().await.expect("a status").db_size;
        assert!(after >= before + 900_000, "{before}, then {after}");
        let found = metrics(&cluster, 0).await;
        assert_eq!(found.sum("etcd_server_quota_backend_bytes"), -1.0);
        assert!(found.sum("etcd_mvcc_db_total_size_in_bytes") >= after as f64);
        cluster.kill(0);
        cluster.restart(0);
        cluster.wait_ready().await;
        let again = cluster.client(0).with_timeout(Duration::from_secs(5)).status().await.expect("a status").db_size;
        assert!(again >= before + 900_000, "{after}, then {again}");
    });
}

#[test]
fn client_requests_are_counted_by_api_version() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        for _ in 0..2 {
            let request = with_metadata("client-api-version", "3.5", get_request("k"));
            cluster.client(0).kv().range(request).await.expect("a read");
        }
        let labels = r#"client_api_version="3.5",type="unary""#;
        assert_eq!(metrics(&cluster, 0).await.values("etcd_server_client_requests_total", labels), [2.0]);
    });
}

#[test]
fn the_size_in_use_falls_after_a_physical_compaction() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        let mut prng = seed(42);
        // Random, so that compression alone frees nothing.
        let value: Vec<u8> = (0..500_000).map(|_| prng.below(256) as u8).collect();
        let mut revision = 0;
        for _ in 0..10 {
            revision = client::revision(client.put("k", value.clone()).await.expect("a put").header.as_ref());
        }
        let request = api::etcdserverpb::CompactionRequest { revision, physical: true };
        client.kv().compact(request).await.expect("a compaction");
        eventually("the size falls", || async {
            let size = metrics(&cluster, 0).await.sum("etcd_mvcc_db_total_size_in_use_in_bytes");
            if size > 0.0 && size < 2_000_000.0 { Ok(()) } else { Err(format!("{size} bytes")) }
        })
        .await;
    });
}
