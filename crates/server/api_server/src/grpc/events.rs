//! The `sinew.v1.Events` service: what has happened to the cluster.

use std::sync::Arc;

use api::sinew::v1 as pb;
use member::request::{Authorizer, RequestPath};
use member::state::MemberState;
use tonic::{Request, Response, Status};

/// Serves `sinew.v1.Events`.
pub(crate) struct EventsService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
}

impl EventsService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self { state: Arc::clone(&path.state), authorizer: Arc::clone(&path.authorizer) }
    }
}

#[tonic::async_trait]
impl pb::events_server::Events for EventsService {
    async fn list(&self, request: Request<pb::ListEventsRequest>) -> Result<Response<pb::ListEventsResponse>, Status> {
        let identity = self.authorizer.identity(&self.authorizer.context(&request))?;
        let (_, auth) = self.state.access.state.get();
        let is_root =
            !auth.is_enabled() || identity.is_some_and(|it| auth.user(&it.user).is_some_and(mvcc::Auth::is_root));
        Ok(Response::new(member::events::read(&self.state, request.get_ref(), is_root)?))
    }
}
