//! A leader whose process ends is replaced without an election timeout, after a graceful shutdown and after a crash.

use std::time::{Duration, Instant};

use crate::support::client::prefix_request;
use crate::support::cluster::Cluster;
use crate::support::environment::is_reference;
use crate::support::scenario::{eventually, run, run_also_on_etcd};

/// Long enough that a busy machine causes no election besides the handover.
const ELECTION_TIMEOUT_MS: &str = "8000";

#[test]
fn single_node_keeps_all_data_across_a_shutdown() {
    run_also_on_etcd(async {
        let mut cluster = Cluster::start(1).await;
        for step in 0..50 {
            cluster.client(0).put(&format!("stop/{step}"), step.to_string()).await.expect("a put");
        }
        cluster.terminate(0);
        let status = cluster.wait_exit(0).await;
        assert!(status.success() || is_reference(), "{status}");
        cluster.restart(0);
        cluster.wait_ready().await;
        let response = cluster.client(0).range(prefix_request("stop/")).await.expect("a range");
        assert_eq!(response.count, 50);
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn leader_hands_over_and_exits_cleanly_on_shutdown() {
        run_also_on_etcd(async {
            let flags = ["--heartbeat-interval", "500", "--election-timeout", ELECTION_TIMEOUT_MS];
            let mut cluster = Cluster::start_with(3, &flags).await;
            let leader = cluster.leader().await;
            let others = [cluster.client((leader + 1) % 3), cluster.client((leader + 2) % 3)];
            others[0].put("handover/before", "1").await.expect("a put");

            let logged = cluster.output(leader).len();
            cluster.terminate(leader);
            let status = cluster.wait_exit(leader).await;
            for node in &others {
                eventually("the others accept writes", || async {
                    node.put("handover/after", "1").await.map(drop).map_err(|status| status.to_string())
                })
                .await;
            }
            if !is_reference() {
                assert_eq!(status.code(), Some(0), "a node that was asked to stop has not failed");
                // Without a handover, the successor's term would begin only after the old leader has exited.
                let term = others[0].status().await.expect("a status").raft_term;
                let output = cluster.output(leader).split_off(logged);
                assert!(
                    output.contains(&format!("role=Follower term={term} ")),
                    "no handover in term {term}: {output}"
                );
            }
            cluster.restart(leader);
            let back = cluster.client(leader);
            eventually("the stopped node is back", || async {
                back.get("handover/before").await.map(|_| ()).map_err(|status| status.to_string())
            })
            .await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_killed_leader_is_replaced_before_any_election_timer_expires() {
        run(async {
            let flags = ["--election-timeout", ELECTION_TIMEOUT_MS, "--partitions", "4", "--partition-rule", "=keys"];
            let mut cluster = Cluster::start_with(3, &flags).await;
            let leader = cluster.leader().await;
            let other = cluster.client((leader + 1) % 3);
            let write_all = async || {
                for key in 0..16 {
                    let put =
                        || async { other.put(&format!("k{key}"), "v").await.map_err(|status| status.to_string()) };
                    eventually("a put", put).await;
                }
            };
            write_all().await;
            let killed_at = Instant::now();
            cluster.kill(leader);
            write_all().await;
            assert!(killed_at.elapsed() < Duration::from_secs(7), "{:?}", killed_at.elapsed());
        });
    }
}
