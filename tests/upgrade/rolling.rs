//! Rolling upgrades of a running cluster from the previous release, and its command-line tools against this one.
//!
//! Releases are identified by their cluster versions. `older_releases` has the tests of the releases before it.

use std::fs;
use std::time::Duration;

use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use api::sinew::v1::ListNodesResponse;
use base::ClusterVersion;

use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
use crate::support::cli::Cli;
use crate::support::client::{compact, prefix_request, put};
use crate::support::cluster::Cluster;
use crate::support::commands::{apply, check, status_shows};
use crate::support::history_id::{history_id, replication_status};
use crate::support::judge::Judge;
use crate::support::load::Load;
use crate::support::migrate::{migrate, start_follower, start_standby, verify, write_and_await};
use crate::support::partitions::SIXTEEN;
use crate::support::peers::call_all_members;
use crate::support::placement::assert_even;
use crate::support::ports::unused_url;
use crate::support::releases::{
    check_tools, check_unknown_outcomes, install, prepare_with_release, program, start_as, start_with_release,
};
use crate::support::scenario::{TIMEOUT, eventually, random_value, run, seed};
use crate::support::versions::{check_format, format, wait_for_format};
use crate::support::watch::{assert_complete, watch_everything};

const PREVIOUS: ClusterVersion = ClusterVersion::PREVIOUS;
/// Long enough for members to announce their versions twice, after which a leader would raise the cluster version.
const ANNOUNCEMENTS: Duration = Duration::from_secs(3);
/// With five nodes, each lacks some partitions.
const MANAGED: [&str; 3] = ["--partitions=8", "--partition-rule==keys", "--replication-factor=3"];

/// Upgrades the members one by one while clients write.
async fn rolling_upgrade(cluster: &mut Cluster) {
    let load = Load::start(cluster, 4, &mut seed(41));
    load.progress(200).await;
    let last = cluster.nodes.len() - 1;
    for at in 0..last {
        start_as(cluster, at, None).await;
        load.progress(200).await;
    }
    tokio::time::sleep(ANNOUNCEMENTS).await;
    // As long as one member runs the old release, every other can go back to it.
    for (at, release) in [(0, Some(PREVIOUS)), (last, None), (0, None)] {
        assert_eq!(check_format(cluster, PREVIOUS), Ok(()));
        start_as(cluster, at, release).await;
        load.progress(200).await;
    }
    wait_for_format(cluster, ClusterVersion::LATEST).await;
    load.progress(200).await;

    // The check of the load fails if a client's revisions go back under a new leader, or if two writes share one.
    let leader = cluster.leader().await;
    cluster.kill(leader);
    load.progress(200).await;
    cluster.restart(leader);
    load.finish_and_check(cluster).await;

    cluster.kill(1);
    let refused = Cli::program(program(PREVIOUS)).arg("serve").args(&cluster.nodes[1].flags).run();
    let reason = format!("has format {}, this program reads up to {PREVIOUS}", ClusterVersion::LATEST);
    assert!(!refused.status.success() && refused.output.contains(&reason), "{}", refused.output);
    cluster.restart(1);
    cluster.wait_ready().await;
}

/// Sets a key once its partition has a leader, and returns the revision.
async fn mark(cluster: &Cluster, value: &str) -> i64 {
    let attempt = || async { cluster.client(0).put("mark", value).await.map_err(|status| status.to_string()) };
    eventually("a write", attempt).await.header.expect("a header").revision
}

async fn read_all(cluster: &Cluster, at: usize) -> Vec<KeyValue> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let read = || async { cluster.client(at).range(all.clone()).await.map_err(|status| status.to_string()) };
    eventually("all keys", read).await.kvs
}

/// Upgrades a follower in a cluster of the previous release whose last founder has never started, and then all members.
async fn refused_upgrade(flags: &[&str]) {
    let mut cluster = prepare_with_release(PREVIOUS, 5, flags);
    let mut absent = cluster.nodes.pop().expect("a member");
    (0..4).for_each(|at| cluster.restart(at));
    cluster.wait_ready().await;
    let load = Load::start(&cluster, 2, &mut seed(46));
    load.progress(100).await;
    load.finish_and_check(&mut cluster).await;
    mark(&cluster, "before").await;

    // A leader of this release would raise the version, so the other three keep their leader and their majority.
    let follower = (cluster.leader().await + 1) % 4;
    let directory = cluster.nodes[follower].data_dir.clone();
    let before = format(&directory);
    install(&mut cluster, follower, None).await;
    cluster.restart(follower);
    let client = cluster.client(follower).with_timeout(TIMEOUT);
    eventually("a status", || async { client.status().await.map_err(|status| status.to_string()) }).await;
    client.put("mark", "refused").await.expect_err("the member serves no writes");
    assert_eq!(cluster.wait_exit(follower).await.code(), Some(1));
    let output = cluster.output(follower);
    for part in ["a rolling upgrade to 0.7 needs version 6", "start the absent member", "stop all members"] {
        assert!(output.contains(part), "{output}");
    }
    assert_eq!(format(&directory), before);

    cluster.nodes[follower].program = Some(program(PREVIOUS));
    cluster.restart(follower);
    cluster.wait_ready().await;
    let stored = read_all(&cluster, (follower + 1) % 4).await;
    assert!(stored.iter().any(|kv| kv.key == "mark" && kv.value == "before"));
    assert_eq!(read_all(&cluster, follower).await, stored);

    for at in 0..4 {
        install(&mut cluster, at, None).await;
    }
    (0..4).for_each(|at| cluster.restart(at));
    wait_for_format(&cluster, ClusterVersion::BASELINE).await;
    assert_eq!(read_all(&cluster, follower).await, stored);
    absent.program = None;
    cluster.nodes.push(absent);
    cluster.restart(4);
    cluster.wait_ready().await;
    wait_for_format(&cluster, ClusterVersion::LATEST).await;
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn rolling_upgrade_with_one_partition() {
        run(async { rolling_upgrade(&mut start_with_release(PREVIOUS, 3, &[]).await).await });
    }

    #[test]
    #[ignore = "slow"]
    fn rolling_upgrade_of_a_managed_cluster_with_absent_replicas() {
        run(async {
            let mut cluster = start_with_release(PREVIOUS, 5, &MANAGED).await;
            assert_even(cluster.settled().await.nodes.iter().map(|node| node.replicas), 24);
            rolling_upgrade(&mut cluster).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn rolling_upgrade_with_automatic_partitions_and_a_running_backup() {
        run(async {
            let mut cluster = start_with_release(PREVIOUS, 4, &["--partitions=auto", "--replication-factor=3"]).await;
            let archive = TestArchive::in_directory();
            let line = format!("backup run {} --flush-every=100ms {}", archive.url, endpoints(&cluster));
            let old_backup = Cli::program(program(PREVIOUS)).args(line.split(' ')).isolate_temporary_files().spawn();
            old_backup.prints(RESTORABLE).await;
            // A process of this release backs up members of the previous one.
            let second_archive = TestArchive::in_directory();
            let second_backup = second_archive.start(&cluster, "--flush-every=1s");
            second_backup.prints(RESTORABLE).await;
            let before = mark(&cluster, "before").await;

            // Members of both releases split the data, which is enough to give every node a share.
            start_as(&mut cluster, 0, None).await;
            start_as(&mut cluster, 1, None).await;
            let partitions = cluster.settled().await.partitions.len();
            let (client, mut prng) = (cluster.client(3), seed(45));
            for number in 0..100 {
                let value = random_value(&mut prng, 16_000);
                put(&client, &format!("data/{number:02}"), value).await;
            }
            cluster.wait_placement("the data is split", |listed| listed.partitions.len() > partitions).await;
            let mixed = mark(&cluster, "mixed").await;

            rolling_upgrade(&mut cluster).await;
            let upgraded = mark(&cluster, "upgraded").await;
            archive.reaches(upgraded).await;
            stop(old_backup).await;
            let new_backup = archive.start(&cluster, "");
            let last = mark(&cluster, "last").await;
            for (archive, backup) in [(&archive, new_backup), (&second_archive, second_backup)] {
                archive.reaches(last).await;
                let list = eventually("the archive has the history ID", || async {
                    put(&cluster.client(0), "later", "").await;
                    let list = archive.list().await?;
                    if list["ranges"][0]["history_id"].is_string() { Ok(list) } else { Err(list.to_string()) }
                })
                .await;
                assert_eq!(list["ranges"].as_array().map(Vec::len), Some(1), "the archive has a gap: {list}");
                assert!(list["hold"].is_null(), "{list}");
                stop(backup).await;
            }
            let verify = ["backup", "verify", &archive.url];
            Cli::program(program(PREVIOUS)).args(verify).succeeds();
            for revision in [before, mixed, upgraded, last] {
                assert_eq!(archive.compare(&cluster, revision).await, Ok(()));
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_standby_keeps_following_while_both_clusters_are_upgraded() {
        run(async {
            let mut source = start_with_release(PREVIOUS, 1, &[]).await;
            let mut target = start_standby(&source, prepare_with_release(PREVIOUS, 1, &[])).await;
            let follower = start_follower(&migrate(&source, &target), &[]);
            follower.prints("Caught up").await;
            start_as(&mut target, 0, None).await;
            apply(&source, "user add alice --no-password").await;
            write_and_await(&source.client(0), &target.client(0), "before").await;

            start_as(&mut source, 0, None).await;
            write_and_await(&source.client(0), &target.client(0), "after").await;
            status_shows(&target, "Trouble         none").await;
            let history = history_id(&source.client(0)).await.get();
            eventually("the standby stores the history of its source", || async {
                let stored = replication_status(&target.client(0)).await.source_history_id;
                (stored == history).ok_or_else(|| follower.output())
            })
            .await;
            check(0, &format!("{} --finish --fence-source", migrate(&source, &target)), "The import is finished").await;
            check(0, &verify(&source, &target), "1 user").await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_member_is_rolled_back_after_it_has_rewritten_and_compressed_its_tables() {
        run(async {
            let mut cluster = start_with_release(PREVIOUS, 3, &[]).await;
            start_as(&mut cluster, 0, None).await;
            let (client, mut prng) = (cluster.client(0), seed(47));
            for number in 0..300 {
                let value = [random_value(&mut prng, 25_000), vec![0; 25_000]].concat();
                put(&client, &format!("{}/{number:03}", number % 3), value).await;
            }
            apply(&cluster, "del --prefix 1/").await;
            compact(&client, mark(&cluster, "deleted").await).await;
            assert!(cluster.table_bytes(0) < 200 * 30_000, "{} bytes", cluster.table_bytes(0));
            assert_eq!(check_format(&cluster, PREVIOUS), Ok(()));

            start_as(&mut cluster, 0, Some(PREVIOUS)).await;
            let revision = mark(&cluster, "rolled back").await;
            let hash = async |at| {
                let attempt = || async { cluster.client(at).hash(revision).await.map_err(|status| status.to_string()) };
                eventually("a hash", attempt).await.hash
            };
            assert_eq!(hash(0).await, hash(1).await);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_cluster_that_an_absent_founder_keeps_below_version_6_is_upgraded_only_as_a_whole() {
        run(async { refused_upgrade(&[]).await });
    }

    #[test]
    #[ignore = "slow"]
    fn a_used_cluster_stays_at_version_6_while_a_member_is_down_or_has_lost_its_data() {
        run(async {
            let mut cluster = start_with_release(PREVIOUS, 3, &[]).await;
            mark(&cluster, "used").await;
            for at in 0..3 {
                install(&mut cluster, at, None).await;
            }
            cluster.restart(0);
            cluster.restart(1);
            mark(&cluster, "upgraded").await;

            let directory = cluster.nodes[2].data_dir.clone();
            let kept = directory.with_extension("kept");
            fs::rename(&directory, &kept).expect("a directory");
            cluster.restart(2);
            assert_eq!(cluster.wait_exit(2).await.code(), Some(1));
            assert!(cluster.output(2).contains("has lost its data"), "{}", cluster.output(2));
            if directory.exists() {
                fs::remove_dir_all(&directory).expect("a directory");
            }
            fs::rename(&kept, &directory).expect("a directory");
            tokio::time::sleep(ANNOUNCEMENTS).await;
            assert_eq!(check_format(&cluster, PREVIOUS), Ok(()));

            cluster.nodes[2].program = Some(program(PREVIOUS));
            cluster.restart(2);
            cluster.wait_ready().await;
            start_as(&mut cluster, 2, None).await;
            wait_for_format(&cluster, ClusterVersion::LATEST).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn the_recovery_of_a_partition_does_not_raise_the_version_above_that_of_a_member() {
        run(async {
            let mut cluster = start_with_release(PREVIOUS, 4, &["--partitions=4", "--replication-factor=1"]).await;
            start_as(&mut cluster, 0, None).await;
            start_as(&mut cluster, 1, None).await;
            cluster.settled().await;
            cluster.kill(3);
            cluster.nodes.truncate(3);
            let leaderless = |listed: &ListNodesResponse| -> Vec<u32> {
                listed.partitions.iter().filter(|it| it.leader == 0).map(|it| it.number).collect()
            };
            let listed = cluster.wait_placement("one partition is lost", |listed| leaderless(listed).len() == 1).await;
            let lost = leaderless(&listed)[0].to_string();
            for words in [["node", "remove", "n3", "--unsafe"], ["partition", "recover", &lost, "--unsafe"]] {
                eventually(words[1], || async {
                    let ran = cluster.command(0, &words).await;
                    (ran.code == Some(0)).ok_or_else(|| format!("{ran:?}"))
                })
                .await;
            }
            cluster.wait_placement("it is recovered", |listed| leaderless(listed).is_empty()).await;
            tokio::time::sleep(ANNOUNCEMENTS).await;
            assert_eq!(check_format(&cluster, PREVIOUS), Ok(()));
            // The member of the previous release still serves all partitions.
            read_all(&cluster, 2).await;

            start_as(&mut cluster, 2, None).await;
            wait_for_format(&cluster, ClusterVersion::LATEST).await;
        });
    }

    #[test]
    #[ignore = "slow"]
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
    #[ignore = "slow"]
    fn the_tools_of_the_previous_release_work() {
        check_tools(PREVIOUS);
        check_unknown_outcomes(PREVIOUS);
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn rolling_upgrade_with_sixteen_partitions() {
        run(async { rolling_upgrade(&mut start_with_release(PREVIOUS, 3, &SIXTEEN).await).await });
    }

    #[test]
    #[ignore = "soak"]
    fn a_managed_cluster_below_version_6_is_upgraded_only_as_a_whole() {
        run(async { refused_upgrade(&MANAGED).await });
    }

    #[test]
    #[ignore = "soak"]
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
}
