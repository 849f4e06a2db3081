//! Opens and checks the data that earlier releases wrote. tests/README.md describes it.

use std::fs::File;
use std::path::{Path, PathBuf};

use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest};
use api::mvccpb::KeyValue;
use base::ClusterVersion;

use crate::support::cli::Cli;
use crate::support::client::{Client, get_request, prefix_request};
use crate::support::cluster::{Cluster, set_flag};
use crate::support::commands::{ctl, says};
use crate::support::scenario::eventually;
use crate::support::versions::wait_for_format;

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
    eventually("all partitions serve reads", || async {
        let all = client.range(RangeRequest { range_end: b"\0".to_vec().into(), ..get_request("\0") }).await;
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

pub(crate) async fn value_at(client: &Client, key: &str, revision: i64) -> Result<String, String> {
    let response = client.range(RangeRequest { revision, ..get_request(key) }).await;
    let pairs = response.map_err(|status| status.message().to_owned())?.kvs;
    Ok(pairs.first().map(|pair| String::from_utf8_lossy(&pair.value).into_owned()).unwrap_or_default())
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
