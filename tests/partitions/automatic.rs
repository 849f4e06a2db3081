//! `sinew partition auto`, and what splits and merges leave behind.

use std::path::Path;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest};
use api::sinew::v1::ListNodesResponse;

use crate::support::client::{Client, compact, get_request, prefix_request, put};
use crate::support::cluster::Cluster;
use crate::support::commands::{restore_words, sinew};
use crate::support::edge::Edge;
use crate::support::environment::has_partitions;
use crate::support::http;
use crate::support::judge::Judge;
use crate::support::partitions::{partition, partition_of, wait_for_removal};
use crate::support::scenario::{eventually, random_value, run, seed, skip};
use crate::support::watch::{assert_complete, watch_everything};

/// Writes 100 values that do not compress.
async fn fill(client: &Client, value_bytes: usize) {
    let mut prng = seed(310);
    for number in 0..100 {
        let value = random_value(&mut prng, value_bytes as u64);
        put(client, &format!("data/{number:02}"), value).await;
    }
}

async fn count(client: &Client) -> i64 {
    let attempt = || async { client.range(prefix_request("data/")).await.map_err(|status| status.to_string()) };
    eventually("a range", attempt).await.count
}

/// The ranges of some keys, without the numbers of their partitions.
async fn ranges(cluster: &Cluster) -> Vec<String> {
    let shown = partition(cluster, 0, &["show", "data/00", "data/33", "data/66", "data/99"]).await.out;
    shown.lines().map(|line| line.split_once(", ").expect("a range").1.to_owned()).collect()
}

/// The number of events that each finished split has copied, by the log of the only member.
fn copied_events(cluster: &Cluster) -> Vec<u64> {
    let output = cluster.output(0);
    let switches = output.lines().filter(|line| line.contains("split: switched"));
    let events = |line: &str| line.split_once("events=")?.1.split(' ').next()?.parse().ok();
    switches.map(|line| events(line).expect("a number of events")).collect()
}

#[test]
fn repeated_keys_divide_a_partition_in_one_copy() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let cluster = Cluster::start(1).await;
        fill(&cluster.client(0), 100).await;
        let split = ["split", "--at=data/66", "--at=data/33", "--at=data/99", "--at=data/33"];
        let checked = partition(&cluster, 0, &[&split[..], &["--dry-run"]].concat()).await.out;
        assert!(checked.contains("partition 0: split into 4"), "{checked}");
        for expected in ["has grown to 4 partitions", "already has 4 partitions"] {
            let out = partition(&cluster, 0, &split).await.out;
            assert!(out.contains(expected), "{out}");
        }
        let middle = [r#"from "data/33" below "data/66""#, r#"from "data/66" below "data/99""#];
        assert_eq!(ranges(&cluster).await, [r#"below "data/33""#, middle[0], middle[1], r#"from "data/99""#]);
        let apart = cluster.command(0, &["partition", "split", "--at=data/10", "--at=data/40"]).await;
        assert!(apart.code == Some(1) && apart.err.contains("in different partitions"), "{apart:?}");
        assert_eq!((copied_events(&cluster), count(&cluster.client(0)).await), (vec![100], 100));
    });
}

/// The words of `IDENTITY`, which lists the replicas, and the number of Sinew's own metric series.
async fn footprint(cluster: &Cluster) -> (usize, usize) {
    let identity = std::fs::read_to_string(cluster.nodes[0].data_dir.join("IDENTITY")).expect("an identity");
    let text = http::get(cluster.nodes[0].client_port, "/metrics").expect("a response").1;
    (identity.split([' ', ',', '\n']).count(), text.lines().filter(|line| line.starts_with("sinew_")).count())
}

#[test]
fn a_merge_is_checked_first_and_can_be_repeated() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let cluster = Cluster::start(1).await;
        partition(&cluster, 0, &["split", "--at=m"]).await;
        partition(&cluster, 0, &["split", "--at=f"]).await;
        for (arguments, code, reason) in [
            (&["merge", "3", "2"][..], 1, "are not adjacent"),
            (&["merge", "1", "2"], 1, "has been split or merged"),
            (&["merge", "2", "70000"], 1, "70000"),
            (&["merge", "2"], 2, "2 values required"),
            (&["merge", "--cancel"], 1, "no growth is in progress"),
            (&["auto", "--split-bytes=10"], 1, "at least 1 KiB"),
            (&["auto", "--split-bytes=ten"], 2, "invalid value"),
        ] {
            let ran = cluster.command(0, &[&["partition"], arguments].concat()).await;
            assert!(ran.code == Some(code) && ran.err.contains(reason), "{arguments:?}: {ran:?}");
        }
        for (flags, expected) in
            [(&["--dry-run"][..], "can be merged"), (&[], "have been merged"), (&[], "already has 2")]
        {
            let out = cluster.succeeds(0, &[&["partition", "merge", "2", "4"], flags].concat()).await;
            assert!(out.contains(expected), "{out}");
        }
        let last = cluster.command(0, &["partition", "merge", "3", "5"]).await;
        assert!(last.err.contains("at least two partitions"), "{last:?}");
    });
}

async fn restored(file: &Path, size: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(size, &[]);
    for at in 0..size {
        let ended = sinew(&[&restore_words(file.to_str().expect("UTF-8"), &cluster.nodes[at])[..], flags].concat());
        assert!(ended.status.success(), "{}", ended.output);
        cluster.restart(at);
    }
    cluster.wait_ready().await;
    assert_eq!(count(&cluster.client(size - 1)).await, 100);
    cluster
}

async fn settings(cluster: &Cluster) -> Option<api::sinew::v1::AutoSettings> {
    cluster.settled().await.settings.expect("settings").auto
}

#[test]
fn a_cluster_is_founded_with_automatic_splits_and_the_flag_is_ignored_later() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let mut cluster = Cluster::start_with(1, &["--partitions=auto"]).await;
        cluster.wait_placement("it is on", |listed| listed.settings.as_ref().is_some_and(|it| it.auto.is_some())).await;
        fill(&cluster.client(0), 1000).await;
        partition(&cluster, 0, &["auto", "--split-bytes=40kB"]).await;
        cluster.wait_placement("it splits by size", |listed| listed.partitions.len() >= 3).await;
        partition(&cluster, 0, &["auto", "--off"]).await;
        cluster.kill(0);
        cluster.restart(0);
        assert_eq!((count(&cluster.client(0)).await, settings(&cluster).await), (100, None));
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn data_spreads_over_nodes_that_join_and_merges_after_they_leave_without_a_client_error() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let mut cluster = Cluster::start(3).await;
            let client = cluster.client(0);
            fill(&client, 40_000).await;
            let start = put(&client, "first", "").await;
            let watches = vec![watch_everything(&client, start).await];
            let judge = Judge::of_planned_changes(&cluster.endpoints(), seed(311).below(1 << 32)).await;
            let enabled = partition(&cluster, 0, &["auto", "--merge-after=2s"]).await;
            assert!(enabled.err.contains("revisions still rise, but have gaps"), "{enabled:?}");
            let refused = cluster.command(0, &["partition", "grow", "--to=4"]).await;
            assert!(refused.code == Some(1) && refused.err.contains("auto --off"), "{refused:?}");
            for _ in 0..3 {
                cluster.join(&[]).await;
            }
            let is_spread = |listed: &ListNodesResponse| {
                listed.settled && listed.partitions.len() >= 6 && listed.nodes.iter().all(|node| node.replicas >= 2)
            };
            cluster.wait_placement("every node holds a share", is_spread).await;
            assert_eq!(count(&cluster.client(5)).await, 100);

            let delete = DeleteRangeRequest { key: "data/01".into(), range_end: "data0".into(), prev_kv: false };
            client.kv().delete_range(delete).await.expect("a delete");
            for name in ["n3", "n4", "n5"] {
                cluster.succeeds(0, &["node", "remove", name]).await;
            }
            for at in 3..6 {
                cluster.wait_exit(at).await;
            }
            cluster.wait_placement("the partitions merge", |listed| listed.partitions.len() == 2).await;
            judge.verdict_without_errors().await;
            assert_complete(watches, &client, start).await;
            assert_eq!(count(&client).await, 1);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn each_key_is_copied_once_however_many_partitions_the_data_needs() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            for (value_bytes, partitions_min) in [(800, 2), (8000, 16)] {
                let cluster = Cluster::start(1).await;
                fill(&cluster.client(0), value_bytes).await;
                partition(&cluster, 0, &["auto", "--split-bytes=60kB"]).await;
                let is_split = |listed: &ListNodesResponse| listed.settled && listed.partitions.len() >= partitions_min;
                cluster.wait_placement("it splits by size", is_split).await;
                assert_eq!((copied_events(&cluster), count(&cluster.client(0)).await), (vec![100], 100));
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_partition_at_80_percent_of_the_quota_is_split_and_merged_without_an_alarm_or_a_client_error() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let cluster = Cluster::start_with(1, &["--quota-backend-bytes=20000000"]).await;
            let client = cluster.client(0);
            fill(&client, 160_000).await;
            for arguments in [&["split", "--at=data/99"][..], &["split", "--at=data/50"], &["merge", "3", "4"]] {
                let command = partition(&cluster, 0, arguments);
                let write = async {
                    loop {
                        put(&client, "probe", "").await;
                        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
                    }
                };
                let read = async {
                    let success = vec![RequestOp { request: Some(Request::RequestRange(get_request("probe"))) }];
                    loop {
                        client
                            .txn(TxnRequest { success: success.clone(), ..TxnRequest::default() })
                            .await
                            .expect("a read");
                    }
                };
                tokio::select! { _ = command => {}, () = write => {}, () = read => {} }
            }
            wait_for_removal(&cluster).await;
            put(&client, "probe", "").await;
            assert_eq!((count(&client).await, cluster.succeeds(0, &["alarm", "list"]).await), (100, String::new()));
        });
    }

    #[test]
    #[ignore = "slow"]
    fn splits_and_merges_leave_no_replicas_or_metrics_behind_and_an_edge_follows_them() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let mut cluster = Cluster::start(1).await;
            let client = cluster.client(0);
            fill(&client, 100).await;
            let edge = Edge::start(&cluster.nodes[0].endpoint(), &[]).await;
            let start = put(&client, "first", "").await;
            let watches = vec![watch_everything(&edge.client(), start).await];
            partition(&cluster, 0, &["split", "--at=data/50"]).await;
            let before = footprint(&cluster).await;
            assert!(before.1 > 0, "there are no metrics");
            for round in 0..10 {
                let bound = format!("data/{}", 60 + round);
                partition(&cluster, 0, &["split", "--at", &bound]).await;
                put(&client, &bound, "").await;
                let pair = [partition_of(&cluster, 0, "data/50").await, partition_of(&cluster, 0, &bound).await];
                partition(&cluster, 0, &["merge", &pair[0], &pair[1]]).await;
            }
            assert_complete(watches, &client, start).await;
            wait_for_removal(&cluster).await;
            eventually("only the live partitions remain", || async {
                let after = footprint(&cluster).await;
                // A few series appear with their first event. One for each retired group would add 30.
                let is_equal = after.0 == before.0 && after.1 < before.1 + 20;
                if is_equal { Ok(()) } else { Err(format!("{after:?} instead of {before:?}")) }
            })
            .await;
            compact(&client, put(&client, "first", "").await).await;
            cluster.kill(0);
            cluster.restart(0);
            assert_eq!(count(&cluster.client(0)).await, 100);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_retired_group_that_is_lost_with_its_node_is_removed_after_a_recovery() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let mut cluster = Cluster::start_with(3, &["--replication-factor=1"]).await;
            partition(&cluster, 0, &["split", "--at=m"]).await;
            let holder = cluster.holders().await.leaders[0];
            let other = (holder + 1) % 3;
            // The record of this transaction keeps the group for half a minute.
            cluster.succeeds(other, &["del", "a", "z"]).await;
            partition(&cluster, other, &["split", "--at=f"]).await;
            cluster.kill(holder);
            cluster.wait_placement("the node is lost", |listed| listed.nodes.iter().any(|node| !node.reachable)).await;
            cluster.succeeds(other, &["node", "remove", &format!("n{holder}"), "--unsafe"]).await;
            let recovered = partition(&cluster, other, &["recover", "1", "--unsafe"]).await.out;
            assert!(recovered.contains("holds no keys") && !recovered.contains("LOST"), "{recovered}");
            wait_for_removal(&cluster).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_restore_and_a_recovery_keep_the_bounds_and_settings_and_a_restore_converts_a_hashed_cluster() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let folder = tempfile::tempdir().expect("a temporary directory");
            let file = folder.path().join("backup.snap");
            let save = ["snapshot", "save", file.to_str().expect("UTF-8")];
            let hashed = Cluster::start_with(1, &["--partitions=4", "--partition-rule==keys"]).await;
            fill(&hashed.client(0), 100).await;
            hashed.succeeds(0, &save).await;

            let converted = restored(&file, 3, &["--partitions=auto"]).await;
            let bounds = ranges(&converted).await;
            assert!(bounds[0].starts_with("below") && bounds.windows(2).all(|pair| pair[0] != pair[1]), "{bounds:?}");
            partition(&converted, 0, &["auto", "--split-rate=77"]).await;
            partition(&converted, 0, &["split", "--at=data/66"]).await;
            let expected = (ranges(&converted).await, settings(&converted).await);
            std::fs::remove_file(&file).expect("the first snapshot");
            converted.succeeds(0, &save).await;

            let mut again = restored(&file, 1, &[]).await;
            assert_eq!((ranges(&again).await, settings(&again).await), expected);
            again.kill(0);
            let ended = sinew(&["recover", again.nodes[0].data_dir.to_str().expect("UTF-8")]);
            assert!(ended.status.success(), "{}", ended.output);
            again.restart(0);
            assert_eq!(count(&again.client(0)).await, 100);
            assert_eq!((ranges(&again).await, settings(&again).await), expected);
            let pair = [partition_of(&again, 0, "data/65").await, partition_of(&again, 0, "data/66").await];
            partition(&again, 0, &["merge", &pair[0], &pair[1]]).await;
            assert_eq!(count(&again.client(0)).await, 100);
        });
    }
}
