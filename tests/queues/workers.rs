//! The `Work` stream of a queue: workers that start first, reconnect, lose a run, or meet a quota.

use api::sinew::v1 as pb;
use api::sinew::v1::{work_request, work_response};

use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::commands::done_at;
use crate::support::contention::wait_for_count;
use crate::support::queues::{Queue, addition};
use crate::support::scenario::{eventually, run};

#[test]
fn workers_wait_for_tasks_and_keep_their_runs_until_they_are_cancelled() {
    run(async {
        let cluster = Cluster::start_with(1, &["--partitions=2"]).await;
        let client = cluster.client(0);
        tokio::join!(check_runs(&client, "single", 1), check_runs(&client, "several", 3));
    });
}

async fn check_runs(client: &Client, name: &str, lanes: u32) {
    let queue = Queue::open(client, name, pb::QueueSettings { lanes, pause_ms: 1, ..Default::default() }).await;
    let mut worker = queue.worker(Vec::new()).await;
    let (first, ()) = tokio::join!(worker.take(), async {
        wait_for_count(client, &format!("sinew-jobs/{name}:0/~/s/"), 1).await;
        queue.add("a/b", "payload", 0).await.expect("an addition");
    });
    assert_eq!(first.id, format!("{name}/a/b"));
    worker.fail(&first, "error", false).await;
    let second = worker.take().await;
    assert_eq!((&second.id, second.tries), (&first.id, 1));

    let mut reconnected = queue.worker(Vec::from_iter(second.run)).await;
    assert!(reconnected.commit(&second, "result", vec![addition(name, "next", "", 50)]).await);
    let repeated = queue.worker(Vec::from_iter(second.run)).await.receive().await;
    assert_eq!(repeated, work_response::Is::Outcome(pb::Outcome { run: second.run, counts: true, conflict: false }));
    assert!(!worker.commit(&first, "stale", Vec::new()).await);

    // A released task returns to its old position, which the pool has passed.
    let released = worker.take().await;
    worker.send(work_request::Is::Release(released.run.expect("a run")));
    let next = reconnected.take().await;
    assert_eq!((&next.id, next.tries), (&released.id, 0));
    assert!(queue.cancel("next").await.changed);
    assert_eq!(reconnected.receive().await, work_response::Is::Stop(next.run.expect("a run")));
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_queue_over_its_quota_drains_but_does_not_grow() {
        run(async {
            let cluster = Cluster::start(1).await;
            let settings = pb::QueueSettings { pause_ms: 1, ..Default::default() };
            let queue = Queue::open(&cluster.client(0), "q", settings).await;
            queue.add("a", "", 0).await.expect("an addition");
            done_at(&cluster, &["limit", "set", "small", "--prefix=sinew-jobs/q:", "--keys=3"]);
            eventually("a full quota", || async {
                queue.client.delete("sinew-jobs/q:probe").await.expect("a delete");
                queue.client.put("sinew-jobs/q:probe", "").await.err().ok_or_else(String::new)
            })
            .await;

            let mut worker = queue.worker(Vec::new()).await;
            let task = worker.take().await;
            assert!(!worker.commit(&task, "", vec![addition("q", "b", "", 0)]).await);
            let error = queue.task("a").await.expect("a task").error;
            assert!(error.contains("small"), "{error}");
            let task = worker.take().await;
            assert!(worker.commit(&task, "result", Vec::new()).await);
        });
    }
}
