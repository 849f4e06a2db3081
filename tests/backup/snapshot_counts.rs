//! Key counts: snapshots with valid checksums but incorrect counts, and counts of thousands of keys in a transaction.

use std::assert_matches;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{RangeRequest, RequestOp, SnapshotResponse, StatusResponse, TxnRequest};
use bytes::Bytes;
use fake_server::Reply;
use mvcc::{Batch, Engine as _, MemEngine};
use prost::Message as _;
use storage::{SnapshotFile, SnapshotFrames, SnapshotReader};

use crate::support::cli::Cli;
use crate::support::client::{prefix_request, put_op, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::{restore_words, sinew};
use crate::support::scenario::{eventually, run};

const KEYS: u8 = 10;

/// Copies a snapshot with new checksums. The last byte of the row `row_key`, a number of keys, grows by two.
fn miscount(from: &str, to: &str, row_key: &[u8]) {
    let mut file = SnapshotFile::open(std::fs::File::open(from).expect("the snapshot"), from).expect("a snapshot");
    let mut rows = Vec::new();
    while let Some(chunk) = file.next_rows().expect("rows") {
        rows.extend(chunk.into_iter().map(|(key, row)| (key, Some(row))));
    }
    let (_, row) = rows.iter_mut().find(|(key, _)| key == row_key).expect("the row");
    let mut bytes = row.take().expect("its value").to_vec();
    assert_eq!(bytes.pop(), Some(KEYS));
    bytes.push(KEYS + 2);
    *row = Some(Bytes::from(bytes));
    let engine = MemEngine::new();
    engine.write(Batch { rows }).expect("rows in order");
    let (mut reader, mut frames, mut out) = (SnapshotReader::new(engine.view()), SnapshotFrames::default(), Vec::new());
    while let Some(chunk) = reader.next_chunk().expect("a chunk") {
        out.extend_from_slice(&frames.frame(&chunk));
    }
    std::fs::write(to, out).expect("a new file");
}

fn check(words: &[&str], code: i32) -> String {
    let ended = sinew(words);
    assert_eq!(ended.status.code(), Some(code), "{words:?}: {}", ended.output);
    ended.output
}

/// Saves a snapshot of [`KEYS`] keys in four partitions, and returns the cluster.
async fn save(file: &str) -> Cluster {
    let cluster = Cluster::start_with(1, &["--partitions", "4"]).await;
    for number in 0..KEYS {
        cluster.client(0).put(&format!("k{number}/key"), "v").await.expect("a put");
    }
    check(&["snapshot", "save", file, "--endpoints", &cluster.nodes[0].endpoint()], 0);
    cluster
}

#[test]
fn a_wrong_total_of_keys_is_corrected_and_a_wrong_bucket_is_refused() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = |name| folder.path().join(name).to_str().expect("a path in UTF-8").to_owned();
        let [saved, total, bucket] = ["saved", "total", "bucket"].map(path);
        let old = save(&saved).await;
        let expected = old.client(0).range(prefix_request("k")).await.expect("a range").kvs;
        drop(old);

        // This is what release 0.2 wrote if two keys were created while a transaction was open.
        miscount(&saved, &total, b"mstate");
        check(&["snapshot", "status", &total], 0);
        let mut new = Cluster::prepare(1, &["--partitions", "1"]);
        check(&restore_words(&total, &new.nodes[0]), 0);
        new.restart(0);
        new.wait_ready().await;
        let all = RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
        let client = new.client(0);
        let read = || async { client.range(all.clone()).await.map_err(|status| status.to_string()) };
        let found = eventually("all keys", read).await;
        assert_eq!((found.kvs, found.count), (expected, i64::from(KEYS)));

        miscount(&saved, &bucket, b"s");
        let refused = Cluster::prepare(1, &[]);
        for words in [vec!["snapshot", "status", &bucket], restore_words(&bucket, &refused.nodes[0])] {
            let output = check(&words, 1);
            assert!(output.contains(&bucket) && output.contains("10 keys exist and 12 are counted"), "{output}");
        }
    });
}

#[test]
fn a_periodic_backup_does_not_keep_a_snapshot_that_would_not_start() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = |name| folder.path().join(name).to_str().expect("a path in UTF-8").to_owned();
        let [saved, bucket, series] = ["saved", "bucket", "series"].map(path);
        drop(save(&saved).await);
        miscount(&saved, &bucket, b"s");
        let blob = std::fs::read(&bucket).expect("the snapshot").into();
        let snapshot = SnapshotResponse { blob, ..Default::default() }.encode_to_vec();
        let member = fake_server::start(move |_, method| match method {
            "/etcdserverpb.Maintenance/Snapshot" => Reply::Message(snapshot.clone()),
            "/etcdserverpb.Maintenance/Status" => {
                Reply::Message(StatusResponse { leader: 1, ..Default::default() }.encode_to_vec())
            }
            _ => Reply::Message(Vec::new()),
        });

        std::fs::create_dir(&series).expect("a directory");
        let backups = Cli::new(["snapshot", "save", &series, "--every=1h", "--keep=1", "--endpoints", &member.await])
            .args(["--dial-timeout=60s", "--command-timeout=60s"])
            .spawn();
        backups.prints("10 keys exist and 12 are counted").await;
        assert_eq!(std::fs::read_dir(&series).expect("a directory").count(), 0, "{}", backups.output());
    });
}

#[test]
fn a_transaction_counts_thousands_of_keys_at_a_past_revision() {
    run(async {
        let cluster = Cluster::start_with(1, &["--partitions", "16"]).await;
        let client = cluster.client(0);
        let txn = async |success| client.txn(TxnRequest { success, ..Default::default() }).await.expect("a response");
        let mut past = 0;
        for directory in 1..=30 {
            let puts = (1..=100).map(|number| put_op(&format!("k{directory}/{number}"), "v"));
            past = revision(txn(puts.collect::<Vec<_>>()).await.header.as_ref());
        }
        client.put("k0", "v").await.expect("a put");
        let page = RangeRequest { limit: 1, revision: past, ..prefix_request("k") };
        let read = RequestOp { request: Some(Request::RequestRange(page)) };
        let response = txn(vec![read, put_op("z", "3")]).await.responses.remove(0).response;
        assert_matches!(&response, Some(Response::ResponseRange(page)) if page.count == 3000);
    });
}
