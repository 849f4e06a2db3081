//! Saving a cluster to a file and restoring it, and handling of damaged files.

use std::fs;

use api::etcdserverpb::SnapshotRequest;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::v3lockpb::lock_client::LockClient;
use api::v3lockpb::{LockRequest, UnlockRequest};
use serde_json::{Value, json};
use tonic::Code;

use crate::support::background::Ended;
use crate::support::client::{Client, assert_next, prefix_request, revision};
use crate::support::cluster::{Cluster, peer_url};
use crate::support::commands::{done_at, restore_words, sinew};
use crate::support::environment::has_partitions;
use crate::support::members::renew;
use crate::support::scenario::{eventually, run, skip};

#[test]
fn a_restored_cluster_has_the_data_at_a_higher_revision_and_grows() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = folder.path().join("backup.snap");
        let file = file.to_str().expect("a path in UTF-8");
        let old = Cluster::start(1).await;
        for number in 0..300 {
            old.client(0).put(&format!("snapshot/{number:03}"), vec![7; 5_000]).await.expect("a put");
        }
        let last = old.client(0).delete("snapshot/000").await.expect("a delete");
        let last = revision(last.header.as_ref());
        let endpoint = format!("--endpoints={}", old.nodes[0].endpoint());
        let saved = sinew(&["snapshot", "save", file, &endpoint]);
        assert_eq!((saved.status.code(), saved.output), (Some(0), format!("Snapshot saved at {file}\n")));
        let again = sinew(&["snapshot", "save", file, &endpoint]);
        assert!(again.status.code() == Some(2) && again.output.contains("exists"), "{}", again.output);
        let status = sinew(&["snapshot", "status", file]);
        // Each put and the deletion: all that is stored. Of several partitions there is no past.
        let stored = if has_partitions() { 299 } else { 301 };
        assert!(status.output.contains(&format!(", {last}, {stored}, ")), "{}", status.output);
        drop(old);

        let mut new = Cluster::prepare(3, &[]);
        for node in &new.nodes {
            let words = restore_words(file, node);
            let restored = sinew(&words);
            assert_eq!(restored.status.code(), Some(0), "{}", restored.output);
            let twice = sinew(&words);
            assert!(twice.status.code() == Some(1) && twice.output.contains("exists"), "{}", twice.output);
        }
        for at in 0..3 {
            new.restart(at);
        }
        new.wait_ready().await;
        let found = new.client(1).range(prefix_request("snapshot/")).await.expect("a range");
        let now = revision(found.header.as_ref());
        assert_eq!(found.count, 299);
        assert!(now >= last + 1_000_000_000, "revision {now} after {last}");
        assert!(found.kvs.iter().all(|pair| pair.value.len() == 5_000 && pair.mod_revision <= last));
        let put = new.client(2).put("snapshot/new", "v").await.expect("a put");
        assert_next(revision(put.header.as_ref()), now + 1);
        // The log does not hold the restored state: a member that comes later gets it all the same.
        let (old, url) = (new.client(0).id().await, peer_url(&new, 0));
        new.kill(0);
        new.client(1).remove(old).await.expect("removed");
        let added = new.client(1).add(&url, false).await.expect("added");
        renew(&mut new, 0, &added);
        new.restart(0);
        let found = eventually("the new member serves", || async {
            let found = new.client(0).range(prefix_request("snapshot/")).await;
            found.map_err(|status| status.to_string())
        })
        .await;
        assert_eq!(found.count, 300);
    });
}

/// Locks that were taken, as a history for `sinew check`.
#[derive(Clone)]
struct Grants(Vec<Value>);

impl Grants {
    /// Takes the lock with a lease of its own. The holder's key and its token.
    async fn take(&mut self, client: &Client) -> (String, i64) {
        let lease = client.grant(60).await.expect("a lease");
        let request = LockRequest { name: "restored".into(), lease };
        let response = LockClient::new(client.channel()).lock(request).await.expect("the lock");
        let token = response.metadata().get("sinew-fence-token").expect("a token").to_str().expect("text");
        let token: i64 = token.parse().expect("a number");
        let response = response.into_inner();
        let key = String::from_utf8(response.key.to_vec()).expect("text");
        let request = json!({ "lock": { "acquire": { "name": "restored", "lease": lease } } });
        self.add(request, revision(response.header.as_ref()), json!({ "lock": { "key": key, "token": token } }));
        (key, token)
    }

    async fn release(&mut self, client: &Client, key: &str) {
        let unlock = UnlockRequest { key: key.to_owned().into() };
        let response = LockClient::new(client.channel()).unlock(unlock).await.expect("unlocked").into_inner();
        let request = json!({ "lock": { "release": { "key": key } } });
        self.add(request, revision(response.header.as_ref()), json!({ "lock": { "key": key, "token": 0 } }));
    }

    /// One thing after the other: the times say no more than that.
    fn add(&mut self, request: Value, revision: i64, response: Value) {
        let id = self.0.len();
        let outcome = json!({ "done": { "revision": revision, "response": response } });
        self.0.push(json!({
            "id": id, "client": 1, "node": 0, "invoked": 2 * id, "returned": 2 * id + 1,
            "request": request, "outcome": outcome,
        }));
    }

    fn judge(&self) -> Ended {
        let header = json!({ "format": "sinew-history", "version": 1 });
        let lines: Vec<String> = [&header].into_iter().chain(&self.0).map(Value::to_string).collect();
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        fs::write(file.path(), lines.join("\n")).expect("a file");
        sinew(&["check", file.path().to_str().expect("a path in UTF-8")])
    }
}

/// The tokens of holders that came after the snapshot are the ones that a restore could hand out again.
#[test]
fn no_token_repeats_after_a_restore_unless_a_promotion_keeps_the_revision() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = folder.path().join("backup.snap");
        let file = file.to_str().expect("a path in UTF-8");
        let old = Cluster::start(1).await;
        let client = old.client(0);
        let mut before = Grants(Vec::new());
        let (key, first) = before.take(&client).await;
        before.release(&client, &key).await;
        let endpoint = format!("--endpoints={}", old.nodes[0].endpoint());
        assert_eq!(sinew(&["snapshot", "save", file, &endpoint]).status.code(), Some(0));
        let (key, second) = before.take(&client).await;
        before.release(&client, &key).await;
        let (last_key, last) = before.take(&client).await;
        assert!(first < second && second < last, "{first}, {second}, {last}");
        drop(old);

        let (mut after, mut new) = (before.clone(), Cluster::prepare(1, &[]));
        assert_eq!(sinew(&restore_words(file, &new.nodes[0])).status.code(), Some(0));
        new.restart(0);
        new.wait_ready().await;
        let (key, token) = after.take(&new.client(0)).await;
        assert!(token > last + 500_000_000, "{token} after {last}");
        let put = |fence: String| {
            let endpoint = format!("--endpoints={}", new.nodes[0].endpoint());
            sinew(&["put", "--fence", &fence, "restored", "v", &endpoint]).status.code()
        };
        assert_eq!(put(format!("{key}={token}")), Some(0));
        assert_eq!(put(format!("{last_key}={last}")), Some(1), "a holder of the old cluster writes to the new one");
        let judged = after.judge();
        assert!(
            judged.status.code() == Some(0) && judged.output.contains("lock             possible    6"),
            "{}",
            judged.output
        );

        if has_partitions() {
            return skip("with partitions the clock begins a new window, so no revision is repeated");
        }
        // A standby that is promoted at the revision of the snapshot repeats a token, and the check finds that.
        let (mut again, mut new) = (before, Cluster::prepare(1, &[]));
        let standby = [&restore_words(file, &new.nodes[0])[..], &["--standby"]].concat();
        assert_eq!(sinew(&standby).status.code(), Some(0));
        new.restart(0);
        new.wait_ready().await;
        done_at(&new, &["migrate", "--finish", "--force", "--bump-revision", "0"]);
        for _ in 0..2 {
            new.client(0).put("restored", "v").await.expect("a put");
        }
        let (_, token) = again.take(&new.client(0)).await;
        assert_eq!(token, last, "the revision did not come again");
        let judged = again.judge();
        assert_eq!(judged.status.code(), Some(1), "{}", judged.output);
        assert!(judged.output.contains(&format!("token {last} is granted to ")), "{}", judged.output);
    });
}

#[test]
fn an_incomplete_file_is_never_restored() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = |name: &str| folder.path().join(name).to_str().expect("a path in UTF-8").to_owned();
        let cluster = Cluster::start(1).await;
        cluster.client(0).put("k", vec![7; 100_000]).await.expect("a put");
        let endpoint = format!("--endpoints={}", cluster.nodes[0].endpoint());
        let whole = path("whole");
        assert_eq!(sinew(&["snapshot", "save", &whole, &endpoint]).status.code(), Some(0));
        let bytes = fs::read(&whole).expect("the file");
        let mut altered = bytes.clone();
        altered[bytes.len() / 2] ^= 1;
        let wrong = [
            ("cut", bytes[..bytes.len() / 2].to_vec(), "truncated"),
            ("altered", altered, "checksum"),
            ("longer", [&bytes[..], b"x"].concat(), "unexpected data"),
            ("other", b"not a snapshot at all".to_vec(), "is not a snapshot"),
        ];
        for (name, contents, complaint) in wrong {
            let (file, data_dir) = (path(name), path(&format!("{name}.data")));
            fs::write(&file, contents).expect("a file");
            for words in [&["snapshot", "status", &file][..], &["snapshot", "restore", &file, "--data-dir", &data_dir]]
            {
                let ended = sinew(words);
                assert_eq!(ended.status.code(), Some(1), "{words:?}: {}", ended.output);
                assert!(ended.output.contains(complaint), "{words:?}: {}", ended.output);
            }
            assert!(!fs::exists(&data_dir).expect("the folder"), "{name}: something was left behind");
        }
        let directory = sinew(&["snapshot", "save", &path(""), &endpoint]);
        assert!(directory.status.code() == Some(2) && directory.output.contains("--every"), "{}", directory.output);
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn stalled_snapshot_readers_block_only_other_snapshots_and_for_a_bounded_time() {
        run(async {
            let cluster = Cluster::start(1).await;
            let client = cluster.client(0);
            for number in 0..24 {
                client.put(&format!("stalled/{number}"), vec![7; 1_000_000]).await.expect("a put");
            }
            // As many as may run at a time.
            let mut stalled = Vec::new();
            for _ in 0..4 {
                let channel = cluster.client(0).channel();
                let mut maintenance = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX);
                stalled.push(maintenance.snapshot(SnapshotRequest {}).await.expect("a stream").into_inner());
            }
            assert_eq!(client.range(prefix_request("stalled/")).await.expect("a large read").count, 24);
            let another =
                async || MaintenanceClient::new(client.channel()).snapshot(SnapshotRequest {}).await.map(drop);
            let refused = another().await.expect_err("no permit is left");
            assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
            eventually("another snapshot starts", || async { another().await.map_err(|status| status.to_string()) })
                .await;
            // Who reads on too late is told; who does just in time gets the whole.
            let mut received = 0;
            for mut pieces in stalled {
                let mut bytes = 0;
                loop {
                    match pieces.message().await {
                        Ok(Some(piece)) => bytes += piece.blob.len(),
                        Ok(None) => break assert_eq!(bytes % 512, 32, "a part was taken for the whole"),
                        Err(status) => {
                            assert_eq!(status.code(), Code::Aborted, "{status}");
                            received += 1;
                            break;
                        }
                    }
                }
            }
            assert!(received > 0, "nobody was told");
        });
    }
}
