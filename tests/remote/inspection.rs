//! Hashes, the corruption check, statistics and automatic compaction on members that lack replicas.

use std::time::{Duration, Instant};

use api::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, MoveLeaderRequest};
use api::sinew::v1::TopRequest;
use api::sinew::v1::insight_client::InsightClient;
use serde_json::Value;
use tonic::Code;

use crate::support::cli::Cli;
use crate::support::client::{Client, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::prints;
use crate::support::damage::forget_source;
use crate::support::http;
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run};

const KEYS: u64 = 12;
const RETENTION: Duration = Duration::from_secs(1);

/// Returns the revision of the write.
async fn put(client: &Client, key: &str, value: &str) -> i64 {
    let put = eventually("a write", || async { client.put(key, value).await.map_err(|status| status.to_string()) });
    revision(put.await.header.as_ref())
}

async fn gauge(cluster: &Cluster, at: usize, name: &str) -> f64 {
    metrics(cluster, at).await.values(name, "")[0]
}

fn json(cluster: &Cluster, at: usize, command: &[&str]) -> Value {
    serde_json::from_str(&prints(&cluster.endpoints()[at], &[command, &["-w", "json"]].concat(), "")).expect("JSON")
}

/// The entries of `partition list`.
fn partitions(cluster: &Cluster, at: usize) -> Vec<Value> {
    json(cluster, at, &["partition", "list"])["partitions"].as_array().expect("a list").clone()
}

async fn alarms(client: &Client) -> Result<Vec<(u64, AlarmType)>, String> {
    let response = client.maintenance().alarm(AlarmRequest::default()).await.map_err(|status| status.to_string())?;
    Ok(response.into_inner().alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm())).collect())
}

/// Waits until all members return one hash, with a floor of at least `floor`.
async fn wait_for_equal_hashes(cluster: &Cluster, floor: i64) {
    eventually("equal hashes", || async {
        let mut hashes = Vec::new();
        for client in cluster.clients() {
            let found = client.hash(0).await.map_err(|status| status.to_string())?;
            hashes.push((found.hash, found.hash_revision, found.compact_revision));
        }
        let is_equal = hashes.iter().all(|hash| *hash == hashes[0] && hash.2 >= floor);
        if is_equal { Ok(()) } else { Err(format!("{hashes:?}")) }
    })
    .await;
}

async fn check_reports(cluster: &Cluster, at: usize, last_write: i64) {
    let client = cluster.client(at);
    eventually("complete reports", || async {
        let listed = partitions(cluster, at);
        let keys: Option<u64> = listed.iter().map(|partition| partition["keys"].as_u64()).sum();
        let status = client.status().await.map_err(|status| status.to_string())?;
        let is_healthy = listed.iter().all(|partition| partition["missing"] == serde_json::json!([]));
        let is_complete = is_healthy && keys == Some(KEYS) && revision(status.header.as_ref()) >= last_write;
        if is_complete { Ok(()) } else { Err(format!("{listed:?}, {status:?}")) }
    })
    .await;
    for path in ["/health", "/livez", "/readyz", "/readyz?consistency=strong&consistency=eventual"] {
        eventually(path, || async {
            let (code, body) = http::get(cluster.nodes[at].client_port, path).map_err(|error| error.to_string())?;
            if code == 200 { Ok(()) } else { Err(body) }
        })
        .await;
    }
}

/// Of the three members, two hold one partition each, and one holds none.
#[test]
fn every_member_reports_the_whole_store_whatever_it_holds() {
    run(async {
        let flags = ["--partitions=2", "--replication-factor=1", "--corrupt-check-time=1s"];
        let mut cluster = Cluster::start_with(3, &[&flags[..], &["--auto-compaction-retention=1s"]].concat()).await;
        let holders = cluster.holders().await;
        let (empty, holder) = (holders.empty[0], holders.leaders[0]);
        let client = cluster.client(empty);
        // The leader compacts and compares.
        let target_id = client.id().await;
        eventually("the member without replicas leads", || async {
            let leader = cluster.client(cluster.leader().await);
            leader.maintenance().move_leader(MoveLeaderRequest { target_id }).await.map_err(|status| status.to_string())
        })
        .await;

        let started = Instant::now();
        let mut written = Vec::new();
        for number in 0..KEYS {
            written.push(put(&cluster.client(holder), &format!("{number}/key"), "value").await);
        }
        let last_write = written[written.len() - 1];
        wait_for_equal_hashes(&cluster, written[0]).await;
        assert!(started.elapsed() >= RETENTION, "history was compacted within its retention");
        wait_for_equal_hashes(&cluster, last_write).await;
        for at in 0..3 {
            check_reports(&cluster, at, last_write).await;
        }
        for client in cluster.clients() {
            let top = || async {
                InsightClient::new(client.channel()).top(TopRequest::default()).await.map_err(|error| error.to_string())
            };
            let stored = eventually("top", top).await.into_inner().stored.expect("an estimate");
            assert_eq!((stored.keys, stored.keys_seen), (KEYS, KEYS));
        }
        assert_eq!(gauge(&cluster, empty, "etcd_debugging_mvcc_keys_total").await, 0.0);

        let compaction = CompactionRequest { revision: put(&client, "0/key", "new").await, physical: true };
        eventually("a physical compaction", || async {
            match client.kv().compact(compaction).await {
                // The automatic compaction may have been faster.
                Err(status) if status.code() != Code::OutOfRange => Err(status.to_string()),
                _ => client.maintenance().defragment(DefragmentRequest {}).await.map_err(|status| status.to_string()),
            }
        })
        .await;
        eventually("two comparisons", || async {
            let count = gauge(&cluster, cluster.leader().await, "sinew_member_comparisons_total").await;
            if count >= 2.0 { Ok(()) } else { Err(format!("{count}")) }
        })
        .await;
        assert_eq!(eventually("the alarms", || alarms(&client)).await, []);

        cluster.kill(holder);
        eventually("one partition is reported as unknown", || async {
            let listed = partitions(&cluster, empty);
            let unknown = listed.iter().filter(|partition| partition["keys"].is_null()).count();
            if unknown == 1 { Ok(()) } else { Err(format!("{listed:?}")) }
        })
        .await;
    });
}

#[test]
fn the_corruption_check_names_a_damaged_replica_and_its_partition() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let path = |value: &str| folder.path().join(value).to_str().expect("a path in UTF-8").to_owned();
        for value in ["right", "wrong"] {
            let source = Cluster::start_with(1, &["--partitions=1"]).await;
            put(&source.client(0), "key", value).await;
            prints(&source.endpoints()[0], &["snapshot", "save", &path(value)], "");
        }
        let flags = ["--partitions=2", "--replication-factor=3", "--corrupt-check-time=1s"];
        let mut cluster = Cluster::prepare(3, &flags);
        for (at, value) in ["right", "right", "wrong"].into_iter().enumerate() {
            let own = ["--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"];
            let own = cluster.nodes[at].flags.chunks(2).filter(|pair| own.contains(&pair[0].as_str())).flatten();
            Cli::new(["snapshot", "restore", &path(value), flags[0], flags[1]]).args(own).succeeds();
            forget_source(&cluster.nodes[at].data_dir);
            cluster.restart(at);
        }
        let client = cluster.client(0);
        let raised = eventually("an alarm", || async {
            Some(alarms(&client).await?).filter(|raised| !raised.is_empty()).ok_or_else(|| "no alarm".to_owned())
        });
        assert_eq!(raised.await, [(cluster.client(2).id().await, AlarmType::Corrupt)]);
        let is_reported =
            |line: &str| line.contains("differs from that of the majority") && line.contains("partition=");
        assert!((0..3).any(|at| cluster.output(at).lines().any(is_reported)));
    });
}

mod slow {
    use super::*;

    /// A member whose partition has lost its majority starts, is ready, and serves group 0.
    #[test]
    #[ignore = "slow"]
    fn a_lost_partition_takes_no_member_out_of_service() {
        run(async {
            // Group 0 has five voters, so it outlives two of the three holders of a partition.
            let mut cluster = Cluster::start_with(7, &["--partitions=4", "--replication-factor=3"]).await;
            let listed = cluster.settled().await;
            let position = |id: &u64| {
                let name = &listed.nodes.iter().find(|node| node.id == *id).expect("a member").name;
                cluster.nodes.iter().position(|node| node.name == *name).expect("a node of the test")
            };
            let holders: Vec<usize> = listed.partitions[0].voters.iter().map(position).collect();
            let is_lost = |voters: &[u64]| voters.iter().filter(|id| holders[1..].contains(&position(id))).count() > 1;
            let lost = listed.partitions.iter().filter(|partition| is_lost(&partition.voters)).count();
            holders.iter().for_each(|at| cluster.kill(*at));
            let starts =
                |cluster: &Cluster| cluster.output(holders[0]).matches("ready to serve client requests").count();
            let started_before = starts(&cluster);
            cluster.restart(holders[0]);

            let (client, port) = (cluster.client(holders[0]), cluster.nodes[holders[0]].client_port);
            eventually("the survivor is ready and reports the loss", || async {
                let (code, body) = http::get(port, "/readyz").map_err(|error| error.to_string())?;
                let unavailable = gauge(&cluster, holders[0], "sinew_partitions_unavailable").await as usize;
                let unreachable = metrics(&cluster, holders[0]).await.values("sinew_nodes", "unreachable");
                let is_ready = code == 200 && starts(&cluster) > started_before;
                let is_reported = is_ready && unavailable == lost && unreachable == [2.0];
                if is_reported { Ok(()) } else { Err(format!("{body}, {unavailable} of {lost}, {unreachable:?}")) }
            })
            .await;
            eventually("a lease", || async { client.grant(60).await.map_err(|status| status.to_string()) }).await;
        });
    }
}
