//! The HTTP endpoints for health, version and metrics, with etcd's paths and responses. They are served on the client
//! ports and on the ports for health and metrics. `guard` protects the client ports from browsers.

mod guard;
mod health;
mod metrics;

use base::{Consistency, HistoryId};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use member::config::API_VERSION;
use member::request::RequestPath;
use serde_json::json;

use metrics::Exporter;

pub(crate) use guard::{Cors, Guard, Refusal};
pub(crate) use health::Health;
pub(crate) use metrics::Audience;

/// What gRPC health checks ask a member or an edge.
pub trait Probe: Send + Sync + 'static {
    /// Whether startup is complete.
    fn has_started(&self) -> bool;

    /// The history of the data that is served, if it is known.
    fn history(&self) -> Option<HistoryId>;

    /// Whether reads at this level succeed now.
    fn serves(&self, level: Consistency) -> impl Future<Output = bool> + Send;
}

/// The HTTP endpoints of a member or an edge.
pub trait HttpEndpoints: Send + Sync + 'static {
    /// Serves `/health`.
    fn health(&self, query: &Query<'_>) -> impl Future<Output = Response<Full<Bytes>>> + Send;

    /// Serves `/livez`, `/readyz` and the paths below them. Any other path is not found.
    fn probe(&self, path: &str, query: &Query<'_>) -> impl Future<Output = Response<Full<Bytes>>> + Send;

    /// Serves `/metrics`.
    fn metrics(&self, request: &Request<()>) -> Response<Full<Bytes>>;

    /// Serves one request.
    fn serve(&self, request: &Request<()>) -> impl Future<Output = Response<Full<Bytes>>> + Send {
        async {
            let query = Query::new(request.uri().query().unwrap_or_default());
            let path = request.uri().path();
            if request.method() != Method::GET && request.method() != Method::HEAD {
                return match path.split('/').nth(1) {
                    Some("health" | "version" | "metrics" | "livez" | "readyz") => {
                        text(StatusCode::METHOD_NOT_ALLOWED, "only GET is served at this path\n")
                    }
                    _ => not_found(),
                };
            }
            match path {
                "/health" => self.health(&query).await,
                "/version" => json_response(
                    StatusCode::OK,
                    &json!({
                        "etcdserver": API_VERSION, "etcdcluster": "3.7.0", "storage": "3.7.0",
                        "sinew": env!("CARGO_PKG_VERSION"),
                    }),
                ),
                "/metrics" => self.metrics(request),
                _ => self.probe(path, &query).await,
            }
        }
    }
}

/// The HTTP endpoints of one client thread of a member.
pub(crate) struct Endpoints {
    health: Health,
    metrics: Exporter,
}

impl Endpoints {
    pub(crate) fn new(path: &RequestPath, audience: Audience) -> Self {
        Self { health: Health::new(path), metrics: Exporter::new(path, audience) }
    }
}

impl HttpEndpoints for Endpoints {
    async fn health(&self, query: &Query<'_>) -> Response<Full<Bytes>> {
        self.health.serve_health(query).await
    }

    async fn probe(&self, path: &str, query: &Query<'_>) -> Response<Full<Bytes>> {
        self.health.serve_probe(path, query).await
    }

    fn metrics(&self, request: &Request<()>) -> Response<Full<Bytes>> {
        self.metrics.serve(request)
    }
}

/// Parses `a=b&c` queries, without decoding percent-escapes.
pub struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn new(query: &'a str) -> Self {
        Self(query)
    }

    fn pairs(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    fn has(&self, name: &str) -> bool {
        self.pairs().any(|(found, _)| found == name)
    }

    /// The values of `consistency`, or what is wrong with one.
    pub fn levels(&self) -> Result<Vec<Consistency>, String> {
        // Some HTTP clients escape the `=` of `bounded=1s`.
        let levels = self.all("consistency").map(|level| level.replace("%3D", "=").replace("%3d", "=").parse());
        levels.collect::<Result<_, _>>().map_err(|advice| format!("invalid consistency level: {advice}\n"))
    }

    /// The values of all parameters with this name.
    pub fn all(&self, name: &str) -> impl Iterator<Item = &'a str> {
        self.pairs().filter(move |(found, _)| *found == name).map(|(_, value)| value)
    }
}

/// A plain text response.
pub fn text(status: StatusCode, body: &str) -> Response<Full<Bytes>> {
    respond(status, "text/plain; charset=utf-8", Bytes::copy_from_slice(body.as_bytes()))
}

/// The response of `/health`, with the reason if the check has failed.
pub fn health_response(checked: Result<(), String>) -> Response<Full<Bytes>> {
    match checked {
        Ok(()) => json_response(StatusCode::OK, &json!({ "health": "true", "reason": "" })),
        Err(reason) => json_response(StatusCode::SERVICE_UNAVAILABLE, &json!({ "health": "false", "reason": reason })),
    }
}

/// The response of `/metrics`.
pub fn metrics_response(metrics: &str) -> Response<Full<Bytes>> {
    respond(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", Bytes::copy_from_slice(metrics.as_bytes()))
}

/// The response for an unknown path.
pub fn not_found() -> Response<Full<Bytes>> {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

pub(crate) fn json_response(status: StatusCode, body: &serde_json::Value) -> Response<Full<Bytes>> {
    respond(status, "application/json", Bytes::from(body.to_string()))
}

pub(crate) fn respond(status: StatusCode, kind: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static(kind));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_read_with_and_without_values() {
        let query = Query::new("verbose&exclude=a&exclude=b");
        assert!(query.has("verbose") && !query.has("a"));
        assert_eq!(query.all("exclude").collect::<Vec<_>>(), ["a", "b"]);
    }
}
