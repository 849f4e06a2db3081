//! Uses queues through the command line or the gRPC API: opens them, adds and follows tasks, and acts as a worker.

use api::etcdserverpb::request_op::Request as Op;
use api::etcdserverpb::{PutRequest, RequestOp, TxnRequest, TxnResponse};
use api::sinew::v1 as pb;
use api::sinew::v1::change_request::Action;
use api::sinew::v1::jobs_client::JobsClient;
use api::sinew::v1::queues_client::QueuesClient;
use api::sinew::v1::{work_request, work_response};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::support::auth::with;
use crate::support::cli::Cli;
use crate::support::client::{Client, put_request};
use crate::support::cluster::Cluster;
use crate::support::scenario::{TIMEOUT, eventually};

/// `sinew queue` with these arguments, which are separated by spaces.
pub(crate) fn queue(cluster: &Cluster, arguments: &str) -> Cli {
    Cli::new(["queue"]).args(arguments.split(' ')).env("SINEW_ENDPOINTS", cluster.endpoints().join(","))
}

pub(crate) fn queues(client: &Client) -> QueuesClient<Channel> {
    QueuesClient::new(client.channel())
}

/// The operation that adds a task.
pub(crate) fn addition(queue: &str, id: &str, payload: &str, delay_ms: u64) -> RequestOp {
    let payload = payload.to_owned().into();
    let value =
        pb::TaskAddition { queue: queue.to_owned(), id: id.to_owned(), payload, delay_ms, ..Default::default() }
            .encode_to_vec();
    let put = PutRequest { ignore_value: true, ..put_request(&format!("sinew-jobs/{queue}:0/add/{id}"), value) };
    RequestOp { request: Some(Op::RequestPut(put)) }
}

/// A queue at one member.
#[derive(Clone)]
pub(crate) struct Queue {
    pub(crate) client: Client,
    pub(crate) name: String,
}

impl Queue {
    /// Creates or configures a queue, as soon as the cluster can.
    pub(crate) async fn open(client: &Client, name: &str, settings: pb::QueueSettings) -> Self {
        eventually("the queue is opened", || async {
            let request = pb::OpenQueueRequest { queue: name.to_owned(), settings: Some(settings) };
            queues(client).open(request).await.map_err(|status| status.to_string())
        })
        .await;
        Self { client: client.clone(), name: name.to_owned() }
    }

    pub(crate) async fn add(&self, id: &str, payload: &str, delay_ms: u64) -> Result<TxnResponse, Status> {
        let success = vec![addition(&self.name, id, payload, delay_ms)];
        self.client.txn(TxnRequest { success, ..Default::default() }).await
    }

    pub(crate) async fn backlog(&self) -> Result<pb::QueueBacklog, Status> {
        let response = queues(&self.client).backlog(pb::BacklogRequest { queue: self.name.clone() }).await?;
        Ok(response.into_inner().queues.pop().expect("one queue"))
    }

    /// Waits until the queue has this many ready, delayed, running and failed tasks.
    pub(crate) async fn reaches(&self, expected: [u64; 4]) {
        eventually(&format!("a backlog of {expected:?}"), || async {
            let it = self.backlog().await.map_err(|status| status.to_string())?;
            if [it.ready, it.delayed, it.running, it.failed] == expected { Ok(()) } else { Err(format!("{it:?}")) }
        })
        .await;
    }

    pub(crate) async fn task(&self, id: &str) -> Result<pb::QueueTask, Status> {
        self.get(id, false).await
    }

    /// Waits until a task is committed, failed or cancelled.
    pub(crate) async fn finished(&self, id: &str) -> Result<pb::QueueTask, Status> {
        timeout(TIMEOUT, self.get(id, true)).await.expect("the task finishes")
    }

    async fn get(&self, id: &str, wait: bool) -> Result<pb::QueueTask, Status> {
        let request = pb::GetTaskRequest { queue: self.name.clone(), id: id.to_owned(), wait };
        Ok(queues(&self.client).get_task(request).await?.into_inner())
    }

    pub(crate) async fn cancel(&self, id: &str) -> pb::ChangeTaskResponse {
        let request = pb::CancelTaskRequest { queue: self.name.clone(), id: id.to_owned() };
        queues(&self.client).cancel_task(request).await.expect("a cancellation").into_inner()
    }

    pub(crate) async fn retry(&self, id: &str) -> pb::ChangeTaskResponse {
        let request = pb::RetryTaskRequest { queue: self.name.clone(), id: id.to_owned() };
        queues(&self.client).retry_task(request).await.expect("a retry").into_inner()
    }

    /// Pauses, resumes, retries or removes the whole queue.
    pub(crate) async fn change(&self, action: Action) -> Result<(), Status> {
        let request = pb::ChangeRequest { job: self.name.clone(), action: action.into(), ..Default::default() };
        JobsClient::new(self.client.channel()).change(request).await.map(drop)
    }

    /// Connects a worker that holds these runs, and has not requested a task yet.
    pub(crate) async fn worker(&self, held: Vec<pb::Run>) -> Worker {
        self.try_worker(held, None).await.expect("a stream")
    }

    /// Like [`Self::worker`], as the user with this token, if there is one.
    pub(crate) async fn try_worker(&self, held: Vec<pb::Run>, token: Option<&str>) -> Result<Worker, Status> {
        let (requests, sent) = mpsc::unbounded_channel();
        let hello = work_request::Is::Hello(pb::Hello { job: self.name.clone(), held, ..Default::default() });
        requests.send(pb::WorkRequest { is: Some(hello) }).expect("an open stream");
        let stream = UnboundedReceiverStream::new(sent);
        let request = match token {
            Some(token) => with(token, stream),
            None => tonic::Request::new(stream),
        };
        let opened = JobsClient::new(self.client.channel()).work(request).await?;
        Ok(Worker { requests, responses: opened.into_inner() })
    }
}

/// One `Work` stream.
pub(crate) struct Worker {
    requests: mpsc::UnboundedSender<pb::WorkRequest>,
    responses: Streaming<pb::WorkResponse>,
}

impl Worker {
    pub(crate) fn send(&self, request: work_request::Is) {
        self.requests.send(pb::WorkRequest { is: Some(request) }).expect("an open stream");
    }

    pub(crate) async fn receive(&mut self) -> work_response::Is {
        let received = timeout(TIMEOUT, self.responses.message()).await.expect("a response in time");
        received.expect("a response").and_then(|response| response.is).expect("an open stream")
    }

    /// Waits for the error that ends the stream, which must be the next thing to arrive.
    pub(crate) async fn error(&mut self) -> Status {
        timeout(TIMEOUT, self.responses.message())
            .await
            .expect("a response in time")
            .expect_err("the end of the stream")
    }

    /// Requests one task, and waits for it.
    pub(crate) async fn take(&mut self) -> pb::Task {
        self.send(work_request::Is::Ready(pb::Ready { more: 1 }));
        match self.receive().await {
            work_response::Is::Task(task) => task,
            other => panic!("expected a task, received {other:?}"),
        }
    }

    /// Reports a result, and returns whether it counts.
    pub(crate) async fn commit(&mut self, task: &pb::Task, result: &str, changes: Vec<RequestOp>) -> bool {
        let done = pb::Done { run: task.run, result: result.to_owned().into(), changes, ..Default::default() };
        self.report(work_request::Is::Done(done)).await
    }

    /// Reports a failed attempt, and waits for its outcome.
    pub(crate) async fn fail(&mut self, task: &pb::Task, error: &str, is_final: bool) {
        let failed = pb::Failed { run: task.run, error: error.to_owned(), r#final: is_final, later_ms: None };
        self.report(work_request::Is::Failed(failed)).await;
    }

    async fn report(&mut self, report: work_request::Is) -> bool {
        self.send(report);
        match self.receive().await {
            work_response::Is::Outcome(outcome) => outcome.counts,
            other => panic!("expected an outcome, received {other:?}"),
        }
    }
}
