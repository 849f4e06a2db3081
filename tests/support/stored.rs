//! Opens and checks the data that earlier releases wrote. tests/README.md describes it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{LeaseRevokeRequest, LeaseTimeToLiveRequest, RangeRequest, WatchCreateRequest};
use api::mvccpb::KeyValue;
use api::mvccpb::event::EventType;
use base::ClusterVersion;

use crate::support::archive::TestArchive;
use crate::support::cli::Cli;
use crate::support::client::{Client, get_request, prefix_request, put};
use crate::support::cluster::{Cluster, set_flag};
use crate::support::commands::{ctl, says};
use crate::support::edge::metric;
use crate::support::import::sorted;
use crate::support::scenario::eventually;
use crate::support::versions::wait_for_format;
use crate::support::watch::{Stream, from, key};

/// The directory with the data of a release, or a file in it.
pub(crate) fn release_path(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data").join(relative)
}

/// Unpacks an archive such as `0.3/edge`.
pub(crate) fn unpack(archive: &str, directory: &Path) {
    let file = File::open(release_path(&format!("{archive}.tar.gz"))).expect("a stored archive");
    tar::Archive::new(flate2::read::GzDecoder::new(file)).unpack(directory).expect("a valid archive");
}

/// The directory that contains the data directories of a cluster.
pub(crate) fn directory_of(cluster: &Cluster) -> PathBuf {
    cluster.nodes[0].data_dir.parent().expect("the directory of the cluster").to_owned()
}

/// Prepares the nodes of a stored cluster on a copy of their directories, without starting them.
pub(crate) fn prepare(archive: &str, size: usize) -> Cluster {
    let mut cluster = Cluster::prepare(0, &[]);
    for _ in 0..size {
        cluster.prepare_node(&[]);
    }
    let directory = directory_of(&cluster);
    unpack(archive, &directory);
    // The stored peer URLs are Unix sockets in the working directory, which no other cluster shares.
    let wrapper = ["sh", "-c", r#"cd "$0" && exec "$@""#, directory.to_str().expect("a path in UTF-8")];
    for node in &mut cluster.nodes {
        node.wrapper = wrapper.map(str::to_owned).to_vec();
        let url = format!("unix://{}.peer", node.name);
        set_flag(&mut node.flags, "--listen-peer-urls", &url);
        set_flag(&mut node.flags, "--initial-advertise-peer-urls", &url);
    }
    cluster
}

/// Reads all keys, as soon as every partition is available.
pub(crate) async fn all_pairs(client: &Client) -> Vec<KeyValue> {
    pairs_before(client, "\0").await
}

async fn pairs_before(client: &Client, end: &'static str) -> Vec<KeyValue> {
    eventually("all partitions serve reads", || async {
        let all = client.range(RangeRequest { range_end: end.into(), ..get_request("\0") }).await;
        all.map(|all| all.kvs).map_err(|status| status.to_string())
    })
    .await
}

/// Starts all nodes, and waits until each can read every partition.
pub(crate) async fn start(cluster: &mut Cluster) {
    for at in 0..cluster.nodes.len() {
        cluster.restart(at);
    }
    cluster.wait_ready().await;
    for client in cluster.clients() {
        all_pairs(&client).await;
    }
}

/// Checks that all directories reach the latest format, and that the keys then survive kill -9 of all nodes.
pub(crate) async fn check_restart(cluster: &mut Cluster) {
    wait_for_format(cluster, ClusterVersion::LATEST).await;
    let before = all_pairs(&cluster.client(0)).await;
    for at in cluster.running() {
        cluster.kill(at);
    }
    start(cluster).await;
    for (at, client) in cluster.clients().iter().enumerate() {
        assert!(all_pairs(client).await == before, "node {at} returns other pairs after the restart");
    }
}

/// Restores a snapshot with these flags for the only member of a prepared cluster, and starts it.
pub(crate) fn restore(mut cluster: Cluster, snapshot: &Path, flags: &[&str]) -> Cluster {
    let own = ["--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"];
    let own = cluster.nodes[0].flags.chunks(2).filter(|pair| own.contains(&pair[0].as_str())).flatten();
    Cli::new(["snapshot", "restore"]).arg(snapshot).args(flags).args(own).succeeds();
    cluster.restart(0);
    cluster
}

/// Verifies a stored archive, extracts a snapshot with these flags, and starts a member from it.
pub(crate) async fn restore_archive(stored: &str, flags: &str) -> (Cluster, Writes) {
    let cluster = prepare(stored, 1);
    let writes = Writes::read(&cluster);
    let url = directory_of(&cluster).join("archive").display().to_string();
    let archive = TestArchive { url, ..TestArchive::in_directory() };
    archive.check(0, "backup verify ARCHIVE", "Every object was read, and is intact.").await;
    archive.check(0, format!("backup extract ARCHIVE state.snap {flags}").trim_end(), "Extracted").await;
    let snapshot = archive.folder.path().join("state.snap");
    let mut cluster = restore(cluster, &snapshot, &["--initial-cluster", "n0=unix://n0.peer"]);
    cluster.wait_ready().await;
    (cluster, writes)
}

pub(crate) async fn value_at(client: &Client, key: &str, revision: i64) -> Result<String, String> {
    let response = client.range(RangeRequest { revision, ..get_request(key) }).await;
    let pairs = response.map_err(|status| status.message().to_owned())?.kvs;
    Ok(pairs.first().map_or_default(|pair| String::from_utf8_lossy(&pair.value).into_owned()))
}

/// The keys with this prefix and their values. A count must agree with them.
pub(crate) async fn pairs(client: &Client, prefix: &str) -> Vec<(String, String)> {
    let found = client.range(prefix_request(prefix)).await.expect("a range").kvs;
    let counted = client.range(RangeRequest { count_only: true, ..prefix_request(prefix) }).await.expect("a count");
    assert_eq!(usize::try_from(counted.count), Ok(found.len()), "{prefix}");
    texts(&found)
}

/// Keys and their values as text.
pub(crate) fn texts(found: &[KeyValue]) -> Vec<(String, String)> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    found.iter().map(|pair| (text(&pair.key), text(&pair.value))).collect()
}

/// `transaction` is the value that the last transaction wrote to the eight keys with the prefix `spread`.
pub(crate) async fn check_keys(client: &Client, spread: &str, transaction: &str) {
    let value = |number: u32| if number == 5 { "second-5".to_owned() } else { format!("value-{number}") };
    let mut expected: Vec<_> =
        (0..59).map(|number| (format!("dir{:02}/{number:02}", number % 20), value(number))).collect();
    expected.sort();
    assert_eq!(pairs(client, "dir").await, expected);

    let expected: Vec<_> = (0..8).map(|number| (format!("{spread}{number}"), transaction.to_owned())).collect();
    assert_eq!(pairs(client, spread).await, expected);
    let written = client.range(prefix_request(spread)).await.expect("a range").kvs;
    assert!(written.iter().all(|pair| pair.mod_revision == written[0].mod_revision), "{written:?}");
    // A read of one key goes only to the partition that the rule names.
    for (key, value) in expected {
        assert_eq!(value_at(client, &key, 0).await, Ok(value), "{key}");
    }
}

/// Checks the keys and the TTL of each lease, and that revoking the leases deletes those keys.
pub(crate) async fn check_leases(cluster: &Cluster, leases: &[(i64, &[&str])]) {
    let (client, endpoint) = (cluster.client(0), cluster.nodes[0].endpoint());
    for &(id, expected) in leases {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let lease = LeaseClient::new(client.channel()).lease_time_to_live(request).await.expect("a lease").into_inner();
        let mut keys: Vec<String> = lease.keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect();
        keys.sort();
        assert_eq!(keys, expected);
        assert_eq!(lease.granted_ttl, 600_000);
        says(ctl(&endpoint, "", &["lease", "revoke", &format!("{id:x}")]), true, "revoked");
    }
    eventually("the keys of the lease are deleted", || async {
        let left = client.range(prefix_request("leased-")).await.expect("a range").kvs;
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;
}

/// Revokes the leases of all workers, which would take ten seconds to expire, and waits until their keys are deleted.
pub(crate) async fn end_sessions(client: &Client) {
    eventually("the sessions end", || async {
        let found = client.range(prefix_request("sinew-jobs/")).await.map_err(|status| status.to_string())?.kvs;
        let Some(session) = found.iter().find(|pair| pair.lease != 0) else { return Ok(()) };
        let revoked = client.leases().lease_revoke(LeaseRevokeRequest { id: session.lease }).await;
        Err(format!("{session:?}: {revoked:?}"))
    })
    .await;
}

/// The keys with this prefix, as `KEY=VALUE@VERSION`.
pub(crate) async fn versions(cluster: &Cluster, prefix: &str) -> Vec<String> {
    let found = cluster.client(0).range(prefix_request(prefix)).await.expect("a range").kvs;
    found
        .iter()
        .map(|pair| format!("{}={}@{}", pair.key.escape_ascii(), pair.value.escape_ascii(), pair.version))
        .collect()
}

/// Waits until a node reports that it has resolved a transaction in place of its coordinator.
pub(crate) async fn wait_for_recovery(cluster: &Cluster) {
    eventually("the open transaction is recovered", || async {
        let mut recoveries = 0.0;
        for node in &cluster.nodes {
            recoveries += metric(node.client_port, "sinew_txn_recoveries_total").await?;
        }
        if recoveries > 0.0 { Ok(()) } else { Err("no node reports a recovery".to_owned()) }
    })
    .await;
}

/// The writes that an earlier release committed, sorted by revision and key. A delete has version 0.
pub(crate) struct Writes {
    writes: Vec<KeyValue>,
    /// The end of the keys that the list covers, as in a range request.
    end: &'static str,
}

impl Writes {
    /// Reads the file `history` that was unpacked with a cluster.
    pub(crate) fn read(cluster: &Cluster) -> Self {
        let parse = |line: &str| {
            let fields: Vec<&str> = line.split(' ').collect();
            let [mod_revision, create_revision, version, lease] =
                [0, 2, 3, 4].map(|at: usize| fields[at].parse().expect("a number"));
            let [key, value] = [1, 5].map(|at: usize| fields[at].to_owned().into());
            KeyValue { key, create_revision, mod_revision, version, value, lease }
        };
        let history = fs::read_to_string(directory_of(cluster).join("history")).expect("the list of writes");
        Self { writes: history.lines().map(parse).collect(), end: "\0" }
    }

    /// Limits the checks to the keys before those of jobs and queues, which a running cluster changes by itself.
    pub(crate) fn before_jobs(self) -> Self {
        Self { end: "sinew-jobs/", ..self }
    }

    pub(crate) fn last_revision(&self) -> i64 {
        self.writes.last().expect("a write").mod_revision
    }

    pub(crate) fn pairs_at(&self, revision: i64) -> Vec<KeyValue> {
        let earlier = self.writes.iter().filter(|pair| pair.mod_revision <= revision);
        let latest: BTreeMap<_, _> = earlier.map(|pair| (&pair.key, pair)).collect();
        latest.into_values().filter(|pair| pair.version > 0).cloned().collect()
    }

    pub(crate) async fn compare_current(&self, client: &Client) -> Result<(), String> {
        compare(&pairs_before(client, self.end).await, &self.pairs_at(self.last_revision()))
    }

    /// Checks the compaction floor, all pairs after each write from there on, and the events of a watch.
    pub(crate) async fn check_history(&self, client: &Client, floor: i64) {
        let compacted = value_at(client, "z/0", floor - 1).await.expect_err("compacted");
        assert!(compacted.contains("has been compacted"), "{compacted}");
        for revision in self.writes.iter().map(|pair| pair.mod_revision.max(floor)).collect::<BTreeSet<_>>() {
            let all = RangeRequest { revision, range_end: self.end.into(), ..get_request("\0") };
            let found = client.range(all).await.expect("a range").kvs;
            assert_eq!(compare(&found, &self.pairs_at(revision)), Ok(()), "at {revision}");
        }

        let expected = &self.writes[self.writes.partition_point(|pair| pair.mod_revision <= floor)..];
        let mut stream = Stream::open(client).await;
        stream.created(from(floor + 1, WatchCreateRequest { range_end: self.end.into(), ..key("\0") })).await;
        let mut found = Vec::new();
        for event in sorted(&stream.events(expected.len()).await) {
            let is_delete = event.r#type() == EventType::Delete;
            let pair = event.kv.expect("a pair");
            assert_eq!(is_delete, pair.version == 0, "at {}", pair.mod_revision);
            found.push(pair);
        }
        assert_eq!(compare(&found, expected), Ok(()), "in a watch");
    }
}

/// Reports the first difference, with large values abbreviated.
pub(crate) fn compare(found: &[KeyValue], expected: &[KeyValue]) -> Result<(), String> {
    let Some(at) = (0..found.len().max(expected.len())).find(|at| found.get(*at) != expected.get(*at)) else {
        return Ok(());
    };
    let [found, expected] = [found, expected].map(|pairs| format!("{:?}", pairs.get(at)));
    Err(format!("{found:.200} instead of {expected:.200}"))
}

/// Starts a stored cluster, and checks the current pairs on every node.
pub(crate) async fn open(archive: &str, size: usize) -> (Cluster, Writes) {
    let mut cluster = prepare(archive, size);
    let writes = Writes::read(&cluster);
    start(&mut cluster).await;
    for client in cluster.clients() {
        assert_eq!(writes.compare_current(&client).await, Ok(()));
    }
    (cluster, writes)
}

/// Checks that each of these keys is in a partition with the given range.
pub(crate) async fn check_ranges(cluster: &Cluster, ranges: &[(&str, &str)]) {
    for (key, range) in ranges {
        let shown = cluster.succeeds(0, &["partition", "show", key]).await;
        assert!(shown.ends_with(&format!(", {range}\n")), "{shown}");
    }
}

/// Checks that every range accepts writes above this revision, and that they and the lease survive a restart.
pub(crate) async fn check_new_writes(
    cluster: &mut Cluster,
    ranges: &[(&str, &str)],
    lease: (i64, &[&str]),
    above: i64,
) {
    for (key, _) in ranges {
        let written = put(&cluster.client(0), key, "new").await;
        assert!(written > above, "{key} has revision {written}");
    }
    check_restart(cluster).await;
    for (key, _) in ranges {
        assert_eq!(cluster.client(0).delete(key).await.expect("a delete").deleted, 1, "{key}");
    }
    check_leases(cluster, &[lease]).await;
}
