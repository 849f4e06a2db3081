//! `sinew node` against real clusters: its output, its refusals, and the effects of its settings.

use api::sinew::v1::ListNodesResponse;
use api::sinew::v1::node::{Role, State};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::client::{prefix_request, put};
use crate::support::cluster::Cluster;
use crate::support::placement::{assert_even, listed};
use crate::support::scenario::run;

/// The number of directories, which is enough to put some in every partition.
const DIRECTORIES: i64 = 32;

async fn json(cluster: &Cluster, at: usize, arguments: &[&str]) -> Value {
    serde_json::from_str(&cluster.succeeds(at, &[arguments, &["-w", "json"]].concat()).await).expect("JSON")
}

async fn assert_refused(cluster: &Cluster, arguments: &[&str], code: i32, reason: &str) {
    let ran = cluster.command(0, arguments).await;
    assert!(ran.code == Some(code) && ran.err.contains(reason) && ran.out.is_empty(), "{arguments:?}: {ran:?}");
}

async fn write_all(cluster: &Cluster, at: usize) {
    for number in 0..DIRECTORIES {
        put(&cluster.client(at), &format!("d{number}/key"), "value").await;
    }
}

/// Every key must have been written this often.
async fn assert_written(cluster: &Cluster, at: usize, times: i64) {
    let read = cluster.client(at).range(prefix_request("d")).await.expect("a read");
    assert_eq!(read.kvs.iter().map(|pair| pair.version).collect::<Vec<_>>(), [times; DIRECTORIES as usize]);
}

/// Starts a drain while moves are paused, and interrupts it once it has said why it waits.
async fn interrupt_a_blocked_drain(cluster: &Cluster, name: &str) {
    let mut drain = cluster.client_command(0, &["node", "drain", name]).spawn_split();
    drain.prints("waiting: ").await;
    drain.prints("paused").await;
    assert_eq!(drain.stop(Signal::INT).await.code(), Some(130));
    let printed = drain.output();
    assert!(printed.contains("0 of ") && printed.contains("the change continues"), "{printed}");
}

#[test]
fn nodes_join_and_leave_a_cluster_with_one_partition() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let before = json(&cluster, 0, &["node", "list"]).await;
        assert_eq!(before["settings"]["replication_factor"], "all");
        let token = cluster.succeeds(1, &["node", "token", "--ttl=1h"]).await;
        assert_eq!(token.split_whitespace().count(), 1, "{token}");
        let peer = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
        let joined = cluster.prepare_node(&["--join", &peer, "--join-token", token.trim_end(), "--zone=007"]);
        cluster.restart(joined);
        cluster.wait_ready().await;
        cluster.settled().await;
        write_all(&cluster, joined).await;

        let after = json(&cluster, joined, &["node", "list", "--wait"]).await;
        assert!(after["settings"]["replication_factor"] == "3" && after["nodes"][joined]["zone"] == "007", "{after}");
        let status = json(&cluster, joined, &["status"]).await;
        assert!(status["voters"] == 3 && status["failures_left"] == 1, "{status}");

        let leader = cluster.leader().await;
        let removed = json(&cluster, leader, &["node", "remove", &format!("n{leader}")]).await;
        assert!(removed["node"]["name"] == format!("n{leader}") && removed["finished"] == true, "{removed}");
        cluster.wait_exit(leader).await;
        let placement = cluster.settled().await;
        assert!(placement.nodes.iter().all(|node| matches!(node.role(), Role::Voter | Role::Leader)), "{placement:?}");
        for at in cluster.running() {
            assert_written(&cluster, at, 1).await;
        }
    });
}

async fn wait_until_leads_all(cluster: &Cluster, at: usize) {
    let leads_all = |placement: &ListNodesResponse| {
        let id = listed(placement, at).id;
        placement.leader == id && placement.partitions.iter().all(|partition| partition.leader == id)
    };
    cluster.wait_placement("the leader zone leads all groups", leads_all).await;
}

#[test]
fn leaders_move_into_the_leader_zones_and_return_after_a_failure() {
    run(async {
        let mut cluster = Cluster::prepare(3, &["--partitions=1"]);
        for at in 0..3 {
            cluster.nodes[at].flags.push(format!("--zone=z{at}"));
            cluster.restart(at);
        }
        cluster.wait_ready().await;
        assert_refused(&cluster, &["node", "set", "--leader-zones=z0,z9"], 1, "no node is in zone \"z9\"").await;
        assert_refused(&cluster, &["node", "set", "--leader-zones=z0 z1"], 1, "invalid zone").await;
        let checked = cluster.succeeds(0, &["node", "set", "--leader-zones=z1, z0", "--dry-run"]).await;
        assert!(checked.contains("\nleader zones: z0,z1\n"), "{checked}");
        assert!(!cluster.succeeds(0, &["node", "list"]).await.contains("leader zones"));

        let other = cluster.leader().await;
        let preferred = (other + 1) % 3;
        let zone = format!("z{preferred}");
        cluster.succeeds(other, &["node", "set", "--leader-zones", &zone, "--grace-period=1h"]).await;
        wait_until_leads_all(&cluster, preferred).await;
        let settings = &json(&cluster, other, &["node", "list"]).await["settings"];
        assert!(settings["leader_zones"][0] == zone && settings["grace_period_ms"] == 3_600_000, "{settings}");
        assert!(cluster.succeeds(other, &["node", "list"]).await.contains(&format!("leader zones: {zone}\n")));

        cluster.succeeds(other, &["partition", "split", "--at=d2"]).await;
        cluster.terminate(preferred);
        cluster.wait_exit(preferred).await;
        write_all(&cluster, other).await;
        cluster.restart(preferred);
        cluster.wait_ready().await;
        wait_until_leads_all(&cluster, preferred).await;

        cluster.succeeds(other, &["node", "set", "--leader-zones", ""]).await;
        assert_eq!(json(&cluster, other, &["node", "list"]).await["settings"].get("leader_zones"), None);
    });
}

/// Stops the node that leads the first partition. Its partitions must have other leaders when it has exited.
async fn assert_hands_over(cluster: &mut Cluster, placement: &ListNodesResponse) {
    let leader = placement.partitions[0].leader;
    let at = (0..cluster.nodes.len()).find(|at| listed(placement, *at).id == leader).expect("a node leads");
    cluster.terminate(at);
    assert!(cluster.wait_exit(at).await.success());
    let partitions = json(cluster, (at + 1) % cluster.nodes.len(), &["partition", "list"]).await;
    let mut leaders = partitions["partitions"].as_array().expect("partitions").iter().map(|one| &one["leader"]);
    assert!(leaders.all(|one| *one != leader && *one != 0), "{partitions}");
    cluster.restart(at);
    cluster.wait_ready().await;
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_replication_factor_changes_and_unsafe_changes_are_refused() {
        run(async {
            let mut cluster = Cluster::start_with(5, &["--partitions=8", "--replication-factor=3"]).await;
            let are_leaders_even = |placement: &ListNodesResponse| {
                placement.settled && placement.nodes.iter().all(|node| (1..=2).contains(&node.leaders))
            };
            let first = cluster.wait_placement("the leaders are spread", are_leaders_even).await;
            assert_even(first.nodes.iter().map(|node| node.replicas), 24);
            write_all(&cluster, 0).await;
            let partitions = json(&cluster, 0, &["partition", "list"]).await;
            assert_eq!(partitions["partitions"][0]["replicas"].as_array().map(Vec::len), Some(3), "{partitions}");

            let forecast = json(&cluster, 0, &["node", "drain", "n4", "--dry-run"]).await;
            let from_n4 = forecast["moves"].as_array().expect("moves").iter().filter(|one| one["from"]["name"] == "n4");
            assert_eq!(from_n4.count(), listed(&first, 4).replicas as usize, "{forecast}");
            let dry_run = cluster.succeeds(0, &["node", "set", "--replication-factor=5", "--dry-run"]).await;
            assert!(dry_run.contains("nothing was changed: 16 replicas to move"), "{dry_run}");
            let unchanged = json(&cluster, 0, &["node", "list"]).await;
            assert!(unchanged["settled"] == true && unchanged["nodes"][4]["state"] == "serving", "{unchanged}");
            assert_refused(&cluster, &["node", "remove", "nobody"], 1, "nobody").await;
            assert_refused(&cluster, &["node", "set"], 2, "--replication-factor").await;
            assert_refused(&cluster, &["node", "set", "--replication-factor=2"], 2, "1, 3, 5 or all").await;
            assert_refused(&cluster, &["partition", "recover", "1", "--unsafe"], 1, "majority").await;

            cluster.succeeds(0, &["node", "pause"]).await;
            interrupt_a_blocked_drain(&cluster, "n4").await;
            cluster
                .wait_placement("the drain remains", |placement| listed(placement, 4).state() == State::Draining)
                .await;
            cluster.succeeds(0, &["node", "drain", "n4", "--cancel", "--no-wait"]).await;
            cluster.succeeds(0, &["node", "resume"]).await;

            for (times, (factor, voters)) in (2..).zip([("5", 5), ("all", 5), ("1", 1)]) {
                cluster.succeeds(1, &["node", "set", "--replication-factor", factor]).await;
                let placement = cluster.settled().await;
                assert!(placement.partitions.iter().all(|partition| partition.voters.len() == voters), "{placement:?}");
                write_all(&cluster, 2).await;
                assert_written(&cluster, 3, times).await;
                if factor == "5" {
                    assert_refused(&cluster, &["node", "remove", "n4"], 1, "replication factor").await;
                    assert_hands_over(&mut cluster, &placement).await;
                }
            }
        });
    }
}
