//! The leader's housekeeping of queues, and the calls for jobs that a queue refuses.

use std::assert_matches;

use api::etcdserverpb::TxnRequest;
use api::sinew::v1 as pb;
use api::sinew::v1::change_request::Action;
use api::sinew::v1::jobs_client::JobsClient;
use api::sinew::v1::{work_request, work_response};
use tonic::Code;

use crate::support::client::{Client, put};
use crate::support::cluster::Cluster;
use crate::support::contention::wait_for_count;
use crate::support::queues::{Queue, addition};
use crate::support::scenario::run;

#[test]
fn queues_are_swept_retried_and_removed_but_never_end() {
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        tokio::join!(check_expiry(&client), check_retry_and_removal(&client), check_refusals(&client));
    });
}

async fn check_expiry(client: &Client) {
    let kept = Queue::open(client, "kept", pb::QueueSettings::default()).await;
    kept.add("old", "", 0).await.expect("an addition");
    kept.cancel("old").await;

    let queue = Queue::open(client, "brief", pb::QueueSettings { keep_ms: 1, lanes: 2, ..Default::default() }).await;
    for (id, delay_ms) in [("a", 0), ("b", 0), ("cancelled", 3_600_000), ("delayed", 3_600_000)] {
        queue.add(id, "", delay_ms).await.expect("an addition");
    }
    queue.cancel("cancelled").await;
    put(client, "sinew-jobs/brief:0/brief/c/malformed", "").await;
    let mut worker = queue.worker(Vec::new()).await;
    let committed = worker.take().await;
    assert!(worker.commit(&committed, "", Vec::new()).await);
    let failed = worker.take().await;
    worker.fail(&failed, "error", true).await;
    drop(worker);

    // Each lane has two keys, the delayed task two, and the failed one three.
    wait_for_count(client, "sinew-jobs/brief:", 9).await;
    let failed = failed.id.strip_prefix("brief/").expect("a name");
    assert_eq!(queue.cancel(failed).await.state, "cancelled");
    wait_for_count(client, "sinew-jobs/brief:", 6).await;
    assert_eq!(queue.task("delayed").await.expect("a task").state, "delayed");
    assert_eq!(kept.task("old").await.expect("a task").state, "cancelled");
    queue.add("a", "again", 0).await.expect("an addition");
    assert_eq!(queue.worker(Vec::new()).await.take().await.payload, "again");
}

async fn check_retry_and_removal(client: &Client) {
    const TASKS: u32 = 50;
    let queue = Queue::open(client, "failing", pb::QueueSettings::default()).await;
    let success = (0..TASKS).map(|number| addition("failing", &number.to_string(), "", 0)).collect();
    client.txn(TxnRequest { success, ..Default::default() }).await.expect("the additions");
    let mut worker = queue.worker(Vec::new()).await;
    worker.send(work_request::Is::Ready(pb::Ready { more: TASKS }));
    for _ in 0..2 * TASKS {
        if let work_response::Is::Task(task) = worker.receive().await {
            // As JSON, these errors do not fit into one request.
            let error = "\x1b".repeat(4096);
            worker.send(work_request::Is::Failed(pb::Failed { run: task.run, error, r#final: true, later_ms: None }));
        }
    }
    put(client, "sinew-jobs/failing:0/failing/f/malformed", "").await;
    queue.change(Action::Retry).await.expect("a retry");
    let task = worker.take().await;
    assert_eq!(task.tries, 0);
    assert!(worker.commit(&task, "", Vec::new()).await);
    let backlog = queue.backlog().await.expect("the backlog");
    assert_eq!((backlog.ready, backlog.failed), (u64::from(TASKS) - 1, 0));

    queue.change(Action::Pause).await.expect("a pause");
    queue.change(Action::Remove).await.expect("a removal");
    let last = worker.receive().await;
    assert_matches!(last, work_response::Is::Ended(_));
    wait_for_count(client, "sinew-jobs/-/job/failing", 0).await;
    wait_for_count(client, "sinew-jobs/failing:", 0).await;
}

async fn check_refusals(client: &Client) {
    Queue::open(client, "endless", pb::QueueSettings::default()).await;
    let mut jobs = JobsClient::new(client.channel());
    let progress = jobs.progress(pb::ProgressRequest { job: "endless".to_owned(), wait: true }).await;
    assert_eq!(progress.expect_err("a refusal").code(), Code::FailedPrecondition);
    let request = pb::ResultsRequest { job: "endless".to_owned(), failed: false };
    let results = match jobs.results(request).await {
        Ok(stream) => stream.into_inner().message().await,
        Err(status) => Err(status),
    };
    assert_eq!(results.expect_err("a refusal").code(), Code::FailedPrecondition);

    let named = |name: &str| pb::Definition { name: name.to_owned(), ..Default::default() };
    for (definition, text) in [
        (named("endless"), "is a queue"),
        (pb::Definition { after: vec!["endless".to_owned()], ..named("job") }, "is a queue"),
        (pb::Definition { tasks: u32::MAX, ..named("job") }, "a job has at most"),
    ] {
        let request = pb::SubmitRequest { job: Some(definition), tasks: vec![pb::NewTask::default()] };
        let status = jobs.submit(tokio_stream::iter([request])).await.expect_err("a refusal");
        assert!(status.message().contains(text), "{status}");
    }
}
