//! Snapshots through members that lack partitions are complete and at one revision, or they fail.

use std::cell::Cell;

use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::request_op::Request as Op;
use api::etcdserverpb::{LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, SnapshotRequest, TxnRequest};
use api::mvccpb::KeyValue;
use serde_json::Value;
use tonic::{Code, Status};

use crate::support::client::{Client, prefix_request, put_request};
use crate::support::cluster::Cluster;
use crate::support::commands::{restore_words, sinew};
use crate::support::environment::has_partitions;
use crate::support::scenario::{eventually, run, skip};

/// Each directory has one large key, and one that transactions write with a lease.
const DIRECTORIES: usize = 16;
/// All large keys together need several pages from each holder.
const VALUE_BYTES: usize = 200_000;

/// Runs a subcommand off the test's thread, and returns its exit code and output.
async fn command(words: &[&str]) -> (Option<i32>, String) {
    let words: Vec<_> = words.iter().map(ToString::to_string).collect();
    let run = move || sinew(&words.iter().map(String::as_str).collect::<Vec<_>>());
    let ended = tokio::task::spawn_blocking(run).await.expect("the subcommand runs");
    (ended.status.code(), ended.output)
}

async fn succeed(words: &[&str]) -> String {
    let (code, output) = command(words).await;
    assert_eq!(code, Some(0), "{words:?}: {output}");
    output
}

async fn keys_at(client: &Client, revision: i64) -> Vec<KeyValue> {
    let request = || RangeRequest { revision, ..prefix_request("d") };
    eventually("all keys", || async { client.range(request()).await.map_err(|status| status.to_string()) }).await.kvs
}

/// Writes one key in each directory, in one transaction.
async fn write_all(client: &Client, lease: i64) {
    let put = |number| PutRequest { lease, ..put_request(&format!("d{number}/leased"), "v") };
    let op = |number| RequestOp { request: Some(Op::RequestPut(put(number))) };
    let txn = || TxnRequest { success: (0..DIRECTORIES).map(op).collect(), ..Default::default() };
    eventually("a transaction", || async { client.txn(txn()).await.map_err(|status| status.to_string()) }).await;
}

/// The error with which a download ends.
async fn failed_download(client: &Client) -> Status {
    let download = async {
        let mut stream = MaintenanceClient::new(client.channel()).snapshot(SnapshotRequest {}).await?.into_inner();
        while let Some(piece) = stream.message().await? {
            assert_ne!(piece.remaining_bytes, 0, "a snapshot that lacks a partition is complete");
        }
        Ok::<(), Status>(())
    };
    download.await.expect_err("a snapshot that lacks a partition")
}

/// Restores a file, and checks its keys and their lease.
async fn check_restored(file: &str, expected: &[KeyValue], lease: i64) {
    let mut new = Cluster::prepare(1, &[]);
    succeed(&restore_words(file, &new.nodes[0])).await;
    new.restart(0);
    new.wait_ready().await;
    let client = new.client(0);
    assert!(keys_at(&client, 0).await == expected, "{file} differs from a read at its revision");
    client.leases().lease_revoke(LeaseRevokeRequest { id: lease }).await.expect("the lease was saved");
    assert_eq!(keys_at(&client, 0).await.len(), DIRECTORIES);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_member_that_lacks_partitions_saves_all_of_them_or_fails() {
        if has_partitions() {
            return skip("it has its own placement");
        }
        run(async {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let mut old = Cluster::start_with(3, &["--partitions=4", "--replication-factor=1"]).await;
            let client = old.client(0);
            for number in 0..DIRECTORIES {
                let (key, value) = (format!("d{number}/large"), vec![number as u8; VALUE_BYTES]);
                let put = || async { client.put(&key, value.clone()).await.map_err(|status| status.to_string()) };
                eventually("a put", put).await;
            }
            let grant = || async { client.grant(3600).await.map_err(|status| status.to_string()) };
            let lease = eventually("a lease", grant).await;
            write_all(&client, lease).await;

            let (mut files, is_saving) = (Vec::new(), Cell::new(true));
            let write = async {
                while is_saving.get() {
                    write_all(&client, lease).await;
                }
            };
            let save = async {
                for node in &old.nodes {
                    let file = folder.path().join(&node.name).to_str().expect("a path in UTF-8").to_owned();
                    succeed(&["snapshot", "save", &file, &format!("--endpoints={}", node.endpoint())]).await;
                    let status = succeed(&["snapshot", "status", &file, "-w", "json"]).await;
                    let status: Value = serde_json::from_str(&status).expect("JSON");
                    let expected = keys_at(&client, status["revision"].as_i64().expect("a revision")).await;
                    assert_eq!(expected.len(), 2 * DIRECTORIES);
                    files.push((file, expected));
                }
                is_saving.set(false);
            };
            tokio::join!(write, save);

            // The download retries until the request timeout, so the files are checked meanwhile.
            old.kill(2);
            let restore = async {
                for (file, expected) in &files {
                    check_restored(file, expected, lease).await;
                }
            };
            let (failure, ()) = tokio::join!(failed_download(&client), restore);
            assert_eq!(failure.code(), Code::Unavailable, "{failure}");

            old.kill(1);
            eventually("no leader", || async {
                let leader = client.status().await.map_err(|status| status.to_string())?.leader;
                if leader == 0 { Ok(()) } else { Err(format!("{leader:x} leads")) }
            })
            .await;
            let failure = failed_download(&client).await;
            assert!(failure.message().contains("holds only some of the partitions"), "{failure}");
            let (code, output) = command(&["recover", old.nodes[1].data_dir.to_str().expect("a path in UTF-8")]).await;
            assert!(code == Some(1) && output.contains(" of 4 partitions ("), "{code:?}: {output}");
        });
    }
}
