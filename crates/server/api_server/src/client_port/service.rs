//! What the client port needs from the process behind it, which is a member or an edge.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use member::access::caller::CertificateName;
use member::config::ClientPing;
use member::metrics::Metrics;
use member::shared::clients::{Clients, Connection};

use crate::client_port::body::{RequestBody, ResponseBody};
use crate::client_port::open_calls::{OpenBody, OpenCalls};
use crate::console::Console;
use crate::gateway::Gateway;

/// The future that produces the response to a call.
pub type Responding = BoxFuture<'static, Result<Response<OpenBody<ResponseBody>>, !>>;

/// Serves the calls of one client thread. It is used as a trait object, so that the HTTP server is compiled only once.
pub trait Service: Send + Sync + 'static {
    /// The state of the client port on this thread.
    fn common(&self) -> &Common;

    /// The web console, which only a member has.
    fn console(&self) -> Option<&Console> {
        None
    }

    /// Whether only clients at the address of this process may be served, so that they can enable authentication.
    fn awaits_authentication(&self) -> bool {
        false
    }

    /// Adds to a request what the service needs to know about its connection.
    fn identify(&self, request: &mut Request<Incoming>, address: SocketAddr, certificate: Option<&CertificateName>);

    /// Serves a gRPC call, or a request for one of the [`HttpEndpoints`](crate::http::HttpEndpoints).
    fn call(self: Arc<Self>, connection: &Arc<Connection>, request: Request<RequestBody>) -> Responding;
}

/// The state of the client port on one thread.
pub struct Common {
    pub(super) clients: Arc<Clients>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) client_ping: ClientPing,
    /// Transcodes JSON requests to gRPC calls.
    pub gateway: Gateway,
    /// The calls in progress, which a shutdown waits for.
    pub open: OpenCalls,
}

impl Common {
    /// For services that accept messages of up to `receive_max` bytes.
    pub fn new(clients: &Arc<Clients>, metrics: &Arc<Metrics>, client_ping: ClientPing, receive_max: usize) -> Self {
        let (clients, metrics) = (Arc::clone(clients), Arc::clone(metrics));
        Self { clients, metrics, client_ping, gateway: Gateway::new(receive_max), open: OpenCalls::default() }
    }
}
