//! Disks that fail reads, hang or lack the space for a repair: the trouble stays with their member.

use std::fs::{self, File};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use api::etcdserverpb::RangeRequest;
use api::sinew::v1::JoinTokenRequest;
use api::sinew::v1::nodes_client::NodesClient;
use test_machine::{BadDisk, SmallDisk};

use crate::support::client::{prefix_request, put};
use crate::support::cluster::{Cluster, peer_url};
use crate::support::damage::{files, find, flip, invert, limit_address_space};
use crate::support::repairs::{
    REPAIRED, SMALL_CACHE, engine, fill, flush, flush_all, has_all, has_error, key, reports, started, stop,
    wait_for_repairs,
};
use crate::support::scenario::{eventually, random_value, run, seed};
use crate::support::versions::wait_for_last_format;

const SINGLE: [&str; 2] = ["--partitions", "1"];

/// The bytes that a thread or a process has read from devices.
fn read_bytes(proc_dir: &str) -> u64 {
    let io = fs::read_to_string(format!("/proc/{proc_dir}/io")).unwrap_or_default();
    io.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok()).unwrap_or(0)
}

#[test]
fn every_scrub_reads_the_device() {
    run(async {
        let cluster = started(1, &SINGLE).await;
        let probe = cluster.nodes[0].log.with_extension("probe");
        fs::write(&probe, [1; 4096]).expect("a file");
        let file = File::open(&probe).expect("a file");
        file.sync_all().expect("a sync");
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("advice");
        let before = read_bytes("thread-self");
        fs::read(&probe).expect("a file");
        if read_bytes("thread-self") == before {
            return test_machine::skip("the temporary directory has no device whose reads are counted");
        }
        // 2 MB each in tables and in value files, and 4 MB in the log.
        fill(&cluster, 0..50, 40_000, &mut seed(841)).await;
        fill(&cluster, 50..60, 200_000, &mut seed(842)).await;
        flush(&cluster, 0).await;
        let process = cluster.pid(0).to_string();
        for _ in 0..2 {
            let before = read_bytes(&process);
            cluster.succeeds(0, &["scrub"]).await;
            assert!(read_bytes(&process) - before >= 7_000_000, "{} bytes", read_bytes(&process) - before);
        }
    });
}

/// Three members, of which the last has a small disk.
async fn with_small_disk() -> Option<(Cluster, SmallDisk)> {
    let mut cluster = Cluster::prepare(3, &[SMALL_CACHE, SINGLE].concat());
    limit_address_space(&mut cluster);
    let disk = SmallDisk::with_size(&cluster.nodes[2].data_dir, "260m")?;
    (0..3).for_each(|at| cluster.restart(at));
    cluster.wait_ready().await;
    wait_for_last_format(&cluster).await;
    Some((cluster, disk))
}

fn leave_free(disk: &SmallDisk, bytes: u64) {
    let space = rustix::fs::statvfs(disk.path()).expect("a disk");
    let ballast = File::create(disk.path().join("ballast")).expect("a file");
    let length = space.f_bavail * space.f_frsize - bytes;
    rustix::fs::fallocate(ballast, rustix::fs::FallocateFlags::empty(), 0, length).expect("disk space");
}

/// Writes through a healthy member until a condition holds. No write may be refused for lack of space.
async fn write_until(cluster: &Cluster, what: &str, is_done: impl Fn() -> bool) {
    let client = cluster.client(0);
    eventually(what, || async {
        let result = client.put("meanwhile", vec![1; 3000]).await;
        assert!(!result.as_ref().is_err_and(|status| status.message().contains("space exceeded")), "{result:?}");
        if result.is_ok() && is_done() { Ok(()) } else { Err(format!("{result:?}")) }
    })
    .await;
}

async fn wait_for_preferred_leader(cluster: &Cluster) {
    let leads = || async { if cluster.leader().await == 0 { Ok(()) } else { Err(String::new()) } };
    eventually("the preferred leader", leads).await;
}

/// Starts the first member on this disk and these followers, and waits until the first one leads.
async fn start_with_leader_on(disk: &BadDisk, cluster: &mut Cluster, followers: Range<usize>) {
    cluster.nodes[0].flags.extend(["--leader-priority".to_owned(), "1".to_owned()]);
    disk.start(|| cluster.restart(0));
    for at in followers {
        cluster.restart(at);
    }
    wait_for_preferred_leader(cluster).await;
}

/// Makes the syncs below a path hang, and writes through a follower more than the leader can buffer. Another member
/// must take over. The former leader is not called, because its client threads may hang too.
async fn writes_continue_while_syncs_hang(disk: &BadDisk, cluster: &Cluster, below: &Path) {
    let client = cluster.client(1);
    let former_leader = client.status().await.expect("a status").leader;
    disk.delay_syncs(below, Duration::MAX);
    let value = random_value(&mut seed(847), 1_200_000);
    for number in 0..100 {
        let attempt = || async { client.put(&key(number), value.clone()).await.map_err(|it| it.to_string()) };
        eventually("a write through a healthy member", attempt).await;
    }
    eventually("another leader", || async {
        let leader = client.status().await.map_err(|it| it.to_string())?.leader;
        if [0, former_leader].contains(&leader) { Err(format!("{leader:x} leads")) } else { Ok(()) }
    })
    .await;
}

/// Keeps reading the history of a member, which unlike its current rows needs the tables. New connections reach each
/// client thread that still runs.
async fn read_history_on_all_threads(cluster: &Cluster, at: usize, revision: i64) {
    loop {
        let client = cluster.client(at).with_timeout(Duration::from_millis(100));
        // A blocked thread does not respond.
        drop(client.range(RangeRequest { serializable: true, revision, ..prefix_request("history") }).await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_repair_that_needs_the_space_of_the_damaged_engine_does_not_stop_writes() {
        run(async {
            let Some((mut cluster, disk)) = with_small_disk().await else { return };
            let pairs = fill(&cluster, 0..35, 1_000_000, &mut seed(845)).await;
            flush_all(&cluster).await;
            stop(&mut cluster, 2).await;
            leave_free(&disk, 55 << 20);
            let current = files(&engine(&cluster, 2)).into_iter().find(|file| file.ends_with("current"));
            invert(&current.expect("a tree"), 10, 1);
            cluster.restart(2);
            write_until(&cluster, "the repair", || cluster.output(2).contains(REPAIRED)).await;
            assert!(cluster.output(2).contains("deleted the damaged engine to free disk space"));
            for (key, value) in &pairs {
                assert!(cluster.client(2).get(key).await.expect("a key").kvs[0].value == value);
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_node_joins_with_disk_space_for_the_compressed_data() {
        run(async {
            let mut cluster = started(1, &SINGLE).await;
            let client = cluster.client(0);
            let token = NodesClient::new(client.channel()).token(JoinTokenRequest { ttl_ms: 0 }).await;
            let token = token.expect("a token").into_inner().token;
            let address = peer_url(&cluster, 0);
            let new = cluster.prepare_node(&["--join", &address, "--join-token", &token]);
            let Some(_disk) = SmallDisk::with_size(&cluster.nodes[new].data_dir, "200m") else { return };
            for number in 0..800 {
                put(&client, &key(number), vec![7; 120_000]).await;
            }
            flush(&cluster, 0).await;
            cluster.restart(new);
            eventually("the new node", || {
                // The reported size follows a compaction with a delay.
                if cluster.exited(new).is_some() {
                    cluster.restart(new);
                }
                let log = cluster.output(new);
                std::future::ready(if log.contains("ready to serve client requests") { Ok(()) } else { Err(log) })
            })
            .await;
            cluster.kill(new);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_repair_waits_until_the_copy_fits() {
        run(async {
            let Some((cluster, disk)) = with_small_disk().await else { return };
            let mut prng = seed(846);
            for number in 0..35 {
                put(&cluster.client(0), &format!("blob/{number}"), random_value(&mut prng, 1_000_000)).await;
            }
            let pairs = fill(&cluster, 0..10, 2000, &mut prng).await;
            flush_all(&cluster).await;
            leave_free(&disk, 55 << 20);
            flip(&engine(&cluster, 2), &pairs[&key(5)]);
            cluster.command(2, &["scrub"]).await;
            reports(&cluster, 2, "the disk has no space for a second copy").await;
            write_until(&cluster, "a write", || true).await;
            disk.enlarge();
            wait_for_repairs(&cluster, 2, 1).await;
            has_all(&cluster, 2, &pairs).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_leader_whose_data_files_hang_hands_over_and_is_not_counted() {
        run(async {
            let Some(disk) = BadDisk::new() else { return };
            let mut cluster = Cluster::prepare(3, &SINGLE);
            start_with_leader_on(&disk, &mut cluster, 1..3).await;
            writes_continue_while_syncs_hang(&disk, &cluster, &engine(&cluster, 0)).await;
            has_error(&cluster, 0, "it makes no progress in group 0").await;
            let has_moved = || async { if cluster.leader().await == 0 { Err(String::new()) } else { Ok(()) } };
            eventually("all members follow another leader", has_moved).await;
            let status = cluster.command(1, &["status"]).await.out;
            assert!(status.contains("makes no progress"), "{status}");
            assert_eq!(cluster.command(1, &["node", "can-stop", "n2"]).await.code, Some(1));
            assert_eq!(cluster.command(1, &["node", "can-stop", "n0"]).await.code, Some(0));

            disk.delay_syncs(&engine(&cluster, 0), Duration::ZERO);
            wait_for_preferred_leader(&cluster).await;
            assert_eq!(cluster.client(0).get(&key(99)).await.expect("a key").count, 1);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_leader_whose_data_files_hang_hands_over_while_a_founder_is_absent() {
        run(async {
            let Some(disk) = BadDisk::new() else { return };
            let mut cluster = Cluster::prepare(5, &SINGLE);
            start_with_leader_on(&disk, &mut cluster, 1..4).await;
            writes_continue_while_syncs_hang(&disk, &cluster, &engine(&cluster, 0)).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_leader_whose_data_files_hang_hands_over_although_its_reads_are_blocked() {
        run(async {
            let Some(disk) = BadDisk::new() else { return };
            let mut cluster = Cluster::prepare(3, &SINGLE);
            start_with_leader_on(&disk, &mut cluster, 1..3).await;
            wait_for_last_format(&cluster).await;
            let revision = put(&cluster.client(0), "history", "old").await;
            put(&cluster.client(0), "history", "new").await;
            // The engine blocks the readers of its tables while it syncs their list. The first flush writes this one.
            let table_list = engine(&cluster, 0).join("00000001/v1");
            assert!(!table_list.exists(), "the engine has already flushed");
            tokio::select! {
                () = writes_continue_while_syncs_hang(&disk, &cluster, &table_list) => {}
                () = read_history_on_all_threads(&cluster, 0, revision) => {}
            }
            assert_eq!(cluster.command(1, &["node", "can-stop", "n2"]).await.code, Some(1));

            disk.delay_syncs(&table_list, Duration::ZERO);
            wait_for_preferred_leader(&cluster).await;
            assert_eq!(cluster.client(0).get(&key(99)).await.expect("a key").count, 1);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_request_for_a_snapshot_does_not_stop_a_leader_that_has_applied_nothing() {
        run(async {
            let Some(disk) = BadDisk::new() else { return };
            let mut cluster = started(3, &SINGLE).await;
            let pairs = fill(&cluster, 0..5, 2000, &mut seed(848)).await;
            flush(&cluster, 2).await;
            (0..3).for_each(|at| cluster.kill(at));
            fs::remove_file(find(&engine(&cluster, 2), &pairs[&key(0)]).remove(0).0).expect("a table");
            for at in [2, 0, 1] {
                cluster.nodes[at].flags.extend(["--election-timeout".to_owned(), "2000".to_owned()]);
            }
            cluster.restart(2);
            let other = BadDisk::new().expect("the same permission");
            for (at, disk) in [(0, &disk), (1, &other)] {
                disk.delay_syncs(&cluster.nodes[at].data_dir.join("wal"), Duration::from_millis(400));
                disk.start(|| cluster.restart(at));
            }
            wait_for_repairs(&cluster, 2, 1).await;
            assert!(cluster.exited(0).is_none() && cluster.exited(1).is_none());
            has_all(&cluster, 2, &pairs).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn an_unreadable_sector_is_repaired_whether_a_start_or_a_compaction_meets_it() {
        run(async {
            let Some(disk) = BadDisk::new() else { return };
            let mut cluster = started(3, &SINGLE).await;
            let mut pairs = fill(&cluster, 0..100, 2000, &mut seed(843)).await;
            flush_all(&cluster).await;
            stop(&mut cluster, 2).await;
            let (table, _) = find(&engine(&cluster, 2), &pairs[&key(50)]).pop().expect("a table");
            let size = fs::metadata(&table).expect("a table").len();
            disk.fail_reads(&table, size - 512..size);
            disk.start(|| cluster.restart(2));
            wait_for_repairs(&cluster, 2, 1).await;

            flush(&cluster, 2).await;
            let (table, offset) = find(&engine(&cluster, 2), &pairs[&key(50)]).pop().expect("a table");
            disk.fail_reads(&table, offset..offset + 1);
            pairs.extend(fill(&cluster, (0..30).chain(70..100), 2000, &mut seed(844)).await);
            has_all(&cluster, 0, &pairs).await;
            // It fails if the member restarts meanwhile.
            cluster.command(2, &["defrag"]).await;
            wait_for_repairs(&cluster, 2, 2).await;
            has_all(&cluster, 2, &pairs).await;
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_repair_needs_disk_space_only_for_the_compressed_copy() {
        run(async {
            let Some((cluster, disk)) = with_small_disk().await else { return };
            for number in 0..1000 {
                put(&cluster.client(0), &format!("json/{number}"), format!("{{\"n\":{number}}}").repeat(4000)).await;
            }
            let pairs = fill(&cluster, 0..10, 2000, &mut seed(846)).await;
            flush_all(&cluster).await;
            leave_free(&disk, 55 << 20);
            flip(&engine(&cluster, 2), &pairs[&key(5)]);
            cluster.command(2, &["scrub"]).await;
            write_until(&cluster, "the repair", || cluster.output(2).contains(REPAIRED)).await;
            has_all(&cluster, 2, &pairs).await;
        });
    }
}
