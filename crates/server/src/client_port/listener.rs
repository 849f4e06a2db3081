//! The client port: one single-threaded runtime per client thread, all accepting on the same socket.
//!
//! A connection stays on the thread that accepted it, so nothing on the hot path crosses threads but the hand-over to
//! the node. gRPC (HTTP/2) and plain HTTP/1 share the port.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb as pb;
use api::etcdserverpb::kv_server::Kv as _;
use api::etcdserverpb::lease_server::Lease as _;
use api::sinew::v1::insight_server::InsightServer;
use api::sinew::v1::jobs_server::JobsServer;
use api::sinew::v1::partitions_server::PartitionsServer;
use api::v3electionpb::election_server::ElectionServer;
use api::v3lockpb::lock_server::LockServer;
use base::limits;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tonic::Streaming;
use tonic::body::Body;
use tonic::codec::{BufferSettings, CompressionEncoding};
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tonic_prost::ProstCodec;
use tower::Service as _;
use tracing::{debug, warn};

use crate::access::Access;
use crate::access::caller::{CertificateName, Origin};
use crate::client_port::body::AnswerBody;
use crate::client_port::call_options::{CallOptions, LeaderWait};
use crate::client_port::counted::{self, Received};
use crate::client_port::open_calls::{self, OpenBody, OpenCalls};
use crate::client_port::slow_calls::{SlowLog, TimedCall};
use crate::client_port::{connection, gzip, streaming, unary};
use crate::config::{ClientPing, Config, Listen};
use crate::errors;
use crate::grpc::{
    AuthService, ClusterService, ElectionService, InsightService, KvService, LeaseService, LockService,
    MaintenanceService, PartitionsService, WatchService, WatchStream,
};
use crate::http::Endpoints;
use crate::jobs::JobsService;
use crate::metrics::Metrics;
use crate::metrics::calls::{Call, Calls};
use crate::request::{Authorizer, RequestPath};
use crate::shared::call_timing;
use crate::shared::clients::{Clients, Connection, ConnectionId};
use crate::shared::port::Port;
use crate::shared::readiness::Readiness;
use crate::state::MemberState;
use crate::watch::LocalHub;

const KV: &str = "/etcdserverpb.KV/";
const LEASE: &str = "/etcdserverpb.Lease/";
const MAINTENANCE: &str = "/etcdserverpb.Maintenance/";
const CLUSTER: &str = "/etcdserverpb.Cluster/";
const LOCK: &str = "/v3lockpb.Lock/";
const ELECTION: &str = "/v3electionpb.Election/";
const AUTH: &str = "/etcdserverpb.Auth/";
const INSIGHT: &str = "/sinew.v1.Insight/";
const PARTITIONS: &str = "/sinew.v1.Partitions/";
const JOBS: &str = "/sinew.v1.Jobs/";
const HEALTH: &str = "/grpc.health.v1.Health/";
const REFLECTION: &str = "/grpc.reflection.";

/// The compression that clients may use. Streamed responses are not compressed, because that would delay the other
/// clients of the thread.
const GZIP: CompressionEncoding = CompressionEncoding::Gzip;

/// How long open requests may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The future that produces a response. It is boxed, since it is moved several times before it is polled.
type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<AnswerBody>, Infallible>> + Send>>;
/// What a handler of one of the generated traits returns.
type HandlerFuture<'a, R> = Pin<Box<dyn Future<Output = Result<tonic::Response<R>, tonic::Status>> + Send + 'a>>;
type Handler<M, R> = for<'a> fn(&'a Services, tonic::Request<M>) -> HandlerFuture<'a, R>;

/// Everything a client thread serves.
pub(crate) struct Services {
    authorizer: Arc<Authorizer>,
    access: Arc<Access>,
    clients: Arc<Clients>,
    metrics: Arc<Metrics>,
    client_ping: ClientPing,
    leader_wait: LeaderWait,
    slow_log: Arc<SlowLog>,
    endpoints: Endpoints,
    watches: Arc<WatchService>,
    calls: Arc<Calls>,
    open: OpenCalls,
    /// The largest message of a request, in bytes.
    receive_max: usize,
    kv_calls: KvService,
    lease_calls: LeaseService,
    kv: pb::kv_server::KvServer<KvService>,
    lease: pb::lease_server::LeaseServer<LeaseService>,
    maintenance: pb::maintenance_server::MaintenanceServer<MaintenanceService>,
    cluster: pb::cluster_server::ClusterServer<ClusterService>,
    lock: LockServer<LockService>,
    election: ElectionServer<ElectionService>,
    auth: pb::auth_server::AuthServer<AuthService>,
    insight: InsightServer<InsightService>,
    partitions: PartitionsServer<PartitionsService>,
    jobs: JobsServer<JobsService>,
    /// Health and reflection: seldom called, so they may take the longer way through a router.
    rest: Routes,
    health: HealthReporter,
}

impl Services {
    pub(crate) fn new(config: &Config, state: &MemberState, path: &RequestPath, hub: &Arc<LocalHub>) -> Self {
        // gRPC itself refuses a larger message, as in etcd.
        let receive_max = config.max_request_bytes + limits::GRPC_OVERHEAD_BYTES;
        let kv_calls = KvService::new(state, path);
        let lease_calls = LeaseService::new(state, path);
        let kv = pb::kv_server::KvServer::new(kv_calls.clone())
            .max_decoding_message_size(receive_max)
            .max_encoding_message_size(i32::MAX as usize)
            .accept_compressed(GZIP);
        let lease = pb::lease_server::LeaseServer::new(lease_calls.clone())
            .max_encoding_message_size(i32::MAX as usize)
            .accept_compressed(GZIP);
        let maintenance = pb::maintenance_server::MaintenanceServer::new(MaintenanceService::new(state, path))
            .accept_compressed(GZIP);
        let cluster = pb::cluster_server::ClusterServer::new(ClusterService::new(state, path)).accept_compressed(GZIP);
        let lock = LockServer::new(LockService::new(state, path)).accept_compressed(GZIP);
        let election = ElectionServer::new(ElectionService::new(state, path))
            .max_decoding_message_size(receive_max)
            .accept_compressed(GZIP);
        let auth = pb::auth_server::AuthServer::new(AuthService::new(state, path)).accept_compressed(GZIP);
        let insight = InsightServer::new(InsightService::new(state, path)).accept_compressed(GZIP);
        let partitions = PartitionsServer::new(PartitionsService::new(state, path)).accept_compressed(GZIP);
        let jobs = JobsServer::new(JobsService::new(state, path))
            .max_decoding_message_size(receive_max)
            .accept_compressed(GZIP);
        let calls = state.metrics.calls.for_thread();
        let (rest, health) = health_and_reflection();
        Self {
            authorizer: Arc::clone(&path.authorizer),
            access: Arc::clone(&state.access),
            clients: Arc::clone(&state.clients),
            metrics: Arc::clone(&state.metrics),
            client_ping: config.client_ping,
            leader_wait: LeaderWait::new(config, state),
            slow_log: Arc::new(SlowLog::new(config, state)),
            endpoints: Endpoints::new(state, path),
            watches: Arc::new(WatchService::new(config, state, path, hub)),
            calls,
            open: OpenCalls::default(),
            receive_max,
            kv_calls,
            lease_calls,
            kv,
            lease,
            maintenance,
            cluster,
            lock,
            election,
            auth,
            insight,
            partitions,
            jobs,
            rest,
            health,
        }
    }

    /// Makes gRPC's health service report `NOT_SERVING` until the member is ready.
    pub(crate) async fn report_health(&self, readiness: watch::Receiver<Readiness>) {
        self.health.set_service_status("", ServingStatus::NotServing).await;
        tokio::spawn(report_readiness(self.health.clone(), readiness));
    }

    /// Serves a request received on a connection.
    fn respond(
        self: Arc<Self>,
        connection: &Arc<Connection>,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<OpenBody<AnswerBody>>, Infallible>> + Send + use<> {
        let open = self.open.begin(&request);
        let is_grpc = request.method() == http::Method::POST;
        let version = request.headers().get(&super::call_options::API_VERSION);
        let call = if is_grpc && open.is_some() { self.calls.start(request.uri().path(), version) } else { None };
        if let Some(call) = &call {
            connection.calls(call.begun());
        }
        let timed = call.as_ref().and_then(|call| TimedCall::begin(&self.slow_log, connection, call));
        let responding = open.map(|open| (open, self.dispatch(connection.id, request, call)));
        async move {
            let Some((open, responding)) = responding else { return Ok(open_calls::refusal()) };
            let Some(mut timed) = timed else { return responding.await.map(|response| open.hold(response, None)) };
            let Ok(response) = call_timing::follow(Arc::clone(&timed.timing), responding).await;
            timed.on_response(&response);
            Ok(open.hold(response, Some(timed)))
        }
    }

    fn dispatch(
        self: Arc<Self>,
        connection: ConnectionId,
        request: Request<Incoming>,
        call: Option<Call>,
    ) -> ResponseFuture {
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
            "/etcdserverpb.Watch/Watch" => self.watch(connection, request, call),
            _ => self.other(request, call),
        }
    }

    /// Serves one of the most frequent calls.
    fn unary<M, R>(
        self: Arc<Self>,
        request: Request<Incoming>,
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
                None => serving.await.map(AnswerBody::Unary),
                Some(options) => {
                    let serving = async { serving.await.map(AnswerBody::Unary) };
                    Box::pin(options.serve(&self.leader_wait, true, Box::pin(serving))).await
                }
            };
            Ok(counted::response(call, response))
        })
    }

    /// Serves a watch stream.
    fn watch(
        self: Arc<Self>,
        connection: ConnectionId,
        request: Request<Incoming>,
        call: Option<Call>,
    ) -> ResponseFuture {
        Box::pin(async move {
            let options = CallOptions::read(request.headers());
            let open = async {
                let encoding = gzip::is_used(request.headers())?.then_some(GZIP);
                let context = self.authorizer.context_of(request.headers(), request.extensions());
                // Requests are small and few, and each stream keeps a buffer.
                let decoder = ProstCodec::<pb::WatchResponse, _>::raw_decoder(BufferSettings::new(512, 0));
                let body = counted::request(call.as_ref(), request.into_body());
                let requests = Streaming::new_request(decoder, body, encoding, Some(self.receive_max));
                Ok(streaming::response(WatchStream::open(Arc::clone(&self.watches), context, connection, requests)?))
            };
            let opening = async { open.await.unwrap_or_else(tonic::Status::into_http).map(AnswerBody::from) };
            let response = match options {
                None => opening.await,
                Some(options) => options.serve(&self.leader_wait, false, Box::pin(opening)).await,
            };
            Ok(counted::response(call, response))
        })
    }

    fn other(self: Arc<Self>, request: Request<Incoming>, call: Option<Call>) -> ResponseFuture {
        Box::pin(async move {
            let grpc = request.method() == http::Method::POST;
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
                let Ok(response) = self.any(request, grpc).await;
                response
            };
            let response = match options {
                None => serving.await,
                Some(options) => {
                    let is_unary = call.as_ref().is_some_and(Call::is_unary);
                    options.serve(&self.leader_wait, is_unary, Box::pin(serving)).await
                }
            };
            Ok(counted::response(call, response))
        })
    }

    async fn any(&self, request: Request<Received<Incoming>>, grpc: bool) -> Result<Response<AnswerBody>, Infallible> {
        let path = request.uri().path();
        let response = if grpc && path.starts_with(KV) {
            self.kv.clone().call(request).await?
        } else if grpc && path.starts_with(LEASE) {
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
        } else if grpc && path.starts_with(INSIGHT) {
            self.insight.clone().call(request).await?
        } else if grpc && path.starts_with(PARTITIONS) {
            self.partitions.clone().call(request).await?
        } else if grpc && path.starts_with(JOBS) {
            self.jobs.clone().call(request).await?
        } else if grpc && (path.starts_with(HEALTH) || path.starts_with(REFLECTION)) {
            self.rest.clone().call(request.map(Body::new)).await?
        } else if is_grpc(&request) {
            tonic::Status::from(errors::unknown_method(path)).into_http()
        } else {
            self.endpoints.serve(&request).await.map(Body::new)
        };
        Ok(response.map(AnswerBody::from))
    }
}

/// Makes gRPC's health service of one client thread report when the member is ready.
async fn report_readiness(health: HealthReporter, mut readiness: watch::Receiver<Readiness>) {
    // The sender lives as long as clients are served.
    if readiness.wait_for(|readiness| readiness.is_reached()).await.is_ok() {
        health.set_service_status("", ServingStatus::Serving).await;
    }
}

fn health_and_reflection() -> (Routes, HealthReporter) {
    let (reporter, health) = tonic_health::server::health_reporter();
    let health = health.accept_compressed(GZIP);
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(api::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let valid = "the committed descriptors are valid: checked by a test";
    let routes = Routes::new(health)
        .add_service(reflection().build_v1().expect(valid))
        .add_service(reflection().build_v1alpha().expect(valid))
        .prepare();
    (routes, reporter)
}

fn is_grpc<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(http::header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Binds an address and listens. Without SO_REUSEPORT, so that a second server on the same port fails to start.
pub(crate) fn bind(address: SocketAddr) -> std::io::Result<std::net::TcpListener> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    if address.is_ipv6() {
        // "::" must not take the IPv4 address away from another listener.
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    // All clients may reconnect at once; the kernel caps the backlog at its own limit.
    socket.listen(limits::CONNECTIONS_MAX as i32)?;
    Ok(socket.into())
}

/// Replaces port 0 in `urls` with the ports that the operating system assigned.
pub(crate) fn with_ports(urls: &[String], configured: &[Listen], bound: &[SocketAddr]) -> Vec<String> {
    let mut picked = configured
        .iter()
        .zip(bound)
        .filter(|(configured, _)| configured.address.port() == 0)
        .map(|(_, bound)| bound.port());
    let last = picked.clone().next_back();
    let with_port = |url: &String| match (url.strip_suffix(":0"), last) {
        (Some(host), Some(last)) => format!("{host}:{}", picked.next().unwrap_or(last)),
        _ => url.clone(),
    };
    urls.iter().map(with_port).collect()
}

/// Accepts and serves until `stop` changes; then lets open requests finish.
pub(crate) async fn serve(
    services: Arc<Services>,
    listener: TcpListener,
    port: Arc<Port>,
    connections: Arc<Semaphore>,
    streams_max: u32,
    mut stop: watch::Receiver<bool>,
) {
    let tasks = tokio_util::task::TaskTracker::new();
    // The warning is logged once until a permit is available again, not once per refused client.
    let mut is_full = false;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stop.changed() => break,
        };
        match accepted {
            Ok((stream, address)) => {
                let metrics = &services.metrics;
                // Without a free permit the connection is closed at once, so that the client can try another member.
                let Ok(permit) = Arc::clone(&connections).try_acquire_owned() else {
                    metrics.client_connections_refused.add(1);
                    if !std::mem::replace(&mut is_full, true) {
                        warn!(%address, "too many client connections: new connections are refused until one is closed");
                    }
                    continue;
                };
                is_full = false;
                metrics.client_connections.add(1);
                let services = Arc::clone(&services);
                let (port, stop) = (Arc::clone(&port), stop.clone());
                tasks.spawn(async move {
                    connection(services, stream, address, &port, streams_max, stop).await;
                    drop(permit);
                });
            }
            Err(error) => {
                // The process may be out of file descriptors, for example. Keep the listener: the next attempt may
                // succeed.
                warn!(%error, "cannot accept client connections");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    drop(listener);
    tasks.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, tasks.wait()).await.is_err() {
        warn!(open = tasks.len(), "closing connections that are still open at shutdown");
    }
}

async fn connection(
    services: Arc<Services>,
    stream: TcpStream,
    address: SocketAddr,
    port: &Port,
    streams_max: u32,
    mut stop: watch::Receiver<bool>,
) {
    if let Err(error) = stream.set_nodelay(true) {
        debug!(%address, %error, "client connection is already closed");
        return;
    }
    let greeting = port.greet(stream, address, connection::HEADER_TIMEOUT, &connection::CLIENTS);
    let Some(stream) = greeting.await else { return };
    let certificate = stream.shown().map(|shown| CertificateName(shown.common_name.into()));
    if let Some(CertificateName(name)) = &certificate {
        debug!(%address, ?name, "a client with a certificate has connected");
    }
    let builder = connection::builder(streams_max, services.client_ping);
    let certificate = certificate.filter(|_| services.access.certificates_name_users);
    let connected = services.clients.connected(address);
    let service = service_fn(|mut request: Request<Incoming>| {
        if services.access.is_on() {
            let call = request.uri().path().into();
            request.extensions_mut().insert(Origin { address, call });
            if let Some(certificate) = &certificate {
                request.extensions_mut().insert(certificate.clone());
            }
        }
        Arc::clone(&services).respond(&connected.connection, request)
    });
    let serving = builder.serve_connection(TokioIo::new(connection::io(stream)), service);
    tokio::pin!(serving);
    let ended = tokio::select! {
        ended = &mut serving => ended,
        _ = stop.changed() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = ended {
        debug!(%address, %error, "client connection ended");
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use crate::config::{Listen, TlsMode};

    #[tokio::test]
    async fn the_committed_descriptors_are_valid() {
        drop(super::health_and_reflection());
    }

    #[test]
    fn clients_are_told_the_port_that_the_system_picked() {
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let configured = ["127.0.0.1:2379", "127.0.0.1:0"];
        let configured = configured.map(|text| Listen { address: address(text), tls_mode: TlsMode::Plain });
        let bound = [address("127.0.0.1:2379"), address("127.0.0.1:40001")];
        let urls = ["http://127.0.0.1:0", "http://one.example:2379", "http://one.example:0"].map(String::from);
        let expected = ["http://127.0.0.1:40001", "http://one.example:2379", "http://one.example:40001"];
        assert_eq!(super::with_ports(&urls, &configured, &bound), expected);
        assert_eq!(
            super::with_ports(&urls, &configured[..1], &bound[..1]),
            urls,
            "the port belongs to a proxy in front of this server"
        );
    }
}
