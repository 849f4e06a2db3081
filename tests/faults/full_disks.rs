//! Full disks on all members, and a data directory that disappears: reads continue and no data is lost.

use std::cell::Cell;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use api::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest};
use test_machine::SmallDisk;

use crate::support::cli::Cli;
use crate::support::client::{create_request, prefix_request, revision};
use crate::support::cluster::Cluster;
use crate::support::http;
use crate::support::placement::listed;
use crate::support::scenario::{eventually, run};

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
const LARGE: usize = 500_000;

fn key(prefix: &str, number: usize) -> String {
    format!("{prefix}/{number:04}")
}

/// Writes large values, numbered from `first`, through all members in turn until writes have been refused for lack of
/// disk space for a few seconds. Returns the number of the next value.
async fn fill(cluster: &Cluster, prefix: &str, first: usize) -> usize {
    let clients = cluster.clients();
    let (mut number, mut refused) = (first, 0);
    while refused < 8 {
        assert!(number < 2_000, "a gigabyte fitted");
        match clients[number % 3].put(&key(prefix, number), vec![7; LARGE]).await {
            Ok(_) => (number, refused) = (number + 1, 0),
            Err(status) => {
                assert_eq!(status.message(), NO_SPACE, "refused by name, and in time");
                refused += 1;
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }
    }
    number
}

/// All members serve linearizable reads, and hold exactly what was acknowledged. Values are read one per request,
/// because a single response of hundreds of megabytes times out on a busy machine.
async fn assert_serves_reads(cluster: &mut Cluster, prefix: &str, acknowledged: usize) {
    let value = &vec![7; LARGE];
    for at in 0..3 {
        assert_eq!(cluster.exited(at), None, "member {at} stopped");
    }
    let reads = cluster.clients().into_iter().enumerate().map(|(at, client)| async move {
        let count = client.range(RangeRequest { count_only: true, ..prefix_request(prefix) }).await.expect("a count");
        assert_eq!(usize::try_from(count.count), Ok(acknowledged), "at member {at}");
        for number in 0..acknowledged {
            let response = client.get(&key(prefix, number)).await.expect("a read");
            assert!(response.kvs[0].value == *value, "value {number} differs at member {at}");
        }
    });
    futures_util::future::join_all(reads).await;
}

/// Deletes what [`fill`] wrote, a hundred keys at a time, since one request may not delete all. Returns the last
/// revision.
async fn delete_all(cluster: &Cluster, prefix: &str) -> i64 {
    let mut last = 0;
    for hundred in 0..20 {
        let keys = prefix_request(&format!("{prefix}/{hundred:02}"));
        let request = DeleteRangeRequest { key: keys.key, range_end: keys.range_end, ..Default::default() };
        let deleted = cluster.client(0).kv().delete_range(request).await.expect("a delete").into_inner();
        last = revision(deleted.header.as_ref());
    }
    last
}

fn log_mib(data_dir: &Path) -> u64 {
    let files = fs::read_dir(data_dir.join("wal")).expect("the log");
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum::<u64>() >> 20
}

/// Resizes the ballast, which is open for appending, so that its disk has this much free space.
fn leave_free(mut ballast: &fs::File, bytes: u64) {
    while ballast.write_all(&vec![1; 1 << 20]).is_ok() {}
    ballast.set_len(ballast.metadata().expect("a size").len() - bytes).expect("less ballast");
}

async fn keep_disk_short_until_log_is_below(mib: u64, ballast: &fs::File, data_dir: &Path) {
    eventually("a smaller log", || async {
        leave_free(ballast, 40 << 20);
        if log_mib(data_dir) < mib { Ok(()) } else { Err(format!("{} MiB", log_mib(data_dir))) }
    })
    .await;
}

async fn takes_large_writes_again(cluster: &Cluster) {
    for client in cluster.clients() {
        let write = || async { client.put("again", vec![7; LARGE]).await.map_err(|status| status.to_string()) };
        eventually("large writes again", write).await;
    }
}

/// Writes until `sinew status` and the probes report a cluster that serves only reads. A compaction can occupy disk
/// space for longer than [`fill`] waits and then release it, so one refusal does not prove that the disks stay full.
/// Returns how many writes were acknowledged.
async fn fill_until_reported(cluster: &Cluster, prefix: &str) -> usize {
    let acknowledged = Cell::new(0);
    let fill_and_check = || async {
        acknowledged.set(fill(cluster, prefix, acknowledged.get()).await);
        check_reports_reads_only(cluster).await
    };
    eventually("full disks are reported", fill_and_check).await;
    acknowledged.get()
}

async fn check_reports_reads_only(cluster: &Cluster) -> Result<(), String> {
    let status = Cli::new(["status", "--endpoints", &cluster.endpoints().join(",")]).spawn().ended().await;
    let parts = ["Available       FOR READS ONLY, 3 of 3", "has a disk that is nearly full"];
    if status.status.code() != Some(1) || !parts.iter().all(|part| status.output.contains(part)) {
        return Err(status.output);
    }
    let port = cluster.nodes[0].client_port;
    let probe = |path| async move {
        let response = tokio::task::spawn_blocking(move || http::get(port, path)).await.expect("a thread");
        response.expect("a response")
    };
    assert_eq!(probe("/readyz").await.0, 200, "it serves reads");
    let (readiness, health) = (probe("/readyz?verbose").await.1, probe("/health").await.0);
    if readiness.contains("reads only") && health == 503 { Ok(()) } else { Err(format!("{health}, {readiness}")) }
}

#[test]
fn a_member_whose_data_directory_is_deleted_stops_and_says_so() {
    // etcd goes on without its data.
    run(async {
        let mut cluster = Cluster::start(3).await;
        // The member may write a file in between.
        let gone = || async { fs::remove_dir_all(&cluster.nodes[1].data_dir).map_err(|error| error.to_string()) };
        eventually("deleted under an idle member", gone).await;
        let status = cluster.wait_exit(1).await;
        assert!(!status.success(), "{status}");
        let said = cluster.output(1);
        assert!(said.contains("deleted, moved or replaced while this member was running"), "{said}");
        cluster.client(0).put("still/there", "1").await.expect("the others go on");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_disk_that_the_log_has_filled_takes_writes_again_by_itself() {
        // Not on etcd, which stops when its disk is full.
        run(async {
            let mut cluster = Cluster::prepare(1, &["--partitions=2"]);
            let Some(disk) = SmallDisk::mount(&cluster.nodes[0].data_dir) else { return };
            cluster.restart(0);
            cluster.wait_ready().await;
            let client = cluster.client(0);
            client.put("kept", "1").await.expect("a put");
            // Writes that fail their compare fill only the log. A node keeps the entries from before its start until it
            // has as many new ones as it retains.
            for at in 0..250 {
                if at == 130 {
                    cluster.terminate(0);
                    cluster.wait_exit(0).await;
                    cluster.restart(0);
                    cluster.wait_ready().await;
                }
                let response = cluster.client(0).txn(create_request("kept", vec![7; LARGE])).await;
                assert!(!response.expect("a transaction").succeeded);
            }
            let data_dir = cluster.nodes[0].data_dir.clone();
            let log_mib = || log_mib(&data_dir);
            // The next segment is allocated in the background. Without it, the log could not free enough to end the
            // alarm.
            let is_large = || async { if log_mib() >= 130 { Ok(()) } else { Err(format!("{} MiB", log_mib())) } };
            eventually("a log of 130 MiB", is_large).await;
            // After a restart, the node does not know how much log it retains.
            cluster.terminate(0);
            cluster.wait_exit(0).await;
            let ballast = fs::OpenOptions::new().append(true).open(disk.fill()).expect("the ballast");
            leave_free(&ballast, 2 << 20);
            cluster.restart(0);
            cluster.wait_ready().await;
            eventually("the disk is short, and then has space again", || async {
                let output = cluster.output(0);
                if output.contains("disk space is available again") { Ok(()) } else { Err(output) }
            })
            .await;
            let write = || async { client.put("again", vec![7; LARGE]).await.map_err(|status| status.to_string()) };
            eventually("large writes again", write).await;

            // While the disk stays short, the log also gives up the entries that it has retained.
            keep_disk_short_until_log_is_below(36, &ballast, &data_dir).await;
            cluster.kill(0);
            cluster.restart(0);
            cluster.wait_ready().await;
            assert_eq!(cluster.client(0).get("kept").await.expect("a read").kvs[0].value, "1");
        });
    }

    #[test]
    #[ignore = "slow"]
    fn deletes_free_a_disk_on_which_another_program_has_used_the_released_reserve() {
        run(async {
            let mut cluster = Cluster::prepare(1, &[]);
            let Some(disk) = SmallDisk::mount(&cluster.nodes[0].data_dir) else { return };
            cluster.restart(0);
            cluster.wait_ready().await;
            let client = cluster.client(0);
            for number in 0..300 {
                client.put(&key("one", number), vec![7; LARGE]).await.expect("a put");
            }
            let data_dir = cluster.nodes[0].data_dir.clone();
            // Otherwise the log would make space for the flush of the deletes. It keeps a quarter of the data.
            let ballast = fs::OpenOptions::new().append(true).open(disk.fill()).expect("the ballast");
            keep_disk_short_until_log_is_below(70, &ballast, &data_dir).await;
            cluster.terminate(0);
            cluster.wait_exit(0).await;
            // This much is left after a flush has run out of space.
            let reserve = fs::OpenOptions::new().write(true).open(data_dir.join("RESERVE"));
            reserve.and_then(|file| file.set_len(12 << 20)).expect("a smaller reserve");
            leave_free(&ballast, 0);
            cluster.restart(0);
            cluster.wait_ready().await;

            let compaction = CompactionRequest { revision: delete_all(&cluster, "one").await, physical: false };
            cluster.client(0).kv().compact(compaction).await.expect("a compaction");
            takes_large_writes_again(&cluster).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_node_with_a_full_disk_gives_up_its_replicas_and_its_alarm_leaves_with_it() {
        run(async {
            let mut cluster = Cluster::prepare(2, &["--partitions=2", "--replication-factor=1"]);
            let Some(disk) = SmallDisk::mount(&cluster.nodes[1].data_dir) else { return };
            (0..2).for_each(|at| cluster.restart(at));
            cluster.wait_ready().await;
            // This leaves half of the space at which the alarm is raised.
            let ballast = fs::OpenOptions::new().write(true).open(disk.fill()).expect("the ballast");
            ballast.set_len(ballast.metadata().expect("a size").len() - (32 << 20)).expect("less ballast");
            cluster.wait_placement("n1 has no replica", |list| list.settled && listed(list, 1).replicas == 0).await;
            eventually("status reports a full node in an available cluster", || async {
                let status = cluster.command(0, &["status"]).await;
                let parts = ["n1 has a disk that is nearly full", "waiting: node n1 has too little disk space"];
                let is_expected = status.code == Some(0) && parts.iter().all(|part| status.out.contains(part));
                if is_expected { Ok(()) } else { Err(status.out) }
            })
            .await;
            for (at, expected) in [(0, 200), (1, 503)] {
                eventually("the health of a node", || async {
                    let (code, body) = http::get(cluster.nodes[at].client_port, "/health").expect("a response");
                    if code == expected { Ok(()) } else { Err(body) }
                })
                .await;
            }

            cluster.succeeds(0, &["node", "remove", "n1"]).await;
            eventually("the alarm is cleared", || async {
                let errors = cluster.client(0).status().await.map_err(|status| status.to_string())?.errors;
                if errors.is_empty() { Ok(()) } else { Err(errors.join(", ")) }
            })
            .await;
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_cluster_whose_disks_are_full_serves_reads_restarts_and_recovers() {
        // Not on etcd, which stops when its disk is full.
        run(async {
            let mut cluster = Cluster::prepare(3, &[]);
            let disks: Option<Vec<_>> = cluster.nodes.iter().map(|node| SmallDisk::mount(&node.data_dir)).collect();
            let Some(disks) = disks else { return };
            (0..3).for_each(|at| cluster.restart(at));
            cluster.wait_ready().await;
            let acknowledged = fill_until_reported(&cluster, "one").await;
            assert_serves_reads(&mut cluster, "one", acknowledged).await;

            // Another program uses the remaining space, and what the members then release. All members restart.
            for (disk, node) in disks.iter().zip(&cluster.nodes) {
                disk.fill();
                eventually("the reserve is released", || async {
                    let bytes = fs::metadata(node.data_dir.join("RESERVE")).expect("the reserve").len();
                    if bytes <= 16 << 20 { Ok(()) } else { Err(format!("{bytes} bytes")) }
                })
                .await;
            }
            (0..3).for_each(|at| cluster.kill(at));
            let ballast: Vec<_> = disks.iter().map(SmallDisk::fill).collect();
            (0..3).for_each(|at| cluster.restart(at));
            cluster.wait_ready().await;
            assert_serves_reads(&mut cluster, "one", acknowledged).await;

            // Recovery by deleting keys.
            let revision = delete_all(&cluster, "one").await;
            let compaction = CompactionRequest { revision, physical: false };
            cluster.client(1).kv().compact(compaction).await.expect("a compaction");
            takes_large_writes_again(&cluster).await;

            // Recovery by enlarging the disks.
            let acknowledged = fill(&cluster, "two", 0).await;
            assert_serves_reads(&mut cluster, "two", acknowledged).await;
            disks.iter().for_each(SmallDisk::enlarge);
            takes_large_writes_again(&cluster).await;
            assert_serves_reads(&mut cluster, "two", acknowledged).await;
            drop(ballast);
        });
    }
}
