//! Failures, removals and recoveries while replicas are damaged or under repair: none of them takes a copy that is
//! needed.

use std::time::Duration;

use test_machine::BadDisk;

use crate::support::cluster::Cluster;
use crate::support::damage::{flip, limited};
use crate::support::partitions::partition_of;
use crate::support::repairs::{engine, fill, has_all, key, next_tree, read_all, reports, restored, wait_for_repairs};
use crate::support::scenario::{eventually, run, seed};

const KEYS: usize = 120;
const DAMAGED: usize = 60;

/// Restarts a member on `disk`, damages a key, and lets it begin a repair that cannot finish until [`finish_repair`].
async fn begin_repair(cluster: &mut Cluster, at: usize, disk: &BadDisk, damaged: &[u8]) {
    cluster.kill(at);
    disk.start(|| cluster.restart(at));
    cluster.wait_ready().await;
    disk.delay_syncs(&next_tree(cluster, at), Duration::MAX);
    flip(&engine(cluster, at), damaged);
    cluster.command(at, &["scrub"]).await;
    reports(cluster, at, "of its replicas from the others, and serves what is intact").await;
}

async fn finish_repair(cluster: &Cluster, at: usize, disk: &BadDisk) {
    disk.delay_syncs(&engine(cluster, at), Duration::ZERO);
    wait_for_repairs(cluster, at, 1).await;
}

async fn refuses_removal(cluster: &Cluster, id: u64) {
    let ran = cluster.command(0, &["member", "remove", &format!("{id:x}")]).await;
    assert!(ran.code == Some(1) && ran.err.contains("has damaged replicas"), "{ran:?}");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_damaged_leader_keeps_serving_and_loses_no_write_that_follows_its_snapshot() {
        run(async {
            let Some(disk) = BadDisk::new() else { return };
            let prng = &mut seed(1084);
            let (mut cluster, mut pairs) = restored(3, &["--partitions", "1"], KEYS, prng).await;
            cluster.kill(0);
            disk.start(|| cluster.restart(0));
            cluster.wait_ready().await;
            let id = format!("{:x}", cluster.client(0).id().await);
            cluster.succeeds(cluster.leader().await, &["move-leader", &id]).await;
            let received = next_tree(&cluster, 0);
            disk.delay_syncs(&received, Duration::MAX);
            flip(&engine(&cluster, 0), &pairs[&key(DAMAGED)]);
            cluster.command(0, &["scrub"]).await;
            eventually("the snapshot", || async { received.exists().then_some(()).ok_or_else(|| cluster.output(0)) })
                .await;

            pairs.extend(fill(&cluster, (0..10).chain(200..210), 100, prng).await);
            assert!(cluster.client(0).get(&key(205)).await.expect("a read").kvs[0].value == pairs[&key(205)]);
            finish_repair(&cluster, 0, &disk).await;
            has_all(&cluster, 0, &pairs).await;
            assert_eq!(cluster.output(0).matches("ready to serve client requests").count(), 2, "it has not restarted");
            cluster.kill(0);
            cluster.restart(0);
            has_all(&cluster, 0, &pairs).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn two_members_under_repair_serve_every_key_after_the_intact_one_is_lost() {
        run(async {
            let (Some(first), Some(second)) = (BadDisk::new(), BadDisk::new()) else { return };
            let (mut cluster, pairs) = restored(3, &[], KEYS, &mut seed(1085)).await;
            begin_repair(&mut cluster, 0, &first, &pairs[&key(20)]).await;
            begin_repair(&mut cluster, 1, &second, &pairs[&key(100)]).await;
            cluster.kill(2);
            for at in 0..2 {
                reports(&cluster, at, "no other running member has an intact and current copy").await;
            }
            let clients = [0, 1].map(|at| cluster.client(at));
            for (number, (key, value)) in pairs.iter().enumerate() {
                let client = &clients[usize::from(number < KEYS / 2)];
                let found = eventually(key, || async { client.get(key).await.map_err(|it| it.to_string()) }).await;
                assert!(found.kvs[0].value == value, "{key}");
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_stopped_member_that_may_have_the_last_copy_is_not_removed() {
        run(async {
            for flags in [&["--partitions", "4"][..], &["--partitions", "4", "--replication-factor", "3"]] {
                let (mut cluster, pairs) = restored(3, flags, KEYS, &mut seed(1081)).await;
                let id = cluster.client(2).id().await;
                cluster.kill(2);
                for at in 0..2 {
                    flip(&engine(&cluster, at), &pairs[&key(DAMAGED)]);
                }
                for at in 0..2 {
                    cluster.command(at, &["scrub"]).await;
                }
                for at in 0..2 {
                    reports(&cluster, at, "no other running member has an intact and current copy").await;
                }
                refuses_removal(&cluster, id).await;

                cluster.restart(2);
                for at in 0..2 {
                    wait_for_repairs(&cluster, at, 1).await;
                    has_all(&cluster, at, &pairs).await;
                }
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn the_member_from_which_the_others_repair_their_replicas_is_removed_only_afterwards() {
        run(async {
            let (Some(first), Some(second)) = (BadDisk::new(), BadDisk::new()) else { return };
            let flags = ["--partitions", "4", "--replication-factor", "3"];
            let (mut cluster, pairs) = restored(3, &flags, KEYS, &mut seed(1082)).await;
            let id = cluster.client(2).id().await;
            begin_repair(&mut cluster, 0, &first, &pairs[&key(DAMAGED)]).await;
            begin_repair(&mut cluster, 1, &second, &pairs[&key(DAMAGED)]).await;
            refuses_removal(&cluster, id).await;
            assert_eq!(cluster.command(0, &["node", "can-stop", &cluster.nodes[2].name]).await.code, Some(1));

            finish_repair(&cluster, 0, &first).await;
            finish_repair(&cluster, 1, &second).await;
            cluster.succeeds(0, &["member", "remove", &format!("{id:x}")]).await;
            has_all(&cluster, 0, &pairs).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_partition_whose_survivor_is_under_repair_is_left_to_the_offline_recovery() {
        run(async {
            let Some(disk) = BadDisk::new() else { return };
            // Seven nodes have five voters in group 0, which therefore survives the loss of any two.
            let flags = ["--partitions", "4", "--replication-factor", "3"];
            let (mut cluster, pairs) = restored(7, &flags, KEYS, &mut seed(1083)).await;
            let partition = partition_of(&cluster, 0, &key(DAMAGED)).await;
            let absent = &cluster.holders().await.absent[partition.parse::<usize>().expect("a number") - 1];
            let holders: Vec<usize> = (0..7).filter(|at| !absent.contains(at)).collect();
            let [survivor, ref lost @ ..] = holders[..] else { panic!("no holder") };
            begin_repair(&mut cluster, survivor, &disk, &pairs[&key(DAMAGED)]).await;
            lost.iter().for_each(|at| cluster.kill(*at));

            let ends = async |words: &[&str], code: i32, text: &str| {
                eventually(&words.join(" "), || async {
                    let ran = cluster.command(survivor, words).await;
                    let is_expected = ran.code == Some(code) && ran.err.contains(text);
                    if is_expected { Ok(()) } else { Err(format!("{ran:?}")) }
                })
                .await;
            };
            for at in lost {
                ends(&["node", "remove", &cluster.nodes[*at].name, "--unsafe"], 0, "").await;
            }
            ends(&["partition", "recover", &partition, "--unsafe"], 1, "run `sinew recover`").await;

            cluster.running().into_iter().for_each(|at| cluster.kill(at));
            let directories = std::iter::once(survivor).chain(absent.iter().copied());
            let directories = directories.map(|at| cluster.nodes[at].data_dir.to_str().expect("UTF-8"));
            let words: Vec<&str> = ["recover", "--allow-missing-data"].into_iter().chain(directories).collect();
            limited(&words).succeeds();
            cluster.restart(survivor);
            let found = eventually("the keys", || read_all(&cluster, survivor)).await;
            assert!(found.iter().all(|(key, value)| pairs[key] == *value));
            assert!(found.len() >= KEYS - 10, "{} keys", found.len());
        });
    }
}
