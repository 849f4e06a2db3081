//! Opens and checks the data that earlier releases wrote. tests/README.md describes it.

use std::path::{Path, PathBuf};

use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest};
use api::mvccpb::KeyValue;

use crate::support::cli::Cli;
use crate::support::client::{Client, get_request, prefix_request};
use crate::support::cluster::Cluster;
use crate::support::commands::{ctl, says};
use crate::support::scenario::eventually;

/// The directory with the data of a release.
pub(crate) fn release_path(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data").join(release)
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
