//! The `sinew.v1.Jobs` service: submits, inspects and controls jobs, and connects workers to their pools.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use api::sinew::v1 as pb;
use api::sinew::v1::work_request::Is;
use base::Revision;
use jobs::pool_set::CAPACITY_MAX;
use jobs::{Control, JobRecord};
use member::errors::Error;
use member::request::{Authorizer, Context, Fences, RequestPath};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::additions::Additions;
use crate::client::{Backend, Client};
use crate::member_clocks::MemberClocks;
use crate::scheduled_jobs::ScheduledJobs;
use crate::submit::submit;
use crate::worker_pool::{Event, Joined, Terms, WorkerPoolHost};
use crate::{find, hello, responses, work_stream};

/// The maximum number of runs in a hello: those in progress, and as many whose report got no response.
const HELD_MAX: usize = 2 * CAPACITY_MAX;
/// The maximum number of messages queued for one worker: for each task, its assignment, its outcome and a stop.
const RESPONSES_MAX: usize = 3 * CAPACITY_MAX;

/// What the workers of one pool host have in common.
#[derive(PartialEq, Eq)]
struct PoolKey {
    user: Option<String>,
    terms: Terms,
    /// The names, create revisions and numbers of further lanes of their jobs.
    jobs: Vec<(String, Revision, usize)>,
}

/// The worker pools of one client thread.
type Pools = Mutex<Vec<(PoolKey, mpsc::UnboundedSender<Event>)>>;

/// Serves `sinew.v1.Jobs`.
pub struct JobsService {
    authorizer: Arc<Authorizer>,
    backend: Arc<Backend>,
    pools: Arc<Pools>,
    clocks: Arc<MemberClocks>,
    additions: Arc<Additions>,
    scheduled: ScheduledJobs,
    next: AtomicU64,
}

impl JobsService {
    /// Creates the service for one client thread.
    pub fn new(path: &RequestPath, additions: &Arc<Additions>) -> Self {
        let backend = Arc::new(Backend::new(path));
        Self {
            authorizer: Arc::clone(&path.authorizer),
            scheduled: ScheduledJobs::new(Client::new(Arc::clone(&backend), Context::MEMBER)),
            backend,
            pools: Arc::default(),
            clocks: Arc::new(MemberClocks::new(path)),
            additions: Arc::clone(additions),
            next: AtomicU64::new(0),
        }
    }

    /// The progress of the jobs that the user of `context` may read.
    pub async fn visible_to(&self, context: Context) -> Result<Vec<pb::ProgressResponse>, Error> {
        responses::list_visible(&Client::new(Arc::clone(&self.backend), context)).await
    }

    /// A client with the permissions of the request's sender.
    fn client<M>(&self, request: &Request<M>) -> Arc<Client> {
        Arc::new(Client::new(Arc::clone(&self.backend), self.authorizer.context(request)))
    }

    /// Returns the pool host for these jobs, and starts one if there is none.
    fn pool(
        &self,
        client: &Arc<Client>,
        jobs: &[JobRecord],
        terms: Terms,
    ) -> Result<mpsc::UnboundedSender<Event>, Status> {
        let names =
            jobs.iter().map(|record| (record.name.clone(), record.created, record.job.more_lanes.len())).collect();
        let key = PoolKey { user: client.user()?, terms: terms.clone(), jobs: names };
        let mut pools = self.pools.lock();
        pools.retain(|(_, pool)| !pool.is_closed());
        if let Some((_, pool)) = pools.iter().find(|(other, _)| *other == key) {
            return Ok(pool.clone());
        }
        let (events, inbox) = mpsc::unbounded_channel();
        let clocks = Arc::clone(&self.clocks);
        let additions = Arc::clone(&self.additions);
        let host = WorkerPoolHost::new(Arc::clone(client), terms, clocks, additions, jobs, events.clone());
        tokio::spawn(host.run(inbox));
        pools.push((key, events.clone()));
        Ok(events)
    }
}

#[tonic::async_trait]
impl pb::jobs_server::Jobs for JobsService {
    type WorkStream = Pin<Box<dyn Stream<Item = Result<pb::WorkResponse, Status>> + Send>>;

    async fn work(&self, request: Request<Streaming<pb::WorkRequest>>) -> Result<Response<Self::WorkStream>, Status> {
        // A pool serves the workers of several clients, and must not fail for the rate limit of one.
        let context = self.authorizer.context(&request).unthrottled().with_large_txns();
        let client = Arc::new(Client::new(Arc::clone(&self.backend), context));
        let fences = Fences::read(request.metadata())?;
        let mut requests = request.into_inner();
        let first = requests.message().await?.and_then(|request| request.is);
        let Some(Is::Hello(hello)) = first else {
            return Err(Status::invalid_argument("a worker's first message must be a hello with the name of its job"));
        };
        if hello.held.len() > HELD_MAX {
            return Err(Status::invalid_argument(format!("a worker can hold at most {HELD_MAX} tasks")));
        }
        let jobs = hello::jobs(&client, &self.scheduled, &hello.job).await?;
        // A pool cannot wait for the agreed time, but needs it for its first task.
        self.clocks.current().await;
        // After a linearizable read, so that this member knows of a finished import.
        if let Some(refusal) = client.refusal() {
            return Err(refusal.into());
        }
        let run_statuses = hello::run_statuses(&client, &jobs, &hello.held).await?;
        let pool = self.pool(&client, &jobs, Terms { fences, shares_claims: hello.shares_claims })?;
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, stream) = mpsc::channel(RESPONSES_MAX);
        let joined = Joined {
            responses: sender.clone(),
            client: Arc::clone(&client),
            name: hello.name,
            batches: hello.batches,
            run_statuses,
        };
        pool.send(Event::Joined(id, joined))
            .map_err(|_| Status::unavailable("the job's worker pool on this member has stopped: retry"))?;
        let additions = Arc::clone(&self.additions);
        tokio::spawn(async move {
            if hello.draining {
                // If the pool has stopped, the next message notices that.
                let _ = pool.send(Event::Draining(id));
            }
            let refused = work_stream::listen(id, &pool, &additions, &client, requests).await.err();
            if let Some(status) = refused {
                // Best effort: the worker is dropped in any case.
                let _ = sender.try_send(Err(status));
            }
            let _ = pool.send(Event::Left(id));
        });
        let stream = ReceiverStream::new(stream);
        Ok(Response::new(if hello.batches { Box::pin(work_stream::batched(stream)) } else { Box::pin(stream) }))
    }

    async fn submit(
        &self,
        request: Request<Streaming<pb::SubmitRequest>>,
    ) -> Result<Response<pb::SubmitResponse>, Status> {
        let client = self.client(&request);
        let fences = Fences::read(request.metadata())?;
        let tasks = submit(&client, &fences, &self.clocks, request.into_inner()).await?;
        Ok(Response::new(pb::SubmitResponse { tasks }))
    }

    async fn progress(&self, request: Request<pb::ProgressRequest>) -> Result<Response<pb::ProgressResponse>, Status> {
        let client = self.client(&request);
        let pb::ProgressRequest { job, wait } = request.into_inner();
        let progress =
            if wait { responses::end(&client, &job).await? } else { responses::progress(&client, &job).await? };
        Ok(Response::new(progress))
    }

    async fn list(&self, request: Request<pb::ListRequest>) -> Result<Response<pb::ListResponse>, Status> {
        Ok(Response::new(pb::ListResponse { jobs: responses::list(&self.client(&request)).await? }))
    }

    async fn change(&self, request: Request<pb::ChangeRequest>) -> Result<Response<pb::ChangeResponse>, Status> {
        let client = self.client(&request);
        let fences = Fences::read(request.metadata())?;
        let request = request.into_inner();
        let control = control(&request)?;
        loop {
            let record = find(&client, &request.job).await?;
            let step = control.step(&record, self.clocks.now_ms().await).map_err(Status::failed_precondition)?;
            // The guard fails if the job was changed concurrently; in that case, retry.
            if client.fenced_txn(step, &fences).await?.1.succeeded {
                let state =
                    find(&client, &request.job).await.map_or_else(|_| String::new(), |now| responses::state(&now));
                return Ok(Response::new(pb::ChangeResponse { state }));
            }
        }
    }

    async fn time(&self, request: Request<pb::TimeRequest>) -> Result<Response<pb::TimeResponse>, Status> {
        let cluster_version = self.client(&request).cluster_version().0;
        Ok(Response::new(pb::TimeResponse { unix_ms: self.clocks.now_ms().await, cluster_version }))
    }

    type ResultsStream = Pin<Box<dyn Stream<Item = Result<pb::ResultsResponse, Status>> + Send>>;

    async fn results(&self, request: Request<pb::ResultsRequest>) -> Result<Response<Self::ResultsStream>, Status> {
        let client = self.client(&request);
        let pb::ResultsRequest { job, failed } = request.into_inner();
        let record = find(&client, &job).await?;
        let (results, stream) = mpsc::channel(responses::RESULTS_MAX);
        tokio::spawn(async move {
            if let Err(status) = responses::send_results(&client, &record, failed, &results).await {
                // Fails only if the client has disconnected.
                let _ = results.send(Err(status.into())).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

fn control(request: &pb::ChangeRequest) -> Result<Control, Status> {
    use pb::change_request::Action;
    Ok(match request.action() {
        Action::Pause => Control::Pause,
        Action::Resume => Control::Resume,
        Action::Cancel => {
            let reason = if request.reason.is_empty() { "a user requested it" } else { &request.reason };
            Control::Cancel { reason: reason.to_owned(), lets_finish: request.let_finish }
        }
        Action::Retry => Control::Retry { cancelled: request.cancelled },
        Action::Remove => Control::Remove,
        Action::Unspecified => return Err(Status::invalid_argument("the request must specify an action for the job")),
    })
}
