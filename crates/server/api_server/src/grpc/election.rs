//! The `v3electionpb.Election` service: leader election, on the same queue as locks.

use std::pin::Pin;
use std::sync::Arc;

use api::etcdserverpb::WatchCreateRequest;
use api::mvccpb::{KeyValue, event::EventType};
use api::v3electionpb as pb;
use base::{LeaseId, Revision};
use bytes::Bytes;
use member::convert;
use member::errors::Error;
use member::request::{Authorizer, Context, Kv, Reader, RequestPath};
use member::shared::clients::ConnectionId;
use member::shared::key_waits::On;
use member::state::MemberState;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::lock::TOKEN;
use super::lock_queue::{self, QueueBackend};
use super::watch_stream::{WatchService, WatchStream};
use crate::grpc::recipe;

/// Serves `v3electionpb.Election`.
#[derive(Clone)]
pub(crate) struct ElectionService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    reader: Arc<Reader>,
    kv: Arc<Kv>,
    queues: Arc<QueueBackend>,
    watches: Arc<WatchService>,
}

impl ElectionService {
    pub(crate) fn new(path: &RequestPath, watches: &Arc<WatchService>) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            reader: Arc::clone(&path.reader),
            kv: Arc::clone(&path.kv),
            queues: Arc::new(QueueBackend::new(path)),
            watches: Arc::clone(watches),
        }
    }
}

/// The number of responses buffered for an observer.
const OBSERVED_AHEAD: usize = 4;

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
        let context = self.authorizer.context(&request);
        let connection = context.requester.connection();
        let prefix = recipe::prefix_of(&request.into_inner().name);
        let (sender, responses) = mpsc::channel(OBSERVED_AHEAD);
        let observer = Observer {
            state: Arc::clone(&self.state),
            reader: Arc::clone(&self.reader),
            watches: Arc::clone(&self.watches),
            context: context.unthrottled(),
            connection,
            prefix,
            sender,
        };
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
    watches: Arc<WatchService>,
    context: Context,
    connection: Option<ConnectionId>,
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
            reported = Some((found.0, self.follow(key, found.1, read_at).await?));
        }
    }

    /// Waits until there is a leader. Returns its key, and the revision at which it was read.
    async fn find_leader(&self) -> Result<(KeyValue, Revision), Status> {
        let wait = self.state.key_waits.register(On::Prefix(self.prefix.clone()))?;
        loop {
            let response = self.reader.range(&self.context, recipe::first(&self.prefix)).await?.response;
            if let Some(kv) = response.result.kvs.into_iter().next() {
                return Ok((convert::key_value(kv), response.revision));
            }
            wait.changed().await;
        }
    }

    /// Reports every value put after revision `read_at`, until the key is deleted. Returns the revision of the last one
    /// reported. Starting after `reported` instead would fail again and again once that revision is compacted.
    async fn follow(&self, key: Bytes, mut reported: i64, read_at: Revision) -> Result<i64, Status> {
        let create = WatchCreateRequest { key, start_revision: read_at.0 + 1, ..Default::default() };
        let mut watch = WatchStream::single(Arc::clone(&self.watches), self.context.clone(), self.connection, create)?;
        while let Some((response, _)) = watch.try_next().await? {
            if response.created && response.canceled {
                return Err(Status::resource_exhausted(response.cancel_reason));
            }
            // After a compaction, the leader is read again. If the permission was revoked, that fails.
            if response.canceled {
                break;
            }
            for event in response.events {
                match (event.r#type(), event.kv) {
                    (EventType::Put, Some(kv)) => {
                        reported = kv.mod_revision;
                        self.report(kv).await?;
                    }
                    _ => return Ok(reported),
                }
            }
        }
        Ok(reported)
    }

    async fn report(&self, kv: KeyValue) -> Result<(), Status> {
        let response = pb::LeaderResponse { header: self.state.header(Revision(kv.mod_revision)), kv: Some(kv) };
        self.sender.send(Ok(response)).await.map_err(|_| Status::cancelled("the observer has disconnected"))
    }
}
