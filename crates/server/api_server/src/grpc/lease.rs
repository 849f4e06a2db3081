//! The `etcdserverpb.Lease` service: grants, renews, revokes and inspects leases.

use std::pin::Pin;
use std::sync::Arc;

use api::etcdserverpb as pb;
use base::LeaseId;
use member::errors::{self, Error};
use member::request::{Authorizer, Context, Leases, RequestPath};
use member::state::MemberState;
use mvcc::Need;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// The maximum number of renewals in flight on one stream. Responses are sent in order.
const RENEWALS_AHEAD: usize = 256;

/// Serves `etcdserverpb.Lease`.
#[derive(Clone)]
pub(crate) struct LeaseService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    leases: Arc<Leases>,
}

impl LeaseService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            leases: Arc::clone(&path.leases),
        }
    }

    /// Renews one lease.
    async fn keep_alive(&self, context: &Context, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        // Read before the renewal, so that it is not above the revision at which the lease expires.
        let header = self.state.current_header()?;
        let times = self.leases.renew(context, LeaseId(id)).await?;
        self.state.metrics.leases_renewed.add(u64::from(times.is_some()));
        // An unknown lease is not an error: it is reported with a TTL of 0.
        Ok(pb::LeaseKeepAliveResponse { header, id, ttl: times.map_or(0, |times| times.ttl_s) })
    }

    /// Starts renewals in the order of their arrival, until the client stops sending or receiving. A request that
    /// cannot be read fails like a renewal.
    async fn take_renewals(
        self,
        context: Context,
        mut requests: Streaming<pb::LeaseKeepAliveRequest>,
        started: mpsc::Sender<JoinHandle<Result<pb::LeaseKeepAliveResponse, Status>>>,
    ) {
        let shared = Arc::new((self, context));
        while let Some(request) = requests.message().await.transpose() {
            let Ok(slot) = started.reserve().await else { return };
            let shared = Arc::clone(&shared);
            slot.send(tokio::spawn(async move {
                let (service, context) = &*shared;
                Ok(service.keep_alive(context, request?.id).await?)
            }));
        }
    }
}

#[tonic::async_trait]
impl pb::lease_server::Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let context = self.authorizer.context(&request);
        let request = request.into_inner();
        let (revision, granted) = self.leases.grant(&context, LeaseId(request.id), request.ttl).await?;
        Ok(Response::new(pb::LeaseGrantResponse {
            header: self.state.header(revision),
            id: granted.id.0,
            ttl: granted.ttl_s,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let context = self.authorizer.context(&request).for_write(request.metadata())?;
        let revision = self.leases.revoke(&context, LeaseId(request.into_inner().id)).await?;
        Ok(Response::new(pb::LeaseRevokeResponse { header: self.state.header(revision) }))
    }

    type LeaseKeepAliveStream = Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (started, mut renewals) = mpsc::channel(RENEWALS_AHEAD);
        tokio::spawn(self.clone().take_renewals(self.authorizer.context(&request), request.into_inner(), started));
        // A busy thread polls the connection rarely, and must then find all finished renewals.
        let (sender, responses) = mpsc::channel(RENEWALS_AHEAD);
        tokio::spawn(async move {
            while let Some(renewal) = renewals.recv().await {
                let response = renewal.await.unwrap_or_else(|_| Err(errors::stopped().into()));
                let failed = response.is_err();
                if sender.send(response).await.is_err() || failed {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let context = self.authorizer.context(&request);
        let pb::LeaseTimeToLiveRequest { id, keys: want_keys } = request.into_inner();
        let unknown = |header| pb::LeaseTimeToLiveResponse { header, id, ttl: -1, granted_ttl: 0, keys: Vec::new() };
        if want_keys {
            self.authorizer.allow(&context, || vec![Need::User]).await?;
        }
        let Some(times) = self.leases.time_to_live(&context, LeaseId(id)).await? else {
            return Ok(Response::new(unknown(self.state.current_header()?)));
        };
        let (header, keys) = if want_keys {
            let (revision, keys) = self.leases.attached(&context, LeaseId(id)).await?;
            (self.state.header(revision), keys)
        } else {
            (self.state.current_header()?, Some(vec![]))
        };
        // The lease expired or was revoked between the two requests.
        let Some(keys) = keys else { return Ok(Response::new(unknown(header))) };
        let (ttl, granted_ttl) = (times.remaining_s, times.ttl_s);
        Ok(Response::new(pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys }))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let context = self.authorizer.context(&request);
        let (revision, leases) = self.leases.list(&context).await?;
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: self.state.header(revision),
            leases: leases.into_iter().map(|lease| pb::LeaseStatus { id: lease.id.0 }).collect(),
        }))
    }
}
