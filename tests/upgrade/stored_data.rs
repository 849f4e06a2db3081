//! Data directories and snapshots from earlier releases open without loss. README.md describes their contents.
//!
//! This file covers the single members of releases 0.1 and 0.2.

use std::fs;
use std::path::PathBuf;

use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest};

use crate::support::auth::{DENIED, sign_in};
use crate::support::client::{get_request, prefix_request, revision};
use crate::support::cluster::{Cluster, set_flag};
use crate::support::commands::{ctl, says};
use crate::support::environment::has_partitions;
use crate::support::jobs;
use crate::support::scenario::{eventually, run, skip};
use crate::support::stored::{check_keys, check_leases, release_path, restore, unpack, value_at};

/// The member that wrote `tests/data/RELEASE`.
struct Stored {
    release: &'static str,
    name: &'static str,
    /// Part of its identity. Nothing listens there in the tests.
    peer_url: &'static str,
}

const FIRST: Stored = Stored { release: "0.1", name: "first", peer_url: "http://127.0.0.1:18380" };
const SECOND: Stored = Stored { release: "0.2", name: "second", peer_url: "http://127.0.0.1:51593" };

impl Stored {
    fn path(&self) -> PathBuf {
        release_path(self.release)
    }

    /// Starts the member on a copy of its directory. The log is stored without the zeros that fill up its files.
    fn open(&self) -> Cluster {
        let mut cluster = Cluster::prepare(1, &[]);
        let node = &mut cluster.nodes[0];
        let sizes = fs::read_to_string(self.path().join("sizes")).expect("the sizes");
        for line in sizes.lines() {
            let (name, size) = line.split_once(' ').expect("a name and a size");
            let file = node.data_dir.join(name);
            fs::create_dir_all(file.parent().expect("a directory")).expect("a directory");
            fs::copy(self.path().join("data").join(name), &file).expect("a copy");
            let file = fs::OpenOptions::new().write(true).open(&file).expect("the copy");
            file.set_len(size.parse().expect("a number")).expect("its length");
        }
        let values = [
            ("--name", self.name.to_owned()),
            ("--initial-advertise-peer-urls", self.peer_url.to_owned()),
            ("--initial-cluster", format!("{}={}", self.name, self.peer_url)),
        ];
        for (flag, value) in values {
            set_flag(&mut node.flags, flag, &value);
        }
        cluster.restart(0);
        cluster
    }

    /// Starts a new cluster from the snapshot, which is restored with these flags.
    fn restore(&self, flags: &[&str]) -> Cluster {
        restore(Cluster::prepare(1, &[]), &self.path().join("snapshot"), flags)
    }
}

#[test]
fn a_directory_of_release_0_1_opens_whole() {
    if has_partitions() {
        return skip("the stored data has one partition");
    }
    run(async {
        let mut cluster = FIRST.open();
        cluster.wait_ready().await;
        let client = cluster.client(0);
        let all = client.range(RangeRequest { range_end: b"\0".to_vec().into(), ..get_request("\0") }).await;
        let all = all.expect("a range");
        assert_eq!((all.count, revision(all.header.as_ref())), (43, 56));
        for (key, at, value) in
            [("key/05", 0, "second-5"), ("key/05", 45, "value-5"), ("key/39", 0, "value-39"), ("key/40", 0, "")]
        {
            assert_eq!(value_at(&client, key, at).await.as_deref(), Ok(value), "{key} at {at}");
        }
        assert_eq!(value_at(&client, "key/40", 41).await.as_deref(), Ok("value-40"), "before it was deleted");
        let compacted = value_at(&client, "key/05", 29).await.expect_err("compacted");
        assert!(compacted.contains("has been compacted"), "{compacted}");
        let leased = client.get("leased").await.expect("a read").kvs.remove(0);
        let lease = LeaseTimeToLiveRequest { id: leased.lease, keys: true };
        let lease = LeaseClient::new(client.channel()).lease_time_to_live(lease).await.expect("the lease").into_inner();
        assert_eq!((lease.granted_ttl, &lease.keys[..]), (600_000, &[leased.key][..]));
        let put = client.put("new", "v").await.expect("a put");
        assert_eq!(revision(put.header.as_ref()), 57);
        cluster.kill(0);
        cluster.restart(0);
        cluster.wait_ready().await;
        assert_eq!(value_at(&cluster.client(0), "new", 0).await.as_deref(), Ok("v"));
    });
}

#[test]
fn a_scrub_finds_no_damage_in_the_tables_of_any_release() {
    let directory = tempfile::tempdir().expect("a directory");
    for release in ["0.1", "0.2"] {
        let copy = directory.path().join(release);
        fs::create_dir(&copy).expect("a directory");
        storage::engine::copy_engine(&release_path(&format!("{release}/data/engine")), &copy.join("engine"))
            .expect("a copy");
    }
    for archive in ["0.3/cluster", "0.4/merged", "0.5/cluster", "0.6/cluster"] {
        unpack(archive, &directory.path().join(archive));
    }
    let (mut pending, mut scrubbed) = (vec![directory.path().to_owned()], 0);
    while let Some(path) = pending.pop() {
        if path.ends_with("engine") {
            let (engine, mut bytes) = (storage::LsmEngine::open(&path, Default::default()).expect("an engine"), 0);
            let mut count = |read| {
                bytes += read;
                true
            };
            assert_eq!(engine.scrub(&mut count), Ok(()));
            scrubbed += usize::from(bytes > 0);
        } else if path.is_dir() {
            pending.extend(fs::read_dir(&path).expect("a directory").map(|entry| entry.expect("an entry").path()));
        }
    }
    assert!(scrubbed >= 10, "{scrubbed}");
}

#[test]
fn a_snapshot_of_release_0_1_is_restored_whole() {
    if has_partitions() {
        return skip("the stored data has one partition");
    }
    run(async {
        let mut cluster = FIRST.restore(&[]);
        cluster.wait_ready().await;
        let found = cluster.client(0).range(prefix_request("key/")).await.expect("a range");
        assert_eq!(found.count, 39);
        // The clock raises the revision further.
        assert!(revision(found.header.as_ref()) >= 1_000_000_053, "{:?}", found.header);
        assert_eq!(value_at(&cluster.client(0), "key/05", 0).await.as_deref(), Ok("second-5"));
    });
}

/// Checks the users of release 0.2, and disables authentication for the remaining checks.
async fn check_users(cluster: &Cluster) {
    let (client, endpoint) = (cluster.client(0), cluster.nodes[0].endpoint());
    eventually("root authenticates", || async {
        sign_in(client.channel(), "root").await.map_err(|status| status.to_string())
    })
    .await;
    let anonymous = client.get("dir05/05").await.expect_err("authentication is enabled");
    assert_eq!(anonymous.message(), "etcdserver: user name is empty");
    says(ctl(&endpoint, "alice:alice", &["get", "dir05/05"]), true, "second-5");
    says(ctl(&endpoint, "alice:alice", &["get", "dir06/06"]), false, DENIED);
    says(ctl(&endpoint, "root:root", &["auth", "disable"]), true, "");
}

fn finish_job(cluster: &Cluster) {
    let status = jobs::done(cluster, &["status", "half"]);
    assert!(status.contains("initial 4 + running 0 + to be retried 1 + committed 5"), "{status}");
    jobs::done(cluster, &["work", "half", "--", "echo", "new"]);
    let results = jobs::done(cluster, &["result", "half"]);
    let count = |result: &str| results.lines().filter(|line| *line == result).count();
    assert_eq!((count("old"), count("new")), (5, 5), "{results}");
    let verdict = jobs::done(cluster, &["verify", "half"]);
    assert!(verdict.contains("each of 10 tasks is accounted for exactly once"), "{verdict}");
}

/// Checks what the directory and the snapshot of release 0.2 have in common, before and after a kill.
async fn check_release_0_2(cluster: &mut Cluster, transaction: &str) {
    check_users(cluster).await;
    let (client, endpoint) = (cluster.client(0), cluster.nodes[0].endpoint());
    check_keys(&client, "spread/", transaction).await;
    says(ctl(&endpoint, "", &["partition", "rule", "list"]), true, "spread/=keys");
    says(ctl(&endpoint, "", &["partition", "show", "spread/1"]), true, "partition 15,");
    let leases =
        [(0x12e5_67bb_e96b_a5af, &["leased-a/1", "leased-b/1", "leased-c/1"][..]), (0x6201_2498_a910_e3b9, &[][..])];
    check_leases(cluster, &leases).await;
    finish_job(cluster);
    cluster.kill(0);
    cluster.restart(0);
    cluster.wait_ready().await;
    check_keys(&cluster.client(0), "spread/", transaction).await;
}

#[test]
fn a_directory_of_release_0_2_opens_whole() {
    run(async {
        let mut cluster = SECOND.open();
        // All partitions had prepared the open transaction, so it is committed.
        check_release_0_2(&mut cluster, "txn-2").await;
        let client = cluster.client(0);
        assert_eq!(value_at(&client, "dir05/05", 35).await.as_deref(), Ok("value-5"), "before it was overwritten");
        assert_eq!(value_at(&client, "dir19/59", 36).await.as_deref(), Ok("value-59"), "before it was deleted");
        let recovered = client.get("spread/0").await.expect("a read").kvs[0].mod_revision;
        let put = client.put("spread/0", "v").await.expect("the transaction has released its locks");
        assert!(revision(put.header.as_ref()) > recovered, "{put:?} after {recovered}");
    });
}

#[test]
fn a_snapshot_of_release_0_2_is_restored_whole() {
    run(async {
        // Snapshots of this release do not record partitions and rules.
        let mut cluster = SECOND.restore(&["--partitions", "16", "--partition-rule", "spread/=keys"]);
        check_release_0_2(&mut cluster, "txn-0").await;
    });
}
