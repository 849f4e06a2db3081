//! The `etcdserverpb.Cluster` service. It forwards a change to the member that [`Members::executor`] names.

use std::sync::Arc;

use api::etcdserverpb as pb;
use api::methods::Method;
use base::{NodeId, Revision};
use member::access::caller::FromMember;
use member::errors::Error;
use member::request::{
    Authorizer, ListedMember, Members, NodeClient, OnLearner, OtherMember, RequestPath, run_to_completion,
};
use member::state::MemberState;
use mvcc::Need;
use prost::Message;
use tonic::{Request, Response, Status};

const ADD: &str = Method::ClusterMemberAdd.declaration().path;
const REMOVE: &str = Method::ClusterMemberRemove.declaration().path;
const PROMOTE: &str = Method::ClusterMemberPromote.declaration().path;

/// Serves `etcdserverpb.Cluster`.
#[derive(Clone)]
pub(crate) struct ClusterService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    members: Arc<Members>,
    node: Arc<NodeClient>,
}

impl ClusterService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            members: Arc::clone(&path.members),
            node: Arc::clone(&path.node),
        }
    }

    async fn executor<M>(&self, request: &Request<M>, removed: Option<NodeId>) -> Result<Option<OtherMember>, Error> {
        let is_from_member = request.extensions().get::<FromMember>().is_some();
        self.members.executor(is_from_member, removed).await
    }

    /// Forwards a membership change to the leader.
    async fn forward<M, R>(
        &self,
        leader: OtherMember,
        method: &'static str,
        request: Request<M>,
    ) -> Result<Response<R>, Status>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        // A request from another member was authorized there.
        if request.extensions().get::<FromMember>().is_none() {
            // The leader trusts this member and does not authorize again, so users and roles must be at least as recent
            // as the request.
            self.node.read_point(OnLearner::Reject).await?;
            let context = self.authorizer.context(&request);
            self.authorizer.check(&context, &[Need::Root])?;
        }
        Ok(Response::new(leader.call(method, request.into_inner()).await?))
    }

    fn list(&self) -> Vec<pb::Member> {
        let shown = |ListedMember { member, is_learner }| pb::Member {
            id: member.id.0,
            client_urls: self.state.member_list.client_urls(member.id),
            name: member.name,
            peer_urls: member.peer_urls,
            is_learner,
        };
        self.members.list().into_iter().map(shown).collect()
    }

    /// etcd leaves the revision of cluster responses at zero.
    fn header(&self) -> Option<pb::ResponseHeader> {
        self.state.header(Revision(0))
    }
}

#[tonic::async_trait]
impl pb::cluster_server::Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        if request.into_inner().linearizable {
            self.node.read_point(OnLearner::Reject).await?;
        }
        Ok(Response::new(pb::MemberListResponse { header: self.header(), members: self.list() }))
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        if let Some(other) = self.executor(&request, None).await? {
            return self.forward(other, ADD, request).await;
        }
        let (admin, context) = (Arc::clone(&self.members), self.authorizer.context(&request));
        let request = request.into_inner();
        let is_learner = request.is_learner;
        let add = async move { admin.add(&context, &request.peer_urls, is_learner).await };
        let id = run_to_completion(add).await?;
        let mut members = self.list();
        // Every new member starts as a learner, but is reported as one only if the caller requested a learner.
        let new = members.iter_mut().filter(|member| member.id == id.0);
        new.for_each(|member| member.is_learner = is_learner);
        let member = members.iter().find(|member| member.id == id.0).cloned();
        Ok(Response::new(pb::MemberAddResponse { header: self.header(), member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let id = NodeId(request.get_ref().id);
        if let Some(other) = self.executor(&request, Some(id)).await? {
            return self.forward(other, REMOVE, request).await;
        }
        let (admin, context) = (Arc::clone(&self.members), self.authorizer.context(&request));
        run_to_completion(async move { admin.remove(&context, id).await }).await?;
        Ok(Response::new(pb::MemberRemoveResponse { header: self.header(), members: self.list() }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let context = self.authorizer.context(&request);
        let request = request.into_inner();
        self.members.update(&context, NodeId(request.id), &request.peer_urls).await?;
        Ok(Response::new(pb::MemberUpdateResponse { header: self.header(), members: self.list() }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        if let Some(other) = self.executor(&request, None).await? {
            return self.forward(other, PROMOTE, request).await;
        }
        self.members.promote(&self.authorizer.context(&request), NodeId(request.get_ref().id)).await?;
        Ok(Response::new(pb::MemberPromoteResponse { header: self.header(), members: self.list() }))
    }
}
