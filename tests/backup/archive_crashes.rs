//! Backs up a bank while partitions split and merge, and members, backup processes and the store are killed. Every
//! extracted revision must have exactly the keys that the cluster had.
//!
//! The tests with a real S3 server are ignored: `cargo xtask conformance --only s3` installs MinIO and runs them.

use std::cell::Cell;
use std::fs;
use std::time::Duration;

use api::etcdserverpb::TxnRequest;
use archive::{Encoded, Segment};
use tempfile::TempDir;

use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
use crate::support::background::Background;
use crate::support::bucket::{ALWAYS, Bucket, Fault, Filter, SECRET};
use crate::support::cli::Cli;
use crate::support::client::{Client, put, put_op, revision, swap_request};
use crate::support::cluster::Cluster;
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run, seed};

const ACCOUNTS: u64 = 20;

/// MinIO on loopback, with the bucket `backups`.
struct Minio {
    port: u16,
    process: Option<Background>,
    data: TempDir,
}

impl Minio {
    async fn start() -> Self {
        let mut server = Self { port: free_port(), data: tempfile::tempdir().expect("a directory"), process: None };
        fs::create_dir_all(server.data.path().join("data/backups")).expect("a bucket");
        server.restart().await;
        server
    }

    async fn restart(&mut self) {
        let command = Cli::program(std::env::var_os("SINEW_TEST_MINIO").expect("SINEW_TEST_MINIO"))
            .args(["server", "data", "--quiet", &format!("--address=127.0.0.1:{}", self.port)])
            .envs([("MINIO_ROOT_USER", "tester"), ("MINIO_ROOT_PASSWORD", SECRET)])
            .env("HOME", self.data.path())
            .envs(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")));
        self.process = Some(command.current_dir(self.data.path()).spawn());
        let archive = TestArchive::in_bucket(self.port, SECRET);
        eventually("the bucket can be listed", || archive.list()).await;
    }

    fn kill(&mut self) {
        self.process = None;
    }
}

/// Moves one unit between two accounts, and records the transfer in a key of its own. Returns the revision.
async fn transfer(client: &Client, from: u64, to: u64) -> Option<i64> {
    let mut txn = TxnRequest::default();
    for (account, amount) in [(from, -1), (to, 1)] {
        let key = format!("account/{account:02}");
        let found = client.get(&key).await.ok()?.kvs.pop().unwrap_or_default();
        let balance = std::str::from_utf8(&found.value).ok()?.parse().unwrap_or(0_i64) + amount;
        let swap = swap_request(&key, found.mod_revision, balance.to_string());
        txn.compare.extend(swap.compare);
        txn.success.extend(swap.success);
    }
    txn.success.push(put_op(&format!("transfer/{from}/{to}"), ""));
    client.txn(txn).await.ok().filter(|done| done.succeeded).map(|done| revision(done.header.as_ref()))
}

/// Runs the bank under faults, with two backup processes. Returns the cluster, and the revisions of the transfers.
async fn back_up_a_bank(archive: &TestArchive, mut store: Option<&mut Minio>) -> (Cluster, Vec<i64>) {
    let mut cluster = Cluster::start_with(4, &["--partitions=1"]).await;
    let mut backups = vec![archive.start(&cluster, "--snapshot-every=3s")];
    backups[0].prints(RESTORABLE).await;
    backups.push(archive.start(&cluster, "--snapshot-every=3s"));
    let (is_done, transfers) = (Cell::new(false), Cell::new(0));
    let teller = async |(number, client): (u64, Client)| {
        let (mut prng, mut revisions) = (seed(510 + number), Vec::new());
        let client = client.with_timeout(Duration::from_secs(2));
        while !is_done.get() {
            let from = prng.below(ACCOUNTS);
            let done = transfer(&client, from, (from + 1 + prng.below(ACCOUNTS - 1)) % ACCOUNTS).await;
            transfers.set(transfers.get() + usize::from(done.is_some()));
            revisions.extend(done);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        revisions
    };
    let tellers = futures_util::future::join_all((0..).zip(cluster.clients()).map(teller));
    let faults = async {
        let progress = async || {
            let wanted = transfers.get() + 15;
            eventually("transfers", || async { (transfers.get() >= wanted).ok_or_else(String::new) }).await;
        };
        let changes = ["split --at=account/10 --replication-factor=3", "split --at=account/05", "merge 2 4"];
        for (round, change) in changes.into_iter().enumerate() {
            archive.check(0, &format!("partition {change} {}", endpoints(&cluster)), "").await;
            progress().await;
            // A process that is still starting would fail.
            backups[0].prints(RESTORABLE).await;
            backups[1].prints(RESTORABLE).await;
            cluster.kill(round);
            store.iter_mut().for_each(|store| store.kill());
            progress().await;
            drop(backups.remove(0));
            if let Some(store) = &mut store {
                store.restart().await;
            }
            cluster.restart(round);
            cluster.wait_ready().await;
            backups.push(archive.start(&cluster, "--snapshot-every=3s"));
        }
        is_done.set(true);
    };
    let (revisions, ()) = tokio::join!(tellers, faults);
    let mut revisions = revisions.concat();
    revisions.sort_unstable();
    archive.reaches(*revisions.last().expect("a transfer")).await;
    for backup in backups {
        assert!(!backup.output().contains(SECRET));
        stop(backup).await;
    }
    assert!(!archive.check(0, "backup verify ARCHIVE", "intact").await.contains("Gap"));
    (cluster, revisions)
}

/// Compares the last revision, and random ones: those of transfers, and those just before, which they use too.
async fn compare_random(archive: &TestArchive, cluster: &Cluster, revisions: &[i64], count: usize) {
    let mut prng = seed(51);
    let random = (0..count).map(|_| revisions[prng.below(revisions.len() as u64) as usize] - prng.below(2) as i64);
    for revision in random.chain(revisions.last().copied()) {
        assert_eq!(archive.compare(cluster, revision).await, Ok(()));
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_directory_restores_every_revision_and_the_check_finds_planted_defects() {
        run(async {
            let archive = TestArchive::in_directory();
            let (cluster, revisions) = back_up_a_bank(&archive, None).await;
            compare_random(&archive, &cluster, &revisions, 10).await;

            // Later snapshots would hide the defects.
            archive.objects("snapshots")[1..].iter().for_each(|path| fs::remove_file(path).expect("a snapshot"));
            let paths = archive.objects("changes");
            let read =
                |(at, path)| Encoded(fs::read(path).expect("a file").into()).decode(at).expect("a segment").segment;
            let mut segments: Vec<Segment> = (1..).zip(&paths).map(read).collect();
            let at = segments.iter().rposition(|segment| !segment.events.is_empty()).expect("a transfer");
            let last = segments[at].through;
            assert_eq!(archive.compare(&cluster, last).await, Ok(()));

            // The segment is valid, so only the comparison can find the torn transaction.
            segments[at].events.pop();
            fs::write(&paths[at], segments[at].encode_object().expect("a segment").0).expect("a file");
            assert!(archive.compare(&cluster, last).await.is_err_and(|error| error.contains("the keys differ")));
            fs::remove_file(&paths[at / 2]).expect("a segment");
            assert!(archive.compare(&cluster, last).await.is_err_and(|error| error.contains("is missing")));
        });
    }
}

mod minio {
    use super::*;

    #[test]
    #[ignore = "needs MinIO: `cargo xtask conformance --only s3`"]
    fn a_bucket_restores_every_revision_although_its_server_is_killed() {
        run(async {
            let mut store = Minio::start().await;
            let archive = TestArchive::in_bucket(store.port, SECRET);
            let (cluster, revisions) = back_up_a_bank(&archive, Some(&mut store)).await;
            compare_random(&archive, &cluster, &revisions, 100).await;
        });
    }

    #[test]
    #[ignore = "needs MinIO: `cargo xtask conformance --only s3`"]
    fn a_bucket_takes_large_snapshots_and_a_retention_and_explains_refusals() {
        run(async {
            let (store, cluster, mut prng) = (Minio::start().await, Cluster::start(1).await, seed(511));
            let line = format!("backup run ARCHIVE {}", endpoints(&cluster));
            let refused = TestArchive::in_bucket(store.port, "hunter2").check(1, &line, "SignatureDoesNotMatch").await;
            assert!(!refused.contains("hunter2"), "{refused}");
            let archive = TestArchive::in_bucket(store.port, SECRET);
            archive.check(1, &line.replace("ARCHIVE", "s3://absent"), "NoSuchBucket").await;

            // More than one part of an upload.
            for number in 0..10 {
                let value: Vec<u8> = (0..1 << 20).map(|_| prng.below(256) as u8).collect();
                put(&cluster.client(0), &format!("large/{number}"), value).await;
            }
            let backup = archive.start(&cluster, "--snapshot-every=2s --retention=1s");
            backup.prints("deleted the objects").await;
            let last = put(&cluster.client(0), "small", "v").await;
            archive.reaches(last).await;
            stop(backup).await;
            archive.check(0, "backup verify ARCHIVE", "intact").await;
            assert_eq!(archive.compare(&cluster, last).await, Ok(()));
        });
    }

    #[test]
    #[ignore = "needs MinIO: `cargo xtask conformance --only s3`"]
    fn a_slow_and_failing_link_repeats_no_finished_piece() {
        run(async {
            let (store, cluster, mut prng) = (Minio::start().await, Cluster::start(1).await, seed(512));
            for number in 0..9 {
                let value: Vec<u8> = (0..1 << 20).map(|_| prng.below(256) as u8).collect();
                put(&cluster.client(0), &format!("large/{number}"), value).await;
            }
            let (relay, slow_down) = (Bucket::relay_to(store.port), Fault::Reject(503, "SlowDown"));
            let first_part: Filter = |it| it.is("PUT", "partNumber=1&");
            // This is 250 kB/s, at which a part takes longer than the default timeout.
            relay.inject(ALWAYS, Fault::SlowRequest(Duration::from_secs(34)), first_part);
            relay.inject(4, slow_down, |it| it.is("PUT", "partNumber=2&"));
            relay.inject(1, Fault::LoseResponse, |it| it.is("PUT", "/changes/"));
            relay.inject(1, Fault::LoseResponse, |it| it.is("POST", "uploadId"));
            relay.inject(1, slow_down, |it| it.is("HEAD", ""));
            relay.inject(5, slow_down, |it| it.header("range").is_some());
            relay.inject(ALWAYS, Fault::CutResponse(3 << 20), |it| it.is("GET", "/snapshots/"));
            let archive = relay.archive();
            let backup = archive.start(&cluster, "");
            backup.prints("stored a snapshot").await;
            let last = put(&cluster.client(0), "small", "v").await;
            stop(backup).await;
            assert_eq!(relay.count(first_part), 1);
            assert_eq!(archive.compare(&cluster, last).await, Ok(()));
        });
    }
}
