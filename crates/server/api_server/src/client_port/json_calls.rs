//! Connects the JSON gateway to the dispatch of gRPC calls.
//!
//! Invariant: a call of the gateway counts as one open call from its headers on. One that could continue
//! indefinitely ends when its client leaves; any other responds even to a client that has closed its sending side.

use std::sync::Arc;

use http::{Request, Response};
use hyper::body::Incoming;
use member::errors;
use member::shared::clients::Connection;
use tonic::body::Body;

use crate::client_port::body::{RequestBody, ResponseBody};
use crate::client_port::open_calls::{OpenBody, OpenCall};
use crate::client_port::presence::Presence;
use crate::client_port::service::Service;
use crate::gateway::{self, Dispatch};

/// Serves a request for one of the gateway's paths.
pub(super) async fn respond(
    services: Arc<dyn Service>,
    connection: Arc<Connection>,
    mut request: Request<Incoming>,
) -> Result<Response<OpenBody<ResponseBody>>, !> {
    let (common, path) = (services.common(), request.uri().path());
    let is_open_ended = common.gateway.is_open_ended(path);
    let presence = request.extensions_mut().remove::<Presence>();
    let required = presence.filter(|_| is_open_ended).map(Presence::require);
    let response = match common.open.begin(&request) {
        Some(receiving) => {
            let call = JsonCall { services: Arc::clone(&services), connection, receiving };
            common.gateway.serve(request, call).await
        }
        None => gateway::refusal(&errors::overloaded().into()),
    };
    Ok(response.map(|body| OpenBody::uncounted(body.into()).requiring(required)))
}

struct JsonCall {
    services: Arc<dyn Service>,
    connection: Arc<Connection>,
    /// Counts the call until the dispatch does.
    receiving: OpenCall,
}

impl Dispatch for JsonCall {
    fn connection(&self) -> Arc<Connection> {
        Arc::clone(&self.connection)
    }

    async fn call(self, request: Request<Body>) -> Response<Body> {
        drop(self.receiving);
        let Ok(response) = self.services.call(&self.connection, request.map(RequestBody::Json)).await;
        response.map(Body::new)
    }
}
