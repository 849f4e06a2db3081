//! Logs that have lost something: a member stops if it had acknowledged that, and continues if nothing needs it.

use std::fs;
use std::time::Duration;

use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::damage::{flip, limited};
use crate::support::files::copy;
use crate::support::repairs::{fill, flush, flush_all, has_all, key, recover_words, restored, started, stop};
use crate::support::scenario::{eventually, run, seed};

fn flip_in_log(cluster: &Cluster, at: usize, value: &[u8]) {
    flip(&cluster.nodes[at].data_dir.join("wal"), value);
}

/// The leader, and then the followers.
async fn roles(cluster: &Cluster) -> [usize; 3] {
    let leader = cluster.leader().await;
    [leader, (leader + 1) % 3, (leader + 2) % 3]
}

#[test]
fn damage_in_an_applied_entry_does_not_stop_a_single_member() {
    run(async {
        let mut cluster = started(1, &["--partitions", "1"]).await;
        let pairs = fill(&cluster, 0..20, 2000, &mut seed(833)).await;
        flush(&cluster, 0).await;
        stop(&mut cluster, 0).await;
        flip_in_log(&cluster, 0, &pairs[&key(3)]);
        for _ in 0..2 {
            cluster.restart(0);
            cluster.wait_ready().await;
            has_all(&cluster, 0, &pairs).await;
            put(&cluster.client(0), "more", "v").await;
            cluster.kill(0);
        }
    });
}

#[test]
fn recover_names_the_entries_that_a_damaged_log_has_lost() {
    run(async {
        let (mut cluster, mut pairs) = restored(1, &["--partitions", "1"], 10, &mut seed(835)).await;
        pairs.extend(fill(&cluster, 10..12, 2000, &mut seed(836)).await);
        let lost = fill(&cluster, 12..15, 2000, &mut seed(837)).await;
        stop(&mut cluster, 0).await;
        flip_in_log(&cluster, 0, &lost[&key(12)]);
        cluster.restart(0);
        assert!(!cluster.wait_exit(0).await.success() && cluster.output(0).contains("sinew recover"));
        limited(&recover_words(&cluster, &[])).fails(1, "the log entries");
        limited(&recover_words(&cluster, &["--allow-missing-data"])).succeeds();
        cluster.restart(0);
        has_all(&cluster, 0, &pairs).await;
    });
}

#[test]
fn a_member_whose_disk_was_reverted_stops_and_does_not_count() {
    run(async {
        let mut cluster = started(3, &["--partitions", "1"]).await;
        let [leader, reverted, other] = roles(&cluster).await;
        let data_dir = cluster.nodes[reverted].data_dir.clone();
        cluster.pause(reverted);
        copy(&data_dir, &data_dir.with_extension("image"));
        cluster.resume(reverted);
        let pairs = fill(&cluster, 0..50, 20, &mut seed(838)).await;
        // Only the reverted member can acknowledge this.
        cluster.pause(other);
        put(&cluster.client(leader), "acknowledged", "v").await;
        cluster.resume(other);
        cluster.kill(reverted);
        fs::remove_dir_all(&data_dir).expect("the data directory");
        fs::rename(data_dir.with_extension("image"), &data_dir).expect("the image");
        for _ in 0..2 {
            cluster.restart(reverted);
            assert!(!cluster.wait_exit(reverted).await.success());
        }
        assert!(cluster.output(reverted).matches("is an old copy of this member's data").count() >= 2);
        let name = cluster.nodes[other].name.clone();
        assert_eq!(cluster.command(leader, &["node", "can-stop", &name]).await.code, Some(1));
        has_all(&cluster, other, &pairs).await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn damage_in_the_last_flush_does_not_undo_an_acknowledged_write() {
        run(async {
            for is_stopped_cleanly in [true, false] {
                let mut cluster = started(3, &["--partitions", "1"]).await;
                let [leader, damaged, behind] = roles(&cluster).await;
                fill(&cluster, 0..1, 100, &mut seed(831)).await;
                cluster.kill(behind);
                let pairs = fill(&cluster, 0..1, 100, &mut seed(832)).await;
                if is_stopped_cleanly {
                    stop(&mut cluster, damaged).await;
                } else {
                    tokio::time::sleep(Duration::from_secs(3)).await;
                    cluster.kill(damaged);
                }
                cluster.kill(leader);
                flip_in_log(&cluster, damaged, &pairs[&key(0)]);
                [damaged, behind].into_iter().for_each(|at| cluster.restart(at));
                assert!(!cluster.wait_exit(damaged).await.success());
                assert!(cluster.output(damaged).contains("empty data directory"));
                cluster.restart(leader);
                has_all(&cluster, behind, &pairs).await;
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_leader_that_cannot_read_an_old_entry_sends_a_snapshot_and_replaces_the_segment() {
        run(async {
            let mut cluster = started(3, &["--partitions", "1"]).await;
            let [leader, other, behind] = roles(&cluster).await;
            cluster.kill(behind);
            // The leader keeps only its latest entries in memory.
            let pairs = fill(&cluster, 0..30, 100_000, &mut seed(834)).await;
            flush_all(&cluster).await;
            [leader, other].into_iter().for_each(|at| cluster.kill(at));
            [leader, other].into_iter().for_each(|at| cluster.restart(at));
            let leader = cluster.leader().await;
            has_all(&cluster, leader, &pairs).await;
            flip_in_log(&cluster, leader, &pairs[&key(0)]);
            cluster.restart(behind);
            has_all(&cluster, behind, &pairs).await;
            eventually("a new segment", || async {
                let output = cluster.output(leader);
                if output.contains("the damaged part of the log is replaced") { Ok(()) } else { Err(output) }
            })
            .await;
            cluster.kill(leader);
            cluster.restart(leader);
            has_all(&cluster, leader, &pairs).await;
        });
    }
}
