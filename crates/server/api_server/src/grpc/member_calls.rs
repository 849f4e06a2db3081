//! Serves other members' calls at the peer port, mostly with the same services that clients use.

use std::sync::Arc;

use api::etcdserverpb::cluster_server::Cluster as _;
use api::etcdserverpb::maintenance_server::Maintenance as _;
use api::sinew::v1::insight_server::Insight as _;
use api::sinew::v1::partitions_server::Partitions as _;
use api::sinew::v1::{CatchUpRequest, CatchUpResponse, ClockResponse, ListLimitsResponse};
use base::Revision;
use bytes::Bytes;
use member::access::caller::FromMember;
use member::clock;
use member::limits::USAGE;
use member::peer::call::{ADMIT, Incoming};
use member::request::health::Health;
use member::request::{Acks, CATCH_UP, CLOCK, Enrolment, HEALTH, LIST_LIMITS, REPORT, RequestPath, own_report};
use member::state::MemberState;
use member::timers::AGES;
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Request, Response, Status};

use super::advice::{LOAD, own_load};
use super::{ClusterService, InsightService, MaintenanceService, PartitionsService};
use crate::recorder::{self, Recorder};

/// The calls with which the console fetches another member's counters, and its hot prefixes and clients.
pub(crate) const CALLS: &str = "/sinew.v1.Members/Calls";
pub(crate) const TOP: &str = "/sinew.v1.Insight/Top";
/// The only call of clients that a member serves during a repair.
pub(crate) const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// Serves the calls of other members, which have authorized them already, and the requests of joining nodes.
pub(crate) struct MemberCalls {
    state: Arc<MemberState>,
    cluster: ClusterService,
    partitions: PartitionsService,
    maintenance: MaintenanceService,
    insight: InsightService,
    acks: Arc<Acks>,
    enrolment: Arc<Enrolment>,
    recorder: Arc<Recorder>,
}

impl MemberCalls {
    pub(crate) fn new(path: &RequestPath, recorder: &Arc<Recorder>) -> Self {
        Self {
            state: Arc::clone(&path.state),
            cluster: ClusterService::new(path),
            partitions: PartitionsService::new(path),
            maintenance: MaintenanceService::new(path),
            insight: InsightService::new(path),
            acks: Arc::clone(&path.acks),
            enrolment: Arc::clone(&path.enrolment),
            recorder: Arc::clone(recorder),
        }
    }

    /// Serves calls until the channel is closed.
    pub(crate) async fn serve(self, mut calls: mpsc::Receiver<Incoming>) {
        let services = Arc::new(self);
        while let Some(Incoming { method, message, has_certificate, response }) = calls.recv().await {
            let services = Arc::clone(&services);
            tokio::spawn(async move {
                // A member that has disconnected needs no response.
                drop(response.send(services.dispatch(&method, message, has_certificate).await));
            });
        }
    }

    async fn dispatch(&self, method: &str, message: Bytes, has_certificate: bool) -> Result<Bytes, Status> {
        let Self { cluster, partitions, maintenance, acks, enrolment, state, .. } = self;
        if ![STATUS, CLOCK, HEALTH, REPORT, recorder::RESOURCES].contains(&method) {
            state.damage.check_serving()?;
        }
        match method {
            "/etcdserverpb.Cluster/MemberAdd" => encode_response(cluster.member_add(decode_request(message)?).await),
            "/etcdserverpb.Cluster/MemberRemove" => {
                encode_response(cluster.member_remove(decode_request(message)?).await)
            }
            "/etcdserverpb.Cluster/MemberPromote" => {
                encode_response(cluster.member_promote(decode_request(message)?).await)
            }
            STATUS => encode_response(maintenance.status(decode_request(message)?).await),
            "/etcdserverpb.Maintenance/HashKV" => encode_response(maintenance.hash_kv(decode_request(message)?).await),
            "/sinew.v1.Partitions/List" => encode_response(partitions.list(decode_request(message)?).await),
            "/sinew.v1.Partitions/Transactions" => {
                encode_response(partitions.transactions(decode_request(message)?).await)
            }
            "/sinew.v1.Partitions/Resolve" => encode_response(partitions.resolve(decode_request(message)?).await),
            CLOCK => encode_response(Ok(Response::new(ClockResponse { unix_ms: clock::unix_ms() }))),
            CATCH_UP => {
                acks.catch_up(Revision(decode_request::<CatchUpRequest>(message)?.get_ref().revision)).await?;
                encode_response(Ok(Response::new(CatchUpResponse {})))
            }
            HEALTH => encode_response(Ok(Response::new(Health::of(state, decode_request(message)?.get_ref())))),
            AGES => encode_response(Ok(Response::new(state.timers.ages()))),
            REPORT => encode_response(Ok(Response::new(own_report(state)))),
            LOAD => encode_response(Ok(Response::new(own_load(&state.hot_prefixes)))),
            CALLS => encode_response(Ok(Response::new(self.state.metrics.calls.kv()))),
            recorder::RESOURCES => encode_response(Ok(Response::new(self.recorder.resources(state)))),
            recorder::SAMPLES => encode_response(Ok(Response::new(self.recorder.samples()))),
            recorder::MINUTES => encode_response(Ok(Response::new(self.recorder.minutes()))),
            recorder::PREFIXES => encode_response(Ok(Response::new(self.recorder.prefixes()))),
            recorder::SLOW_CALLS => encode_response(Ok(Response::new(self.recorder.slow_calls()))),
            TOP => encode_response(self.insight.top(decode_request(message)?).await),
            LIST_LIMITS => encode_response(Ok(Response::new(ListLimitsResponse {
                limits: state.limits.statuses(),
                silent_members: 0,
            }))),
            USAGE => {
                let states = state.limits.serve_usage(decode_request(message)?.into_inner());
                encode_response(states.map(Response::new).map_err(|error| Status::invalid_argument(error.to_string())))
            }
            ADMIT => {
                let admitted = enrolment.admit(decode_request(message)?.get_ref(), has_certificate).await?;
                encode_response(Ok(Response::new(admitted)))
            }
            _ => Err(Status::unimplemented(format!("the peer port does not serve {method}"))),
        }
    }
}

fn decode_request<M: Message + Default>(message: Bytes) -> Result<Request<M>, Status> {
    let message = M::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut request = Request::new(message);
    request.extensions_mut().insert(FromMember);
    Ok(request)
}

fn encode_response<R: Message>(response: Result<Response<R>, Status>) -> Result<Bytes, Status> {
    response.map(|response| response.into_inner().encode_to_vec().into())
}
