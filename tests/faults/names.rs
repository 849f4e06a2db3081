//! Host names with several or outdated addresses, and name servers that are slow or fail.

use std::net::IpAddr;
use std::time::Duration;

use tempfile::TempDir;

use crate::support::archive::TestArchive;
use crate::support::background::{Background, Ended};
use crate::support::cli::Cli;
use crate::support::cluster::{Cluster, set_flag};
use crate::support::history_id::{history_id, replace_data};
use crate::support::name_server::{CLIENTS, Entry, NameServer, SILENT};
use crate::support::scenario::{eventually, run};

async fn start(size: usize) -> Option<(NameServer, Cluster)> {
    let mut cluster = Cluster::prepare(size, &["--partitions=1"]);
    let names = NameServer::around(&mut cluster)?;
    for at in 0..size {
        cluster.restart(at);
    }
    cluster.wait_ready().await;
    Some((names, cluster))
}

async fn check(command: Cli, code: i32, expected: &str) {
    let Ended { status, output } = command.spawn().ended().await;
    assert!(status.code() == Some(code) && output.contains(expected), "{status}, expected {expected:?}: {output}");
}

async fn succeeds_eventually(names: &NameServer, line: &str) {
    eventually(line, || async {
        let Ended { status, output } = names.command(line).spawn().ended().await;
        if status.success() { Ok(()) } else { Err(output) }
    })
    .await;
}

async fn wait_for_status(cluster: &Cluster, at: usize, holds: impl Fn(&str) -> bool) {
    eventually("the expected status", || async {
        let ran = cluster.command(at, &["status", "--summary"]).await;
        if holds(&ran.out) { Ok(()) } else { Err(format!("{ran:?}")) }
    })
    .await;
}

async fn has_key(cluster: &Cluster, key: &str) -> bool {
    let read = || async { cluster.client(0).get(key).await.map_err(|status| status.to_string()) };
    !eventually("a read", read).await.kvs.is_empty()
}

/// `make-mirror` from a member on the clients' machine to `store.test`.
struct Mirror {
    process: Background,
    _source: Background,
    _folder: TempDir,
}

impl Mirror {
    /// Returns when it has copied a key to `cluster`.
    async fn start(names: &NameServer, cluster: &Cluster, timeouts: &[&str]) -> Self {
        history_id(&cluster.client(0)).await;
        names.configure(&[CLIENTS], 30);
        names.set("store.test", &[0]);
        let folder = tempfile::tempdir().expect("a temporary folder");
        let line = "serve --listen-client-urls=http://127.0.0.1:2379 --advertise-client-urls=http://127.0.0.1:2379 \
                    --listen-peer-urls=http://127.0.0.1:2380 --initial-advertise-peer-urls=http://127.0.0.1:2380";
        let source = names.command(line).arg("--data-dir").arg(folder.path().join("data")).spawn();
        succeeds_eventually(names, "put first v --endpoints=127.0.0.1:2379").await;
        let line = format!("make-mirror store.test:{} --endpoints=127.0.0.1:2379", cluster.nodes[0].client_port);
        let mirror = Self { process: names.command(&line).args(timeouts).spawn(), _source: source, _folder: folder };
        mirror.copies(cluster, "first").await;
        mirror
    }

    async fn copies(&self, cluster: &Cluster, key: &str) {
        eventually(key, || async { has_key(cluster, key).await.ok_or_else(|| self.process.output()) }).await;
    }
}

/// Changes the name's entry, and replaces the destination by an unrelated cluster. That has the same flags, like a
/// second container, and so the same cluster ID.
fn check_unrelated_destination(entry: Entry) {
    run(async {
        let Some((names, mut cluster)) = start(1).await else { return };
        let mut mirror = Mirror::start(&names, &cluster, &[]).await;
        names.set_entry("store.test", entry);
        replace_data(&mut cluster, None).await;
        history_id(&cluster.client(0)).await;
        succeeds_eventually(&names, "put secret v --endpoints=127.0.0.1:2379").await;
        loop {
            let has_ended = mirror.process.exited().is_some();
            assert!(!has_key(&cluster, "secret").await, "the key was written to the unrelated cluster");
            if has_ended {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        mirror.process.prints("the lookup of store.test").await;
    });
}

#[test]
fn a_mirror_does_not_follow_a_deleted_name_to_another_cluster() {
    check_unrelated_destination(Entry::Deleted);
}

#[test]
fn a_mirror_does_not_write_to_another_cluster_while_lookups_fail() {
    check_unrelated_destination(Entry::Addresses(Vec::new()));
}

#[test]
fn a_mirror_does_not_write_to_another_cluster_while_a_lookup_hangs() {
    check_unrelated_destination(Entry::Ignored);
}

#[test]
fn a_mirror_reconnects_to_its_cluster_while_lookups_fail_or_hang() {
    run(async {
        let Some((names, mut cluster)) = start(1).await else { return };
        let mirror = Mirror::start(&names, &cluster, &["--dial-timeout=20s", "--command-timeout=25s"]).await;
        for (key, entry) in [("failed", Entry::Addresses(Vec::new())), ("ignored", Entry::Ignored)] {
            names.set_entry("store.test", entry);
            cluster.kill(0);
            cluster.restart(0);
            cluster.wait_ready().await;
            succeeds_eventually(&names, &format!("put {key} v --endpoints=127.0.0.1:2379")).await;
            mirror.copies(&cluster, key).await;
        }
    });
}

#[test]
fn a_command_tries_ipv4_after_the_first_silent_ipv6_address() {
    run(async {
        let Some((names, cluster)) = start(1).await else { return };
        let Some(silent) = names.network.silent_ipv6(CLIENTS, 12) else { return };
        let working: IpAddr = names.network.address(0).parse().expect("an address");
        let addresses = silent.into_iter().map(IpAddr::V6).chain([working]).collect();
        names.set_entry("store.test", Entry::Addresses(addresses));
        succeeds_eventually(&names, &format!("get k --endpoints=store.test:{}", cluster.nodes[0].client_port)).await;
    });
}

#[test]
fn a_command_skips_a_silent_address() {
    run(async {
        let Some((names, cluster)) = start(1).await else { return };
        names.set("store.test", &[SILENT, 0]);
        let line = format!("put k v --endpoints=store.test:{}", cluster.nodes[0].client_port);
        check(names.command(&line).args(["--dial-timeout=20s", "--command-timeout=30s"]), 0, "OK").await;
    });
}

#[test]
fn a_command_skips_an_address_that_accepts_but_does_not_respond() {
    run(async {
        let Some((names, cluster)) = start(1).await else { return };
        let port = cluster.nodes[0].client_port;
        let address = (names.network.address(CLIENTS), port);
        let _frozen = names.network.inside(CLIENTS, || std::net::TcpListener::bind(address).expect("a port"));
        names.set("store.test", &[CLIENTS, 0]);
        succeeds_eventually(&names, &format!("put k v --endpoints=store.test:{port} --dial-timeout=500ms")).await;
    });
}

#[test]
fn errors_name_a_failed_or_slow_lookup() {
    run(async {
        let Some((names, _cluster)) = start(0).await else { return };
        let get = |flag: &str| names.command(&format!("get k --endpoints=store.test:2379 {flag}"));
        eventually("a failed lookup", || async {
            let output = get("--dial-timeout=100ms").spawn().ended().await.output;
            if output.contains("the lookup of store.test failed") { Ok(()) } else { Err(output) }
        })
        .await;
        names.configure(&[SILENT], 30);
        let archive = TestArchive::in_bucket(9000, "secret");
        let list = names.command(&format!("backup list {}", archive.url)).envs(archive.variables.clone());
        let list = list.env("AWS_ENDPOINT_URL_S3", "https://store.test:9000").env("AWS_CONNECT_TIMEOUT", "500ms");
        for command in [get("--dial-timeout=100ms"), get("--command-timeout=100ms"), list.env("NO_PROXY", "*")] {
            check(command, 1, "the lookup of store.test is slow").await;
        }
    });
}

#[test]
fn an_edge_keeps_the_addresses_of_its_upstream_while_lookups_fail_but_uses_no_other_cluster() {
    run(async {
        let Some((names, mut cluster)) = start(1).await else { return };
        history_id(&cluster.client(0)).await;
        names.set("store.test", &[SILENT, 0]);
        let folder = tempfile::tempdir().expect("a temporary folder");
        let port = cluster.nodes[0].client_port;
        let line = format!("edge --upstream=store.test:{port} --listen-client-urls=http://127.0.0.1:2379 --data-dir");
        let edge = names.command(&line).arg(folder.path().join("data")).spawn();
        succeeds_eventually(&names, "put k first --endpoints=127.0.0.1:2379").await;
        edge.prints("following").await;
        names.set("store.test", &[]);
        cluster.kill(0);
        edge.prints("the lookup of store.test failed").await;
        let offset = edge.output().len();
        cluster.restart(0);
        succeeds_eventually(&names, "put k second --endpoints=127.0.0.1:2379").await;
        edge.prints_after(offset, "following").await;

        replace_data(&mut cluster, None).await;
        history_id(&cluster.client(0)).await;
        check(names.command("put secret v --endpoints=127.0.0.1:2379"), 1, "").await;
        assert!(!has_key(&cluster, "secret").await);
    });
}

#[test]
fn a_crashed_leader_is_replaced_early_despite_a_silent_address_and_no_name_server() {
    run(async {
        let Some((names, mut cluster)) = start(3).await else { return };
        let leader = cluster.leader().await;
        names.set(&format!("n{leader}.test"), &[leader, SILENT]);
        for at in (0..3).filter(|at| *at != leader) {
            cluster.kill(at);
            cluster.nodes[at].flags.push(String::from("--election-timeout=50000"));
            cluster.restart(at);
            cluster.wait_ready().await;
        }
        names.configure(&[SILENT], 30);
        cluster.kill(leader);
        let elected = tokio::time::timeout(Duration::from_secs(40), cluster.leader()).await;
        elected.expect("only a refused connection starts an election before the election timeout");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn an_edge_and_a_watch_leave_a_frozen_member_behind_one_name() {
        run(async {
            let mut cluster = Cluster::prepare(3, &["--partitions=1"]);
            let Some(names) = NameServer::around(&mut cluster) else { return };
            let port = cluster.nodes[0].client_port;
            for node in &mut cluster.nodes {
                node.client_port = port;
                let url = format!("http://{}", node.endpoint());
                set_flag(&mut node.flags, "--listen-client-urls", &url);
            }
            for at in 0..3 {
                cluster.restart(at);
            }
            cluster.wait_ready().await;
            names.set("store.test", &[0]);
            let folder = tempfile::tempdir().expect("a temporary folder");
            let line = format!("edge --upstream=store.test:{port} --listen-client-urls=http://127.0.0.1:2379");
            let edge = names.command(&line).arg("--data-dir").arg(folder.path().join("data")).spawn();
            let watch = names.command(&format!("watch k --rev=1 --endpoints=store.test:{port}")).spawn();
            succeeds_eventually(&names, "put k first --endpoints=127.0.0.1:2379").await;
            edge.prints("following").await;
            watch.prints("first").await;

            let offset = edge.output().len();
            names.set("store.test", &[0, 1, 2]);
            cluster.pause(0);
            succeeds_eventually(&names, "put k second --endpoints=127.0.0.1:2379").await;
            edge.prints_after(offset, "following").await;
            watch.prints("second").await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_restarted_member_rejoins_while_the_first_name_server_is_down() {
        run(async {
            let Some((names, mut cluster)) = start(3).await else { return };
            let follower = (cluster.leader().await + 1) % 3;
            names.configure(&[SILENT, CLIENTS], 5);
            cluster.kill(follower);
            cluster.restart(follower);
            cluster.wait_ready().await;
            wait_for_status(&cluster, follower, |status| status.contains(".test is slow")).await;
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_member_without_a_quorum_reports_failed_lookups_until_they_succeed() {
        run(async {
            let Some((names, mut cluster)) = start(2).await else { return };
            for at in 0..2 {
                cluster.kill(at);
                names.set(&format!("n{at}.test"), &[]);
            }
            cluster.restart(0);
            cluster.restart(1);
            wait_for_status(&cluster, 0, |status| status.contains("the lookup of n1.test failed")).await;
            names.set("n0.test", &[0]);
            names.set("n1.test", &[1]);
            cluster.wait_ready().await;
            wait_for_status(&cluster, 0, |status| !status.is_empty() && !status.contains("lookup")).await;
        });
    }

    /// The leader is only silent, so its followers must wait for the election timeout.
    #[test]
    #[ignore = "soak"]
    fn a_refusal_at_another_address_of_the_name_starts_no_election() {
        run(async {
            let Some((names, mut cluster)) = start(3).await else { return };
            let leader = cluster.leader().await;
            let followers = [(leader + 1) % 3, (leader + 2) % 3];
            for at in followers {
                cluster.kill(at);
                cluster.nodes[at].flags.push(String::from("--election-timeout=50000"));
                cluster.restart(at);
                cluster.wait_ready().await;
            }
            let term = async || cluster.client(followers[0]).status().await.expect("a status").raft_term;
            let before = term().await;
            names.set(&format!("n{leader}.test"), &[CLIENTS]);
            let offsets = followers.map(|at| (at, cluster.output(at).len()));
            // With only one broken link, the leader would hand over.
            for at in followers {
                names.network.cut(leader, at);
            }
            for (at, offset) in offsets {
                eventually("a refusal", || async {
                    let output = cluster.output(at);
                    if output[offset..].contains("Connection refused") { Ok(()) } else { Err(output) }
                })
                .await;
            }
            tokio::time::sleep(Duration::from_secs(8)).await;
            assert_eq!(term().await, before);
        });
    }

    #[test]
    #[ignore = "soak"]
    fn a_node_joins_while_the_first_name_server_is_down() {
        run(async {
            let mut cluster = Cluster::prepare(1, &["--partitions=1"]);
            let join = format!("--join=http://store.test:{}", cluster.nodes[0].peer_port);
            let joiner = cluster.prepare_node(&[&join]);
            let Some(names) = NameServer::around(&mut cluster) else { return };
            cluster.restart(0);
            cluster.wait_ready().await;
            let printed = cluster.succeeds(0, &["node", "token", "-w", "json"]).await;
            let printed: serde_json::Value = serde_json::from_str(&printed).expect("JSON");
            cluster.nodes[joiner].flags.push(format!("--join-token={}", printed["token"].as_str().expect("a token")));
            names.set("store.test", &[SILENT, 0]);
            names.configure(&[SILENT, CLIENTS], 5);
            cluster.restart(joiner);
            cluster.wait_ready().await;
        });
    }
}
