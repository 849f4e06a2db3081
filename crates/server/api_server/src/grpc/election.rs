//! The `v3electionpb.Election` service: leader election, on the same queue as locks.

use std::pin::Pin;
use std::sync::Arc;

use api::v3electionpb as pb;
use base::limits::RESPONSE_BYTES_MAX;
use base::{LeaseId, Revision};
use bytes::Bytes;
use member::convert;
use member::errors::Error;
use member::request::{Authorizer, Context, Kv, Reader, RequestPath};
use member::shared::key_waits::{On, read_when_available};
use member::state::MemberState;
use mvcc::{EventBudget, EventKind, KeyValue, Reject};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::lock::TOKEN;
use super::lock_queue::{self, QueueBackend};
use crate::grpc::recipe;

/// Serves `v3electionpb.Election`.
#[derive(Clone)]
pub(crate) struct ElectionService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    reader: Arc<Reader>,
    kv: Arc<Kv>,
    queues: Arc<QueueBackend>,
}

impl ElectionService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            reader: Arc::clone(&path.reader),
            kv: Arc::clone(&path.kv),
            queues: Arc::new(QueueBackend::new(path)),
        }
    }
}

/// The number of responses buffered for an observer.
const OBSERVED_AHEAD: usize = 4;
/// How much history an observer reads at once.
const PAGE: EventBudget = EventBudget { events_max: 1000, bytes_max: RESPONSE_BYTES_MAX / 64 };

// Messages and codes are etcd's. It sends Unknown by accident, because its server has no code for these errors.

fn no_leader() -> Status {
    Status::unknown("election: no leader")
}

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

fn leader_missing() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

#[tonic::async_trait]
impl pb::election_server::Election for ElectionService {
    async fn campaign(&self, request: Request<pb::CampaignRequest>) -> Result<Response<pb::CampaignResponse>, Status> {
        let queue = self.queues.queue(self.authorizer.context(&request));
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let lease = lock_queue::lease_for(&queue, lease).await.map_err(Error::into_lock_status)?;
        let acquired =
            lock_queue::acquire(&queue, name.clone(), lease, value).await.map_err(Error::into_lock_status)?;
        let (entry, revision) = acquired.ok_or_else(not_leader)?;
        let leader = pb::LeaderKey { name, key: entry.key, rev: entry.created.0, lease: lease.0 };
        let header = self.state.header(revision);
        let mut response = Response::new(pb::CampaignResponse { header, leader: Some(leader) });
        response.metadata_mut().insert(TOKEN, MetadataValue::from(entry.created.0));
        Ok(response)
    }

    async fn proclaim(&self, request: Request<pb::ProclaimRequest>) -> Result<Response<pb::ProclaimResponse>, Status> {
        let queue = self.queues.queue(self.authorizer.context(&request));
        let pb::ProclaimRequest { leader, value } = request.into_inner();
        let pb::LeaderKey { key, rev, lease, .. } = leader.ok_or_else(leader_missing)?;
        let done = lock_queue::proclaim(&queue, &key, Revision(rev), LeaseId(lease), value).await;
        match done.map_err(Error::into_lock_status)? {
            (revision, true) => Ok(Response::new(pb::ProclaimResponse { header: self.state.header(revision) })),
            (_, false) => Err(not_leader()),
        }
    }

    async fn leader(&self, request: Request<pb::LeaderRequest>) -> Result<Response<pb::LeaderResponse>, Status> {
        let context = self.authorizer.context(&request);
        let prefix = recipe::prefix_of(&request.into_inner().name);
        let response = self.reader.range(&context, recipe::first(&prefix)).await?.response;
        let kv = response.result.kvs.into_iter().next().ok_or_else(no_leader)?;
        let header = self.state.header(response.revision);
        Ok(Response::new(pb::LeaderResponse { header, kv: Some(convert::key_value(kv)) }))
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

    async fn observe(&self, request: Request<pb::LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let context = self.authorizer.context(&request).unthrottled();
        let prefix = recipe::prefix_of(&request.into_inner().name);
        let (sender, responses) = mpsc::channel(OBSERVED_AHEAD);
        let (state, reader) = (Arc::clone(&self.state), Arc::clone(&self.reader));
        let observer = Observer { state, reader, context, prefix, sender };
        tokio::spawn(async move {
            let sender = observer.sender.clone();
            tokio::select! {
                // The client has disconnected.
                () = sender.closed() => {}
                Err(status) = observer.run() => drop(sender.send(Err(status)).await),
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> Result<Response<pb::ResignResponse>, Status> {
        let context = self.authorizer.context(&request).unthrottled();
        let leader = request.into_inner().leader.ok_or_else(leader_missing)?;
        let left = self.kv.txn(&context, recipe::leave(&leader.key, Revision(leader.rev))).await;
        let (revision, _) = left.map_err(Error::into_lock_status)?;
        Ok(Response::new(pb::ResignResponse { header: self.state.header(revision) }))
    }
}

/// Reports the leader of one election: its value, each new value, then the next leader.
struct Observer {
    state: Arc<MemberState>,
    reader: Arc<Reader>,
    context: Context,
    prefix: Bytes,
    sender: mpsc::Sender<Result<pb::LeaderResponse, Status>>,
}

impl Observer {
    /// Runs until an error occurs. The future is dropped when the client disconnects.
    async fn run(&self) -> Result<(), Status> {
        let mut reported = None;
        loop {
            let (leader, read_at) = self.find_leader().await?;
            let found = (leader.create_revision, leader.mod_revision);
            let key = leader.key.clone();
            // If history was compacted meanwhile, the same leader may still have the value that was reported last.
            if reported != Some(found) {
                self.report(leader).await?;
            }
            reported = Some((found.0, self.follow(&key, found.1, read_at).await?));
        }
    }

    /// Waits until there is a leader. Returns its key, and the revision at which it was read.
    async fn find_leader(&self) -> Result<(KeyValue, Revision), Status> {
        let wait = self.state.key_waits.register(On::Prefix(self.prefix.clone()))?;
        loop {
            let response = self.reader.range(&self.context, recipe::first(&self.prefix)).await?.response;
            if let Some(kv) = response.result.kvs.into_iter().next() {
                return Ok((kv, response.revision));
            }
            wait.changed().await;
        }
    }

    /// Reports every value put after revision `read_at`, until the key is deleted. Returns the revision of the last one
    /// reported. Starting after `reported` instead would fail again and again once that revision is compacted.
    async fn follow(&self, key: &Bytes, mut reported: Revision, read_at: Revision) -> Result<Revision, Status> {
        let wait = self.state.key_waits.register(On::Key(key.clone()))?;
        let mut from = Revision(read_at.0 + 1);
        loop {
            let page = match read_when_available(|| self.reader.key_history(&self.context, key, from, PAGE)).await {
                Err(Error::Rejected(Reject::Compacted)) => return Ok(reported),
                page => page?,
            };
            from = page.next;
            for event in page.changes.into_iter().flat_map(|change| change.events) {
                match event.kind {
                    EventKind::Put => {
                        reported = event.kv.mod_revision;
                        self.report(event.kv).await?;
                    }
                    EventKind::Delete => return Ok(reported),
                }
            }
            if page.next > page.current {
                wait.changed().await;
            }
        }
    }

    async fn report(&self, kv: KeyValue) -> Result<(), Status> {
        let header = self.state.header(kv.mod_revision);
        let response = pb::LeaderResponse { header, kv: Some(convert::key_value(kv)) };
        self.sender.send(Ok(response)).await.map_err(|_| Status::cancelled("the observer has disconnected"))
    }
}
