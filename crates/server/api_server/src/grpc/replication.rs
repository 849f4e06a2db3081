//! The `sinew.v1.Replication` service: the history ID, the progress of backups and of a standby, and the fence.
//! `readers` serves the method for edges.

use std::sync::Arc;

use api::sinew::v1 as pb;
use base::HistoryId;
use member::request::{Authorizer, ReplicationEditor, RequestPath, replication_status};
use member::state::MemberState;
use tonic::{Request, Response, Status};

use super::readers::Readers;

/// Serves `sinew.v1.Replication`.
pub(crate) struct ReplicationService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    editor: Arc<ReplicationEditor>,
    readers: Readers,
}

impl ReplicationService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            editor: Arc::clone(&path.replication_editor),
            readers: Readers::new(path),
        }
    }
}

#[tonic::async_trait]
impl pb::replication_server::Replication for ReplicationService {
    async fn status(
        &self,
        request: Request<pb::ReplicationStatusRequest>,
    ) -> Result<Response<pb::ReplicationStatusResponse>, Status> {
        if request.get_ref().linearizable {
            self.editor.catch_up().await?;
        }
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

    async fn readers(&self, request: Request<pb::ReadersRequest>) -> Result<Response<pb::ReadersResponse>, Status> {
        Ok(Response::new(self.readers.report(request).await?))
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
        let context = self.authorizer.context(&request);
        let pb::FenceRequest { standby, commit, force, standby_history_id, fence_number } = request.into_inner();
        let (history, number) = (HistoryId::new(standby_history_id), Some(fence_number).filter(|number| *number != 0));
        let fence_number = match (standby, commit) {
            (0, _) => self.editor.lift_fence(&context, force).await?,
            (_, false) => self.editor.set_fence(&context, standby, history).await?,
            (_, true) => self.editor.commit(&context, standby, history, number).await?,
        };
        Ok(Response::new(pb::FenceResponse { has_gaps: self.state.stores.routing.has_several(), fence_number }))
    }
}
