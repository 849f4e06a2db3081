//! Registers the gRPC services, with their message size limits and compression, and dispatches each call to one.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use api::etcdserverpb as pb;
use api::etcdserverpb::kv_server::Kv as _;
use api::etcdserverpb::lease_server::Lease as _;
use api::sinew::v1::commits_server::Commits as _;
use api::sinew::v1::events_server::EventsServer;
use api::sinew::v1::import_server::ImportServer;
use api::sinew::v1::insight_server::InsightServer;
use api::sinew::v1::jobs_server::JobsServer;
use api::sinew::v1::limits_server::LimitsServer;
use api::sinew::v1::nodes_server::NodesServer;
use api::sinew::v1::partitions_server::PartitionsServer;
use api::sinew::v1::queues_server::QueuesServer;
use api::sinew::v1::replication_server::ReplicationServer;
use api::v3electionpb::election_server::ElectionServer;
use api::v3lockpb::lock_server::LockServer;
use base::limits;
use http::{Request, Response};
use hyper::body::Incoming;
use member::access::caller::{CertificateName, Origin};
use member::errors;
use member::metrics::calls::{Call, Calls};
use member::request::{Authorizer, RequestPath};
use member::shared::call_timing;
use member::shared::clients::{Connection, ConnectionId};
use member::state::MemberState;
use member::watch::LocalHub;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::metadata::MetadataMap;
use tower::Service as _;

use crate::client_port::body::{RequestBody, ResponseBody};
use crate::client_port::call_options::{CallOptions, LeaderWait};
use crate::client_port::counted;
use crate::client_port::open_calls;
use crate::client_port::service::{Common, Responding, Service};
use crate::client_port::slow_calls::{SlowLog, TimedCall};
use crate::client_port::standard_services::StandardServices;
use crate::client_port::{budgeted, gzip, streaming, unary, watch_call};
use crate::console::Console;
use crate::grpc::{
    AuthService, ClusterService, CommitsService, ElectionService, EventsService, ImportService, InsightService,
    KvService, LeaseService, LimitsService, LockService, MaintenanceService, NodesService, PartitionsService,
    ReplicationService, WatchService, WatchStream,
};
use crate::http::{Audience, Endpoints, Health, HttpEndpoints as _};
use job_service::{Additions, JobsService, QueuesService};

const LEASE: &str = "/etcdserverpb.Lease/";
const MAINTENANCE: &str = "/etcdserverpb.Maintenance/";
const CLUSTER: &str = "/etcdserverpb.Cluster/";
const LOCK: &str = "/v3lockpb.Lock/";
const ELECTION: &str = "/v3electionpb.Election/";
const AUTH: &str = "/etcdserverpb.Auth/";
const EVENTS: &str = "/sinew.v1.Events/";
const IMPORT: &str = "/sinew.v1.Import/";
const INSIGHT: &str = "/sinew.v1.Insight/";
const LIMITS: &str = "/sinew.v1.Limits/";
const REPLICATION: &str = "/sinew.v1.Replication/";
const PARTITIONS: &str = "/sinew.v1.Partitions/";
const NODES: &str = "/sinew.v1.Nodes/";
const JOBS: &str = "/sinew.v1.Jobs/";
const QUEUES: &str = "/sinew.v1.Queues/";

/// The compression that clients may use. Streamed responses are not compressed, because that would delay the other
/// clients of the thread.
const GZIP: CompressionEncoding = CompressionEncoding::Gzip;

/// The future that produces a response. It is boxed, since it is moved several times before it is polled.
type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<ResponseBody>, !>> + Send>>;
/// What a handler of one of the generated traits returns.
type HandlerFuture<'a, R> = Pin<Box<dyn Future<Output = Result<tonic::Response<R>, tonic::Status>> + Send + 'a>>;
/// The start of a stream of responses.
type Opened = Result<Response<Body>, tonic::Status>;
type Handler<M, R> = for<'a> fn(&'a Services, tonic::Request<M>) -> HandlerFuture<'a, R>;

/// Everything a client thread serves.
pub(crate) struct Services {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    common: Common,
    leader_wait: LeaderWait,
    slow_log: Arc<SlowLog>,
    endpoints: Endpoints,
    console: Console,
    watches: Arc<WatchService>,
    calls: Arc<Calls>,
    /// The largest message of a request, in bytes.
    receive_max: usize,
    kv_calls: KvService,
    commits: CommitsService,
    lease_calls: LeaseService,
    lease: pb::lease_server::LeaseServer<LeaseService>,
    maintenance: pb::maintenance_server::MaintenanceServer<MaintenanceService>,
    cluster: pb::cluster_server::ClusterServer<ClusterService>,
    lock: LockServer<LockService>,
    election: ElectionServer<ElectionService>,
    auth: pb::auth_server::AuthServer<AuthService>,
    events: EventsServer<EventsService>,
    import: ImportServer<ImportService>,
    insight: InsightServer<InsightService>,
    limits: LimitsServer<LimitsService>,
    replication: ReplicationServer<ReplicationService>,
    partitions: PartitionsServer<PartitionsService>,
    nodes: NodesServer<NodesService>,
    jobs: JobsServer<JobsService>,
    queues: QueuesServer<QueuesService>,
    standard: StandardServices,
}

impl Services {
    pub(crate) fn new(path: &RequestPath, hub: &Arc<LocalHub>, console: Console) -> Self {
        let MemberState { config, clients, metrics, .. } = &*path.state;
        // gRPC itself refuses a larger message, as in etcd.
        let receive_max = config.max_request_bytes + limits::GRPC_OVERHEAD_BYTES;
        let additions = Arc::new(Additions::new(path));
        let kv_calls = KvService::new(path, &additions);
        let lease_calls = LeaseService::new(path);
        let lease = pb::lease_server::LeaseServer::new(lease_calls.clone())
            .max_encoding_message_size(i32::MAX as usize)
            .accept_compressed(GZIP);
        let maintenance =
            pb::maintenance_server::MaintenanceServer::new(MaintenanceService::new(path)).accept_compressed(GZIP);
        let cluster = pb::cluster_server::ClusterServer::new(ClusterService::new(path)).accept_compressed(GZIP);
        let lock = LockServer::new(LockService::new(path)).accept_compressed(GZIP);
        let watches = Arc::new(WatchService::new(path, hub));
        let election = ElectionServer::new(ElectionService::new(path, &watches))
            .max_decoding_message_size(receive_max)
            .accept_compressed(GZIP);
        let auth = pb::auth_server::AuthServer::new(AuthService::new(path)).accept_compressed(GZIP);
        let import = ImportServer::new(ImportService::new(path))
            .max_decoding_message_size(ImportService::request_bytes_max(config))
            .accept_compressed(GZIP);
        let insight = InsightServer::new(InsightService::new(path)).accept_compressed(GZIP);
        let partitions = PartitionsServer::new(PartitionsService::new(path)).accept_compressed(GZIP);
        let nodes = NodesServer::new(NodesService::new(path)).accept_compressed(GZIP);
        let jobs = JobsServer::new(JobsService::new(path, &additions))
            .max_decoding_message_size(receive_max)
            .accept_compressed(GZIP);
        let calls = metrics.calls.for_thread();
        let standard = StandardServices::new(Arc::new(Health::new(path)));
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            common: Common::new(clients, metrics, config.client_ping, receive_max),
            leader_wait: LeaderWait::new(&path.state),
            slow_log: Arc::new(SlowLog::new(&path.state, &console.recorder)),
            endpoints: Endpoints::new(path, Audience::Clients),
            console,
            watches,
            calls,
            receive_max,
            kv_calls,
            commits: CommitsService::new(path, &additions),
            lease_calls,
            lease,
            maintenance,
            cluster,
            lock,
            election,
            auth,
            events: EventsServer::new(EventsService::new(path)).accept_compressed(GZIP),
            import,
            insight,
            limits: LimitsServer::new(LimitsService::new(path)).accept_compressed(GZIP),
            replication: ReplicationServer::new(ReplicationService::new(path)).accept_compressed(GZIP),
            partitions,
            nodes,
            jobs,
            queues: QueuesServer::new(QueuesService::new(path, &additions)).accept_compressed(GZIP),
            standard,
        }
    }
}

impl Service for Services {
    fn common(&self) -> &Common {
        &self.common
    }

    fn console(&self) -> Option<&Console> {
        Some(&self.console)
    }

    fn awaits_authentication(&self) -> bool {
        self.state.access.awaits_authentication()
    }

    fn identify(&self, request: &mut Request<Incoming>, address: SocketAddr, certificate: Option<&CertificateName>) {
        if self.state.access.is_on() {
            let call = request.uri().path().into();
            request.extensions_mut().insert(Origin { address, call });
            if let Some(certificate) = certificate.filter(|_| self.state.access.certificates_name_users) {
                request.extensions_mut().insert(certificate.clone());
            }
        }
    }

    fn call(self: Arc<Self>, connection: &Arc<Connection>, request: Request<RequestBody>) -> Responding {
        let open = self.common.open.begin(&request);
        let is_grpc = request.method() == http::Method::POST;
        let version = request.headers().get(&super::call_options::API_VERSION);
        let call = if is_grpc && open.is_some() { self.calls.start(request.uri().path(), version) } else { None };
        let requester = self.authorizer.requester(connection, &request);
        let timed = call.as_ref().and_then(|call| TimedCall::begin(&self.slow_log, connection, &requester, call));
        let responding = open.map(|open| (open, self.dispatch(connection.id, request, call)));
        Box::pin(requester.scope(async move {
            let Some((open, responding)) = responding else { return Ok(open_calls::refusal()) };
            let Some(mut timed) = timed else { return responding.await.map(|response| open.hold(response, None)) };
            let Ok(response) = call_timing::follow(Arc::clone(&timed.timing), responding).await;
            timed.on_response(&response);
            Ok(open.hold(response, Some(timed)))
        }))
    }
}

/// Whether a member refuses the call while it is repairing its data.
fn needs_data(path: &str) -> bool {
    path != crate::grpc::member_calls::STATUS
        && api::methods::Method::find(path).is_some()
        && !path.starts_with("/grpc.")
}

/// Whether a call waits for the first start of a restored cluster. Those that work without a leader, or are needed to
/// find out why that start is delayed, do not.
fn waits_for_restore(path: &str) -> bool {
    let is_exempt = matches!(
        path,
        "/etcdserverpb.Auth/Authenticate"
            | "/etcdserverpb.Cluster/MemberList"
            | "/etcdserverpb.Maintenance/Alarm"
            | "/etcdserverpb.Maintenance/Snapshot"
            | "/sinew.v1.Nodes/Availability"
            | "/sinew.v1.Nodes/List"
            | "/sinew.v1.Partitions/List"
    );
    needs_data(path) && !is_exempt
}

impl Services {
    fn dispatch(
        self: Arc<Self>,
        connection: ConnectionId,
        request: Request<RequestBody>,
        call: Option<Call>,
    ) -> ResponseFuture {
        if let Err(refusal) = self.state.damage.check_serving()
            && needs_data(request.uri().path())
        {
            let response = counted::response(call, tonic::Status::from(refusal).into_http());
            return Box::pin(std::future::ready(Ok(response)));
        }
        if self.state.is_restoring() && waits_for_restore(request.uri().path()) {
            return self.dispatch_after_restore(connection, request, call);
        }
        if request.method() != http::Method::POST {
            return self.other(request, call);
        }
        match request.uri().path() {
            "/etcdserverpb.KV/Range" => self.unary(request, call, |services, input| services.kv_calls.range(input)),
            "/etcdserverpb.KV/Put" => self.unary(request, call, |services, input| services.kv_calls.put(input)),
            "/etcdserverpb.KV/Txn" => self.unary(request, call, |services, input| services.kv_calls.txn(input)),
            "/etcdserverpb.KV/DeleteRange" => {
                self.unary(request, call, |services, input| services.kv_calls.delete_range(input))
            }
            "/etcdserverpb.KV/Compact" => self.unary(request, call, |services, input| services.kv_calls.compact(input)),
            "/etcdserverpb.Lease/LeaseGrant" => {
                self.unary(request, call, |services, input| services.lease_calls.lease_grant(input))
            }
            "/etcdserverpb.Lease/LeaseRevoke" => {
                self.unary(request, call, |services, input| services.lease_calls.lease_revoke(input))
            }
            "/sinew.v1.Commits/Ticket" => self.unary(request, call, |services, input| services.commits.ticket(input)),
            "/sinew.v1.Commits/Commit" => self.unary(request, call, |services, input| services.commits.commit(input)),
            "/sinew.v1.Commits/Settle" => self.unary(request, call, |services, input| services.commits.settle(input)),
            "/etcdserverpb.KV/RangeStream" => self.stream(request, call, Self::range_stream),
            "/etcdserverpb.Watch/Watch" => {
                self.stream(request, call, move |services, request| services.watch(connection, request))
            }
            _ => self.other(request, call),
        }
    }

    /// Delays a call, under its own conditions, until the restored cluster has completed its first start.
    fn dispatch_after_restore(
        self: Arc<Self>,
        connection: ConnectionId,
        request: Request<RequestBody>,
        call: Option<Call>,
    ) -> ResponseFuture {
        Box::pin(async move {
            let options = CallOptions::read(request.headers());
            let is_unary = call.as_ref().is_some_and(Call::is_unary);
            let serving = async {
                if let Err(refusal) = self.state.admit_after_restore().await {
                    return counted::response(call, tonic::Status::from(refusal).into_http());
                }
                let Ok(response) = Arc::clone(&self).dispatch(connection, request, call).await;
                response
            };
            Ok(match options {
                None => serving.await,
                Some(options) => options.serve(Some(&self.leader_wait), is_unary, Box::pin(serving)).await,
            })
        })
    }

    /// Serves one of the most frequent calls.
    fn unary<M, R>(
        self: Arc<Self>,
        request: Request<RequestBody>,
        call: Option<Call>,
        handler: Handler<M, R>,
    ) -> ResponseFuture
    where
        M: prost::Message + Default + 'static,
        R: prost::Message + 'static,
    {
        Box::pin(async move {
            let options = CallOptions::read(request.headers());
            let request = request.map(|body| counted::request(call.as_ref(), body));
            let serving = unary::serve(request, self.receive_max, |input| handler(&self, input));
            let response = match options {
                None => serving.await.map(ResponseBody::Unary),
                Some(options) => {
                    let serving = async { serving.await.map(ResponseBody::Unary) };
                    Box::pin(options.serve(Some(&self.leader_wait), true, Box::pin(serving))).await
                }
            };
            Ok(counted::response(call, response))
        })
    }

    /// Serves a call with a stream of responses, which `open` starts.
    fn stream<F: Future<Output = Opened> + Send>(
        self: Arc<Self>,
        request: Request<RequestBody>,
        call: Option<Call>,
        open: impl FnOnce(Arc<Self>, Request<Body>) -> F + Send + 'static,
    ) -> ResponseFuture {
        Box::pin(async move {
            let options = CallOptions::read(request.headers());
            let open = open(Arc::clone(&self), request.map(|body| Body::new(counted::request(call.as_ref(), body))));
            let opening = async { open.await.unwrap_or_else(tonic::Status::into_http).map(ResponseBody::from) };
            let response = match options {
                None => opening.await,
                Some(options) => options.serve(Some(&self.leader_wait), false, Box::pin(opening)).await,
            };
            Ok(counted::response(call, response))
        })
    }

    async fn watch(self: Arc<Self>, connection: ConnectionId, request: Request<Body>) -> Opened {
        let encoding = gzip::is_used(request.headers())?.then_some(GZIP);
        let context = self.authorizer.context_of(request.headers(), request.extensions());
        let open = |requests| Ok(WatchStream::open(Arc::clone(&self.watches), context, connection, requests)?);
        watch_call::respond(request.into_body(), encoding, self.receive_max, open).await
    }

    async fn range_stream(self: Arc<Self>, request: Request<Body>) -> Opened {
        let (head, body) = request.into_parts();
        let (message, _permit) = unary::receive(body, self.receive_max, gzip::is_used(&head.headers)?).await?;
        let metadata = MetadataMap::from_headers(head.headers);
        let request = tonic::Request::from_parts(metadata, head.extensions, unary::decode(message)?);
        Ok(streaming::respond(self.kv_calls.range_stream(request).await?))
    }

    fn other(self: Arc<Self>, request: Request<RequestBody>, call: Option<Call>) -> ResponseFuture {
        Box::pin(async move {
            let grpc = request.method() == http::Method::POST && (is_grpc(&request) || Self::has_method(&request));
            let options = if grpc { CallOptions::read(request.headers()) } else { None };
            let request = request.map(|body| counted::request(call.as_ref(), body));
            let serving = async {
                let path = request.uri().path();
                // Authorize regardless of the content type, since the services below ignore it too.
                if grpc {
                    let context = self.authorizer.context_of(request.headers(), request.extensions());
                    if let Err(refused) = self.authorizer.admit_call(&context, path).await {
                        return tonic::Status::from(refused).into_http();
                    }
                }
                let request = request.map(|body| budgeted::request(body, self.receive_max));
                let Ok(response) = self.any(request, grpc).await;
                response
            };
            let response = match options {
                None => serving.await,
                Some(options) => {
                    let is_unary = call.as_ref().is_some_and(Call::is_unary);
                    options.serve(Some(&self.leader_wait), is_unary, Box::pin(serving)).await
                }
            };
            Ok(counted::response(call, response))
        })
    }

    /// Whether the path of a request names a gRPC method.
    fn has_method<B>(request: &Request<B>) -> bool {
        let path = request.uri().path();
        StandardServices::has_path(path) || api::methods::Method::find(path).is_some()
    }

    async fn any(&self, request: Request<Body>, grpc: bool) -> Result<Response<ResponseBody>, !> {
        let path = request.uri().path();
        let response = if grpc && path.starts_with(LEASE) {
            self.lease.clone().call(request).await?
        } else if grpc && path.starts_with(MAINTENANCE) {
            self.maintenance.clone().call(request).await?
        } else if grpc && path.starts_with(CLUSTER) {
            self.cluster.clone().call(request).await?
        } else if grpc && path.starts_with(LOCK) {
            self.lock.clone().call(request).await?
        } else if grpc && path.starts_with(ELECTION) {
            self.election.clone().call(request).await?
        } else if grpc && path.starts_with(AUTH) {
            self.auth.clone().call(request).await?
        } else if grpc && path.starts_with(IMPORT) {
            self.import.clone().call(request).await?
        } else if grpc && path.starts_with(INSIGHT) {
            self.insight.clone().call(request).await?
        } else if grpc && path.starts_with(LIMITS) {
            self.limits.clone().call(request).await?
        } else if grpc && path.starts_with(REPLICATION) {
            self.replication.clone().call(request).await?
        } else if grpc && path.starts_with(EVENTS) {
            self.events.clone().call(request).await?
        } else if grpc && path.starts_with(PARTITIONS) {
            self.partitions.clone().call(request).await?
        } else if grpc && path.starts_with(NODES) {
            self.nodes.clone().call(request).await?
        } else if grpc && path.starts_with(JOBS) {
            self.jobs.clone().call(request).await?
        } else if grpc && path.starts_with(QUEUES) {
            self.queues.clone().call(request).await?
        } else if grpc && StandardServices::has_path(path) {
            self.standard.call(request).await
        } else if is_grpc(&request) {
            tonic::Status::from(errors::unknown_method(path)).into_http()
        } else {
            self.endpoints.serve(&request.map(drop)).await.map(Body::new)
        };
        Ok(response.map(ResponseBody::from))
    }
}

/// Whether the content type of a request is gRPC's.
pub fn is_grpc<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(http::header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}
