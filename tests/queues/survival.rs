//! A queue with a task in every state survives a split, a restore from a continuous backup, and a switch to a standby.

use api::sinew::v1 as pb;

use crate::support::archive::{RESTORABLE, TestArchive, stop};
use crate::support::client::{put, put_op};
use crate::support::cluster::Cluster;
use crate::support::commands::{exits, restore_words};
use crate::support::environment::has_partitions;
use crate::support::migrate::{migrate, standby_of};
use crate::support::partitions::partition;
use crate::support::queues::{Queue, Worker, addition};
use crate::support::scenario::{eventually, run, skip};

const NAME: &str = "mail";
/// Each is also the ID and the payload of a task.
const STATES: [&str; 6] = ["committed", "failed", "running", "ready", "delayed", "cancelled"];
const DAY_MS: u64 = 24 * 3_600_000;

/// Adds a task in every state, and returns the running one with its worker.
async fn fill(cluster: &Cluster) -> (Worker, pb::Task) {
    let queue = Queue::open(&cluster.client(0), NAME, pb::QueueSettings { pause_ms: 1, ..Default::default() }).await;
    let mut worker = queue.worker(Vec::new()).await;
    let add = async |id: &str, delay_ms: u64| drop(queue.add(id, id, delay_ms).await.expect("an addition"));
    add("committed", 0).await;
    let task = worker.take().await;
    commit(&mut worker, &task).await;
    add("failed", 0).await;
    let task = worker.take().await;
    worker.fail(&task, "no such address", true).await;
    add("running", 0).await;
    let running = worker.take().await;
    add("ready", 0).await;
    add("delayed", DAY_MS).await;
    add("cancelled", 0).await;
    assert!(queue.cancel("cancelled").await.changed);
    (worker, running)
}

/// Each commit also repeats an addition, which must have no effect.
async fn commit(worker: &mut Worker, task: &pb::Task) {
    let id = task.payload.escape_ascii().to_string();
    let changes = vec![put_op(&format!("sent/{id}"), ""), addition(NAME, "committed", "committed", 0)];
    assert!(worker.commit(task, &id, changes).await, "{task:?}");
}

/// Checks the tasks of [`fill`], runs them and a new one, and checks that each has taken effect once. `lost` counts the
/// runs whose workers are gone.
async fn check(cluster: &Cluster, lost: u64) {
    let queue = Queue { client: cluster.client(0), name: NAME.to_owned() };
    eventually("the backlog", || async {
        let backlog = queue.backlog().await.map_err(|status| status.to_string())?;
        let counts = [backlog.ready, backlog.delayed, backlog.running, backlog.failed];
        if counts == [1 + lost, 1, 0, 1] { Ok(()) } else { Err(format!("{backlog:?}")) }
    })
    .await;
    assert_eq!(queue.task("failed").await.expect("a task").error, "no such address");
    for id in ["failed", "delayed", "cancelled"] {
        assert_eq!(queue.task(id).await.expect("a task").state, id);
        assert!(queue.retry(id).await.changed, "{id}");
    }
    let ids = [&STATES[..], &["new"]].concat();
    for id in &ids {
        queue.add(id, id, 0).await.expect("an addition");
    }
    let mut worker = queue.worker(Vec::new()).await;
    for _ in 0..5 + lost {
        let task = worker.take().await;
        commit(&mut worker, &task).await;
    }
    for id in ids {
        assert_eq!(queue.finished(id).await.expect("a task").result, id.as_bytes());
        assert_eq!(queue.client.get(&format!("sent/{id}")).await.expect("a get").kvs[0].version, 1, "{id}");
    }
    assert_eq!(queue.backlog().await.expect("a backlog").ready, 0);
}

#[test]
fn a_queue_and_its_runs_survive_a_split() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let cluster = Cluster::start(1).await;
        let (mut worker, running) = fill(&cluster).await;
        partition(&cluster, 0, &["grow", "--to=4"]).await;
        commit(&mut worker, &running).await;
        check(&cluster, 0).await;
    });
}

mod slow {
    use super::*;

    /// The tasks reach both copies as changes, after the snapshots. Both wait for the same session to expire.
    #[test]
    #[ignore = "slow"]
    fn a_queue_survives_a_restore_and_a_switch_to_a_standby() {
        run(async {
            let source = Cluster::start(1).await;
            let standby = standby_of(&source, 1, &[]).await;
            let archive = TestArchive::in_directory();
            let backup = archive.start(&source, "");
            backup.prints(RESTORABLE).await;
            let _running = fill(&source).await;
            archive.reaches(put(&source.client(0), "last", "").await).await;
            stop(backup).await;

            let mut restored = Cluster::prepare(1, &[]);
            archive.check(0, "backup extract ARCHIVE last.snap", "Extracted").await;
            archive.check(0, &restore_words("last.snap", &restored.nodes[0]).join(" "), "Restored").await;
            restored.restart(0);
            restored.wait_ready().await;
            exits(0, &format!("{} --finish --fence-source", migrate(&source, &standby))).await;

            check(&restored, 1).await;
            check(&standby, 1).await;
        });
    }
}
