//! The `sinew.v1.Replication` service: the progress of backups and of a standby, and the fence.

use std::sync::Arc;

use api::sinew::v1 as pb;
use member::request::{Authorizer, ReplicationEditor, RequestPath, replication_status};
use member::state::MemberState;
use tonic::{Request, Response, Status};

/// Serves `sinew.v1.Replication`.
pub(crate) struct ReplicationService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    editor: Arc<ReplicationEditor>,
}

impl ReplicationService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            editor: Arc::clone(&path.replication_editor),
        }
    }
}

#[tonic::async_trait]
impl pb::replication_server::Replication for ReplicationService {
    async fn status(
        &self,
        _: Request<pb::ReplicationStatusRequest>,
    ) -> Result<Response<pb::ReplicationStatusResponse>, Status> {
        Ok(Response::new(replication_status(&self.state)?))
    }

    async fn report(
        &self,
        request: Request<pb::ReportProgressRequest>,
    ) -> Result<Response<pb::ReportProgressResponse>, Status> {
        let context = self.authorizer.context(&request);
        let missing = || Status::invalid_argument("sinew: the report has no progress");
        self.editor.report(&context, request.into_inner().progress.ok_or_else(missing)?).await?;
        Ok(Response::new(pb::ReportProgressResponse {}))
    }

    async fn forget(
        &self,
        request: Request<pb::ForgetBackupRequest>,
    ) -> Result<Response<pb::ForgetBackupResponse>, Status> {
        let context = self.authorizer.context(&request);
        self.editor.forget(&context, request.into_inner().archive).await?;
        Ok(Response::new(pb::ForgetBackupResponse {}))
    }

    async fn fence(&self, request: Request<pb::FenceRequest>) -> Result<Response<pb::FenceResponse>, Status> {
        let (pb::FenceRequest { standby, commit, force }, context) =
            (*request.get_ref(), self.authorizer.context(&request));
        let standby = Some(standby).filter(|standby| *standby != 0);
        if standby.map_or(force, |_| commit) {
            self.editor.commit(&context, standby).await?;
        }
        if standby.is_none() || !commit {
            self.editor.fence(&context, standby).await?;
        }
        Ok(Response::new(pb::FenceResponse { has_gaps: self.state.stores.routing.has_several() }))
    }
}
