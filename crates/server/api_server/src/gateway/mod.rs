//! The JSON gateway: etcd's HTTP API, transcoded to gRPC calls. See `docs/http.md`.
//!
//! ```text
//! routes ── the method of a path
//!   websocket ── requests and responses as WebSocket messages, instead of HTTP bodies; `splitter` keeps them small
//!   requests ── JSON requests to gRPC messages, with `scanner` (limits, message boundaries) and `decode`
//!   responses ── gRPC messages to JSON, with `encode`; `status` has the error bodies
//!   metadata ── HTTP headers to gRPC metadata, and back
//! ```
//!
//! Invariant: the gateway executes nothing. It hands each call to the dispatch that serves gRPC, so authorization,
//! limits, the audit log and metrics cannot differ between the two.

pub(crate) mod decode;
pub(crate) mod encode;
mod metadata;
pub(crate) mod requests;
mod responses;
pub(crate) mod routes;
mod scanner;
mod splitter;
mod status;
mod websocket;
mod workers;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use http::header::{ALLOW, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Incoming};
use member::errors::Error;
use member::request::{MEDIUM_BYTES_MIN, request_permit};
use member::shared::clients::Connection;
use member::shared::fair_queue::Permit;
use tonic::Status;
use tonic::body::Body;

use requests::Requests;
use responses::Reply;
use routes::{Route, Routes};
use workers::Workers;

pub(crate) use routes::is_path;

/// The size of a gRPC message's prefix: the compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// The limit on a JSON request, as a multiple of the limit on a gRPC message. Base64 needs a third more bytes, and the
/// rest is for field names and white space.
const JSON_BYTES_PER_MESSAGE_BYTE: usize = 2;

/// The bytes of a request body or of WebSocket messages, as they arrive.
pub(crate) type Input = BoxStream<'static, Result<Bytes, Status>>;

/// Serves one gRPC call.
pub(crate) trait Dispatch: Send + 'static {
    /// The connection on which the call has arrived.
    fn connection(&self) -> Arc<Connection>;

    fn call(self, request: Request<Body>) -> impl Future<Output = Response<Body>> + Send;
}

/// The gateway of one client thread.
pub struct Gateway {
    /// Built on first use. Each thread has its own descriptors, because using them updates their reference count.
    routes: OnceLock<Routes>,
    workers: Workers,
    request_bytes_max: usize,
}

impl Gateway {
    /// A gateway to services that accept messages of up to `message_bytes_max`.
    pub fn new(message_bytes_max: usize) -> Self {
        let request_bytes_max = JSON_BYTES_PER_MESSAGE_BYTE * message_bytes_max;
        Self { routes: OnceLock::new(), workers: Workers::default(), request_bytes_max }
    }

    /// Whether a call at this HTTP path may continue until its client leaves.
    pub(crate) fn is_open_ended(&self, path: &str) -> bool {
        self.routes().find(path).is_some_and(|route| route.is_open_ended)
    }

    /// Serves a request whose path satisfies [`is_path`].
    pub(crate) async fn serve(&self, request: Request<Incoming>, dispatch: impl Dispatch) -> Response<Body> {
        let Some(route) = self.routes().find(request.uri().path()) else {
            return text(StatusCode::NOT_FOUND, "Not Found\n");
        };
        let request_bytes_max = self.request_bytes_max;
        let call = Call { route: Arc::clone(route), workers: self.workers.clone(), request_bytes_max };
        if websocket::is_requested(&request) {
            return websocket::accept(request, call, dispatch);
        }
        if request.method() != Method::POST {
            let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
            return response;
        }
        let (head, body) = request.into_parts();
        let bytes = body.size_hint().upper().and_then(|bytes| usize::try_from(bytes).ok());
        // Most bodies of unknown length are small, so they reserve memory only as they arrive.
        let connection = dispatch.connection();
        let _permit = match call.reserve(bytes.unwrap_or(0), &connection).await {
            Ok(permit) => permit,
            Err(error) => return refusal(&error.into()),
        };
        // Not `Cancelled`, which tonic takes for the regular end of a request stream.
        let incomplete = |error| Status::invalid_argument(format!("sinew: the request body is incomplete: {error}"));
        let input = body.into_data_stream().map(move |data| data.map_err(incomplete));
        call.run(head, input.boxed(), bytes.is_none().then_some(connection), dispatch).await.into_http()
    }

    fn routes(&self) -> &Routes {
        self.routes.get_or_init(Routes::new)
    }
}

/// The response to a request that is refused before it is read.
pub(crate) fn refusal(status: &Status) -> Response<Body> {
    Reply::error(status).into_http()
}

/// One call of a method.
struct Call {
    route: Arc<Route>,
    workers: Workers,
    request_bytes_max: usize,
}

impl Call {
    /// Reserves the memory for a body of up to `bytes`. A message is in memory beside its JSON. A stream of requests
    /// may stay open for long, so [`Requests`] reserves memory for each of them.
    async fn reserve(&self, bytes: usize, connection: &Connection) -> Result<Option<Permit>, Error> {
        let memory = if self.route.receives_many { 0 } else { 2 * bytes.min(self.request_bytes_max) };
        if memory < MEDIUM_BYTES_MIN {
            // Charging the address would displace the user that the connection has cached.
            return Ok(None);
        }
        connection.anonymous().scope(request_permit(memory)).await
    }

    /// Reads the first request, makes the call, and waits for its first response. A single request for which the caller
    /// has reserved no memory needs a `charged` connection.
    async fn run(self, head: Parts, input: Input, charged: Option<Arc<Connection>>, dispatch: impl Dispatch) -> Reply {
        let requests = Requests::new(input, self.route.request.clone(), self.workers.clone(), self.request_bytes_max);
        let failure = Arc::default();
        let body = if self.route.receives_many {
            requests.into_stream(dispatch.connection(), Arc::clone(&failure)).await.map(|body| (body, None))
        } else {
            requests.into_single(charged).await
        };
        let response = match body {
            Ok((body, _permit)) => dispatch.call(metadata::request(head, &self.route, body)).await,
            Err(status) => return Reply::error(&status),
        };
        Reply::read(response, self.route, self.workers, failure).await
    }
}

fn text(status: StatusCode, text: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(Bytes::from_static(text.as_bytes()))));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
