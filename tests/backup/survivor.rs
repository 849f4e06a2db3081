//! The snapshot of the last member of a cluster, which has not applied its whole log after a restart.

use api::etcdserverpb::{RangeRequest, SnapshotRequest};
use tonic::Code;

use crate::support::client::{Client, prefix_request, put, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::commands::{apply, done};
use crate::support::members::wait_until_leaderless;
use crate::support::scenario::{eventually, run};

/// More than a member applies between two records of its commit index.
const KEYS: usize = 100;

/// Writes keys, and waits until member 0 has applied them. Then it loses the other members, and restarts that one.
/// Returns what `get` prints for the keys.
async fn lose_majority(cluster: &mut Cluster) -> String {
    let client = cluster.client(0);
    for number in 0..KEYS {
        put(&client, &format!("k/{number:03}"), number.to_string()).await;
    }
    client.delete("k/000").await.expect("a delete");
    eventually("the member has applied everything", || async {
        let local = RangeRequest { serializable: true, ..prefix_request("k/") };
        let count = client.range(local).await.map_err(|status| status.to_string())?.kvs.len();
        if count == KEYS - 1 { Ok(()) } else { Err(format!("{count} keys")) }
    })
    .await;
    for at in [1, 2, 0] {
        cluster.kill(at);
    }
    cluster.restart(0);
    wait_until_leaderless(cluster, 0).await;
    (1..KEYS).map(|number| format!("k/{number:03}\n{number}\n")).collect()
}

/// Saves a snapshot as etcd's clients do.
async fn download(client: &Client, file: &str) {
    let mut pieces = client.maintenance().snapshot(SnapshotRequest {}).await.expect("a stream").into_inner();
    let mut contents = Vec::new();
    while let Some(piece) = pieces.message().await.expect("a piece") {
        contents.extend_from_slice(&piece.blob);
    }
    std::fs::write(file, contents).expect("a file");
}

/// Saves a snapshot with `snapshot save`, and one like any other client, and expects these keys in both.
async fn check_snapshots(cluster: &Cluster, expected: &str) {
    let path = |extension| cluster.nodes[0].data_dir.with_extension(extension).display().to_string();
    let (saved, streamed) = (path("saved"), path("streamed"));
    done(&["snapshot", "save", &saved, "--endpoints", &cluster.nodes[0].endpoint()]);
    download(&cluster.client(0), &streamed).await;
    for file in [saved, streamed] {
        assert_eq!(done(&["get", "--prefix", "k/", "--snapshot", &file]), expected, "{file}");
    }
}

#[test]
fn a_restarted_survivor_saves_its_whole_log() {
    run(async {
        let mut cluster = Cluster::start_with(3, &["--partitions=1"]).await;
        let expected = lose_majority(&mut cluster).await;
        check_snapshots(&cluster, &expected).await;

        let committed = with_metadata("hasleader", "true", SnapshotRequest {});
        let refusal = cluster.client(0).maintenance().snapshot(committed).await.expect_err("no leader");
        assert_eq!(refusal.code(), Code::Unavailable, "{refusal}");
    });
}

#[test]
fn a_restarted_survivor_saves_the_whole_log_of_every_partition() {
    run(async {
        let mut cluster = Cluster::start_with(3, &["--partitions=4"]).await;
        let expected = lose_majority(&mut cluster).await;
        check_snapshots(&cluster, &expected).await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_restarted_survivor_saves_the_partitions_of_a_split_that_is_only_in_its_log() {
        run(async {
            let mut cluster = Cluster::start_with(3, &["--partitions=1"]).await;
            put(&cluster.client(0), "k/099", "before the split").await;
            apply(&cluster, "partition split --at k/050").await;
            let expected = lose_majority(&mut cluster).await;
            check_snapshots(&cluster, &expected).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_survivor_that_has_not_noticed_the_loss_of_its_leader_saves_its_whole_log() {
        run(async {
            let mut cluster = Cluster::start_with(3, &["--partitions=1"]).await;
            let leader = cluster.leader().await;
            let (dead, left) = ((leader + 1) % 3, (leader + 2) % 3);
            cluster.kill(dead);
            // The write needs the survivor, which learns only from a later message that it is committed.
            put(&cluster.client(leader), "k", "last").await;
            cluster.pause(leader);
            let file = cluster.nodes[left].data_dir.with_extension("snap").display().to_string();
            download(&cluster.client(left), &file).await;
            assert_eq!(done(&["get", "k", "--snapshot", &file]), "k\nlast\n");
        });
    }
}
