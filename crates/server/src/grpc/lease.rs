//! `etcdserverpb.Lease`.

use std::pin::Pin;
use std::sync::Arc;

use api::etcdserverpb as pb;
use base::{Fault, LeaseId, Revision};
use mvcc::{Command, LeaseGrant, LeaseRevoke, Need, OutcomeResult, Right};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

use super::header;
use crate::errors;
use crate::request::{Gateway, ReadView};

#[derive(Clone)]
pub(crate) struct LeaseService {
    pub(crate) gateway: Arc<Gateway>,
}

/// Renewals of one stream under way at a time. They are answered in order.
const RENEWALS_AHEAD: usize = 256;
/// Ids tried for a client that leaves the choice to us.
const IDS_TRIED: usize = 8;

/// Makes a lease; id 0 leaves the choice to us.
pub(crate) async fn grant(gateway: &Gateway, id: LeaseId, ttl_s: i64) -> Result<(Revision, LeaseGrant), Status> {
    let ttl_s = ttl_s.max(gateway.context.lease_ttl_min_s);
    for _ in 0..IDS_TRIED {
        let grant = LeaseGrant { id: if id.0 == 0 { gateway.context.lease_ids.next() } else { id }, ttl_s };
        match gateway.propose(&Command::LeaseGrant(grant)).await {
            Ok((revision, OutcomeResult::LeaseGrant(granted))) => {
                gateway.context.metrics.leases_granted.add(1);
                return Ok((revision, LeaseGrant { id: granted.id, ttl_s: granted.ttl_s }));
            }
            Ok(_) => return Err(Status::internal("a grant was answered like something else")),
            Err(taken) if id.0 == 0 && taken.code() == Code::FailedPrecondition => {}
            Err(status) => return Err(status),
        }
    }
    Err(Status::internal("no free lease id was found"))
}

/// The current revision of the local state.
fn revision(gateway: &Gateway) -> Result<Revision, Status> {
    let state = gateway.context.stores.state().map_err(|fault| errors::fault(&fault))?;
    Ok(state.revision)
}

/// Renews one lease.
async fn keep_alive(gateway: Arc<Gateway>, id: i64) -> Result<pb::LeaseKeepAliveResponse, Status> {
    // Read before the renewal, so that it is not above the revision at which the lease ends.
    let header = header(&gateway.context, revision(&gateway)?);
    let times = gateway.renew(LeaseId(id)).await?;
    gateway.context.metrics.leases_renewed.add(u64::from(times.is_some()));
    // An unknown lease is not an error, it has no time left.
    Ok(pb::LeaseKeepAliveResponse { header, id, ttl: times.map_or(0, |times| times.ttl_s) })
}

/// Starts renewals in the order they come in, until the client stops asking or listening.
async fn take_renewals(
    gateway: Arc<Gateway>,
    mut requests: Streaming<pb::LeaseKeepAliveRequest>,
    started: mpsc::Sender<JoinHandle<Result<pb::LeaseKeepAliveResponse, Status>>>,
) {
    while let Ok(Some(request)) = requests.message().await {
        let Ok(place) = started.reserve().await else { return };
        place.send(tokio::spawn(keep_alive(Arc::clone(&gateway), request.id)));
    }
}

#[tonic::async_trait]
impl pb::lease_server::Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let gateway = self.gateway.for_caller(&request);
        let request = request.into_inner();
        let (revision, granted) = grant(&gateway, LeaseId(request.id), request.ttl).await?;
        Ok(Response::new(pb::LeaseGrantResponse {
            header: header(&self.gateway.context, revision),
            id: granted.id.0,
            ttl: granted.ttl_s,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let gateway = self.gateway.for_caller(&request).for_write(request.metadata())?;
        let revoke = LeaseRevoke { id: LeaseId(request.into_inner().id) };
        let (revision, _) = gateway.propose(&Command::LeaseRevoke(revoke)).await?;
        self.gateway.context.metrics.leases_revoked.add(1);
        Ok(Response::new(pb::LeaseRevokeResponse { header: header(&self.gateway.context, revision) }))
    }

    type LeaseKeepAliveStream = Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (started, mut renewals) = mpsc::channel(RENEWALS_AHEAD);
        tokio::spawn(take_renewals(self.gateway.for_caller(&request), request.into_inner(), started));
        let (sender, answers) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some(renewal) = renewals.recv().await {
                let answer = renewal.await.unwrap_or_else(|_| Err(errors::stopped()));
                let failed = answer.is_err();
                if sender.send(answer).await.is_err() || failed {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let gateway = self.gateway.for_caller(&request);
        let pb::LeaseTimeToLiveRequest { id, keys: want_keys } = request.into_inner();
        let context = &self.gateway.context;
        let unknown = |revision| pb::LeaseTimeToLiveResponse {
            header: header(context, revision),
            id,
            ttl: -1,
            granted_ttl: 0,
            keys: Vec::new(),
        };
        if want_keys {
            gateway.allow(|| vec![Need::User]).await?;
        }
        let Some(times) = gateway.time_to_live(LeaseId(id)).await? else {
            return Ok(Response::new(unknown(revision(&self.gateway)?)));
        };
        let (revision, keys) =
            if want_keys { gateway.attached(LeaseId(id)).await? } else { (revision(&self.gateway)?, Some(vec![])) };
        // The lease ended between the two requests.
        let Some(keys) = keys else { return Ok(Response::new(unknown(revision))) };
        let (ttl, granted_ttl) = (times.remaining_s, times.ttl_s);
        let header = header(context, revision);
        Ok(Response::new(pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys }))
    }

    /// As in etcd, the local state answers, without asking a leader.
    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let gateway = self.gateway.for_caller(&request);
        let verdict = gateway.allow(|| vec![Need::User, Need::AllAttached(Right::Read)]).await?;
        // There may be millions: it is a large read like any other.
        let fault = |fault: Fault| errors::fault(&fault);
        let leases = gateway.read_blocking(ReadView::First, mvcc::leases).await?.map_err(fault)?;
        let revision = gateway.context.stores.state().map_err(fault)?.revision;
        gateway.confirm(&verdict)?;
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: header(&self.gateway.context, revision),
            leases: leases.into_iter().map(|lease| pb::LeaseStatus { id: lease.id.0 }).collect(),
        }))
    }
}
