//! Passes the requests for `/console` to the console, or to the JSON gateway if it serves them unchanged.

use std::sync::Arc;

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use member::errors;
use member::shared::clients::Connection;
use tonic::body::Body;

use crate::client_port::body::ResponseBody;
use crate::client_port::json_calls;
use crate::client_port::open_calls::OpenBody;
use crate::client_port::service::Service;
use crate::console;
use crate::gateway;
use crate::http::text;

const ON_EDGE: &str = "an edge has no console; open /console on a member of the cluster\n";

/// Serves a request for one of the console's paths.
pub(super) async fn respond(
    services: Arc<dyn Service>,
    connection: Arc<Connection>,
    mut request: Request<Incoming>,
) -> Result<Response<OpenBody<ResponseBody>>, !> {
    let uncounted = |response: Response<Body>| response.map(|body| OpenBody::uncounted(ResponseBody::from(body)));
    let mut response = match (services.console(), console::gateway_path(&request)) {
        (None, _) => uncounted(text(StatusCode::NOT_FOUND, ON_EDGE).map(Body::new)),
        (Some(_), Some(path)) => {
            *request.uri_mut() = path;
            json_calls::respond(Arc::clone(&services), connection, request).await?
        }
        (Some(console), None) => match services.common().open.begin(&request) {
            Some(open) => open.hold(console.serve(&connection, request).await.map(ResponseBody::from), None),
            None => uncounted(gateway::refusal(&errors::overloaded().into())),
        },
    };
    console::protect(response.headers_mut());
    Ok(response)
}
