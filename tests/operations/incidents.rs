//! What an operator asks during an incident: what is wrong, what has changed, and what is safe to do.

use std::time::Duration;

use serde_json::Value;

use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::migrate::start_follower;
use crate::support::scenario::{eventually, run};

/// Runs a command line until it ends with this exit code and prints `expected`, and returns what it has printed.
async fn until(cluster: &Cluster, at: usize, line: &str, code: i32, expected: &str) -> String {
    eventually(line, || async {
        let ran = cluster.command(at, &line.split(' ').collect::<Vec<_>>()).await;
        let printed = ran.out + &ran.err;
        if ran.code == Some(code) && printed.contains(expected) { Ok(printed) } else { Err(printed) }
    })
    .await
}

#[test]
fn a_flood_is_an_event() {
    run(async {
        let cluster = Cluster::start_with(1, &["--partitions=1"]).await;
        cluster.succeeds(0, &["limit", "set", "slow", "--prefix=bench/", "--writes-per-second=1"]).await;
        let flood = format!("bench --clients=200 --duration=5m --endpoints={}", cluster.nodes[0].endpoint());
        let _flood = start_follower(&flood, &[]);
        until(&cluster, 0, "events", 0, "! node      n0 is overloaded").await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn events_explain_a_failure_outlast_a_restart_and_use_no_revision() {
        run(async {
            let mut cluster = Cluster::start_with(3, &["--partitions=1"]).await;
            let (leader, before) = (cluster.leader().await, put(&cluster.client(0), "k", "v").await);
            let other = (leader + 1) % 3;
            until(&cluster, other, "events", 0, "the list of events begins (the nodes are n").await;
            let follower =
                start_follower(&format!("events --follow --endpoints={}", cluster.nodes[other].endpoint()), &[]);
            cluster.succeeds(other, &["limit", "set", "flood", "--prefix=f/", "--writes-per-second=10"]).await;
            follower.prints("a limit was set: ").await;
            cluster.kill(leader);
            follower.prints(&format!("! node      n{leader} fell silent")).await;
            follower.prints("was elected to lead the cluster").await;
            cluster.restart(leader);
            follower.prints(&format!("n{leader} responds again")).await;
            drop(follower);
            until(&cluster, other, "status --summary", 0, "(node); see `sinew events --since 1h`\n").await;

            (0..3).for_each(|at| cluster.kill(at));
            (0..3).for_each(|at| cluster.restart(at));
            cluster.wait_ready().await;
            let listed = until(&cluster, leader, "events --since=1h -w json", 0, "responds again").await;
            let events: Vec<Value> = listed.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
            let count =
                |text: &str| events.iter().filter(|event| event["text"].as_str().unwrap().contains(text)).count();
            assert_eq!([count("a limit was set"), count("the list of events begins")], [1, 1], "{listed}");
            assert_eq!(cluster.succeeds(leader, &["events", "--since=2999-01-01T00:00:00Z"]).await, "");
            assert_eq!(put(&cluster.client(0), "k", "v").await, before + 1);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_paused_leader_records_no_false_election() {
        run(async {
            let cluster = Cluster::start_with(3, &["--partitions=1"]).await;
            until(&cluster, 0, "events", 0, "the list of events begins").await;
            for _ in 0..3 {
                let leader = cluster.leader().await;
                let (id, others) = (cluster.client(leader).id().await, [(leader + 1) % 3, (leader + 2) % 3]);
                cluster.pause(leader);
                let status = eventually("an election", || async {
                    let status = cluster.client(others[0]).status().await.map_err(|status| status.to_string())?;
                    if status.leader == 0 || status.leader == id { Err(String::new()) } else { Ok(status) }
                })
                .await;
                until(&cluster, others[0], "events", 0, &format!("in term {}", status.raft_term)).await;
                // The old leader catches up while its next observation waits for the report of a silent follower.
                let silent = others[usize::from(status.leader == cluster.client(others[0]).id().await)];
                cluster.pause(silent);
                cluster.resume(leader);
                tokio::time::sleep(Duration::from_millis(2500)).await;
                cluster.resume(silent);
            }
            let events = cluster.succeeds(0, &["events"]).await;
            let terms = events.split("to lead the cluster, in term ").skip(1);
            let terms: Vec<u64> = terms.filter_map(|rest| rest.split_whitespace().next()?.parse().ok()).collect();
            assert!(terms.len() >= 2 && terms.is_sorted_by(|earlier, later| earlier < later), "{events}");
        });
    }

    #[test]
    #[ignore = "slow"]
    fn status_names_the_cause_and_says_when_a_node_can_stop() {
        run(async {
            let mut cluster = Cluster::start_with(3, &["--partitions=4", "--replication-factor=3"]).await;
            until(&cluster, 0, "status --wait --summary", 0, "Status          available, and can lose 1 node").await;
            until(&cluster, 0, "node can-stop n2", 0, "n2 can be stopped").await;
            until(
                &cluster,
                0,
                "node can-stop n1 n2",
                1,
                "n1, n2 cannot be stopped: the cluster would have no majority",
            )
            .await;
            until(&cluster, 0, "node can-stop n9", 1, "`n9` is not a node of this cluster").await;
            let refusal = until(&cluster, 0, "node drain n1 --cancel", 1, "is not being drained\nnode ").await;
            assert!(refusal.ends_with(" is n1\n"), "{refusal}");

            cluster.kill(2);
            assert_eq!(cluster.command(0, &["node", "can-stop", "n1"]).await.code, Some(1));
            until(&cluster, 0, "node can-stop n1 -w json", 1, "catching up: n2)\"}").await;
            until(&cluster, 0, "node can-stop n2", 0, "n2 can be stopped").await;
            let summary = until(&cluster, 0, "status --summary", 0, "AT RISK").await;
            assert!(
                summary.starts_with("Cause           n2 does not respond") && summary.contains("2 of 3 respond"),
                "{summary}"
            );
            until(&cluster, 0, "status", 0, "Available       AT RISK, 2 of 3 voters answer").await;
            until(&cluster, 0, "status --wait --timeout=2s", 1, "after 2s, the cluster cannot lose a node").await;

            let waiting = start_follower(&format!("status --wait --endpoints={}", cluster.nodes[2].endpoint()), &[]);
            waiting.prints("waiting: ").await;
            cluster.restart(2);
            waiting.finishes("Can still lose  1 member").await;

            (1..3).for_each(|at| cluster.pause(at));
            until(&cluster, 0, "put k v --command-timeout=1s", 1, "exceeded\nThe write may still take effect").await;
            (1..3).for_each(|at| cluster.resume(at));
            cluster.succeeds(0, &["status", "--wait"]).await;
            cluster.succeeds(0, &["node", "set", "--replication-factor=1", "--no-wait"]).await;
            until(&cluster, 0, "status --wait", 1, "can never lose a node: its replication factor is 1").await;
        });
    }
}
