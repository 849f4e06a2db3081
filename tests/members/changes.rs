//! Replacing, moving and rejecting members of a running cluster, including members that have lost their data.

use api::etcdserverpb::MoveLeaderRequest;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::Code;

use crate::support::client::prefix_request;
use crate::support::cluster::{Cluster, peer_url, serve, set_flag};
use crate::support::members::{NOT_ENOUGH, listed, renew, votes};
use crate::support::metrics::metrics;
use crate::support::ports::{free_ports, unused_url};
use crate::support::scenario::{eventually, run, run_also_on_etcd};

#[test]
fn a_dead_member_is_replaced_in_two_commands_and_the_new_one_counts() {
    // etcd lets a member vote before it has the data, and counts it as missing until it has started.
    run(async {
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let client = cluster.client(other);
        let mut written = 0;
        for number in 0..50 {
            client.put(&format!("members/{number}"), "v").await.expect("a put");
            written += 1;
        }
        let old = cluster.client(dead).id().await;
        cluster.kill(dead);
        // Through a follower: it passes the request on.
        client.remove(old).await.expect("the dead one can be removed");
        let taken = client.add(&peer_url(&cluster, leader), false).await.expect_err("another member is there");
        assert_eq!((taken.code(), taken.message()), (Code::FailedPrecondition, "etcdserver: Peer URLs already exists"));
        let added = client.add(&peer_url(&cluster, dead), false).await.expect("a new member");
        let new = added.member.as_ref().expect("a member").id;
        assert_ne!(new, old, "ids are given away once");
        let early = client.add(&unused_url(), false).await.expect_err("the last one has not started");
        assert_eq!(early.message(), NOT_ENOUGH);
        renew(&mut cluster, dead, &added);
        cluster.restart(dead);
        listed(&client, "the new member votes", |members| votes(members, new) && members.len() == 3).await;
        // Only with the new one's voice there is a majority now.
        cluster.kill(leader);
        eventually("a write", || async { client.put("members/after", "v").await.map_err(|s| s.to_string()) }).await;
        let newcomer = cluster.client(dead);
        let found = newcomer.range(prefix_request("members/")).await.expect("a range");
        assert_eq!(found.count, written + 1);
        // It is a member like any other: it comes back with its data.
        cluster.kill(dead);
        cluster.restart(dead);
        cluster.restart(leader);
        cluster.wait_ready().await;
        assert_eq!(newcomer.id().await, new);
        listed(&newcomer, "all are known by name", |members| members.iter().all(|member| !member.name.is_empty()))
            .await;
    });
}

/// Adds node 3 to three members while one of them is down. Returns the leader, that member, and the new member's ID.
async fn add_during_an_outage() -> (Cluster, usize, usize, u64) {
    let mut cluster = Cluster::prepare(4, &[]);
    let names: Vec<String> = (0..3).map(|at| format!("n{at}={}", peer_url(&cluster, at))).collect();
    for at in 0..3 {
        set_flag(&mut cluster.nodes[at].flags, "--initial-cluster", &names.join(","));
        cluster.restart(at);
    }
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    cluster.kill(away);
    let client = cluster.client(leader);
    let added = client.add(&peer_url(&cluster, 3), false).await.expect("a new member");
    let id = added.member.as_ref().expect("a member").id;
    renew(&mut cluster, 3, &added);
    cluster.restart(3);
    listed(&client, "the new member votes", |members| votes(members, id)).await;
    (cluster, leader, away, id)
}

#[test]
fn a_member_rejoins_after_all_members_that_it_knows_are_gone() {
    run(async {
        let (mut cluster, leader, away, _) = add_during_an_outage().await;
        let (client, other) = (cluster.client(leader), (leader + 2) % 3);
        client.remove(cluster.client(other).id().await).await.expect("two of the three other voters run");
        cluster.wait_exit(other).await;
        client.put("members/before", "v").await.expect("a put");
        cluster.kill(leader);
        // The majority now consists of two members that have never met.
        cluster.restart(away);
        let late = cluster.client(away);
        eventually("a write", || async { late.put("members/after", "v").await.map_err(|s| s.to_string()) }).await;
        assert_eq!(late.range(prefix_request("members/")).await.expect("a range").count, 2);
    });
}

#[test]
fn a_restarted_member_follows_a_leader_that_joined_meanwhile() {
    run(async {
        let (mut cluster, leader, away, target_id) = add_during_an_outage().await;
        let client = cluster.client(leader);
        eventually("the new member leads", || async {
            let mut maintenance = MaintenanceClient::new(client.channel());
            let requested = maintenance.move_leader(MoveLeaderRequest { target_id }).await;
            let leads = client.status().await.map_err(|status| status.to_string())?.leader == target_id;
            if leads { Ok(()) } else { Err(format!("{requested:?}")) }
        })
        .await;
        // It has never heard of the one that leads now.
        cluster.restart(away);
        let late = cluster.client(away);
        eventually("a write by the one that was away", || async {
            late.put("members/late", "v").await.map(drop).map_err(|status| status.to_string())
        })
        .await;
        assert_eq!(cluster.leader().await, 3, "the new member leads on");
    });
}

#[test]
fn membership_changes_that_risk_the_majority_are_refused() {
    run_also_on_etcd(async {
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let client = cluster.client(leader);
        let other_id = cluster.client(other).id().await;
        let unknown = client.remove(1234).await.expect_err("nobody has that id");
        assert_eq!((unknown.code(), unknown.message()), (Code::NotFound, "etcdserver: member not found"));
        let voter = client.promote(other_id).await.expect_err("it votes already");
        assert_eq!(voter.message(), "etcdserver: can only promote a learner member");
        let nowhere = client.add("nowhere", false).await.expect_err("not a URL");
        let invalid = "etcdserver: given member URLs are invalid";
        assert_eq!((nowhere.code(), nowhere.message()), (Code::InvalidArgument, invalid));
        let learner = client.add(&unused_url(), true).await.expect("a learner").member.expect("a member");
        assert!(learner.is_learner && learner.name.is_empty(), "{learner:?}");
        let behind = client.promote(learner.id).await.expect_err("it has not started");
        let text = "etcdserver: can only promote a learner member which is in sync with leader";
        assert_eq!((behind.code(), behind.message()), (Code::FailedPrecondition, text));
        let second = client.add(&unused_url(), true).await.expect_err("one learns already");
        assert_eq!(second.message(), "etcdserver: too many learner members in cluster");
        client.remove(learner.id).await.expect("a learner counts for nothing");
        cluster.kill(dead);
        eventually("the leader loses its connection", || async {
            let peers = metrics(&cluster, leader).await.values("etcd_network_active_peers", "");
            if peers.iter().sum::<f64>() < 2.0 { Ok(()) } else { Err(format!("{peers:?}")) }
        })
        .await;
        eventually("the leader notices", || async {
            match client.remove(other_id).await {
                Err(status) if status.message() == NOT_ENOUGH => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        client.put("still", "works").await.expect("a put");
    });
}

#[test]
fn a_removed_member_leaves_no_metric_series() {
    run(async {
        let cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let id = cluster.client((leader + 1) % 3).id().await;
        let label = format!("=\"{id:x}\"");
        let before = metrics(&cluster, leader).await;
        assert!(before.0.contains(&label), "{}", before.0);
        eventually("the removal", || async { cluster.client(leader).remove(id).await.map_err(|it| it.to_string()) })
            .await;
        for at in [leader, (leader + 2) % 3] {
            eventually("no series of the member", || async {
                let text = metrics(&cluster, at).await.0;
                text.lines().find(|line| line.contains(&label)).map_or(Ok(()), |line| Err(line.to_owned()))
            })
            .await;
        }
        let total = "sinew_peer_sent_bytes_total";
        assert!(metrics(&cluster, leader).await.sum(total) >= before.sum(total));
    });
}

#[test]
fn a_removed_member_stops_and_says_why() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let id = cluster.client(leader).id().await;
        // The leader itself: it hands over first.
        cluster.client(leader).remove(id).await.expect("removed");
        let status = cluster.wait_exit(leader).await;
        assert_eq!(status.code(), Some(1));
        assert!(cluster.output(leader).contains("was removed from the cluster"), "{}", cluster.output(leader));
        // It missed nothing of that when it comes back.
        cluster.restart(leader);
        cluster.wait_exit(leader).await;
        let other = cluster.client((leader + 1) % 3);
        listed(&other, "two members", |members| members.len() == 2).await;
        other.put("two", "go on").await.expect("a put");
    });
}

#[test]
fn a_member_without_its_data_cannot_restart_under_its_old_identity() {
    // Not on etcd, which trusts the operator.
    run(async {
        let mut cluster = Cluster::start(3).await;
        cluster.kill(1);
        std::fs::remove_dir_all(&cluster.nodes[1].data_dir).expect("the data is lost");
        set_flag(&mut cluster.nodes[1].flags, "--initial-cluster-state", "existing");
        let ended = serve().args(&cluster.nodes[1].flags).spawn().ended().await;
        assert_eq!(ended.status.code(), Some(1), "{}", ended.output);
        assert!(ended.output.contains("has started before with a different data directory"), "{}", ended.output);
        assert!(ended.output.contains("member remove"), "{}", ended.output);
        // Somebody who was not added is told how.
        let port = free_ports(2);
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let members = format!("n0={},stranger={}", peer_url(&cluster, 0), url(port));
        let folder = cluster.nodes[1].data_dir.with_file_name("stranger");
        let command = serve().args(["--name", "stranger", "--data-dir"]).arg(folder).args([
            "--listen-client-urls",
            &url(port + 1),
            "--advertise-client-urls",
            &url(port + 1),
            "--listen-peer-urls",
            &url(port),
            "--initial-advertise-peer-urls",
            &url(port),
            "--initial-cluster",
            &members,
            "--initial-cluster-state",
            "existing",
        ]);
        let ended = command.spawn().ended().await;
        assert!(ended.output.contains("sinew member add"), "{}", ended.output);
    });
}

#[test]
fn a_member_moves_to_another_port() {
    // Connections outlive the change in etcd.
    run(async {
        let mut cluster = Cluster::start(3).await;
        let at = (cluster.leader().await + 1) % 3;
        let id = cluster.client(at).id().await;
        let port = free_ports(1);
        let url = format!("http://127.0.0.1:{port}");
        cluster.client((at + 1) % 3).update(id, &url).await.expect("an update");
        cluster.kill(at);
        set_flag(&mut cluster.nodes[at].flags, "--listen-peer-urls", &url);
        cluster.restart(at);
        cluster.wait_ready().await;
        cluster.client((at + 1) % 3).put("moved", "v").await.expect("a put");
        eventually("the moved member hears of it", || async {
            let found = cluster.client(at).get("moved").await.map_err(|status| status.to_string())?;
            if found.count == 1 { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
    });
}
