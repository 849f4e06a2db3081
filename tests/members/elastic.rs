//! Clusters that grow, shrink and lose nodes under a checked load.

use api::sinew::v1::ListNodesResponse;
use api::sinew::v1::node::{Role, State};
use api::sinew::v1::partition_placement::Health;

use crate::support::client::{Client, prefix_request, put};
use crate::support::cluster::Cluster;
use crate::support::judge::Judge;
use crate::support::placement::{assert_even, listed};
use crate::support::scenario::{eventually, random_value, run, seed};
use crate::support::watch::{assert_complete, watch_everything};

/// The zone of each node, by its position modulo three.
const ZONES: [&str; 3] = ["--zone=a", "--zone=b", "--zone=c"];
/// The number of large values, which is enough to put some in every partition.
const BALLAST_KEYS: usize = 64;
const BALLAST_VALUE_BYTES: u64 = 32 * 1024;

async fn write_ballast(client: &Client, prng: &mut base::Prng) {
    for number in 0..BALLAST_KEYS {
        let value = random_value(prng, BALLAST_VALUE_BYTES);
        put(client, &format!("ballast{number}/key"), value).await;
    }
}

async fn assert_ballast(cluster: &Cluster) {
    for at in cluster.running() {
        let read = cluster.client(at).range(prefix_request("ballast")).await.expect("a read");
        let sizes: Vec<usize> = read.kvs.iter().map(|pair| pair.value.len()).collect();
        assert_eq!(sizes, [BALLAST_VALUE_BYTES as usize; BALLAST_KEYS], "at node {at}");
    }
}

fn assert_one_replica_per_zone(placement: &ListNodesResponse) {
    for partition in &placement.partitions {
        let holders = placement.nodes.iter().filter(|node| partition.voters.contains(&node.id));
        let mut zones: Vec<&str> = holders.map(|node| node.zone.as_str()).collect();
        zones.sort_unstable();
        assert_eq!(zones, ["a", "b", "c"], "{placement:?}");
    }
}

mod slow {
    use super::*;

    /// The target shares its zone with the leader, whose vote it has to take over.
    #[test]
    #[ignore = "slow"]
    fn move_leader_gives_its_target_a_vote_unless_moves_are_paused() {
        run(async {
            let mut cluster = Cluster::prepare(3, &["--partitions=2", "--replication-factor=3"]);
            for (at, zone) in ZONES.into_iter().enumerate() {
                cluster.nodes[at].flags.push(zone.to_owned());
                cluster.restart(at);
            }
            cluster.wait_ready().await;
            let zone = ZONES[cluster.leader().await];
            let new = cluster.join(&[zone]).await;
            let target = listed(&cluster.settled().await, new);
            assert_eq!(target.role(), Role::NonVoter);
            let old = cluster.leader().await;
            let move_leader = ["move-leader", &format!("{:x}", target.id), "--command-timeout=30s"];

            cluster.succeeds(old, &["node", "pause"]).await;
            let refused = cluster.command(old, &move_leader).await;
            assert!(refused.code == Some(1) && refused.err.contains("moves are paused"), "{refused:?}");
            cluster.succeeds(old, &["node", "resume"]).await;

            cluster.succeeds(old, &move_leader).await;
            assert_eq!(cluster.leader().await, new);
            cluster
                .wait_placement("each zone has one vote again", |placement| {
                    let has_lost_vote = |at: usize| listed(placement, at).role() == Role::NonVoter;
                    listed(placement, new).role() == Role::Leader
                        && (0..3).all(|at| has_lost_vote(at) == (ZONES[at] == zone))
                })
                .await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_killed_node_is_replaced_and_gets_replicas_again_when_it_returns() {
        run(async {
            let mut prng = seed(82);
            let mut cluster = Cluster::start_with(4, &["--partitions=8", "--replication-factor=3"]).await;
            cluster.settled().await;
            write_ballast(&cluster.client(0), &mut prng).await;
            let judge = Judge::of_transactions(&cluster.endpoints(), prng.below(1 << 32)).await;
            let victim = cluster.leader().await;
            let other = (victim + 1) % 4;
            cluster.succeeds(other, &["node", "pause"]).await;
            let settings = cluster.succeeds(other, &["node", "set", "--grace-period=3s"]).await;
            assert_eq!(settings, "replication factor 3, grace period 3s, moves are paused\n");

            cluster.kill(victim);
            let is_blocked = |placement: &ListNodesResponse| {
                listed(placement, victim).state() == State::Dead && placement.waiting.contains("paused")
            };
            let paused = cluster.wait_placement("the replacement waits", is_blocked).await;
            assert_eq!(listed(&paused, victim).replicas, 6);
            let status = eventually("the status shows the risk", || async {
                let status = cluster.command(other, &["status"]).await.out;
                if status.contains("AT RISK") { Ok(status) } else { Err(status) }
            });
            let status = status.await;
            assert!(status.contains("under-replicated") && status.contains("Can still lose  none"), "{status}");

            cluster.succeeds(other, &["node", "resume"]).await;
            let id = listed(&paused, victim).id;
            let is_healthy = |placement: &ListNodesResponse| {
                placement.partitions.iter().all(|partition| partition.health() == Health::Healthy)
            };
            cluster
                .wait_placement("the node is replaced", |placement| {
                    is_healthy(placement)
                        && placement.partitions.iter().all(|partition| !partition.voters.contains(&id))
                })
                .await;
            eventually("the cluster tolerates a failure again", || async {
                let status = cluster.command(other, &["status"]).await.out;
                if status.contains("Can still lose  1 member") { Ok(()) } else { Err(status) }
            })
            .await;

            // The planner and the destination crash while replicas move back.
            cluster.restart(victim);
            let is_moving = |placement: &ListNodesResponse| {
                placement
                    .partitions
                    .iter()
                    .flat_map(|partition| &partition.moves)
                    .any(|one| one.running && one.to == id)
                    || listed(placement, victim).state() == State::Serving && listed(placement, victim).replicas > 0
            };
            cluster.wait_placement("replicas move back", is_moving).await;
            for at in [cluster.leader().await, victim] {
                cluster.kill(at);
                cluster.restart(at);
            }
            let is_even = |placement: &ListNodesResponse| placement.nodes.iter().all(|node| node.replicas == 6);
            cluster.wait_placement("the moves finish", |placement| is_even(placement) && is_healthy(placement)).await;
            judge.verdict().await;
            assert_ballast(&cluster).await;
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_cluster_grows_to_six_nodes_and_shrinks_to_three_without_a_client_error() {
        run(async {
            let mut prng = seed(81);
            let mut cluster = Cluster::prepare(3, &["--partitions=16"]);
            for (at, zone) in ZONES.into_iter().enumerate() {
                cluster.nodes[at].flags.push(zone.to_owned());
                cluster.restart(at);
            }
            cluster.wait_ready().await;
            write_ballast(&cluster.client(0), &mut prng).await;
            let start = put(&cluster.client(0), "first", "").await;
            let mut watches = Vec::new();
            for client in cluster.clients() {
                watches.push(watch_everything(&client, start).await);
            }
            let judge = Judge::of_planned_changes(&cluster.endpoints(), prng.below(1 << 32)).await;

            for zone in ZONES {
                let at = cluster.join(&[zone]).await;
                watches.push(watch_everything(&cluster.client(at), start).await);
            }
            let grown = cluster.settled().await;
            assert_eq!(grown.settings.as_ref().expect("settings").replication_factor, "3");
            assert_even(grown.nodes.iter().map(|node| node.replicas), 48);
            assert_one_replica_per_zone(&grown);

            let leader = cluster.leader().await;
            let name = format!("n{leader}");
            assert_eq!(cluster.succeeds(leader, &["node", "drain", &name]).await, format!("{name} is drained\n"));
            assert_ne!(cluster.leader().await, leader);
            cluster
                .wait_placement("the drained node deletes its data", |placement| {
                    let node = listed(placement, leader);
                    node.reachable && node.replicas == 0 && node.bytes < BALLAST_VALUE_BYTES * 4
                })
                .await;
            judge.verdict_without_errors().await;
            assert_complete(watches, &cluster.client(leader), start).await;

            // One node leaves each zone: the drained one, a founder and one that has joined.
            let leaving = [leader, (leader + 1) % 3, (leader + 2) % 3 + 3];
            let staying: Vec<usize> = (0..6).filter(|at| !leaving.contains(at)).collect();
            let endpoints: Vec<String> = staying.iter().map(|at| cluster.nodes[*at].endpoint()).collect();
            let judge = Judge::of_planned_changes(&endpoints, prng.below(1 << 32)).await;
            let id = format!("{:x}", listed(&grown, leaving[2]).id);
            cluster.succeeds(staying[0], &["node", "remove", &id, "--no-wait"]).await;
            for at in [leaving[0], leaving[1]] {
                // The only endpoint is the node that stops.
                assert_eq!(
                    cluster.succeeds(at, &["node", "remove", &format!("n{at}")]).await,
                    format!("n{at} is removed\n")
                );
            }
            for at in leaving {
                cluster.wait_exit(at).await;
            }
            let shrunk = cluster.settled().await;
            assert_eq!(shrunk.nodes.iter().map(|node| node.replicas).collect::<Vec<_>>(), [16; 3]);
            judge.verdict_without_errors().await;
            assert_ballast(&cluster).await;
        });
    }
}
