//! Passes clients' calls to an upstream unchanged, as HTTP/2 streams, so that every method and its metadata work.
//!
//! Invariants: these connections carry neither the edge's token nor its certificate. A call that may have reached an
//! upstream is never sent again, and unless it is a read, its loss is an unknown outcome (decision 0005).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use api::ErrorCode;
use api::methods::Effect;
use api_server::client_port::streaming;
use base::Instant;
use base::limits::{REQUEST_HEADER_BYTES_MAX, STREAMS_PER_CONNECTION_MAX};
use bytes::Bytes;
use connect::security::Target;
use connect::transport::dial_observed;
use futures_util::future::BoxFuture;
use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri};
use http_body::Frame;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use member::clock;
use member::errors::{self, Error};
use node::Uncertainty;
use prost::Message;
use tls::dial::{Origin, Verification};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codec::BufferSettings;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tracing::{debug, warn};

use crate::metadata::{PROXIED, VIA};
use crate::state::EdgeState;

/// An unacknowledged ping closes a connection, so that calls without a deadline do not wait for a failed upstream.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of a response that are buffered for a slow client.
const STREAM_WINDOW: u32 = 512 * 1024;
/// No memory is allocated for it. Thousands of clients must stop reading before others are delayed.
const CONNECTION_WINDOW: u32 = 1024 * 1024 * 1024;
/// What HTTP/2 adds to the size of each header.
const HEADER_OVERHEAD_BYTES: usize = 32;

/// Headers that describe the client's connection or body, and not the call.
const HOP_HEADERS: [&str; 10] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "origin",
    "proxy-connection",
    "sec-websocket-protocol",
    "transfer-encoding",
    "upgrade",
];

/// The upstream connection of one client thread.
pub(crate) struct Forwarder {
    edge: Arc<EdgeState>,
    /// Locked while connecting, so that concurrent calls share the attempt.
    route: Mutex<Route>,
}

#[derive(Default)]
struct Route {
    connection: Option<Connection>,
    /// The follower notices a failed upstream first, so its choice is adopted whenever it changes.
    link_changes: u64,
    /// The upstream to try next.
    next: usize,
    /// When all upstreams last failed, and why.
    failure: Option<(Instant, String)>,
}

#[derive(Clone)]
struct Connection {
    sender: SendRequest<Body>,
    /// The scheme and the authority.
    origin: Arc<str>,
}

impl Forwarder {
    pub(crate) fn new(edge: &Arc<EdgeState>) -> Self {
        Self { edge: Arc::clone(edge), route: Mutex::default() }
    }

    /// Forwards a call, and returns as soon as the response has begun.
    pub(crate) async fn call(
        &self,
        path: &str,
        mut headers: HeaderMap,
        body: Body,
        effect: Effect,
    ) -> Result<Response<Body>, Status> {
        self.edge.forwarded_calls.add(1);
        for name in HOP_HEADERS {
            headers.remove(name);
        }
        let added: [(&HeaderName, _); 3] =
            [(&header::TE, "trailers"), (&header::CONTENT_TYPE, "application/grpc"), (&PROXIED, "*/*")];
        for (name, value) in added {
            headers.insert(name, HeaderValue::from_static(value));
        }
        headers.append(&VIA, self.edge.via.clone());
        check_size(path, &headers)?;
        let mut request = post(body);
        *request.headers_mut() = headers;
        // The second attempt is for a connection that had closed before the request was passed to it.
        for _ in 0..2 {
            let mut connection = self.connection().await?;
            *request.uri_mut() = connection.uri(path)?;
            match connection.sender.try_send_request(request).await {
                Ok(response) => {
                    let stop = (effect == Effect::Read).then(|| Box::pin(self.edge.stopping()) as _);
                    return Ok(response.map(|inner| Body::new(Relayed { inner: Some(inner), effect, stop })));
                }
                Err(mut error) => request = error.take_message().ok_or_else(|| lost(effect, error.error()))?,
            }
        }
        Err(unreachable("the connection was closed"))
    }

    /// Connects before the first call does, so that the log shows a missing certificate at the start.
    pub(crate) async fn check_certificate(self: Arc<Self>) {
        if self.edge.config.forwarding.iter().any(|target| target.tls.is_some()) {
            // `connect` logs the failure.
            drop(self.connection().await);
        }
    }

    async fn connection(&self) -> Result<Connection, Status> {
        let arrived = clock::now();
        let connecting = async {
            let mut route = self.route.lock().await;
            let (upstream, link_changes) = {
                let status = self.edge.status.borrow();
                (status.upstream, status.link_changes)
            };
            if route.link_changes != link_changes {
                *route = Route { link_changes, next: upstream, ..Route::default() };
            }
            match (&route.connection, &route.failure) {
                (Some(connection), _) if !connection.sender.is_closed() => Ok(connection.clone()),
                (_, Some((failed, reasons))) if *failed > arrived => Err(unreachable(reasons)),
                _ => Box::pin(self.connect(&mut route)).await,
            }
        };
        let limit = self.edge.config.failover_timeout();
        timeout(limit, connecting).await.unwrap_or_else(|_| Err(unreachable(&format!("no response within {limit:?}"))))
    }

    /// Tries each upstream once.
    async fn connect(&self, route: &mut Route) -> Result<Connection, Status> {
        let (targets, limit) = (&self.edge.config.forwarding, self.edge.config.following.dial_timeout);
        let mut reasons = Vec::new();
        for _ in targets {
            let target = &targets[route.next];
            // Advanced first, because the caller's deadline may end this attempt.
            route.next = (route.next + 1) % targets.len();
            let opened = timeout(limit, Connection::open(target)).await;
            match opened.unwrap_or_else(|_| Err(target.address.describe_timeout(limit))) {
                Ok(connection) => return Ok(route.connection.insert(connection).clone()),
                Err(reason) => reasons.push(format!("{}: {reason}", target.address)),
            }
            target.address.rotate();
        }
        let reasons = reasons.join("; ");
        if route.failure.as_ref().is_none_or(|(_, known)| *known != reasons) {
            warn!(reasons, "cannot forward calls");
        }
        Err(unreachable(&route.failure.insert((clock::now(), reasons)).1))
    }
}

impl Connection {
    async fn open(target: &Target) -> Result<Self, String> {
        let mut origin = Origin::Confirmed;
        let dialling =
            dial_observed(&target.address, target.tls.as_deref(), b"h2", Verification::HistoryId, |reached| {
                origin = reached.origin;
                Ok(())
            });
        let socket = dialling.await.map_err(|error| error.to_string())?;
        let failed = |error: hyper::Error| match target.tls {
            Some(_) => format!("{error} (if it requires client certificates, start the edge with --forward-cert)"),
            None => error.to_string(),
        };
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_header_list_size(REQUEST_HEADER_BYTES_MAX / 16)
            // Many clients may cancel at once, and the responses to their calls still arrive.
            .max_concurrent_reset_streams(STREAMS_PER_CONNECTION_MAX as usize)
            .max_local_error_reset_streams(None);
        let (sender, driver) = builder.handshake(TokioIo::new(socket)).await.map_err(failed)?;
        tokio::spawn(async { driver.await.inspect_err(|error| debug!(%error, "a forwarding connection has ended")) });
        let mut connection = Self { sender, origin: target.url().into() };
        // The kernel accepts connections for a suspended process, and TLS 1.3 refuses a client after the handshake. A
        // write that met either would have an unknown outcome.
        let mut probe = post(Body::new(Full::new(Bytes::from_static(&[0; 5]))));
        *probe.uri_mut() = connection.uri("/grpc.health.v1.Health/Check").map_err(|status| status.to_string())?;
        probe.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        let response = connection.sender.send_request(probe).await.map_err(failed)?;
        target.address.check_history(origin, response.headers()).map_err(|error| error.to_string())?;
        Ok(connection)
    }

    fn uri(&self, path: &str) -> Result<Uri, Status> {
        format!("{}{path}", self.origin).parse().map_err(|_| errors::unknown_method(path).into())
    }
}

/// Decodes the messages of a response. The request must not have accepted compression.
pub(crate) fn messages<M: Message + Default + 'static>(response: Response<Body>) -> Result<Streaming<M>, Status> {
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status);
    }
    let (decoder, status) = (ProstCodec::<(), M>::raw_decoder(BufferSettings::new(512, 0)), response.status());
    Ok(Streaming::new_response(decoder, response.into_body(), status, None, Some(usize::MAX)))
}

/// Refuses headers for which the upstream may close the connection that all clients share. They can exceed the limit
/// of the edge's own port, because the gateway copies some.
fn check_size(path: &str, headers: &HeaderMap) -> Result<(), Status> {
    let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES);
    if path.len() + sizes.sum::<usize>() <= REQUEST_HEADER_BYTES_MAX as usize {
        return Ok(());
    }
    Err(Error::invalid(format!("sinew: the metadata exceeds {REQUEST_HEADER_BYTES_MAX} bytes; send less")).into())
}

fn post(body: Body) -> Request<Body> {
    let mut request = Request::new(body);
    *request.method_mut() = Method::POST;
    request
}

/// The status of a call that was not sent.
fn unreachable(reasons: &str) -> Status {
    let message = format!("sinew: the edge cannot reach an upstream ({reasons})");
    Error::unavailable_with(ErrorCode::UpstreamUnreachable, message).into()
}

/// The status of a call whose connection failed after it was sent.
fn lost(effect: Effect, error: &hyper::Error) -> Status {
    debug!(%error, "a forwarded call has failed");
    match effect {
        Effect::Read => Error::unavailable("sinew: the edge has lost the connection to its upstream").into(),
        Effect::Write => Error::from(Uncertainty::ConnectionLost).into(),
    }
}

/// An upstream's response. If its connection fails, it ends with a status instead of a reset.
struct Relayed {
    /// `None` once the response has ended.
    inner: Option<Incoming>,
    effect: Effect,
    /// Ends a read, which may be an endless stream, when the edge stops.
    stop: Option<BoxFuture<'static, ()>>,
}

impl http_body::Body for Relayed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        let status = match Pin::new(inner).poll_frame(task) {
            Poll::Ready(Some(Ok(frame))) => return Poll::Ready(Some(Ok(frame))),
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Ready(Some(Err(error))) => lost(self.effect, &error),
            Poll::Pending => {
                let Some(stop) = &mut self.stop else { return Poll::Pending };
                ready!(stop.as_mut().poll(task));
                errors::stopped().into()
            }
        };
        self.inner = None;
        Poll::Ready(Some(streaming::last(&status)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Incoming::is_end_stream)
    }
}
