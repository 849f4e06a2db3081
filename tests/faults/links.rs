//! Links between members that break while both ends run.

use std::time::{Duration, Instant};

use api::sinew::v1::node::Role;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::support::cluster::{Cluster, set_flag};
use crate::support::netns::Namespaces;
use crate::support::placement::listed;
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run, say};

async fn shows(cluster: &Cluster, at: usize, command: &str, expected: &str) {
    eventually(expected, || async {
        let output = cluster.command(at, &[command]).await.out;
        if output.contains(expected) { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Waits until a member commits a transaction over all partitions.
async fn transacts(cluster: &Cluster, at: usize) {
    eventually("a transaction", || async {
        let ran = cluster.command(at, &["del", "--prefix", "", "--command-timeout=1s"]).await;
        if ran.code == Some(0) { Ok(()) } else { Err(ran.err) }
    })
    .await;
}

fn check_broken_links(partitions: &str) {
    run(async {
        let mut cluster = Cluster::prepare(5, &[partitions, "--replication-factor=3"]);
        let Some(cables) = Namespaces::around(&mut cluster) else { return };
        (0..5).for_each(|at| cluster.restart(at));
        cluster.wait_ready().await;
        cluster.settled().await;
        let leader = cluster.leader().await;
        let mut ends = [(leader + 1) % 5, (leader + 2) % 5];
        ends.sort_unstable();
        let names = ends.map(|at| cluster.nodes[at].name.clone());
        let link = format!("the link between {} and {}", names[0], names[1]);
        cables.cut(ends[0], ends[1]);
        shows(&cluster, leader, "events", &format!("{link} is broken")).await;
        for at in [leader, ends[0]] {
            shows(&cluster, at, "status", "the link is broken between").await;
        }
        for at in ends {
            transacts(&cluster, at).await;
        }
        cables.reconnect(ends[0], ends[1]);
        shows(&cluster, leader, "events", &format!("{link} is no longer reported as broken")).await;

        let (leader, placement) = (cluster.leader().await, cluster.settled().await);
        let is_voter = |at: &usize| matches!(listed(&placement, *at).role(), Role::Voter | Role::Leader);
        (0..5).filter(|at| !is_voter(at)).for_each(|at| cables.cut(leader, at));
        let cut_at = Instant::now();
        for at in (0..5).filter(|at| *at != leader) {
            transacts(&cluster, at).await;
        }
        say(&format!("four nodes served {:.1?} after the leader was cut from both learners", cut_at.elapsed()));
    });
}

/// Relays a port to another until it is dropped.
async fn relay(from: u16, to: u16) -> JoinSet<()> {
    let (listener, mut task) = (TcpListener::bind(("127.0.0.1", from)).await.expect("a free port"), JoinSet::new());
    task.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut inbound, _)) = listener.accept().await {
            connections.spawn(async move {
                let mut outbound = TcpStream::connect(("127.0.0.1", to)).await?;
                tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await
            });
        }
    });
    task
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn broken_links_are_named_and_the_connected_nodes_reach_all_partitions() {
        check_broken_links("--partitions=8");
    }

    #[test]
    #[ignore = "slow"]
    fn the_restart_of_a_proxy_deposes_no_leader() {
        run(async {
            // Only a refused connection can cause an election within this timeout.
            let mut cluster = Cluster::prepare(3, &["--partitions=1", "--election-timeout=4000"]);
            let ports = [free_port(), free_port(), free_port()];
            let url = |at: usize| format!("http://127.0.0.1:{}", ports[at]);
            let members: Vec<_> = (0..3).map(|at| format!("{}={}", cluster.nodes[at].name, url(at))).collect();
            let mut relays = Vec::new();
            for (at, port) in ports.into_iter().enumerate() {
                relays.push(relay(port, cluster.nodes[at].peer_port).await);
                set_flag(&mut cluster.nodes[at].flags, "--initial-cluster", &members.join(","));
                set_flag(&mut cluster.nodes[at].flags, "--initial-advertise-peer-urls", &url(at));
                cluster.restart(at);
            }
            cluster.wait_ready().await;
            let leader = cluster.leader().await;
            let term = async || cluster.client(leader).status().await.expect("a status").raft_term;
            let before = term().await;
            for _ in 0..6 {
                tokio::time::sleep(Duration::from_millis(1200)).await;
                relays[leader].shutdown().await;
                tokio::time::sleep(Duration::from_millis(150)).await;
                relays[leader] = relay(ports[leader], cluster.nodes[leader].peer_port).await;
            }
            assert_eq!(term().await, before);
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn broken_links_are_named_and_the_connected_nodes_serve_one_partition() {
        check_broken_links("--partitions=1");
    }
}
