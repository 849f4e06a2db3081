//! Requests succeed, once and with the right results, before, during and after splits; and a cluster that has grown or
//! is growing can be saved, restored and recovered.

use std::cell::Cell;
use std::time::Duration;

use api::authpb::permission::Type;
use api::etcdserverpb as pb;
use serde_json::{Value, json};

use crate::support::auth::{Admin, DENIED, Session, with};
use crate::support::client::{Client, prefix_request, put_op, put_request, rest_of, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::{ctl, done, done_at, restore_words, says};
use crate::support::environment::has_partitions;
use crate::support::scenario::{run, skip};
use crate::support::{files, jobs};

/// From 1 to 2 and 4 partitions, and then to 6 by a rule.
const GROWTHS: [&[&str]; 3] = [
    &["partition", "grow", "--to", "2"],
    &["partition", "grow", "--to", "4"],
    &["partition", "split", "--rule", "counters0/=keys", "--into", "2"],
];
const COUNTERS: usize = 8;
/// The values exceed the buffers between server and client, so a stream that is not read remains unfinished.
const LARGE_KEYS: usize = 24;
const LARGE_VALUE_BYTES: usize = 400_000;

/// Repeats `round` until `is_done` is set, and once more afterwards.
async fn repeat(is_done: &Cell<bool>, mut round: impl AsyncFnMut(i64)) {
    for number in 1.. {
        let is_last = is_done.get();
        round(number).await;
        if is_last {
            return;
        }
    }
}

/// Sets all counters to `number` in one transaction, which fails if an earlier one was lost or applied twice.
async fn count(root: &Session, number: i64) -> i64 {
    let keys = (0..COUNTERS).map(|at| format!("counters{}/{at}", at / 2));
    let version = Some(pb::compare::TargetUnion::Version(number - 1));
    let is_previous =
        |key: String| pb::Compare { key: key.into(), target_union: version.clone(), ..Default::default() };
    let success = keys.clone().map(|key| put_op(&key, number.to_string())).collect();
    let txn = pb::TxnRequest { compare: keys.map(is_previous).collect(), success, failure: Vec::new() };
    let response = root.client.kv().txn(with(&root.token, txn)).await.expect("a transaction").into_inner();
    assert!(response.succeeded, "transaction {number}");
    revision(response.header.as_ref())
}

async fn expect_counters(root: &Session, request: pb::RangeRequest, number: i64) {
    let found = root.client.kv().range(with(&root.token, request)).await.expect("a read").into_inner();
    assert_eq!(found.kvs.iter().map(|kv| kv.version).collect::<Vec<_>>(), [number; COUNTERS]);
}

/// Writes through one member, and reads the present and the past through another, which also compacts.
async fn write_read_and_compact(writer: &Session, reader: &Session, is_done: &Cell<bool>) {
    let mut previous = 0;
    repeat(is_done, async |number| {
        let written = count(writer, number).await;
        assert!(written > previous, "revision {written} after {previous}");
        let all = prefix_request("counters");
        expect_counters(reader, all.clone(), number).await;
        expect_counters(writer, pb::RangeRequest { serializable: true, ..all.clone() }, number).await;
        if number > 1 {
            let compaction = with(&reader.token, pb::CompactionRequest { revision: previous, physical: false });
            reader.client.kv().compact(compaction).await.expect("a compaction");
            expect_counters(reader, pb::RangeRequest { revision: previous, ..all.clone() }, number - 1).await;
            let compacted = with(&writer.token, pb::RangeRequest { revision: previous - 1, ..all });
            assert_eq!(
                writer.client.kv().range(compacted).await.expect_err("compacted").code(),
                tonic::Code::OutOfRange
            );
        }
        previous = written;
    })
    .await;
}

/// A restricted user revokes her own leases, and never one that has another user's key.
async fn use_leases(root: &Session, alice: &Session, is_done: &Cell<bool>) {
    let kept = root.grant().await;
    root.attach("kept/key", kept).await.expect("a put");
    repeat(is_done, async |number| {
        assert_eq!(alice.revoke(kept).await.expect_err("root's key is attached").message(), DENIED);
        assert_eq!(alice.renew(kept).await.expect_err("root's key is attached").message(), DENIED);
        assert_eq!(root.attached(kept).await.expect("the keys"), ["kept/key"]);
        let (lease, key) = (alice.grant().await, format!("a{number}/own"));
        alice.attach(&key, lease).await.expect("a put");
        alice.renew(lease).await.expect("all keys are hers");
        [alice, root][number as usize % 2].revoke(lease).await.expect("a revocation");
        assert!(!root.sees(&key).await, "{key}");
    })
    .await;
    root.revoke(kept).await.expect("a revocation");
    assert!(!root.sees("kept/key").await);
}

/// Waits for all members to confirm writes, and hashes the store. No header has a lower revision than an earlier one.
async fn confirm_and_hash(root: &Session, other: &Session, is_done: &Cell<bool>) {
    repeat(is_done, async |number| {
        let mut put = with(&root.token, put_request(&format!("confirmed{number}/key"), "v"));
        put.metadata_mut().insert("sinew-ack", "all".parse().expect("metadata"));
        let written = revision(root.client.kv().put(put).await.expect("a put").get_ref().header.as_ref());
        let grant = with(&other.token, pb::LeaseGrantRequest { id: 0, ttl: 600 });
        let granted = other.client.leases().lease_grant(grant).await.expect("a lease").into_inner();
        let hash = with(&other.token, pb::HashKvRequest::default());
        let hashed = other.client.maintenance().hash_kv(hash).await.expect("a hash").into_inner();
        let revisions = [written, revision(granted.header.as_ref()), hashed.hash_revision];
        assert!(revisions.is_sorted(), "{revisions:?}");
    })
    .await;
}

#[test]
fn users_see_no_error_and_members_no_corruption_while_partitions_are_split() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let cluster = Cluster::start_with(3, &["--bcrypt-cost=4", "--corrupt-check-time=100ms"]).await;
        let mut admin = Admin::new(cluster.client(0).channel());
        admin.add_user("alice", Some((Type::Readwrite, "a", "b"))).await;
        admin.enable().await;
        let session = |at, user| Session::new(cluster.client(at).with_timeout(Duration::from_secs(20)), user);
        let roots = [session(0, "root").await, session(1, "root").await, session(2, "root").await];
        let (alice, is_done, endpoint) = (session(1, "alice").await, Cell::new(false), cluster.nodes[0].endpoint());
        let grow = async {
            let commands = move || GROWTHS.iter().for_each(|words| says(ctl(&endpoint, "root:root", words), true, ""));
            tokio::task::spawn_blocking(commands).await.expect("the cluster grows");
            is_done.set(true);
        };
        tokio::join!(
            grow,
            write_read_and_compact(&roots[0], &roots[1], &is_done),
            use_leases(&roots[2], &alice, &is_done),
            confirm_and_hash(&roots[1], &roots[2], &is_done),
        );
        let alarms = roots[0].client.maintenance().alarm(with(&roots[0].token, pb::AlarmRequest::default())).await;
        assert_eq!(alarms.expect("the alarms").into_inner().alarms, []);
    });
}

async fn fill(client: &Client) -> i64 {
    let lease = client.grant(600).await.expect("a lease");
    for at in 0..COUNTERS {
        client.put_leased(&format!("counters{}/{at}", at / 2), lease).await;
    }
    for number in 0..LARGE_KEYS {
        client.put(&format!("large{number:02}/key"), vec![number as u8; LARGE_VALUE_BYTES]).await.expect("a put");
    }
    lease
}

/// Starts the only member of a new cluster, which must have the keys of [`fill`], and their lease.
async fn check_new_cluster(cluster: &mut Cluster, lease: i64, seen: i64) {
    cluster.restart(0);
    cluster.wait_ready().await;
    let client = cluster.client(0);
    let count = async |prefix| {
        client.range(pb::RangeRequest { count_only: true, ..prefix_request(prefix) }).await.expect("a count").count
    };
    assert_eq!((count("counters").await, count("large").await), (COUNTERS as i64, LARGE_KEYS as i64));
    let revoked = client.leases().lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.expect("a revocation");
    assert!(revision(revoked.get_ref().header.as_ref()) > seen);
    assert_eq!(count("counters").await, 0);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn streams_jobs_snapshots_and_recoveries_outlast_splits() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let directory = tempfile::tempdir().expect("a temporary directory");
            let path = |name: &str| directory.path().join(name).to_str().expect("a path in UTF-8").to_owned();
            let mut cluster = Cluster::start(1).await;
            let lease = fill(&cluster.client(0)).await;
            jobs::done(&cluster, &["submit", "echoes", "-f", files::path(&files::file("\"one\"\n\"two\""))]);
            for (number, words) in GROWTHS.into_iter().enumerate() {
                let chunks = cluster.client(0).kv().range_stream(prefix_request("large")).await.expect("a stream");
                done_at(&cluster, &[words, &["--no-wait"]].concat());
                done_at(&cluster, &["snapshot", "save", &path(&format!("during{number}.snap"))]);
                done_at(&cluster, words);
                let streamed = rest_of(chunks.into_inner()).await;
                assert!(streamed.kvs.iter().map(|kv| usize::from(kv.value[0])).eq(0..LARGE_KEYS));
                assert_eq!(streamed.count, LARGE_KEYS as i64);
            }
            assert!(jobs::done(&cluster, &["work", "echoes", "--", "echo", "{payload}"]).contains("2 tasks committed"));
            let seen = revision(cluster.client(0).put("last", "v").await.expect("a put").header.as_ref());
            let after = path("after.snap");
            done_at(&cluster, &["snapshot", "save", &after]);
            let status: Value =
                serde_json::from_str(&done(&["snapshot", "status", &after, "-w", "json"])).expect("JSON");
            assert_eq!((&status["partitions"], &status["rules"]), (&json!(8), &json!(["counters0/=keys"])));
            done(&["snapshot", "export", &after, &path("etcd.db"), "--format", "etcd"]);

            for file in [path("during0.snap"), path("during1.snap"), after] {
                let mut restored = Cluster::prepare(1, &[]);
                done(&restore_words(&file, &restored.nodes[0]));
                check_new_cluster(&mut restored, lease, seen).await;
            }
            cluster.kill(0);
            let report = done(&["recover", cluster.nodes[0].data_dir.to_str().expect("a path in UTF-8")]);
            assert!(report.contains("8 partitions"), "{report}");
            check_new_cluster(&mut cluster, lease, seen).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_member_that_stops_during_a_split_is_recovered_with_all_keys() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let mut cluster = Cluster::start(1).await;
            let lease = fill(&cluster.client(0)).await;
            let data_dir = cluster.nodes[0].data_dir.to_str().expect("a path in UTF-8").to_owned();
            for words in &GROWTHS[..2] {
                // Any moment must do. The delays only make it likely that several steps of a split are reached.
                for delay_ms in [0, 150, 400] {
                    done_at(&cluster, &[words, &["--no-wait"][..]].concat());
                    tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                    cluster.kill(0);
                    let report = done(&["recover", "--dry-run", &data_dir]);
                    assert!(report.contains(&format!("holds {} keys", COUNTERS + LARGE_KEYS)), "{report}");
                    cluster.restart(0);
                    cluster.wait_ready().await;
                }
                done_at(&cluster, words);
            }
            done_at(&cluster, &["partition", "grow", "--to", "8", "--no-wait"]);
            cluster.kill(0);
            done(&["recover", &data_dir]);
            check_new_cluster(&mut cluster, lease, 0).await;
        });
    }
}
