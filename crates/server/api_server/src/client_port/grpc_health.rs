//! The standard gRPC health service, for load balancers and service meshes.
//!
//! The empty service name reports whether startup is complete. `sinew.consistency.LEVEL` reports whether reads at that
//! level succeed now, like `/readyz?consistency=LEVEL`. A check also returns the history ID, by which a client
//! recognizes its cluster before it sends credentials (decision 0061).

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use base::Consistency;
use futures_util::{Stream, stream};
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::http::Probe;

/// What precedes the level in a service name.
const LEVEL_PREFIX: &str = "sinew.consistency.";
/// How often a watched service is checked.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Serves `grpc.health.v1.Health`.
pub(crate) struct HealthService<P>(pub(crate) Arc<P>);

/// What a service name asks about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Subject {
    Startup,
    Reads(Consistency),
}

impl Subject {
    fn parse(service: &str) -> Result<Self, Status> {
        if service.is_empty() {
            return Ok(Self::Startup);
        }
        let level = service.strip_prefix(LEVEL_PREFIX).ok_or_else(|| Status::not_found("service not registered"))?;
        level
            .parse()
            .map(Self::Reads)
            .map_err(|advice| Status::not_found(format!("invalid consistency level: {advice}")))
    }

    async fn check(self, probe: &impl Probe) -> HealthCheckResponse {
        let is_serving = match self {
            Self::Startup => probe.has_started(),
            Self::Reads(level) => probe.serves(level).await,
        };
        let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        HealthCheckResponse { status: status.into() }
    }
}

#[tonic::async_trait]
impl<P: Probe> Health for HealthService<P> {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let mut response = Response::new(Subject::parse(&request.get_ref().service)?.check(&*self.0).await);
        if let Some(history) = self.0.history() {
            let text = history.to_string().parse().expect("digits are valid in metadata");
            response.metadata_mut().insert(api::HISTORY_METADATA, text);
        }
        Ok(response)
    }

    /// Sends the current status, and then each change.
    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let subject = Subject::parse(&request.get_ref().service)?;
        let changes = stream::unfold((Arc::clone(&self.0), None), move |(probe, sent)| async move {
            loop {
                let current = subject.check(&*probe).await;
                if sent != Some(current) {
                    return Some((Ok(current), (probe, Some(current))));
                }
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        });
        Ok(Response::new(Box::pin(changes)))
    }
}
