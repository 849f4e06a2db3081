//! gRPC's standard services for health and reflection, which members and edges both serve.

use std::sync::Arc;

use http::{Request, Response};
use member::errors;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic_health::pb::health_server::HealthServer;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

use crate::client_port::grpc_health::HealthService;
use crate::http::Probe;

const HEALTH: &str = "/grpc.health.v1.Health/";
const REFLECTION: &str = "/grpc.reflection.";
const REFLECTION_V1: &str = "/grpc.reflection.v1.ServerReflection/";
const REFLECTION_V1_ALPHA: &str = "/grpc.reflection.v1alpha.ServerReflection/";

type Boxed = BoxCloneSyncService<Request<Body>, Response<Body>, !>;

/// The services, each with the prefix of its paths.
pub struct StandardServices([(&'static str, Boxed); 3]);

impl StandardServices {
    /// Creates the services. The health service reports the results of `probe`.
    pub fn new(probe: Arc<impl Probe>) -> Self {
        let health = HealthServer::new(HealthService(probe)).accept_compressed(CompressionEncoding::Gzip);
        Self::with_health(Boxed::new(health))
    }

    /// Not generic, so that reflection is compiled once.
    fn with_health(health: Boxed) -> Self {
        let reflection = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(api::FILE_DESCRIPTOR_SET)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let valid = "the committed descriptors are valid: checked by a test";
        Self([
            (HEALTH, health),
            (REFLECTION_V1, Boxed::new(reflection().build_v1().expect(valid))),
            (REFLECTION_V1_ALPHA, Boxed::new(reflection().build_v1alpha().expect(valid))),
        ])
    }

    /// Whether the path of a call belongs to these services.
    pub fn has_path(path: &str) -> bool {
        path.starts_with(HEALTH) || path.starts_with(REFLECTION)
    }

    /// Serves a call.
    pub async fn call(&self, request: Request<Body>) -> Response<Body> {
        let path = request.uri().path();
        let Some((_, service)) = self.0.iter().find(|(prefix, _)| path.starts_with(prefix)) else {
            return tonic::Status::from(errors::unknown_method(path)).into_http();
        };
        let Ok(response) = service.clone().oneshot(request).await;
        response
    }
}
