//! Additions and the `Queues` service, as any gRPC client sees them.

use std::assert_matches;

use api::ErrorCode;
use api::authpb::Permission;
use api::authpb::permission::Type;
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::request_op::Request as Op;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{AuthRoleGrantPermissionRequest, PutRequest, RequestOp, TxnRequest, TxnResponse};
use api::sinew::v1 as pb;
use api::sinew::v1::change_request::Action;
use serde_json::json;
use tonic::{Code, Status};

use crate::support::auth::{Admin, sign_in, with};
use crate::support::client::{Client, prefix_request, put, put_op, put_request, swap_request};
use crate::support::cluster::Cluster;
use crate::support::json_client::Http;
use crate::support::leases::fenced;
use crate::support::metrics::metrics;
use crate::support::queues::{Queue, addition, queues};
use crate::support::scenario::{eventually, run};

const HOUR_MS: u64 = 3_600_000;
/// Only transactions that must fail write this key.
const UNWRITTEN: &str = "orders/refused";

#[test]
fn queues_are_served_by_a_single_partition() {
    check(&[]);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn queues_are_served_across_partitions() {
        check(&["--partitions=8"]);
    }
}

fn check(flags: &[&str]) {
    run(async {
        let cluster = Cluster::start_with(1, &[&["--bcrypt-cost=4"], flags].concat()).await;
        let client = cluster.client(0);
        a_task_exists_exactly_if_its_transaction_commits(&client).await;
        an_invalid_addition_fails_its_transaction(&client).await;
        a_full_queue_accepts_only_repeated_additions(&client).await;
        a_removed_queue_accepts_nothing(&client).await;
        a_result_adds_tasks_or_fails_its_attempt(&client).await;
        failed_tasks_are_listed_in_bounded_pages(&client).await;
        the_gateway_and_the_metrics_have_the_backlog(&cluster).await;
        a_malformed_task_fails_alone(&cluster).await;
        malformed_runs_are_restored_or_deleted(&client).await;
        an_addition_needs_its_fence(&client).await;
        a_producer_is_restricted_to_its_queue(&client).await;
        a_worker_is_restricted_to_its_queue(&client).await;
    });
}

fn always(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success, ..Default::default() }
}

/// For each addition, whether its ID was new.
fn added(response: TxnResponse) -> Vec<bool> {
    let nested = response.responses.into_iter().filter_map(|op| match op.response {
        Some(Response::ResponseTxn(nested)) => Some(nested.succeeded),
        _ => None,
    });
    nested.collect()
}

/// Asserts that a transaction with these additions fails as a whole.
async fn refusal(client: &Client, mut additions: Vec<RequestOp>) -> Status {
    additions.push(put_op(UNWRITTEN, "1"));
    let status = client.txn(always(additions)).await.expect_err("a refusal");
    assert!(client.get(UNWRITTEN).await.expect("a read").kvs.is_empty(), "{status}");
    status
}

async fn a_task_exists_exactly_if_its_transaction_commits(client: &Client) {
    let mail = Queue::open(client, "mail", pb::QueueSettings { lanes: 4, ..Default::default() }).await;
    let mut aborted = swap_request("orders/1", 1, "placed");
    aborted.success.push(addition("mail", "a", "aborted", 0));
    assert!(!client.txn(aborted).await.expect("a transaction").succeeded);
    assert_eq!(mail.task("a").await.expect_err("no task").code(), Code::NotFound);

    let tasks = [("a", "first", 0), ("a", "first", 0), ("b", "later", HOUR_MS)];
    let mut committed = swap_request("orders/1", 0, "placed");
    committed.success.extend(tasks.map(|(id, payload, delay_ms)| addition("mail", id, payload, delay_ms)));
    assert_eq!(added(client.txn(committed).await.expect("a transaction")), [true, false, true]);
    assert_eq!(added(mail.add("a", "first", 0).await.expect("a repetition")), [false]);
    for ids in [["a", "new"], ["new", "new"]] {
        let additions = ids.into_iter().zip(["second", "third"]).map(|(id, payload)| addition("mail", id, payload, 0));
        let status = client.txn(always(additions.collect())).await.expect_err("two payloads for one ID");
        assert_eq!((status.code(), ErrorCode::of(&status)), (Code::AlreadyExists, Some(ErrorCode::TaskExists)));
    }
    assert_eq!(mail.task("a").await.expect("a task").payload, "first");
    let backlog = mail.backlog().await.expect("a backlog");
    assert_eq!((backlog.ready, backlog.delayed, backlog.running), (1, 1, 0));

    let (finished, cancelled) = tokio::join!(mail.finished("a"), mail.cancel("a"));
    assert_eq!(finished.expect("a task").state, "cancelled");
    assert!(cancelled.changed);
    assert!(!mail.cancel("a").await.changed);
    assert!(mail.retry("a").await.changed);
    assert_eq!(mail.retry("a").await, pb::ChangeTaskResponse { changed: false, state: "ready".to_owned() });
}

async fn an_invalid_addition_fails_its_transaction(client: &Client) {
    let garbage = PutRequest { ignore_value: true, ..put_request("sinew-jobs/mail:0/add/c", [0xff_u8]) };
    let nested = RequestOp { request: Some(Op::RequestTxn(always(vec![addition("mail", "c", "", 0)]))) };
    for (op, code, part) in [
        (nested, Code::InvalidArgument, "value is provided"),
        (addition("none", "c", "", 0), Code::NotFound, "there is no queue"),
        (addition("a/b", "c", "", 0), Code::InvalidArgument, "is not allowed in the name"),
        (addition("mail", "", "", 0), Code::InvalidArgument, "the ID of a task"),
        (addition("mail", "c", &"x".repeat(1_000_001), 0), Code::InvalidArgument, "a payload has at most"),
        (addition("mail", "c", "", u64::MAX), Code::InvalidArgument, "ten years"),
        (RequestOp { request: Some(Op::RequestPut(garbage)) }, Code::InvalidArgument, "must be a TaskAddition"),
    ] {
        let status = refusal(client, vec![op]).await;
        assert!(status.code() == code && status.message().contains(part), "{part}: {status}");
    }
}

async fn a_full_queue_accepts_only_repeated_additions(client: &Client) {
    let small = Queue::open(client, "small", pb::QueueSettings { capacity: 2, ..Default::default() }).await;
    small.add("a", "", HOUR_MS).await.expect("an addition");
    let status = refusal(client, vec![addition("small", "b", "", 0), addition("small", "c", "", 0)]).await;
    assert_eq!((status.code(), ErrorCode::of(&status)), (Code::ResourceExhausted, Some(ErrorCode::QueueFull)));
    small.add("b", "", 0).await.expect("one more fits");
    small.add("b", "", 0).await.expect("a repetition needs no capacity");
    small.add("c", "", 0).await.expect_err("the queue is full");
    small.cancel("a").await;
    small.add("c", "", 0).await.expect("the queue is counted again before a refusal");
}

async fn a_removed_queue_accepts_nothing(client: &Client) {
    let old = Queue::open(client, "old", pb::QueueSettings::default()).await;
    old.change(Action::Pause).await.expect("a pause");
    // The member now caches the definition.
    old.add("a", "", 0).await.expect("an addition");
    old.change(Action::Remove).await.expect("a removal");
    let status = refusal(client, vec![addition("old", "b", "", 0)]).await;
    assert_matches!(status.code(), Code::FailedPrecondition | Code::NotFound, "{status}");
    assert_eq!(old.finished("a").await.expect_err("a removed task").code(), Code::NotFound);
    eventually("its keys are deleted", || async {
        let kvs = client.range(prefix_request("sinew-jobs/old:")).await.expect("a read").kvs;
        if kvs.is_empty() { Ok(()) } else { Err(format!("{kvs:?}")) }
    })
    .await;
}

async fn a_result_adds_tasks_or_fails_its_attempt(client: &Client) {
    let steps = Queue::open(client, "steps", pb::QueueSettings { pause_ms: 1, ..Default::default() }).await;
    steps.add("first", "", 0).await.expect("an addition");
    let mut worker = steps.worker(Vec::new()).await;
    for refusing in ["small", "none"] {
        let task = worker.take().await;
        assert!(!worker.commit(&task, "", vec![put_op(UNWRITTEN, "1"), addition(refusing, "d", "", 0)]).await);
    }
    let task = worker.take().await;
    assert!(worker.commit(&task, "done", vec![addition("steps", "second", "", 0), put_op("orders/2", "1")]).await);
    let first = steps.finished("first").await.expect("a task");
    assert_eq!((first.state.as_str(), first.failures), ("committed", 2));
    assert_eq!(first.result, "done");

    let task = worker.take().await;
    let too_many = (0..20_000).map(|id| put_op(&format!("{UNWRITTEN}/{id}"), "")).collect();
    assert!(!worker.commit(&task, "", too_many).await);
    let second = steps.finished("second").await.expect("a task");
    assert_eq!((second.state.as_str(), second.failures), ("failed", 1));
    assert!(second.error.contains("too many"), "{}", second.error);
    assert!(client.get(UNWRITTEN).await.expect("a read").kvs.is_empty());
}

async fn failed_tasks_are_listed_in_bounded_pages(client: &Client) {
    let broken = Queue::open(client, "broken", pb::QueueSettings { lanes: 2, ..Default::default() }).await;
    let mut worker = broken.worker(Vec::new()).await;
    // One lane has at least five of them, which exceed what this client accepts in one response.
    let ids: Vec<String> = (0..9).map(|id| id.to_string()).collect();
    for id in &ids {
        broken.add(id, &"x".repeat(900_000), 0).await.expect("an addition");
        let task = worker.take().await;
        worker.fail(&task, "Error: no mailbox\nits traceback", true).await;
    }
    let mut request = pb::ListFailedRequest { queue: broken.name.clone(), ..Default::default() };
    let mut listed = Vec::new();
    loop {
        let page = queues(client).list_failed(request.clone()).await.expect("a page").into_inner();
        for task in page.tasks {
            assert_eq!(task.error, "Error: no mailbox\nits traceback");
            listed.push(task.id);
        }
        if page.next_page_token.is_empty() {
            break;
        }
        request.page_token = page.next_page_token;
    }
    listed.sort();
    assert_eq!(listed, ids);
    request.page_token = "orders/".into();
    assert_eq!(queues(client).list_failed(request).await.expect_err("a foreign token").code(), Code::InvalidArgument);
}

async fn the_gateway_and_the_metrics_have_the_backlog(cluster: &Cluster) {
    eventually("the backlog, without the worker that has left", || async {
        let mut http = Http::connect(&cluster.nodes[0].endpoint()).await;
        let all = http.post("/v3/sinew/queues/backlog", json!({})).await.ok();
        let expected = json!({"queue": "broken", "state": "open", "failed": "9", "workers": "0"});
        if all["queues"][0] == expected { Ok(()) } else { Err(all.to_string()) }
    })
    .await;
    eventually("the metrics have the queue", || async {
        let found = metrics(cluster, 0).await;
        let tasks = found.values("sinew_queue_tasks", "queue=\"mail\"");
        let ages = found.values("sinew_queue_oldest_age_seconds", "queue=\"mail\"");
        let is_counted = tasks == [1.0, 1.0, 0.0, 0.0] && ages.iter().any(|age| *age > 0.0);
        if is_counted { Ok(()) } else { Err(format!("{tasks:?}, {ages:?}")) }
    })
    .await;
}

async fn a_malformed_task_fails_alone(cluster: &Cluster) {
    let client = cluster.client(0);
    let edited = Queue::open(&client, "edited", pb::QueueSettings::default()).await;
    // Quoted in an error, this value exceeds the limit on a request.
    let state = format!("\"{}\"", "\x7f".repeat(300_000));
    put(&client, "sinew-jobs/edited:0/edited/q/0000000000000000/waiting", state).await;
    put(&client, "sinew-jobs/edited:0/edited/f/0000000000000000/failed", "?").await;
    edited.add("sound", "", 0).await.expect("an addition");
    let mut worker = edited.worker(Vec::new()).await;
    let task = worker.take().await;
    assert_eq!(task.id, "edited/sound");
    assert!(worker.commit(&task, "", Vec::new()).await);
    assert_eq!(edited.finished("waiting").await.expect("a task").state, "failed");

    let mut http = Http::connect(&cluster.nodes[0].endpoint()).await;
    let listed = http.post("/console/api/tasks", json!({"name": "edited", "state": "failed"})).await.ok();
    assert_eq!(listed["tasks"][0]["id"], "waiting", "{listed}");
    assert!(listed["tasks"][1].is_null(), "a state without a status is no task: {listed}");
}

async fn malformed_runs_are_restored_or_deleted(client: &Client) {
    const RUNS: &str = "sinew-jobs/held:0/held/r/";
    let held = Queue::open(client, "held", pb::QueueSettings::default()).await;
    held.add("a", "", 0).await.expect("an addition");
    let mut worker = held.worker(Vec::new()).await;
    let task = worker.take().await;
    let claim = client.range(prefix_request(RUNS)).await.expect("a read").kvs.remove(0);
    put(client, &claim.key.escape_ascii().to_string(), "?").await;
    put(client, &format!("{RUNS}00000007"), "?").await;
    eventually("only the claim is left", || async {
        let kvs = client.range(prefix_request(RUNS)).await.expect("a read").kvs;
        if kvs.len() == 1 && kvs[0].value == claim.value { Ok(()) } else { Err(format!("{kvs:?}")) }
    })
    .await;
    assert!(worker.commit(&task, "", Vec::new()).await);
}

async fn an_addition_needs_its_fence(client: &Client) {
    let guarded = Queue::open(client, "guarded", pb::QueueSettings::default()).await;
    let token = put(client, "lock", "").await;
    let add = |id: &str| fenced(always(vec![addition("guarded", id, "", 0)]), "lock", token);
    client.kv().txn(add("held")).await.expect("the fence holds");
    assert_eq!(guarded.task("held").await.expect("a task").state, "ready");
    client.delete("lock").await.expect("a deletion");
    let status = client.kv().txn(add("lost")).await.expect_err("the fence is lost");
    assert_eq!(ErrorCode::of(&status), Some(ErrorCode::FenceLost), "{status}");
    assert_eq!(guarded.task("lost").await.expect_err("no task").code(), Code::NotFound);
}

async fn a_producer_is_restricted_to_its_queue(client: &Client) {
    let mut admin = Admin::new(client.channel());
    admin.add_user("producer", Some((Type::Readwrite, "sinew-jobs/mail:", "sinew-jobs/mail;"))).await;
    admin.enable().await;
    let token = sign_in(client.channel(), "producer").await.expect("a token");
    let open = |settings| with(&token, pb::OpenQueueRequest { queue: "mail".to_owned(), settings });
    queues(client).open(open(None)).await.expect("no change");
    let changed = queues(client).open(open(Some(pb::QueueSettings { tries: 9, ..Default::default() }))).await;
    assert_eq!(changed.expect_err("a change").code(), Code::PermissionDenied);

    let add = |queue| with(&token, always(vec![addition(queue, "own", "", 0)]));
    client.kv().txn(add("mail")).await.expect("its own queue");
    // The error does not reveal whether another queue exists, or is full.
    for other in ["steps", "small", "none"] {
        assert_eq!(client.kv().txn(add(other)).await.expect_err(other).code(), Code::PermissionDenied, "{other}");
    }
    let backlog = |queue: &str| with(&token, pb::BacklogRequest { queue: queue.to_owned() });
    queues(client).backlog(backlog("mail")).await.expect("its own backlog");
    assert_eq!(queues(client).backlog(backlog("")).await.expect_err("all queues").code(), Code::PermissionDenied);
}

/// Authentication is enabled by now. A producer that may read the definition can work.
async fn a_worker_is_restricted_to_its_queue(client: &Client) {
    let root = sign_in(client.channel(), "root").await.expect("a token");
    let read = Permission { perm_type: Type::Read as i32, key: "sinew-jobs/-/job/mail".into(), ..Default::default() };
    let grant = AuthRoleGrantPermissionRequest { name: "producer".to_owned(), perm: Some(read) };
    AuthClient::new(client.channel()).role_grant_permission(with(&root, grant)).await.expect("a permission");
    let token = sign_in(client.channel(), "producer").await.expect("a token");
    let [mail, steps] = ["mail", "steps"].map(|name| Queue { client: client.clone(), name: name.to_owned() });
    let refused = steps.try_worker(Vec::new(), Some(&token)).await.err();
    assert_eq!(refused.map(|status| status.code()), Some(Code::PermissionDenied));

    let mut worker = mail.try_worker(Vec::new(), Some(&token)).await.expect("its own queue");
    let task = worker.take().await;
    assert!(!worker.commit(&task, "", vec![addition("steps", "foreign", "", 0)]).await);
    let task = worker.take().await;
    assert!(worker.commit(&task, "", vec![addition("mail", "next", "", 0)]).await);
}
