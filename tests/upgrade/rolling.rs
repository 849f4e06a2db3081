//! Rolling upgrades of a running cluster from the previous release, and its command-line tools against this one.
//!
//! Releases are identified by their cluster versions. `older_releases` has the tests of the releases before it.

use std::time::Duration;

use base::ClusterVersion;

use crate::support::auth::Admin;
use crate::support::cli::Cli;
use crate::support::client::{prefix_request, put};
use crate::support::cluster::{Cluster, set_flag};
use crate::support::judge::Judge;
use crate::support::load::Load;
use crate::support::partitions::SIXTEEN;
use crate::support::peers::call_all_members;
use crate::support::placement::assert_even;
use crate::support::ports::unused_url;
use crate::support::releases::{
    check_error_texts, check_tools, check_unknown_outcomes, install, program, start_as, start_with_release,
};
use crate::support::scenario::{run, seed};
use crate::support::versions::{check_format, format, wait_for_format};
use crate::support::watch::{assert_complete, watch_everything};

const PREVIOUS: ClusterVersion = ClusterVersion::PREVIOUS;
/// Long enough for members to announce their versions twice, after which a leader would raise the cluster version.
const ANNOUNCEMENTS: Duration = Duration::from_secs(3);

/// Upgrades the members one by one while clients write.
async fn rolling_upgrade(mut cluster: Cluster) {
    let load = Load::start(&cluster, 4, &mut seed(41));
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
    let refused = Cli::program(program(PREVIOUS)).arg("serve").args(&cluster.nodes[1].flags).run();
    let reason = format!("has format {}, this program reads up to {PREVIOUS}", ClusterVersion::LATEST);
    assert!(!refused.status.success() && refused.output.contains(&reason), "{}", refused.output);
}

#[test]
#[ignore = "needs a build of the previous release: `cargo xtask upgrade`"]
fn rolling_upgrade_with_one_partition() {
    run(async { rolling_upgrade(start_with_release(PREVIOUS, 3, &[]).await).await });
}

#[test]
#[ignore = "needs a build of the previous release: `cargo xtask upgrade`"]
fn rolling_upgrade_with_sixteen_partitions() {
    run(async {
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
    run(async {
        let flags = ["--partitions=8", "--partition-rule==keys", "--replication-factor=3"];
        let cluster = start_with_release(PREVIOUS, 5, &flags).await;
        assert_even(cluster.settled().await.nodes.iter().map(|node| node.replicas), 24);
        rolling_upgrade(cluster).await;
    });
}

#[test]
#[ignore = "needs a build of the previous release: `cargo xtask upgrade`"]
fn members_of_both_releases_call_each_other() {
    run(async {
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
    run(async {
        let mut cluster = start_with_release(PREVIOUS, 3, &[]).await;
        let client = cluster.client(0);
        let first = put(&client, "old/0", "").await;
        for number in 0..200 {
            put(&client, &format!("old{}/{}", number % 20, number % 50), number.to_string()).await;
        }
        let written = client.range(prefix_request("old")).await.expect("a read");
        let mut prng = seed(42);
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
        set_flag(&mut cluster.nodes[0].flags, "--listen-peer-urls", &unused_url());
        cluster.restart(0);
        cluster.wait_ready().await;
        let id = format!("{:x}", cluster.client(0).id().await);
        cluster.succeeds(cluster.leader().await, &["move-leader", &id]).await;
        Admin::new(cluster.client(0).channel()).enable().await;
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
