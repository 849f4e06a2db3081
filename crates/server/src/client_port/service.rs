//! What the client port needs from the process behind it, which is a member or an edge.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use http::{Request, Response};

use crate::access::caller::CertificateName;
use crate::client_port::body::{AnswerBody, RequestBody};
use crate::client_port::open_calls::{OpenBody, OpenCalls};
use crate::config::ClientPing;
use crate::console::Console;
use crate::gateway::Gateway;
use crate::metrics::Metrics;
use crate::shared::clients::{Clients, Connection};

/// Serves the calls of one client thread.
pub(crate) trait Service: Send + Sync + 'static {
    fn common(&self) -> &Common;

    /// The web console, which only a member has.
    fn console(&self) -> Option<&Console> {
        None
    }

    /// Adds to a request what the service needs to know about its connection.
    fn identify<B>(&self, request: &mut Request<B>, address: SocketAddr, certificate: Option<&CertificateName>);

    /// Serves a gRPC call, or a request for one of the [`HttpEndpoints`](crate::http::HttpEndpoints).
    fn call(
        self: Arc<Self>,
        connection: &Arc<Connection>,
        request: Request<RequestBody>,
    ) -> impl Future<Output = Result<Response<OpenBody<AnswerBody>>, Infallible>> + Send + use<Self>;
}

/// The state of the client port on one thread.
pub(crate) struct Common {
    pub(super) clients: Arc<Clients>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) client_ping: ClientPing,
    pub(crate) gateway: Gateway,
    pub(crate) open: OpenCalls,
}

impl Common {
    /// For services that accept messages of up to `receive_max` bytes.
    pub(crate) fn new(
        clients: &Arc<Clients>,
        metrics: &Arc<Metrics>,
        client_ping: ClientPing,
        receive_max: usize,
    ) -> Self {
        let (clients, metrics) = (Arc::clone(clients), Arc::clone(metrics));
        Self { clients, metrics, client_ping, gateway: Gateway::new(receive_max), open: OpenCalls::default() }
    }
}
