//! Damaged tables, value files and logs: they are found, reported, and repaired from the other members.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::etcdserverpb::PutRequest;
use base::Prng;
use test_machine::BadDisk;
use tonic::Code;

use crate::support::client::{prefix_request, put, put_request};
use crate::support::cluster::{Cluster, peer_url};
use crate::support::damage::{flip, invert, last_written, written};
use crate::support::http;
use crate::support::json_client::Http;
use crate::support::load::Load;
use crate::support::members::renew;
use crate::support::metrics::metrics;
use crate::support::repairs::{
    compact_log, engine, fill, flush, flush_all, has_all, key, next_tree, reports, started, wait_for_repairs,
};
use crate::support::scenario::{eventually, random_value, run, seed};

const KEYS: usize = 24;

/// A cluster with values in tables and in files of their own. Its cache is too small for them.
async fn filled(size: usize, flags: &[&str], prng: &mut Prng) -> Cluster {
    let cluster = started(size, flags).await;
    for number in 0..KEYS {
        let bytes = if number % 2 == 0 { 40_000 } else { 140_000 };
        put(&cluster.client(0), &format!("cold/{number}/key"), random_value(prng, bytes)).await;
    }
    flush_all(&cluster).await;
    cluster
}

/// The directory of a member's tree.
fn tree(cluster: &Cluster, at: usize) -> PathBuf {
    let entries = fs::read_dir(engine(cluster, at)).expect("an engine");
    entries.map(|entry| entry.expect("an entry").path()).find(|path| path.is_dir()).expect("a tree")
}

/// Flips a byte in each file of `tables` or `large`, since a compaction may be replacing some of them.
fn damage(cluster: &Cluster, at: usize, directory: &str, mut offset: impl FnMut(u64) -> u64) {
    let entries = fs::read_dir(tree(cluster, at).join(directory)).into_iter().flatten();
    // An open file can be changed even if it has just been deleted.
    for file in entries.filter_map(|entry| File::open(entry.ok()?.path()).ok()) {
        if let size @ 1.. = file.metadata().expect("its size").len() {
            invert(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd())), offset(size), 1);
        }
    }
}

/// Damages the files of a running member, until a client, a compaction or a scrub has found that.
async fn damage_until_found(cluster: &Cluster, at: usize, first: &str, prng: &mut Prng) {
    // The member may have no large values.
    for directory in [first, "tables", "tables"] {
        let found_before = cluster.output(at).matches("found damaged data").count();
        damage(cluster, at, directory, |size| prng.below(size));
        let is_intact = cluster.command(at, &["scrub"]).await.code == Some(0);
        if !is_intact || cluster.output(at).matches("found damaged data").count() > found_before {
            return;
        }
    }
    panic!("the damage was not found");
}

/// Waits until a member has finished so many repairs, and has all values.
async fn repaired(cluster: &Cluster, at: usize, repairs: usize) {
    wait_for_repairs(cluster, at, repairs).await;
    let read = || async { cluster.client(at).range(prefix_request("cold/")).await.map_err(|it| it.to_string()) };
    assert_eq!(eventually("the values", read).await.kvs.len(), KEYS);
}

/// Damages the leader of group 0, or each member in turn, while clients write.
async fn repair_under_load(size: usize, flags: &[&str], rounds: usize, prng: &mut Prng) {
    let mut cluster = filled(size, flags, prng).await;
    let (load, mut repairs) = (Load::start(&cluster, 3, prng), vec![0; size]);
    for round in 0..rounds {
        let at = if round == 0 { cluster.leader().await } else { round % size };
        flush(&cluster, at).await;
        let is_running = round % 4 < 2;
        if !is_running {
            cluster.kill(at);
        }
        match round % 4 {
            0 => damage_until_found(&cluster, at, "tables", prng).await,
            1 => damage_until_found(&cluster, at, "large", prng).await,
            // A start verifies the end of each table, apart from its last eight bytes.
            2 => damage(&cluster, at, "tables", |size| size - 9 - prng.below(200)),
            _ => drop(invert(&tree(&cluster, at).join("current"), 10, 1)),
        }
        if !is_running {
            cluster.restart(at);
        }
        repairs[at] += 1;
        repaired(&cluster, at, repairs[at]).await;
        load.progress(20).await;
    }
    let events = cluster.succeeds(0, &["events"]).await;
    assert!(events.contains("repaired its data") && events.contains("checksum"), "{events}");
    load.finish_and_check(&mut cluster).await;
}

#[test]
fn a_read_of_damaged_data_sends_the_client_to_another_member_and_starts_the_repair() {
    run(async {
        let cluster = filled(3, &["--partitions=1"], &mut seed(664)).await;
        damage(&cluster, 1, "large", |size| size / 2);
        let error = cluster.client(1).range(prefix_request("cold/")).await.expect_err("damage");
        assert_eq!(error.code(), Code::Unavailable, "{error}");
        repaired(&cluster, 1, 1).await;
        let events = cluster.succeeds(0, &["events"]).await;
        assert!(events.contains(&format!("{} found damaged data", cluster.nodes[1].name)), "{events}");
    });
}

#[test]
fn the_only_member_reports_its_damage_and_keeps_its_data() {
    run(async {
        let cluster = filled(1, &["--scrub-interval=1s"], &mut seed(666)).await;
        damage(&cluster, 0, "large", |size| size / 2);
        reports(&cluster, 0, "no other member has a copy of its data; stop all members and run `sinew recover`").await;
        let (scrub, port) = (cluster.command(0, &["scrub"]).await, cluster.nodes[0].client_port);
        assert!(scrub.code == Some(1) && scrub.out.contains("/large/"), "{scrub:?}");
        assert!(cluster.command(0, &["status"]).await.out.contains("stored data is damaged"));
        assert_eq!(["/readyz", "/livez"].map(|path| http::get(port, path).expect("a response").0), [503, 200]);
        assert_eq!(cluster.client(0).get("cold/1/key").await.expect_err("damage").code(), Code::DataLoss);
        assert_eq!(cluster.client(0).get("cold/2/key").await.expect("intact").kvs.len(), 1);
        assert!(!cluster.nodes[0].data_dir.join("damaged").exists());
    });
}

#[test]
fn a_scrub_finds_damage_in_the_log_and_the_segment_is_replaced() {
    run(async {
        let mut cluster = filled(1, &["--partitions=1"], &mut seed(668)).await;
        let segment = last_written(&cluster.nodes[0].data_dir);
        invert(&segment, written(&segment) - 70_000, 1);
        let scrub = cluster.command(0, &["scrub"]).await;
        assert!(scrub.code == Some(1) && scrub.out.contains("/wal/"), "{scrub:?}");
        repaired(&cluster, 0, 0).await;
        cluster.kill(0);
        cluster.restart(0);
        repaired(&cluster, 0, 0).await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn damage_of_each_kind_is_repaired_under_load() {
        run(async { repair_under_load(3, &[], 4, &mut seed(661)).await });
    }

    #[test]
    #[ignore = "slow"]
    fn damage_that_a_compaction_or_a_write_meets_is_repaired() {
        run(async {
            let cluster = filled(3, &["--partitions=1"], &mut seed(669)).await;
            damage(&cluster, 1, "tables", |size| size / 2);
            put(&cluster.client(0), "warm", "v").await;
            // It fails if it meets the damage itself.
            cluster.command(1, &["defrag"]).await;
            repaired(&cluster, 1, 1).await;

            flush(&cluster, 2).await;
            damage(&cluster, 2, "large", |size| size / 2);
            // Each replica reads the old values to write them again.
            for number in 0..KEYS {
                let request = PutRequest { ignore_value: true, ..put_request(&format!("cold/{number}/key"), "") };
                let attempt = || async { cluster.client(1).put_request(request.clone()).await };
                eventually("a put", || async { attempt().await.map_err(|status| status.to_string()) }).await;
            }
            repaired(&cluster, 2, 1).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_leader_that_cannot_read_its_snapshot_does_not_stop_a_replacement() {
        run(async {
            let mut cluster = filled(3, &["--partitions=1"], &mut seed(665)).await;
            let leader = cluster.leader().await;
            let (client, replaced) = (cluster.client(leader), (leader + 1) % 3);
            compact_log(&cluster, leader).await;
            damage(&cluster, leader, "large", |size| size / 2);
            client.remove(cluster.client(replaced).id().await).await.expect("removed");
            cluster.wait_exit(replaced).await;
            let url = peer_url(&cluster, replaced);
            let added =
                eventually("the addition", || async { client.add(&url, false).await.map_err(|it| it.to_string()) });
            let added = added.await;
            renew(&mut cluster, replaced, &added);
            cluster.restart(replaced);
            repaired(&cluster, leader, 1).await;
            repaired(&cluster, replaced, 0).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_member_keeps_its_damaged_data_while_the_intact_one_is_behind_its_log() {
        run(async {
            let mut cluster = filled(3, &["--partitions=1"], &mut seed(669)).await;
            let leader = cluster.leader().await;
            let (behind, current) = ((leader + 1) % 3, (leader + 2) % 3);
            cluster.kill(behind);
            compact_log(&cluster, leader).await;
            cluster.kill(current);
            damage(&cluster, leader, "large", |size| size / 2);
            cluster.restart(behind);
            // Only the snapshot for that member reads the damage, so it is running when the damage is found.
            reports(&cluster, leader, "no other running member has an intact and current copy").await;
            assert!(!cluster.nodes[leader].data_dir.join("damaged").exists());
            cluster.restart(current);
            repaired(&cluster, leader, 1).await;
            repaired(&cluster, behind, 0).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn damage_that_a_snapshot_replaces_is_reported_as_repaired() {
        run(async {
            let mut cluster = filled(3, &["--partitions=1"], &mut seed(671)).await;
            let leader = cluster.leader().await;
            let (behind, other) = ((leader + 1) % 3, (leader + 2) % 3);
            cluster.kill(behind);
            compact_log(&cluster, leader).await;
            flush(&cluster, other).await;
            [leader, other].into_iter().for_each(|at| cluster.pause(at));
            damage(&cluster, behind, "large", |size| size / 2);
            cluster.restart(behind);
            eventually("the scrub", || async {
                let scrub = cluster.command(behind, &["scrub"]).await;
                if scrub.out.contains("/large/") { Ok(()) } else { Err(format!("{scrub:?}")) }
            })
            .await;
            [leader, other].into_iter().for_each(|at| cluster.resume(at));
            repaired(&cluster, behind, 1).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_repair_waits_for_an_intact_copy_and_serves_no_client_meanwhile() {
        run(async {
            let mut cluster = filled(3, &["--partitions=1"], &mut seed(667)).await;
            (1..3).for_each(|at| cluster.kill(at));
            damage(&cluster, 0, "large", |size| size / 2);
            cluster.command(0, &["scrub"]).await;
            reports(&cluster, 0, "no other running member has an intact and current copy of its data").await;
            assert!(!cluster.nodes[0].data_dir.join("damaged").exists());

            invert(&tree(&cluster, 1).join("current"), 10, 1);
            cluster.restart(1);
            reports(&cluster, 1, "serves no clients until it has received 1 of its replicas").await;
            let stale = cluster.command(1, &["get", "cold/0/key", "--consistency=s", "--command-timeout=1s"]).await;
            assert!(stale.code == Some(1) && stale.out.is_empty(), "{stale:?}");
            assert_eq!(cluster.client(1).members().await.expect_err("no state").code(), Code::Unavailable);
            let mut http = Http::connect(&cluster.nodes[1].endpoint()).await;
            for (path, body) in [("/v3/kv/range", r#"{"key":"YQ==","serializable":true}"#), ("/console/api/keys", "{}")]
            {
                let reply = http.post(path, body).await;
                // Released clients recognize a repair by this text.
                let is_repairing = reply.body.contains("sinew: this member is repairing its data");
                assert!(reply.status == 503 && is_repairing, "{path}: {}", reply.body);
            }
            cluster.kill(1);

            (1..3).for_each(|at| cluster.restart(at));
            repaired(&cluster, 0, 1).await;
            repaired(&cluster, 1, 1).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_repair_fetches_only_the_damaged_partition_and_the_others_are_served_meanwhile() {
        run(async {
            let Some(disk) = BadDisk::new() else { return };
            let (mut cluster, prng) = (started(3, &["--partitions=8"]).await, &mut seed(670));
            cluster.kill(2);
            disk.start(|| cluster.restart(2));
            cluster.wait_ready().await;
            let mut pairs = fill(&cluster, 0..320, 8000, prng).await;
            flush_all(&cluster).await;
            pairs.extend(fill(&cluster, (0..320).step_by(3), 8000, prng).await);
            pairs.extend(fill(&cluster, 320..324, 140_000, prng).await);
            for key in (1..320).step_by(5).map(key) {
                cluster.client(0).delete(&key).await.expect("a delete");
                pairs.remove(&key);
            }
            for (repairs, damaged) in [(1, key(320)), (2, key(163))] {
                flush_all(&cluster).await;
                let data_bytes = cluster.client(2).status().await.expect("a status").db_size as f64;
                let before = metrics(&cluster, 2).await.sum("sinew_peer_received_bytes_total");
                flip(&engine(&cluster, 2), &pairs[&damaged]);
                // A snapshot is received into this directory, so the repair cannot finish yet.
                let received = next_tree(&cluster, 2);
                disk.delay_syncs(&received, Duration::MAX);
                cluster.command(2, &["scrub"]).await;
                reports(&cluster, 2, "receiving 1 of its replicas from the others, and serves what is intact").await;
                let (client, written) = (cluster.client(2), fill(&cluster, 400..420, 100, prng).await);
                for (key, value) in &written {
                    eventually("a write", || async {
                        client.put(key, value.clone()).await.map_err(|it| it.to_string())
                    })
                    .await;
                    assert!(client.get(key).await.expect("a read").kvs[0].value == value);
                }
                pairs.extend(written);
                disk.delay_syncs(&received, Duration::ZERO);
                wait_for_repairs(&cluster, 2, repairs).await;
                let received = metrics(&cluster, 2).await.sum("sinew_peer_received_bytes_total") - before;
                assert!(
                    received > 0.05 * data_bytes && received <= 0.3 * data_bytes,
                    "{received} of {data_bytes} bytes"
                );
                assert_eq!(cluster.output(2).matches("installing a snapshot").count(), repairs);
                has_all(&cluster, 2, &pairs).await;
            }
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_hundred_flipped_bytes_are_repaired_under_load() {
        for cluster in 0..5 {
            let flags = ["--partitions=8", "--replication-factor=3"];
            run(async { repair_under_load(5, &flags, 20, &mut seed(6630 + cluster)).await });
        }
    }

    #[test]
    #[ignore = "soak"]
    fn a_node_with_several_partitions_is_repaired_under_load() {
        run(async { repair_under_load(4, &["--partitions=4", "--replication-factor=3"], 3, &mut seed(662)).await });
    }
}
