//! The clusters, edge and snapshot that release 0.3 wrote open without loss. README.md describes their contents.
//!
//! The stored data determines the partitions, whatever number `SINEW_TEST_FLAGS` specifies.

use std::collections::BTreeMap;
use std::fs;

use api::etcdserverpb::{RangeRequest, TxnRequest};

use crate::support::client::{Client, get_request, prefix_request, put, put_op, revision};
use crate::support::cluster::Cluster;
use crate::support::edge::Edge;
use crate::support::partitions::wait_for_removal;
use crate::support::scenario::{eventually, run};
use crate::support::stored::{
    all_pairs, check_keys, check_leases, check_restart, directory_of, pairs, prepare, restore, start, texts, unpack,
    value_at, wait_for_recovery,
};
use crate::support::watch::{Stream, from, key, shorts};

const SPREAD: &str = "app/spread/";
const LEASE: (i64, &[&str]) = (3, &["leased-a/1", "leased-b/1", "leased-c/1", "leased-d/1"]);

fn large(word: &str) -> String {
    format!("{word}.").repeat(40_000)
}

/// Compares the pairs under `app/` with the stored ones. `transaction` is the value of the keys under [`SPREAD`].
fn compare_app(found: &[(String, String)], transaction: &str) -> Result<(), String> {
    let values = [("a", "second"), ("b", "other"), ("c", "logged")];
    let mut expected = values.map(|(name, word)| (format!("app/large/{name}"), large(word))).to_vec();
    expected.extend((0..8).map(|number| (format!("{SPREAD}{number}"), transaction.to_owned())));
    if found == expected {
        return Ok(());
    }
    let summaries: Vec<_> =
        found.iter().map(|(key, value)| format!("{key}={value:.16} ({} bytes)", value.len())).collect();
    Err(summaries.join(", "))
}

/// Checks what the cluster and its snapshot have in common.
async fn check_current(client: &Client, transaction: &str) {
    check_keys(client, SPREAD, transaction).await;
    assert_eq!(compare_app(&pairs(client, "app/").await, transaction), Ok(()));
}

/// Checks history from before and after the growth, in tables, in a blob and in the log.
async fn check_history(client: &Client) {
    let compacted = value_at(client, "app/history", 2).await.expect_err("compacted");
    assert!(compacted.contains("has been compacted"), "{compacted}");
    for (key, at, value) in [
        ("app/history", 3, "first"),
        ("app/history", 21, "second"),
        ("app/history", 22, "third"),
        ("app/history", 23, ""),
        ("dir05/05", 19, "value-5"),
        ("dir19/59", 20, "value-59"),
        ("app/spread/0", 28, "txn-0"),
        ("app/spread/0", 29, "txn-1"),
    ] {
        assert_eq!(value_at(client, key, at).await.as_deref(), Ok(value), "{key} at {at}");
    }
    let overwritten = value_at(client, "app/large/a", 17).await.expect("a read");
    assert!(overwritten == large("first"), "{overwritten:.16} ({} bytes)", overwritten.len());

    let mut stream = Stream::open(client).await;
    stream.created(from(3, key("app/history"))).await;
    let expected = ["app/history=first@3", "app/history=second@14", "app/history=third@22", "-app/history@23"];
    assert_eq!(shorts(&stream.events(4).await), expected);
}

/// The names of the transactions that have written under `prefix`, with their revisions.
async fn revisions_by_name(client: &Client, prefix: &str) -> BTreeMap<String, i64> {
    let mut revisions = BTreeMap::new();
    for pair in client.range(prefix_request(prefix)).await.expect("a range").kvs {
        let name = String::from_utf8_lossy(&pair.value).into_owned();
        assert_eq!(String::from_utf8_lossy(&pair.key), format!("{prefix}{name}"));
        assert_eq!(pair.version, 1, "{prefix}{name} was written more than once");
        revisions.insert(name, pair.mod_revision);
    }
    revisions
}

/// Checks that exactly the acknowledged transactions and those of the open batch are applied, each of them atomically.
async fn check_transactions(client: &Client, acknowledged: &str, open: &str) {
    let mut applied = revisions_by_name(client, "a/").await;
    assert_eq!(revisions_by_name(client, "b/").await, applied);
    assert_eq!(revisions_by_name(client, "c/").await, applied);
    for (name, at) in &applied {
        assert_eq!(value_at(client, "last", *at).await.as_ref(), Ok(name), "at {at}");
    }
    let last = client.get("last").await.expect("a read").kvs.remove(0);
    assert_eq!((last.version, last.mod_revision), (92, 179));

    for line in acknowledged.lines() {
        let (name, at) = line.split_once(' ').expect("a name and a revision");
        assert_eq!(applied.remove(name), Some(at.parse::<i64>().expect("a revision")), "{name}");
    }
    // All partitions had prepared the batch, so it is committed, with one revision for each transaction.
    assert_eq!(applied.keys().map(String::as_str).collect::<Vec<_>>(), open.lines().collect::<Vec<_>>());
    let mut revisions: Vec<i64> = applied.into_values().collect();
    revisions.sort_unstable();
    assert_eq!(revisions, (168..=179).collect::<Vec<i64>>());
}

#[test]
fn an_open_batch_of_release_0_3_is_committed_whole() {
    run(async {
        let mut cluster = prepare("0.3/batch", 3);
        let [acknowledged, open] =
            ["acknowledged", "open"].map(|name| fs::read_to_string(directory_of(&cluster).join(name)).unwrap());
        start(&mut cluster).await;
        wait_for_recovery(&cluster).await;
        for client in cluster.clients() {
            check_transactions(&client, &acknowledged, &open).await;
        }

        let mut success = vec![put_op("last", "new")];
        for name in open.lines() {
            success.extend(["a", "b", "c"].map(|prefix| put_op(&format!("{prefix}/{name}"), "new")));
        }
        let written = cluster.client(0).txn(TxnRequest { success, ..Default::default() }).await;
        let written = revision(written.expect("the batch has released its locks").header.as_ref());
        assert!(written > 179, "revision {written}");
        check_restart(&mut cluster).await;
    });
}

/// Waits until the edge's own copy has the stored pairs, with this value under [`SPREAD`].
async fn wait_for_copy(edge: &Edge, transaction: &str) {
    let client = edge.client();
    eventually("the edge serves its copy", || async {
        let found = client.range(RangeRequest { serializable: true, ..prefix_request("app/") }).await;
        compare_app(&texts(&found.map_err(|status| status.to_string())?.kvs), transaction)
    })
    .await;
}

#[test]
fn an_edge_of_release_0_3_serves_its_copy_and_resumes_following() {
    run(async {
        let mut cluster = prepare("0.3/cluster", 4);
        let mut edge = Edge::prepare(&cluster.nodes[3].endpoint(), &["--prefix=app/", "--auto-compaction-retention=0"]);
        unpack("0.3/edge", &edge.data_dir());
        edge.restart();
        wait_for_copy(&edge, "txn-0").await;
        // The first of these versions is in a table, and the second only in the journal.
        for (at, value) in [(21, "second"), (22, "third")] {
            let request = RangeRequest { serializable: true, revision: at, ..get_request("app/history") };
            let found = edge.client().range(request).await.expect("the copy has its history");
            assert_eq!(texts(&found.kvs), [("app/history".to_owned(), value.to_owned())]);
            assert_eq!(revision(found.header.as_ref()), 26);
        }

        start(&mut cluster).await;
        wait_for_copy(&edge, "txn-1").await;
        edge.wait_status("/readyz", 200).await;
        assert_eq!(edge.metric("sinew_edge_loads_total").await, 0.0, "the edge has loaded a new copy");

        drop(cluster);
        edge.kill();
        edge.restart();
        wait_for_copy(&edge, "txn-1").await;
    });
}

#[test]
fn a_snapshot_of_release_0_3_is_restored_whole() {
    run(async {
        // The snapshot records its partitions and rules. A member refuses to start with another number.
        let cluster = Cluster::prepare(1, &["--partitions", "8"]);
        let directory = directory_of(&cluster);
        unpack("0.3/snapshot", &directory);
        let mut cluster = restore(cluster, &directory.join("snapshot"), &[]);
        cluster.wait_ready().await;
        let client = cluster.client(0);
        assert_eq!(all_pairs(&client).await.len(), 74);
        check_current(&client, "txn-0").await;
        assert_eq!(cluster.succeeds(0, &["partition", "rule", "list"]).await.trim(), "app/=keys");
        let written = put(&client, "new", "v").await;
        assert!(written > 1_000_065_537, "revision {written}");
        check_restart(&mut cluster).await;
        check_leases(&cluster, &[LEASE]).await;
    });
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_managed_cluster_of_release_0_3_opens_whole() {
        run(async {
            let mut cluster = prepare("0.3/cluster", 4);
            start(&mut cluster).await;
            wait_for_recovery(&cluster).await;
            // Each node lacks two partitions, and reads those from other nodes.
            for client in cluster.clients() {
                // All partitions had prepared the open transaction, so it is committed.
                check_current(&client, "txn-1").await;
                check_history(&client).await;
            }
            let placement = cluster.settled().await;
            let partitions: Vec<_> = placement.partitions.iter().map(|row| (row.number, row.voters.len())).collect();
            assert_eq!(partitions, (3..=10).map(|number| (number, 3)).collect::<Vec<_>>());
            assert_eq!(placement.nodes.iter().map(|node| node.replicas).collect::<Vec<_>>(), [6; 4]);
            let shown = cluster.succeeds(0, &["partition", "show", "app/spread/0"]).await;
            assert!(shown.contains("partition 4, by itself, by rule app/=keys"), "{shown}");

            // The transaction has released its locks, and new revisions are above its own.
            for number in 0..8 {
                let written = put(&cluster.client(3), &format!("{SPREAD}{number}"), "new").await;
                assert!(written > 29, "revision {written}");
            }
            wait_for_removal(&cluster).await;
            check_restart(&mut cluster).await;
            check_history(&cluster.client(3)).await;
            check_leases(&cluster, &[LEASE]).await;
        });
    }
}
