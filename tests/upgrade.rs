//! Rolling upgrades of a running cluster from the previous release, and its command-line tools against this one.
//!
//! Releases are identified by their cluster versions. `older_releases` has the tests of the releases before it.

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use api::ErrorCode;
use base::ClusterVersion;
use tonic::Code;

use crate::background::Background;
use crate::client::prefix_request;
use crate::cluster::{Cluster, run_to_end, unused_url};
use crate::elastic::{assert_complete, watch_everything};
use crate::error_codes::lose_fence;
use crate::joining::assert_even;
use crate::judge::Judge;
use crate::load::{Load, within};
use crate::peer_calls::call_all_members;
use crate::transactions::SIXTEEN;
use crate::watch::put;
use crate::{TIMEOUT, eventually, run};

const PREVIOUS: ClusterVersion = ClusterVersion::PREVIOUS;
/// Long enough for members to announce their versions twice, after which a leader would raise the cluster version.
const ANNOUNCEMENTS: Duration = Duration::from_secs(3);

/// The binary of a release, which `cargo xtask release` has built.
pub(crate) fn program(release: ClusterVersion) -> PathBuf {
    let program = xtask::release::program(&xtask::root(), &release.release());
    assert!(program.exists(), "{} is missing: run `cargo xtask release {}`", program.display(), release.release());
    program
}

/// The format of a data directory, which is the cluster version that it has reached.
fn format(data_dir: &Path) -> String {
    let identity = fs::read_to_string(data_dir.join("IDENTITY")).expect("an identity");
    identity.lines().next().expect("a first line").to_owned()
}

/// Checks that the data directories of all members have this format.
pub(crate) fn check_format(cluster: &Cluster, version: ClusterVersion) -> Result<(), String> {
    let formats: Vec<_> = cluster.nodes.iter().map(|node| format(&node.data_dir)).collect();
    let expected = format!("sinew-data {version}");
    if formats.iter().all(|format| *format == expected) { Ok(()) } else { Err(format!("{formats:?}")) }
}

/// Waits until the data directories of all members have this format.
pub(crate) async fn wait_for_format(cluster: &Cluster, version: ClusterVersion) {
    eventually("all members reach the cluster version", || async { check_format(cluster, version) }).await;
}

/// Starts a cluster of a release, and waits until it has reached that release's cluster version.
pub(crate) async fn start_with_release(release: ClusterVersion, size: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(size, flags);
    for at in 0..size {
        cluster.nodes[at].program = Some(program(release));
        cluster.restart(at);
    }
    cluster.wait_ready().await;
    wait_for_format(&cluster, release).await;
    cluster
}

/// Stops a node as an operator does, and selects the release that it starts with next; `None` is this one.
pub(crate) async fn install(cluster: &mut Cluster, at: usize, release: Option<ClusterVersion>) {
    cluster.terminate(at);
    assert!(cluster.wait_exit(at).await.success(), "node {at}");
    cluster.nodes[at].program = release.map(program);
}

/// Restarts a node with a release.
pub(crate) async fn start_as(cluster: &mut Cluster, at: usize, release: Option<ClusterVersion>) {
    install(cluster, at, release).await;
    cluster.restart(at);
    cluster.wait_ready().await;
}

/// Upgrades the members one by one while clients write.
async fn rolling_upgrade(mut cluster: Cluster) {
    let load = Load::start(&cluster, 4, &mut crate::seed(41));
    load.progress(200).await;
    let last = cluster.nodes.len() - 1;
    for at in 0..last {
        start_as(&mut cluster, at, None).await;
        load.progress(200).await;
    }
    tokio::time::sleep(ANNOUNCEMENTS).await;
    // As long as one member runs the old release, every other can go back to it.
    for (at, release) in [(0, Some(PREVIOUS)), (last, None), (0, None)] {
        assert_eq!(check_format(&cluster, PREVIOUS), Ok(()));
        start_as(&mut cluster, at, release).await;
        load.progress(200).await;
    }
    wait_for_format(&cluster, ClusterVersion::LATEST).await;
    load.progress(200).await;

    // The check of the load fails if a client's revisions go back under a new leader, or if two writes share one.
    let leader = cluster.leader().await;
    cluster.kill(leader);
    load.progress(200).await;
    cluster.restart(leader);
    load.finish_and_check(&mut cluster).await;

    cluster.kill(1);
    let mut back = Command::new(program(PREVIOUS));
    back.arg("serve").args(&cluster.nodes[1].flags);
    let refused = run_to_end(back);
    let reason = format!("has format {}, this program reads up to {PREVIOUS}", ClusterVersion::LATEST);
    assert!(!refused.status.success() && refused.output.contains(&reason), "{}", refused.output);
}

#[test]
#[ignore = "needs a build of the previous release: `cargo xtask upgrade`"]
fn rolling_upgrade_with_one_partition() {
    within(async { rolling_upgrade(start_with_release(PREVIOUS, 3, &[]).await).await });
}

#[test]
#[ignore = "needs a build of the previous release: `cargo xtask upgrade`"]
fn rolling_upgrade_with_sixteen_partitions() {
    within(async {
        let mut cluster = start_with_release(PREVIOUS, 3, &SIXTEEN).await;
        // With this flag a member of 0.3 pings the others, and calls them for the partitions that they lead. This one
        // is upgraded last, and keeps the flag.
        cluster.nodes[2].flags.push("--spread-partitions".to_owned());
        start_as(&mut cluster, 2, Some(PREVIOUS)).await;
        rolling_upgrade(cluster).await;
    });
}

#[test]
#[ignore = "needs a build of the previous release: `cargo xtask upgrade`"]
fn rolling_upgrade_of_a_managed_cluster_with_absent_replicas() {
    within(async {
        let flags = ["--partitions=8", "--partition-rule==keys", "--replication-factor=3"];
        let cluster = start_with_release(PREVIOUS, 5, &flags).await;
        assert_even(cluster.settled().await.nodes.iter().map(|node| node.replicas), 24);
        rolling_upgrade(cluster).await;
    });
}

#[test]
#[ignore = "needs a build of the previous release: `cargo xtask upgrade`"]
fn members_of_both_releases_call_each_other() {
    within(async {
        let mut cluster = start_with_release(PREVIOUS, 3, &[]).await;
        for upgraded in 0..3 {
            start_as(&mut cluster, upgraded, None).await;
            for at in 0..3 {
                call_all_members(&cluster, at).await;
                // A follower forwards these changes to the leader.
                let added = cluster.client(at).add(&unused_url(), true).await.expect("a learner");
                cluster.client(at).remove(added.member.expect("a member").id).await.expect("its removal");
            }
        }
    });
}

#[test]
#[ignore = "needs a build of the previous release: `cargo xtask upgrade`"]
fn after_the_upgrade_one_partition_grows_to_eight_on_five_nodes() {
    within(async {
        let mut cluster = start_with_release(PREVIOUS, 3, &[]).await;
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
        wait_for_format(&cluster, ClusterVersion::LATEST).await;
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
#[ignore = "needs a build of the previous release: `cargo xtask upgrade`"]
fn during_the_upgrade_a_change_is_forwarded_to_a_leader_whose_peer_port_is_unreachable() {
    run(async {
        let mut cluster = start_with_release(PREVIOUS, 3, &["--bcrypt-cost=4"]).await;
        start_as(&mut cluster, 1, None).await;
        install(&mut cluster, 0, None).await;
        crate::stored_data::set_flag(&mut cluster.nodes[0], "--listen-peer-urls", unused_url());
        cluster.restart(0);
        cluster.wait_ready().await;
        let id = format!("{:x}", cluster.client(0).id().await);
        cluster.succeeds(cluster.leader().await, &["move-leader", &id]).await;
        crate::auth::Admin::new(cluster.client(0).channel()).enable().await;
        cluster
            .succeeds(1, &["member", "add", "new", "--learner", "--peer-urls", &unused_url(), "--user=root:root"])
            .await;
    });
}

#[test]
#[ignore = "needs a build of the previous release: `cargo xtask upgrade`"]
fn the_tools_of_the_previous_release_work() {
    check_tools(PREVIOUS);
    check_unknown_outcomes(PREVIOUS);
}

#[test]
#[ignore = "needs a build of the previous release: `cargo xtask upgrade`"]
fn the_errors_of_the_previous_release_are_recognized() {
    check_error_texts(PREVIOUS, &[]);
}

/// Checks the table of texts against a release that has no error codes, and none of the errors in `absent`.
pub(crate) fn check_error_texts(release: ClusterVersion, absent: &[ErrorCode]) {
    // Some of these errors need a crash at a certain step, or a huge response, so they are looked up in the binary.
    let binary = fs::read(program(release)).expect("a readable binary");
    let binary = String::from_utf8_lossy(&binary);
    for (text, code) in ErrorCode::RELEASED_TEXTS {
        assert_eq!(binary.contains(text), !absent.contains(&code), "{text}");
    }
    run(async {
        let cluster = start_with_release(release, 1, &[]).await;
        let status = lose_fence(&cluster.client(0), "key").await;
        assert_eq!(ErrorCode::of(&status), Some(ErrorCode::FenceLost), "{status:?}");
    });
}

/// Runs the subcommands that every release has against this one.
pub(crate) fn check_tools(release: ClusterVersion) {
    run(async {
        let cluster = Cluster::start(3).await;
        wait_for_format(&cluster, ClusterVersion::LATEST).await;
        let folder = tempfile::tempdir().expect("a directory");
        let check = |arguments: &str, expected: &str| {
            let mut command = Command::new(program(release));
            command.args(arguments.split(' ')).current_dir(folder.path());
            command.args(["--dial-timeout=60s", "--command-timeout=60s", "--endpoints", &cluster.nodes[0].endpoint()]);
            let ended = run_to_end(command);
            assert!(ended.status.success() && ended.output.contains(expected), "{arguments}: {}", ended.output);
        };
        check("put greeting hello", "OK\n");
        check("get greet --prefix", "greeting\nhello\n");
        check("lease grant 600", "granted with TTL(600s)");
        check("member list", "started, n2");
        check("endpoint health --cluster", "is healthy");
        check("snapshot save saved", "saved");
        check("del greeting", "1\n");
        check("compaction 3", "compacted revision 3");
    });
}

/// Checks that the command-line tools of a release report an unknown outcome as such.
pub(crate) fn check_unknown_outcomes(release: ClusterVersion) {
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
                let mut command = Command::new(program(release));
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
        // Release 0.2 prints the server's message, and later ones replace it with the text that scripts expect.
        let is_verbatim = release == ClusterVersion::SECOND;
        let expected = if is_verbatim { "etcdserver: request timed out" } else { "context deadline exceeded" };
        assert!(!put.status.success() && put.output.contains(expected), "{}", put.output);
        assert_eq!(txn.status.code(), Some(3), "the exit code of an unknown outcome: {}", txn.output);
    });
}
