//! Removals and recoveries while replicas are damaged or under repair: none of them takes a copy that is needed.

use std::time::Duration;

use test_machine::BadDisk;

use crate::support::cluster::Cluster;
use crate::support::damage::{flip, limited};
use crate::support::partitions::partition_of;
use crate::support::repairs::{Pairs, engine, has_all, key, read_all, reports, restored, wait_for_repairs};
use crate::support::scenario::{eventually, run, seed};

const KEYS: usize = 120;
const DAMAGED: usize = 60;

/// Restarts a member on `disk`, and lets it begin a repair that cannot finish until [`finish_repair`].
async fn begin_repair(cluster: &mut Cluster, at: usize, disk: &BadDisk, pairs: &Pairs) {
    cluster.kill(at);
    disk.start(|| cluster.restart(at));
    cluster.wait_ready().await;
    flip(&engine(cluster, at), &pairs[&key(DAMAGED)]);
    // A snapshot is received into this directory.
    disk.delay_syncs(&engine(cluster, at).join("00000002"), Duration::MAX);
    cluster.command(at, &["scrub"]).await;
    reports(cluster, at, "of its replicas from the others, and serves the rest").await;
}

async fn finish_repair(cluster: &Cluster, at: usize, disk: &BadDisk) {
    disk.delay_syncs(&engine(cluster, at).join("00000002"), Duration::ZERO);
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
            begin_repair(&mut cluster, 0, &first, &pairs).await;
            begin_repair(&mut cluster, 1, &second, &pairs).await;
            refuses_removal(&cluster, id).await;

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
            begin_repair(&mut cluster, survivor, &disk, &pairs).await;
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
            assert!(cluster.nodes[survivor].data_dir.join("damaged").exists());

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
