//! The ordered transactions, commit records, job and queue that release 0.6 left behind are completed, and its backups
//! can be restored.
//!
//! README.md describes the data. It determines the partitions, whatever `SINEW_TEST_FLAGS` specifies. No check may
//! depend on the date.

use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::etcdserverpb::TxnRequest;
use api::sinew::v1::commits_client::CommitsClient;
use api::sinew::v1::{SettleRequest, Settlement};
use base::ClusterVersion;
use prost::Message as _;
use sinew_client::{Addition, QueueSettings, Task, TaskState};

use crate::support::client::{put_op, revision};
use crate::support::cluster::Cluster;
use crate::support::library::connect;
use crate::support::scenario::{eventually, run};
use crate::support::stored::{
    Writes, all_pairs, check_leases, check_ranges, directory_of, end_sessions, prepare, restore, restore_archive,
    start, versions, wait_for_recovery,
};
use crate::support::versions::wait_for_format;

const LEASE: (i64, &[&str]) = (4, &["leased-a/1", "leased-b/1", "leased-c/1", "leased-d/1"]);
/// The revision at which the cluster was compacted.
const FLOOR: i64 = 4;
/// When the task `delayed` is due, as Unix time.
const DUE: Duration = Duration::from_secs(2_100_000_000);
/// A key in each of three partitions, and the range of that partition.
const RANGES: [(&str, &str); 3] =
    [("a/new", r#"below "leased-b/""#), ("m/new", r#"from "leased-b/" below "p/""#), ("r/new", r#"from "p/""#)];

/// Checks that the writes reach every partition and survive kill -9 of all nodes, at the latest cluster version.
async fn check_new_writes(cluster: &mut Cluster, above: i64) {
    wait_for_format(cluster, ClusterVersion::LATEST).await;
    let success = ["a/new", "last", "m/new", "r/new"].map(|key| put_op(key, "new")).to_vec();
    let response = cluster.client(0).txn(TxnRequest { success, ..TxnRequest::default() }).await;
    let written = revision(response.expect("no transaction stays open").header.as_ref());
    assert!(written > above, "revision {written}");
    for at in cluster.running() {
        cluster.kill(at);
    }
    start(cluster).await;
    for (key, _) in RANGES {
        assert_eq!(versions(cluster, key).await, [format!("{key}=new@1")]);
    }
    check_ranges(cluster, &RANGES).await;
    check_leases(cluster, &[LEASE]).await;
}

/// Checks the stored tasks, and runs the unfinished ones. Each must commit exactly once.
async fn finish_job_and_queue(cluster: &Cluster) {
    wait_for_format(cluster, ClusterVersion::LATEST).await;
    let db = connect(&cluster.endpoints()).await;
    let rollout = db.job("rollout");
    let before = rollout.progress().await.expect("the stored job");
    // On a slow machine, a running task may already have been taken back.
    assert_eq!((before.committed, before.initial + before.running + before.delayed), (2, 2), "{before:?}");

    let mail = db.queue("mail", QueueSettings::default()).await.expect("the stored queue");
    let delayed = if SystemTime::now() < UNIX_EPOCH + DUE { TaskState::Delayed } else { TaskState::Ready };
    for (id, state, failures) in [
        ("cancelled", TaskState::Cancelled, 0),
        ("committed", TaskState::Committed, 0),
        ("delayed", delayed, 0),
        ("failed", TaskState::Failed, 1),
        ("ready", TaskState::Ready, 0),
    ] {
        let status = mail.task(id).status().await.expect("a stored task");
        assert_eq!((status.state, status.failures, status.payload), (state, failures, id.into()));
    }
    assert_eq!(mail.task("committed").result().await.expect("the stored result"), "first");
    let failed = mail.failed().next().await.expect("a list").expect("the failed task");
    assert!(failed.id == "failed" && failed.error.contains("no such address"), "{failed:?}");
    mail.add(Addition::new("committed").id("committed")).await.expect("a repeated addition");
    for id in ["cancelled", "delayed", "failed"] {
        mail.task(id).retry().await.expect("a retry");
    }

    end_sessions(&cluster.client(0)).await;
    let handler = async |mut task: Task| {
        task.tx.put(format!("work/{}", task.id), "later");
        Ok(task.done("later"))
    };
    let all_finished = async {
        for id in ["cancelled", "delayed", "failed", "ready", "running"] {
            assert_eq!(mail.task(id).result().await.expect("a result"), "later", "{id}");
        }
    };
    let tallies = tokio::try_join!(rollout.work(1, handler), mail.work_until(all_finished, 1, handler));
    let (of_job, of_queue) = tallies.expect("the workers");
    assert_eq!([of_job.committed, of_queue.committed], [2, 5]);
    assert_eq!(rollout.wait().await.expect("the end of the job").repeated_after_loss, 1);
    assert_eq!(mail.task("running").status().await.expect("a task").failures, 1);
    let expected = [
        "work/mail/cancelled=later@1",
        "work/mail/committed=first@1",
        "work/mail/delayed=later@1",
        "work/mail/failed=later@1",
        "work/mail/ready=later@1",
        "work/mail/running=later@1",
        "work/rollout/00000000=first@1",
        "work/rollout/00000001=first@1",
        "work/rollout/00000002=later@1",
        "work/rollout/00000003=later@1",
    ];
    assert_eq!(versions(cluster, "work/").await, expected);
}

#[test]
fn the_open_transactions_of_release_0_6_end_atomically() {
    run(async {
        let mut cluster = prepare("0.6/cluster", 3);
        // The list of writes includes those of the open transactions that must commit.
        let writes = Writes::read(&cluster).before_jobs();
        start(&mut cluster).await;
        wait_for_recovery(&cluster).await;
        for client in cluster.clients() {
            assert_eq!(writes.compare_current(&client).await, Ok(()));
            writes.check_history(&client, FLOOR).await;
        }
        check_new_writes(&mut cluster, writes.last_revision()).await;
    });
}

#[test]
fn the_commit_records_of_release_0_6_settle_their_commits() {
    run(async {
        let mut cluster = prepare("0.6/cluster", 3);
        start(&mut cluster).await;
        let client = cluster.client(0);
        let mut committed = Vec::new();
        for name in ["local", "spread", "settled", "unsent"] {
            let stored = fs::read(directory_of(&cluster).join("records").join(name)).expect("a stored request");
            let request = SettleRequest::decode(&stored[..]).expect("a valid request");
            let settle = || async {
                let response = CommitsClient::new(client.channel()).settle(request.clone()).await;
                response.map_err(|status| status.to_string())
            };
            let response = eventually("a settlement", settle).await.into_inner();
            committed.push((response.settlement(), response.revision));
        }
        let stored = all_pairs(&client).await;
        let commit_of = |key: &str| {
            (Settlement::Committed, stored.iter().find(|pair| pair.key == key).expect("a committed key").mod_revision)
        };
        let not_committed = (Settlement::NotCommitted, 0);
        assert_eq!(committed, [commit_of("a/local"), commit_of("m/spread"), not_committed, not_committed]);
    });
}

#[test]
fn the_job_and_the_queue_of_release_0_6_commit_each_task_once() {
    run(async {
        let mut cluster = prepare("0.6/cluster", 3);
        start(&mut cluster).await;
        finish_job_and_queue(&cluster).await;
    });
}

async fn check_restored(mut cluster: Cluster, writes: Writes) {
    let writes = writes.before_jobs();
    assert_eq!(writes.compare_current(&cluster.client(0)).await, Ok(()));
    assert_eq!(cluster.succeeds(0, &["user", "list"]).await, "alice\n");
    finish_job_and_queue(&cluster).await;
    check_new_writes(&mut cluster, writes.last_revision()).await;
}

#[test]
fn a_snapshot_of_release_0_6_is_restored_whole() {
    run(async {
        let cluster = prepare("0.6/snapshot", 1);
        let writes = Writes::read(&cluster);
        let snapshot = directory_of(&cluster).join("snapshot");
        let mut cluster = restore(cluster, &snapshot, &["--initial-cluster", "n0=unix://n0.peer"]);
        cluster.wait_ready().await;
        check_restored(cluster, writes).await;
    });
}

#[test]
fn an_archive_of_release_0_6_is_restored_to_its_end() {
    run(async {
        let (cluster, writes) = restore_archive("0.6/archive", "").await;
        check_restored(cluster, writes).await;
    });
}
