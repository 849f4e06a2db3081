//! The `sinew.v1.Limits` service: sets, removes and lists the rate limits and quotas for clients.

use std::sync::Arc;

use api::sinew::v1 as pb;
use member::request::{Authorizer, LimitEditor, RequestPath};
use member::{clock, convert};
use tonic::{Request, Response, Status};

/// Serves `sinew.v1.Limits`.
pub(crate) struct LimitsService {
    authorizer: Arc<Authorizer>,
    editor: Arc<LimitEditor>,
}

impl LimitsService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self { authorizer: Arc::clone(&path.authorizer), editor: Arc::clone(&path.limit_editor) }
    }
}

#[tonic::async_trait]
impl pb::limits_server::Limits for LimitsService {
    async fn set(&self, request: Request<pb::SetLimitRequest>) -> Result<Response<pb::SetLimitResponse>, Status> {
        let context = self.authorizer.context(&request);
        let limit = convert::limit(request.into_inner().limit.unwrap_or_default(), clock::unix_ms())?;
        Ok(Response::new(pb::SetLimitResponse { warnings: self.editor.set(&context, limit).await? }))
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveLimitRequest>,
    ) -> Result<Response<pb::RemoveLimitResponse>, Status> {
        let context = self.authorizer.context(&request);
        self.editor.remove(&context, request.into_inner().name).await?;
        Ok(Response::new(pb::RemoveLimitResponse {}))
    }

    async fn list(&self, _: Request<pb::ListLimitsRequest>) -> Result<Response<pb::ListLimitsResponse>, Status> {
        Ok(Response::new(self.editor.list().await))
    }
}
