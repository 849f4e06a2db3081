//! The health checks and metrics of an edge. They describe its copy, and are never forwarded.

use std::sync::Arc;

use api_server::http::{HttpEndpoints, Probe, Query, health_response, metrics_response, not_found, text};
use base::{Consistency, HistoryId};
use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Full;
use member::clock;
use member::metrics::edge::{CopyGauges, EdgeGauges};
use procedures::consistency::Recency;

use crate::reads;
use crate::standing::{Caller, LinkState};
use crate::state::EdgeState;

/// Serves `/health`, `/livez`, `/readyz` and `/metrics`, and gRPC health.
pub(crate) struct EdgeEndpoints(pub(crate) Arc<EdgeState>);

impl EdgeEndpoints {
    /// Whether the edge serves a read at this level now, or else why not.
    async fn check(&self, level: Consistency) -> Result<(), String> {
        // A snapshot read must name a revision; it is served whenever an eventual read is.
        let level = if level == Consistency::Snapshot { Consistency::Eventual } else { level };
        // If no client may read the copy, all reads are forwarded, and need the cluster as a strong read does.
        let has_certificate = self.0.config.client_tls.as_ref().is_some_and(|tls| tls.trusted.is_some());
        let is_readable = self.0.standing().admits(Caller { has_certificate, ..Caller::EDGE });
        let level = if is_readable { level } else { Consistency::Strong };
        match reads::open(&self.0, Caller::EDGE, Recency::at(level)).await {
            Ok(Some(_)) => Ok(()),
            Ok(None) if self.has_started() => Err("the edge is not following an upstream".to_owned()),
            Ok(None) => Err("the edge has not loaded its copy yet".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl Probe for EdgeEndpoints {
    fn has_started(&self) -> bool {
        self.0.standing().cursor.is_some()
    }

    fn history(&self) -> Option<HistoryId> {
        self.0.status.borrow().history
    }

    async fn serves(&self, level: Consistency) -> bool {
        self.check(level).await.is_ok()
    }
}

impl HttpEndpoints for EdgeEndpoints {
    async fn health(&self, query: &Query<'_>) -> Response<Full<Bytes>> {
        let is_serializable = query.all("serializable").any(|value| value == "true");
        health_response(self.check(if is_serializable { Consistency::Eventual } else { Consistency::Strong }).await)
    }

    async fn probe(&self, path: &str, query: &Query<'_>) -> Response<Full<Bytes>> {
        let levels = match (path.trim_end_matches('/'), query.levels()) {
            ("/livez", _) => Vec::new(),
            ("/readyz", Ok(levels)) if levels.is_empty() => vec![Consistency::Strong],
            ("/readyz", Ok(levels)) => levels,
            ("/readyz", Err(problem)) => return text(StatusCode::BAD_REQUEST, &problem),
            _ => return not_found(),
        };
        for level in levels {
            if let Err(reason) = self.check(level).await {
                return text(StatusCode::SERVICE_UNAVAILABLE, &format!("[-]{level} failed: {reason}\n"));
            }
        }
        text(StatusCode::OK, "ok\n")
    }

    fn metrics(&self, _: &http::Request<()>) -> Response<Full<Bytes>> {
        let (edge, standing) = (&*self.0, self.0.standing());
        let gauges = EdgeGauges {
            is_following: standing.link == LinkState::Following,
            has_auth: standing.has_auth,
            staleness_ms: standing.staleness_ms(clock::now(), clock::unix_ms),
            loads: &edge.loads,
            local_reads: &edge.local_reads,
            forwarded_calls: &edge.forwarded_calls,
            client_connections: edge.clients.count(),
            copy: edge.copy().map(|copy| {
                let stats = copy.store.engine.stats();
                let size_bytes = stats.disk_bytes.0 + stats.memtable_bytes;
                CopyGauges { size_bytes, state: copy.state().ok(), watches: copy.publisher.counts() }
            }),
        };
        metrics_response(&gauges.render(&edge.metrics))
    }
}
