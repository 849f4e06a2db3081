//! The clusters, standby and snapshot that release 0.4 wrote open without loss. README.md describes their contents.
//!
//! All of them have key ranges, whatever `SINEW_TEST_FLAGS` specifies. No check may depend on the date, as the lag of
//! the standby and the order of events do.

use std::fs;

use api::ErrorCode;
use api::etcdserverpb::TxnRequest;
use api::sinew::v1::AutoSettings;
use base::ClusterVersion;
use serde_json::{Value, json};

use crate::support::client::{Client, put_op};
use crate::support::cluster::Cluster;
use crate::support::commands::check;
use crate::support::metrics::metrics;
use crate::support::migrate::{migrate, verify};
use crate::support::partitions::wait_for_removal;
use crate::support::scenario::{eventually, run};
use crate::support::stored::{
    Writes, check_new_writes, check_ranges, check_restart, directory_of, open, prepare, restore,
};

const LEASE: (i64, &[&str]) = (4, &["leased-a/1", "leased-b/1", "leased-c/1", "leased-d/1"]);
/// The revision at which the clusters were compacted.
const FLOOR: i64 = 4;
/// The revision of the snapshot from which the standby was restored.
const STANDBY_FLOOR: i64 = 8;
/// A key in each of three partitions, and the range of that partition.
const RANGES: [(&str, &str); 3] = [
    ("a/new", r#"below "leased-b/""#),
    ("leased-b/new", r#"from "leased-b/" below "leased-c/""#),
    ("z/new", r#"from "leased-c/""#),
];

#[test]
fn a_split_that_release_0_4_began_is_finished() {
    run(async {
        let (mut cluster, writes) = open("0.4/split", 3).await;
        cluster.wait_placement("the split ends", |listed| listed.settled && listed.partitions.len() == 3).await;
        for client in cluster.clients() {
            assert_eq!(writes.compare_current(&client).await, Ok(()));
            writes.check_history(&client, FLOOR).await;
        }
        // A new attempt would hide that the stored copy is unusable. Only the timeout of the seal justifies one.
        let aborted = metrics(&cluster, 0).await.values("sinew_splits_aborted", "");
        let has_timed_out = (0..3).any(|at| cluster.output(at).contains("requests to partition 2 were paused for"));
        assert!(aborted == [0.0] || has_timed_out, "{aborted:?} attempts were aborted");
        // The check of the lease expects no other keys under `leased-`.
        assert_eq!(cluster.client(0).delete("leased-b/uncopied").await.expect("a delete").deleted, 1);
        check_new_writes(&mut cluster, &RANGES, LEASE, writes.last_revision()).await;
        check_ranges(&cluster, &RANGES).await;
    });
}

/// Checks the definitions and the usage of the limits, and that every node enforces them.
async fn check_limits(cluster: &Cluster) {
    let expected = [
        ("/0/prefix", json!("quota/")),
        ("/0/bounds", json!({"bytes": {"max": 1_000_000, "used": 24}, "keys": {"max": 3, "used": 3}})),
        ("/1/prefix", json!("rate/")),
        ("/1/bounds/writes-per-second/max", json!(0)),
        ("/2/address", json!("192.0.2.0/24")),
        ("/2/bounds/reads-per-second/max", json!(50)),
        ("/2/observe", json!(true)),
    ];
    eventually("the limits are listed with their usage", || async {
        let output = cluster.succeeds(0, &["limit", "list", "-w", "json"]).await;
        let listed: Value = serde_json::from_str(&output).expect("JSON");
        let is_equal = expected.iter().all(|(path, value)| listed["limits"].pointer(path) == Some(value));
        if is_equal { Ok(()) } else { Err(output) }
    })
    .await;

    let check_node = async |client: Client| {
        // A node learns the usage with a delay. A quota also counts the branch that is not taken, which writes nothing.
        let probe = TxnRequest { failure: vec![put_op("quota/3", "")], ..TxnRequest::default() };
        let attempt = || async { client.txn(probe.clone()).await.err().ok_or_else(|| "accepted".to_owned()) };
        let refused = eventually("the quota is enforced", attempt).await;
        assert_eq!(ErrorCode::of(&refused), Some(ErrorCode::QuotaExceeded), "{refused}");
        check_refused(&client, "rate/0", ErrorCode::RateLimited).await;
    };
    futures_util::future::join_all(cluster.clients().into_iter().map(check_node)).await;
}

async fn check_refused(client: &Client, key: &str, code: ErrorCode) {
    let refused = client.put(key, "refused").await.expect_err("a refusal");
    assert_eq!(ErrorCode::of(&refused), Some(code), "{refused}");
}

/// Checks the ranges, settings and limits, which the merged cluster and its snapshot have in common.
async fn check_configuration(cluster: &Cluster) {
    let auto = AutoSettings {
        split_bytes: Some(64 << 20),
        split_rate: Some(7000),
        spread_bytes: Some(32 << 20),
        merge_after_ms: Some(365 * 24 * 3600 * 1000),
    };
    assert_eq!(cluster.settled().await.settings.expect("settings").auto, Some(auto));
    check_ranges(cluster, &RANGES).await;
    check_limits(cluster).await;
}

/// Checks that the list of events continues the stored one.
async fn check_events(cluster: &Cluster) {
    let upgrade = format!("the cluster has version {}", ClusterVersion::LATEST);
    let listed = eventually("the upgrade is recorded", || async {
        let listed = cluster.succeeds(0, &["events", "-w", "json"]).await;
        if listed.contains(&upgrade) { Ok(listed) } else { Err(listed) }
    })
    .await;
    let stored = fs::read_to_string(directory_of(cluster).join("events")).expect("the list of events");
    // Events are listed by time, so the stored ones need not come first.
    let (kept, added): (Vec<_>, Vec<_>) = listed.split_inclusive('\n').partition(|line| stored.contains(line));
    assert_eq!(kept.concat(), stored);
    // The stored quota is exceeded, which release 0.4 did not record.
    let added: String = added.into_iter().filter(|line| !line.contains("quota refuses new keys")).collect();
    // If the stored observation were lost or misread, the list would begin again, or report changes that nobody made.
    assert!(!added.contains("the list of events begins"), "{added}");
    for kind in ["split", "merge", "limit", "setting"] {
        assert!(!added.contains(&format!(r#""kind":"{kind}""#)), "{added}");
    }
}

#[test]
fn a_snapshot_of_release_0_4_is_restored_whole() {
    run(async {
        let cluster = prepare("0.4/snapshot", 1);
        let (writes, snapshot) = (Writes::read(&cluster), directory_of(&cluster).join("snapshot"));
        let mut cluster = restore(cluster, &snapshot, &["--initial-cluster", "n0=unix://n0.peer"]);
        cluster.wait_ready().await;
        assert_eq!(writes.compare_current(&cluster.client(0)).await, Ok(()));
        check_new_writes(&mut cluster, &RANGES, LEASE, 1_000_065_544).await;
        check_configuration(&cluster).await;
    });
}

#[test]
fn a_switch_to_a_standby_that_release_0_4_began_is_finished() {
    run(async {
        let (mut source, writes) = open("0.4/source", 1).await;
        let (mut standby, imported) = open("0.4/standby", 1).await;
        for (cluster, code) in [(&mut source, ErrorCode::Fenced), (&mut standby, ErrorCode::Standby)] {
            check_refused(&cluster.client(0), "a/0", code).await;
            check_restart(cluster).await;
            check_refused(&cluster.client(0), "z/0", code).await;
        }
        let renewal = source.client(0).keep_alive(LEASE.0).await.expect_err("a refusal");
        assert_eq!(ErrorCode::of(&renewal), Some(ErrorCode::Fenced), "{renewal}");
        writes.check_history(&source.client(0), FLOOR).await;
        let client = standby.client(0);
        let status = client.import_status().await;
        assert_eq!((status.importing, status.cursor), (true, imported.last_revision()));
        writes.compare_current(&client).await.expect_err("the standby lacks the last writes");

        check(0, &format!("{} --finish --fence-source", migrate(&source, &standby)), "The import is finished").await;
        assert_eq!(writes.compare_current(&client).await, Ok(()));
        writes.check_history(&client, STANDBY_FLOOR).await;
        check(0, &verify(&source, &standby), "The stores match").await;
        check_new_writes(&mut standby, &RANGES, LEASE, writes.last_revision() + 1_000_000_000).await;
        check_refused(&source.client(0), "a/0", ErrorCode::Fenced).await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn merged_ranges_limits_and_events_of_release_0_4_open_whole() {
        run(async {
            let (mut cluster, writes) = open("0.4/merged", 3).await;
            check_configuration(&cluster).await;
            wait_for_removal(&cluster).await;
            for client in cluster.clients() {
                writes.check_history(&client, FLOOR).await;
            }
            check_new_writes(&mut cluster, &RANGES, LEASE, writes.last_revision()).await;
            check_configuration(&cluster).await;
            check_events(&cluster).await;
        });
    }
}
