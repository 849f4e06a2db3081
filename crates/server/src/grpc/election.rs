//! `v3electionpb.Election`.

use std::pin::Pin;
use std::sync::Arc;

use api::v3electionpb as pb;
use base::limits::ANSWER_BYTES_MAX;
use base::{LeaseId, Revision};
use bytes::Bytes;
use mvcc::{EventBudget, EventKind, EventQuery, KeyValue, Need, ReadError, Reject, Right, Span};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use super::lock::TOKEN;
use super::{header, lock_queue};
use crate::errors;
use crate::grpc::convert;
use crate::grpc::recipe;
use crate::request::{Gateway, read_error};
use crate::shared::key_waits::On;

#[derive(Clone)]
pub(crate) struct ElectionService {
    pub(crate) gateway: Arc<Gateway>,
}

/// Answers that are made before the observer reads them.
const OBSERVED_AHEAD: usize = 4;
/// How much history an observer reads at once.
const PAGE: EventBudget = EventBudget { events_max: 1000, bytes_max: ANSWER_BYTES_MAX / 64 };

// Texts and codes are etcd's. It sends Unknown by accident, because its server has no code for these errors.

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
        let gateway = self.gateway.for_caller(&request);
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let lease = lock_queue::lease_for(&gateway, lease).await.map_err(lock_queue::with_etcd_code)?;
        let acquired =
            lock_queue::acquire(&gateway, name.clone(), lease, value).await.map_err(lock_queue::with_etcd_code)?;
        let (place, revision) = acquired.ok_or_else(not_leader)?;
        let leader = pb::LeaderKey { name, key: place.key, rev: place.created.0, lease: lease.0 };
        let header = header(&self.gateway.context, revision);
        let mut response = Response::new(pb::CampaignResponse { header, leader: Some(leader) });
        response.metadata_mut().insert(TOKEN, MetadataValue::from(place.created.0));
        Ok(response)
    }

    async fn proclaim(&self, request: Request<pb::ProclaimRequest>) -> Result<Response<pb::ProclaimResponse>, Status> {
        let gateway = self.gateway.for_caller(&request);
        let pb::ProclaimRequest { leader, value } = request.into_inner();
        let pb::LeaderKey { key, rev, lease, .. } = leader.ok_or_else(leader_missing)?;
        let done = lock_queue::proclaim(&gateway, &key, Revision(rev), LeaseId(lease), value).await;
        match done.map_err(lock_queue::with_etcd_code)? {
            (revision, true) => {
                Ok(Response::new(pb::ProclaimResponse { header: header(&self.gateway.context, revision) }))
            }
            (_, false) => Err(not_leader()),
        }
    }

    async fn leader(&self, request: Request<pb::LeaderRequest>) -> Result<Response<pb::LeaderResponse>, Status> {
        let gateway = self.gateway.for_caller(&request);
        let prefix = recipe::prefix_of(&request.into_inner().name);
        let response = gateway.range(recipe::first(&prefix)).await?.response;
        let kv = response.result.kvs.into_iter().next().ok_or_else(no_leader)?;
        let header = header(&self.gateway.context, response.revision);
        Ok(Response::new(pb::LeaderResponse { header, kv: Some(convert::key_value(kv)) }))
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

    async fn observe(&self, request: Request<pb::LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let gateway = self.gateway.for_caller(&request);
        let prefix = recipe::prefix_of(&request.into_inner().name);
        let (sender, answers) = mpsc::channel(OBSERVED_AHEAD);
        let observer = Observer { gateway, prefix, sender };
        tokio::spawn(async move {
            let sender = observer.sender.clone();
            tokio::select! {
                // The client went away: there is nothing to wait for any more.
                () = sender.closed() => {}
                Err(status) = observer.run() => drop(sender.send(Err(status)).await),
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> Result<Response<pb::ResignResponse>, Status> {
        let gateway = self.gateway.for_caller(&request);
        let leader = request.into_inner().leader.ok_or_else(leader_missing)?;
        let left = gateway.txn(recipe::leave(&leader.key, Revision(leader.rev))).await;
        let (revision, _) = left.map_err(lock_queue::with_etcd_code)?;
        Ok(Response::new(pb::ResignResponse { header: header(&self.gateway.context, revision) }))
    }
}

/// Reports the leader of one election: its value, each new value, then the next leader.
struct Observer {
    gateway: Arc<Gateway>,
    prefix: Bytes,
    sender: mpsc::Sender<Result<pb::LeaderResponse, Status>>,
}

impl Observer {
    /// Runs until something fails; dropped when the client goes away.
    async fn run(&self) -> Result<(), Status> {
        let mut told = None;
        loop {
            let leader = self.find_leader().await?;
            let found = (leader.create_revision, leader.mod_revision);
            let key = leader.key.clone();
            // If history was compacted meanwhile, the same leader may still have the value that was reported last.
            if told != Some(found) {
                self.tell(leader).await?;
            }
            told = Some((found.0, self.follow(&key, found.1).await?));
        }
    }

    async fn find_leader(&self) -> Result<KeyValue, Status> {
        let wait = self.gateway.context.key_waits.register(On::Prefix(self.prefix.clone()))?;
        loop {
            let response = self.gateway.range(recipe::first(&self.prefix)).await?.response;
            if let Some(kv) = response.result.kvs.into_iter().next() {
                return Ok(kv);
            }
            wait.changed().await;
        }
    }

    /// Reports every value put after revision `told`, until the key is deleted. Returns the revision of the last one
    /// reported.
    async fn follow(&self, key: &Bytes, mut told: Revision) -> Result<Revision, Status> {
        let wait = self.gateway.context.key_waits.register(On::Key(key.clone()))?;
        let mut query = EventQuery { span: Span::Key(key.clone()), from: Revision(told.0 + 1), prev_kv: false };
        loop {
            let verdict = self.gateway.allow(|| vec![Need::Keys(Right::Read, query.span.clone())]).await?;
            let stores = &self.gateway.context.stores;
            let reach = stores.routing().reach(key, b"", query.from);
            let view = stores.latest(reach).map_err(|fault| errors::fault(&fault))?;
            let page = match mvcc::events(&*view, &query, PAGE) {
                Ok(page) => page,
                Err(ReadError::Reject(Reject::Compacted)) => return Ok(told),
                Err(error) => return Err(read_error(&error)),
            };
            self.gateway.confirm(&verdict)?;
            query.from = page.next;
            for event in page.changes.into_iter().flat_map(|change| change.events) {
                match event.kind {
                    EventKind::Put => {
                        told = event.kv.mod_revision;
                        self.tell(event.kv).await?;
                    }
                    EventKind::Delete => return Ok(told),
                }
            }
            if page.next > page.current {
                wait.changed().await;
            }
        }
    }

    async fn tell(&self, kv: KeyValue) -> Result<(), Status> {
        let header = header(&self.gateway.context, kv.mod_revision);
        let answer = pb::LeaderResponse { header, kv: Some(convert::key_value(kv)) };
        self.sender.send(Ok(answer)).await.map_err(|_| Status::cancelled("the observer went away"))
    }
}
