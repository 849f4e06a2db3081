//! Snapshots with valid checksums but incorrect key counts.

use api::etcdserverpb::RangeRequest;
use bytes::Bytes;
use mvcc::{Batch, Engine as _, MemEngine};
use storage::{SnapshotFile, SnapshotFrames, SnapshotReader};

use crate::client::prefix_request;
use crate::cluster::{Cluster, is_reference};
use crate::snapshot::{restore_words, sinew};
use crate::{eventually, run};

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

#[test]
fn a_wrong_total_of_keys_is_corrected_and_a_wrong_bucket_is_refused() {
    if is_reference() {
        return; // Its snapshots have another format.
    }
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = |name| folder.path().join(name).to_str().expect("a path in UTF-8").to_owned();
        let [saved, total, bucket] = ["saved", "total", "bucket"].map(path);
        let old = Cluster::start_with(1, &["--partitions", "4"]).await;
        for number in 0..KEYS {
            old.client(0).put(&format!("k{number}/key"), "v").await.expect("a put");
        }
        let expected = old.client(0).range(prefix_request("k")).await.expect("a range").kvs;
        check(&["snapshot", "save", &saved, "--endpoints", &old.nodes[0].endpoint()], 0);
        drop(old);

        // This is what release b16d0fc wrote if two keys were created while a transaction was open.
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
