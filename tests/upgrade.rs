//! Rolling upgrades of a running cluster from earlier releases, and their command-line tools against this one.

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use api::etcdserverpb::AuthUserAddRequest;
use api::etcdserverpb::auth_client::AuthClient;
use api::sinew::v1::ImportLeasesRequest;
use tonic::Code;

use crate::background::Background;
use crate::client::prefix_request;
use crate::cluster::{Cluster, run_to_end};
use crate::elastic::{assert_complete, watch_everything};
use crate::joining::assert_even;
use crate::judge::Judge;
use crate::load::{Load, within};
use crate::transactions::SIXTEEN;
use crate::watch::put;
use crate::{TIMEOUT, eventually, run};

/// The first release, as `cargo xtask release` builds it.
fn first_release() -> PathBuf {
    std::env::var_os("SINEW_FIRST_RELEASE").expect("SINEW_FIRST_RELEASE: the program to upgrade from").into()
}

/// The second release, built in the same way.
fn second_release() -> PathBuf {
    std::env::var_os("SINEW_SECOND_RELEASE").expect("SINEW_SECOND_RELEASE: the program to upgrade from").into()
}

/// The format of a data directory, which is the cluster level that it has reached.
fn format(data_dir: &Path) -> String {
    let identity = fs::read_to_string(data_dir.join("IDENTITY")).expect("an identity");
    identity.lines().next().expect("a first line").to_owned()
}

/// Stops a node as an operator does, and starts it as this program or as an earlier release.
async fn start_as(cluster: &mut Cluster, at: usize, program: Option<PathBuf>) {
    cluster.terminate(at);
    assert!(cluster.wait_exit(at).await.success(), "node {at}");
    cluster.nodes[at].program = program;
    cluster.restart(at);
    cluster.wait_ready().await;
}

/// Waits until the data directories of all members have this format.
async fn wait_for_format(cluster: &Cluster, level: u32) {
    let expected = format!("sinew-data {level}");
    eventually("all members reach the level", || async {
        let formats: Vec<_> = cluster.nodes.iter().map(|node| format(&node.data_dir)).collect();
        if formats.iter().all(|format| *format == expected) { Ok(()) } else { Err(format!("{formats:?}")) }
    })
    .await;
}

/// Upgrades three members from the program `old`, whose level is `old_level`, while clients write.
fn rolling_upgrade(old: &Path, old_level: u32, flags: &[&str]) {
    within(async {
        let mut cluster = Cluster::prepare(3, flags);
        for at in 0..3 {
            cluster.nodes[at].program = Some(old.to_owned());
            cluster.restart(at);
        }
        cluster.wait_ready().await;
        wait_for_format(&cluster, old_level).await;
        let load = Load::start(&cluster, 4, &mut crate::seed(41));
        load.progress(200).await;
        // As long as one member runs the old release, every other can go back to it.
        for (at, program) in [(0, None), (1, None), (0, Some(old.to_owned())), (2, None), (0, None)] {
            for node in &cluster.nodes {
                assert_eq!(format(&node.data_dir), format!("sinew-data {old_level}"), "{}", node.name);
            }
            start_as(&mut cluster, at, program).await;
            if at == 1 {
                // An import step in the log would stop the member that runs the old release.
                let refused = cluster.client(at).import().leases(ImportLeasesRequest::default()).await;
                assert_eq!(refused.expect_err("it is not a standby").code(), Code::FailedPrecondition);
                // So would a step of a split.
                let refused = cluster.command(at, &["partition", "grow", "--to", "32", "--command-timeout=60s"]).await;
                assert!(refused.code == Some(1) && refused.err.contains("version"), "{refused:?}");
            }
            load.progress(200).await;
        }
        wait_for_format(&cluster, 3).await;
        load.progress(200).await;

        // At the new level, a new leader of several partitions derives its first revision in another way. The check
        // of the load fails if a client's revisions go back, or if two writes share one.
        let leader = cluster.leader().await;
        cluster.kill(leader);
        load.progress(200).await;
        cluster.restart(leader);
        load.finish_and_check(&mut cluster).await;

        cluster.kill(1);
        let mut back = Command::new(old);
        back.arg("serve").args(&cluster.nodes[1].flags);
        let refused = run_to_end(back);
        let reason = format!("has format 3, this program reads up to {old_level}");
        assert!(!refused.status.success() && refused.output.contains(&reason), "{}", refused.output);
    });
}

#[test]
#[ignore = "needs SINEW_SECOND_RELEASE, a build of the second release: `cargo xtask release b16d0fc`"]
fn rolling_upgrade_from_second_release_with_one_partition() {
    rolling_upgrade(&second_release(), 2, &[]);
}

#[test]
#[ignore = "needs SINEW_SECOND_RELEASE, a build of the second release: `cargo xtask release b16d0fc`"]
fn rolling_upgrade_from_second_release_with_sixteen_partitions() {
    rolling_upgrade(&second_release(), 2, &SIXTEEN);
}

#[test]
#[ignore = "needs SINEW_SECOND_RELEASE, a build of the second release: `cargo xtask release b16d0fc`"]
fn with_an_upgrade_from_second_release_one_partition_grows_to_eight_on_five_nodes() {
    within(async {
        let mut cluster = Cluster::prepare(3, &[]);
        for at in 0..3 {
            cluster.nodes[at].program = Some(second_release());
            cluster.restart(at);
        }
        cluster.wait_ready().await;
        wait_for_format(&cluster, 2).await;
        let client = cluster.client(0);
        let first = put(&client, "old/0", "").await;
        for number in 0..200 {
            put(&client, &format!("old{}/{}", number % 20, number % 50), number.to_string()).await;
        }
        let written = client.range(prefix_request("old")).await.expect("a read");
        let mut prng = crate::seed(42);
        let judge = Judge::start(&cluster.endpoints(), prng.below(1 << 32)).await;
        for at in 0..3 {
            start_as(&mut cluster, at, None).await;
        }
        wait_for_format(&cluster, 3).await;
        judge.verdict().await;

        // No member restarts from here on, so no request may fail and no watch may end.
        let mut watches = Vec::new();
        for client in cluster.clients() {
            watches.push(watch_everything(&client, first).await);
        }
        let judge = Judge::of_planned_changes(&cluster.endpoints(), prng.below(1 << 32)).await;
        cluster.succeeds(0, &["partition", "grow", "--to", "8"]).await;
        cluster.join(&[]).await;
        let last = cluster.join(&[]).await;
        let placement = cluster.settled().await;
        judge.verdict_without_errors().await;

        assert_eq!(placement.partitions.len(), 8);
        assert_even(placement.nodes.iter().map(|node| node.replicas), 24);
        let client = cluster.client(last);
        assert_eq!(client.range(prefix_request("old")).await.expect("a read").kvs, written.kvs);
        assert_complete(watches, &client, first).await;
    });
}

#[test]
#[ignore = "needs SINEW_SECOND_RELEASE, a build of the second release: `cargo xtask release b16d0fc`"]
fn after_the_upgrade_from_second_release_its_tools_recognize_an_unknown_outcome() {
    run(async {
        let cluster = Cluster::start(2).await;
        let (logs, rounds) = (tempfile::tempdir().expect("a directory"), Cell::new(0));
        // A leader that has already stepped down rejects a write. Only a round in which it accepts all three counts.
        let (status, put, txn) = eventually("three writes that time out and are applied", || async {
            let round = rounds.replace(rounds.get() + 1);
            let keys = ["call", "put", "txn"].map(|name| format!("{name}{round}"));
            let leader = cluster.leader().await;
            let client = cluster.client(leader).with_timeout(TIMEOUT);
            let start = |arguments: &[&str]| {
                let mut command = Command::new(second_release());
                command.args(arguments).args(["--dial-timeout=60s", "--command-timeout=60s", "--endpoints"]);
                command.arg(cluster.nodes[leader].endpoint());
                Background::start_interactive(command, logs.path().join(arguments[0]))
            };
            let txn = start(&["txn", "begin"]);
            txn.prints("the transaction reads revision").await;
            cluster.pause(1 - leader);
            txn.send(&format!("put {} v\ncommit", keys[2]));
            let put = start(&["put", &keys[1], "v"]);
            let (call, put, txn) = tokio::join!(client.put(&keys[0], "v"), put.ended(), txn.ended());
            cluster.resume(1 - leader);
            for key in &keys {
                let read = || async { client.get(key).await.map_err(|status| status.to_string()) };
                let found = eventually("a quorum", read).await.kvs;
                assert_eq!(found.first().ok_or_else(|| format!("{key} was not applied"))?.version, 1, "{key}");
            }
            Ok((call.err().ok_or("the follower responded before it stopped")?, put, txn))
        })
        .await;
        // etcd's Go client would send the write again after `DeadlineExceeded`.
        assert_eq!(status.code(), Code::Internal, "{status}");
        assert!(!put.status.success() && put.output.contains("etcdserver: request timed out"), "{}", put.output);
        assert_eq!(txn.status.code(), Some(3), "the exit code of an unknown outcome: {}", txn.output);
    });
}

#[test]
#[ignore = "needs SINEW_FIRST_RELEASE, a build of the first release: `cargo xtask release 4e58c20`"]
fn rolling_upgrade_from_first_release() {
    rolling_upgrade(&first_release(), 1, &[]);
}

async fn add_alice(cluster: &Cluster) -> Result<(), tonic::Status> {
    let alice = AuthUserAddRequest { name: "alice".to_owned(), password: "a".to_owned(), ..Default::default() };
    AuthClient::new(cluster.client(0).channel()).user_add(alice).await.map(drop)
}

#[test]
#[ignore = "needs SINEW_FIRST_RELEASE, a build of the first release: `cargo xtask release 4e58c20`"]
fn users_can_be_made_only_after_the_upgrade_from_first_release() {
    within(async {
        let mut cluster = Cluster::prepare(3, &[]);
        cluster.nodes[2].program = Some(first_release());
        (0..3).for_each(|at| cluster.restart(at));
        cluster.wait_ready().await;
        let refused = add_alice(&cluster).await.expect_err("one member does not know users");
        assert!(refused.message().contains("a version that supports users and roles"), "{refused}");
        start_as(&mut cluster, 2, None).await;
        eventually("a user", || async { add_alice(&cluster).await.map_err(|status| status.to_string()) }).await;
    });
}
