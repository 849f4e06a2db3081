//! `sinew partition grow` and `split` against real clusters: their output, their refusals, and the advice of `status`.

use api::sinew::v1::ListNodesResponse;
use serde_json::Value;

use crate::support::client::{prefix_request, put};
use crate::support::cluster::Cluster;
use crate::support::scenario::{eventually, run};

async fn json(cluster: &Cluster, arguments: &[&str]) -> Value {
    serde_json::from_str(&cluster.succeeds(0, &[arguments, &["-w", "json"]].concat()).await).expect("JSON")
}

async fn assert_refused(cluster: &Cluster, command: &str, code: i32, reason: &str) {
    let ran = cluster.command(0, &command.split(' ').collect::<Vec<_>>()).await;
    assert!(ran.code == Some(code) && ran.err.contains(reason) && ran.out.is_empty(), "{command}: {ran:?}");
}

async fn key_counts(cluster: &Cluster) -> Vec<u64> {
    eventually("every partition is listed with its keys", || async {
        let listed = json(cluster, &["partition", "list"]).await;
        let partitions = listed["partitions"].as_array().expect("partitions");
        partitions.iter().map(|partition| partition["keys"].as_u64()).collect::<Option<_>>().ok_or(listed.to_string())
    })
    .await
}

#[test]
fn the_rule_of_a_cancelled_growth_is_reported_only_for_the_new_partitions() {
    run(async {
        let mut cluster = Cluster::start_with(3, &["--partitions=2", "--replication-factor=1"]).await;
        let [at, lost] = cluster.holders().await.leaders[..] else { panic!("two partitions") };
        cluster.succeeds(at, &["node", "pause"]).await;
        cluster.succeeds(at, &["partition", "grow", "--to=4", "--rule==keys", "--no-wait"]).await;
        // Partition 2 is unavailable, so the growth waits after its first split.
        cluster.kill(lost);
        let is_noticed = |list: &ListNodesResponse| {
            list.nodes.iter().any(|node| !node.reachable)
                && list.nodes.iter().any(|it| it.reachable && it.id == list.leader)
        };
        cluster.wait_placement("the node is lost", is_noticed).await;
        cluster.succeeds(at, &["node", "resume"]).await;
        cluster.wait_placement("the first split finishes", |list| list.partitions.len() == 3).await;
        cluster.succeeds(at, &["partition", "grow", "--cancel"]).await;

        assert_eq!(
            cluster.succeeds(at, &["partition", "show", "a/1", "c/k"]).await,
            "a/1: partition 2, with all of a/, by rule =1\nc/k: partition 4, by itself, by rule =keys\n"
        );
        assert_eq!(cluster.succeeds(at, &["partition", "rule", "list"]).await, "=keys (only in partitions 3, 4)\n");
    });
}

#[test]
fn status_advises_a_split_that_spreads_a_large_directory() {
    run(async {
        let cluster = Cluster::start_with(1, &["--partitions=4"]).await;
        let value = "v".repeat(150_000);
        for number in 0..64 {
            put(&cluster.client(0), &format!("/registry/pods/{number}/web"), value.as_str()).await;
        }
        put(&cluster.client(0), "/registry/nodes/one", "value").await;
        let advice = eventually("status has advice", || async {
            let status = json(&cluster, &["status"]).await;
            status["advice"][0]["command"].as_str().map(str::to_owned).ok_or(status.to_string())
        })
        .await;
        assert_eq!(advice, "sinew partition split --rule /registry/pods/=3 --into 8");
        let split = json(&cluster, &advice.split(' ').skip(1).collect::<Vec<_>>()).await;
        assert!(split["from"] == 4 && split["to"] == 12 && split["finished"] == true, "{split}");

        let counts = key_counts(&cluster).await;
        assert_eq!((counts[3..11].iter().sum::<u64>(), counts[11]), (64, 1), "{counts:?}");
        let read = cluster.client(0).range(prefix_request("/registry/pods/7/")).await.expect("a read");
        assert_eq!(read.kvs[0].value, value);
        let status = cluster.succeeds(0, &["status"]).await;
        assert!(status.contains("Partitions      12,") && !status.contains("Advice"), "{status}");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_growth_is_checked_recorded_cancelled_and_repeated() {
        run(async {
            let cluster = Cluster::start(1).await;
            for number in 0..40 {
                put(&cluster.client(0), &format!("users/{number}/name"), "value").await;
            }
            let checked = cluster.command(0, &["partition", "grow", "--to=3", "--dry-run"]).await;
            assert!(checked.code == Some(0) && checked.out.contains("partition 0: split into 3"), "{checked:?}");
            assert!(
                checked.err.contains("revisions will have gaps") && checked.err.contains("snapshot"),
                "{checked:?}"
            );
            assert_eq!(json(&cluster, &["node", "list"]).await["settings"]["managed"], false);

            cluster.succeeds(0, &["node", "pause"]).await;
            assert_eq!(json(&cluster, &["partition", "grow", "--to=4", "--no-wait"]).await["finished"], false);
            let status = cluster.succeeds(0, &["status"]).await;
            assert!(status.contains("growing to 4 partitions") && status.contains("`sinew node resume`"), "{status}");
            assert_refused(&cluster, "partition grow --to=8", 1, "grow --cancel").await;
            assert_refused(&cluster, "partition rule add a/=keys", 1, "while the cluster grows").await;
            assert!(cluster.succeeds(0, &["partition", "grow", "--cancel"]).await.contains("keeps 1 partition"));
            assert_refused(&cluster, "partition grow --cancel", 1, "no growth is in progress").await;
            cluster.succeeds(0, &["node", "resume"]).await;

            let grow = ["partition", "grow", "--to=3", "--rule=users/=2"];
            assert_eq!(
                cluster.succeeds(0, &grow).await,
                "the cluster has grown to 3 partitions, replication factor all\n"
            );
            assert!(cluster.succeeds(0, &grow).await.contains("already has 3 partitions"));
            let counts = key_counts(&cluster).await;
            assert!(counts.len() == 3 && counts.iter().sum::<u64>() == 40 && !counts.contains(&0), "{counts:?}");
            assert_eq!(cluster.succeeds(0, &["partition", "rule", "list"]).await, "users/=2\n");
            assert!(cluster.succeeds(0, &["partition", "show", "users/7/name"]).await.contains("with all of users/7/"));

            assert_refused(&cluster, "partition grow --to=4", 1, "use --to 6").await;
            assert_refused(&cluster, "partition grow --to=6 --rule=users/=1", 1, "would join keys").await;
            assert_refused(&cluster, "partition split --rule=users/=keys --into=2", 1, "several partitions already")
                .await;
            assert_refused(&cluster, "partition grow --to=257", 2, "--to").await;
            cluster.succeeds(0, &["partition", "rule", "add", "events/=keys"]).await;
        });
    }
}
