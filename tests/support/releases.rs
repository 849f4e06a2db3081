//! Runs members and tools of earlier releases, which `cargo xtask upgrade` builds.

use std::cell::Cell;
use std::path::PathBuf;

use base::ClusterVersion;
use tonic::Code;

use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::scenario::{TIMEOUT, eventually, run};
use crate::support::versions::wait_for_format;

/// Release 0.5, the last that cannot be a peer of this one.
pub(crate) const FIFTH: ClusterVersion = ClusterVersion(5);

/// What a member logs about a peer of this release, if it continues without that peer.
pub(crate) fn refusal(old: ClusterVersion) -> String {
    format!("runs Sinew {}, which cannot be a peer of 0.7: start it with 0.7, or remove it", old.release())
}

/// Why a member stops if the peers of this release leave no majority.
pub(crate) fn advice(old: ClusterVersion) -> String {
    format!("runs Sinew {}, but a rolling upgrade to 0.7 must start from 0.6", old.release())
}

/// The binary of a release, which `cargo xtask release` has built.
pub(crate) fn program(release: ClusterVersion) -> PathBuf {
    let program = xtask::release::program(&xtask::root(), &release.release());
    assert!(program.exists(), "{} is missing: run `cargo xtask release {}`", program.display(), release.release());
    program
}

/// Prepares a cluster of a release, which may be this one.
pub(crate) fn prepare_with_release(release: ClusterVersion, size: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(size, flags);
    if release < ClusterVersion::LATEST {
        for node in &mut cluster.nodes {
            node.program = Some(program(release));
        }
    }
    cluster
}

/// Starts a cluster of a release, and waits until it has reached that release's cluster version.
pub(crate) async fn start_with_release(release: ClusterVersion, size: usize, flags: &[&str]) -> Cluster {
    let mut cluster = prepare_with_release(release, size, flags);
    for at in 0..size {
        cluster.restart(at);
    }
    cluster.wait_ready().await;
    wait_for_format(&cluster, release).await;
    cluster
}

/// Waits until one of these nodes has printed the text.
pub(crate) async fn wait_for_output(cluster: &Cluster, nodes: &[usize], text: &str) {
    eventually(text, || async {
        let output: String = nodes.iter().map(|at| cluster.output(*at)).collect();
        output.contains(text).ok_or(output)
    })
    .await;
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

/// Runs the subcommands that every release has against this one.
pub(crate) fn check_tools(release: ClusterVersion) {
    run(async {
        let cluster = Cluster::start(3).await;
        wait_for_format(&cluster, ClusterVersion::LATEST).await;
        let folder = tempfile::tempdir().expect("a directory");
        let command = |arguments: &str| {
            Cli::program(program(release))
                .args(arguments.split(' '))
                .current_dir(folder.path())
                .args(["--dial-timeout=60s", "--command-timeout=60s", "--endpoints", &cluster.nodes[0].endpoint()])
                .run()
        };
        let check = |arguments: &str, expected: &str| {
            let ended = command(arguments);
            assert!(ended.status.success() && ended.output.contains(expected), "{arguments}: {}", ended.output);
        };
        check("put greeting hello", "OK\n");
        check("get greet --prefix", "greeting\nhello\n");
        check("lease grant 600", "granted with TTL(600s)");
        check("member list", "started, n2");
        check("endpoint health --cluster", "is healthy");
        // It cannot verify a snapshot of a later cluster version, and must not leave one as if it had.
        let saved = command("snapshot save saved");
        assert!(!saved.status.success() && saved.output.contains("the cluster version is 7"), "{}", saved.output);
        assert!(!folder.path().join("saved").exists());
        check("del greeting", "1\n");
        check("compaction 3", "compacted revision 3");
    });
}

/// Checks that the command-line tools of a release report an unknown outcome as such.
pub(crate) fn check_unknown_outcomes(release: ClusterVersion) {
    run(async {
        let cluster = Cluster::start(2).await;
        let rounds = Cell::new(0);
        // A leader that has already stepped down rejects a write. Only a round in which it accepts all three counts.
        let (status, put, txn) = eventually("three writes that time out and are applied", || async {
            let round = rounds.replace(rounds.get() + 1);
            let keys = ["call", "put", "txn"].map(|name| format!("{name}{round}"));
            let leader = cluster.leader().await;
            let client = cluster.client(leader).with_timeout(TIMEOUT);
            let start = |arguments: &[&str]| {
                Cli::program(program(release))
                    .args(arguments)
                    .args(["--dial-timeout=60s", "--command-timeout=60s", "--endpoints"])
                    .arg(cluster.nodes[leader].endpoint())
                    .interactive()
                    .spawn()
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
        assert!(!put.status.success() && put.output.contains("context deadline exceeded"), "{}", put.output);
        assert_eq!(txn.status.code(), Some(3), "the exit code of an unknown outcome: {}", txn.output);
    });
}
