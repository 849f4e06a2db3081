//! `etcdserverpb.Cluster`. Only the leader changes members; another node passes the request on to it.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb as pb;
use base::{NodeId, Revision};
use mvcc::Need;
use prost::Message;
use tonic::{Code, Request, Response, Status};

use super::header;
use crate::access::caller::FromMember;
use crate::errors;
use crate::request::members;
use crate::request::other_member::{OtherMember, PASSED_ON};
use crate::request::{Gateway, run_to_completion};
use crate::shared::node_status::is_on_its_way;

#[derive(Clone)]
pub(crate) struct ClusterService {
    pub(crate) gateway: Arc<Gateway>,
}

const ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
const REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";
const PROMOTE: &str = "/etcdserverpb.Cluster/MemberPromote";
/// How long a request waits for the next leader, since the last one may just have died.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const LEADER_PAUSE: Duration = Duration::from_millis(100);

impl ClusterService {
    /// A connection to the leader, if that is another node. If this fails, nothing was sent yet.
    async fn leader<M>(&self, request: &Request<M>) -> Result<Option<OtherMember>, Status> {
        let is_from_member = request.extensions().get::<FromMember>().is_some();
        let is_passed_on = is_from_member || request.metadata().contains_key(PASSED_ON);
        let deadline = tokio::time::Instant::now() + LEADER_TIMEOUT;
        loop {
            match self.reach_leader().await {
                Ok(Some(_)) if is_passed_on => return Err(Status::unavailable("etcdserver: leader changed")),
                Err(_) if !is_passed_on && tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(LEADER_PAUSE).await;
                }
                result => return result,
            }
        }
    }

    /// Transfers leadership and connects to the new leader: a leader cannot complete its own removal.
    async fn hand_over(&self) -> Result<OtherMember, Status> {
        self.gateway.move_leader(None).await.map_err(|status| match status.code() {
            // No other member can lead.
            Code::FailedPrecondition => members::not_enough_started(),
            _ => status,
        })?;
        let deadline = tokio::time::Instant::now() + LEADER_TIMEOUT;
        loop {
            match self.reach_leader().await {
                Ok(Some(leader)) => return Ok(leader),
                result if tokio::time::Instant::now() > deadline => {
                    return Err(result.err().unwrap_or_else(errors::no_leader));
                }
                // This node does not know the new leader yet.
                Ok(None) | Err(_) => tokio::time::sleep(LEADER_PAUSE).await,
            }
        }
    }

    async fn reach_leader(&self) -> Result<Option<OtherMember>, Status> {
        let context = &self.gateway.context;
        let leader = context.node_status.look(|status| status.leader).ok_or_else(errors::no_leader)?;
        if leader == context.member_list.me().id {
            return Ok(None);
        }
        OtherMember::reach(context, leader).await.map(Some).map_err(|reason| {
            Status::unavailable(format!(
                "only the leader, member {:x}, changes members, and it cannot be reached ({reason}): ask it directly",
                leader.0
            ))
        })
    }

    /// Forwards a membership change to the leader.
    async fn pass_on<M, R>(
        &self,
        mut leader: OtherMember,
        method: &'static str,
        request: Request<M>,
    ) -> Result<Response<R>, Status>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        // A request from another member was authorized there.
        if request.extensions().get::<FromMember>().is_none() {
            // The leader trusts this member and does not authorize again, so users and roles must be as new as the
            // request.
            self.gateway.read_point().await?;
            let asking = self.gateway.for_caller(&request);
            asking.check_access(&[Need::Root])?;
            leader.speak_for(&asking).await?;
        }
        leader.ask(method, request.into_inner()).await.map(Response::new)
    }

    fn members(&self) -> Vec<pb::Member> {
        let context = &self.gateway.context;
        let status = context.node_status.get();
        let belongs = |id: NodeId| status.membership.nodes.values().any(|node| *node == id);
        let shown = |member: crate::shared::member_list::Member| pb::Member {
            id: member.id.0,
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: context.member_list.client_urls(member.id),
            is_learner: is_on_its_way(&status, member.id),
        };
        // A node that does not know the group yet shows the members that it was told about.
        let all = status.membership.nodes.is_empty();
        context.member_list.members().into_iter().filter(|member| all || belongs(member.id)).map(shown).collect()
    }

    /// etcd leaves the revision of cluster answers at zero.
    fn header(&self) -> Option<pb::ResponseHeader> {
        header(&self.gateway.context, Revision(0))
    }
}

#[tonic::async_trait]
impl pb::cluster_server::Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        if request.into_inner().linearizable {
            self.gateway.read_point().await?;
        }
        Ok(Response::new(pb::MemberListResponse { header: self.header(), members: self.members() }))
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        if let Some(leader) = self.leader(&request).await? {
            return self.pass_on(leader, ADD, request).await;
        }
        let (gateway, request) = (self.gateway.for_caller(&request), request.into_inner());
        let is_learner = request.is_learner;
        let add = async move { members::add(&gateway, &request.peer_urls, is_learner).await };
        let id = run_to_completion(add).await?;
        let mut members = self.members();
        // Every new member is a learner first, but the answer calls it one only if the caller asked for a learner.
        let new = members.iter_mut().filter(|member| member.id == id.0);
        new.for_each(|member| member.is_learner = is_learner);
        let member = members.iter().find(|member| member.id == id.0).cloned();
        Ok(Response::new(pb::MemberAddResponse { header: self.header(), member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        if let Some(leader) = self.leader(&request).await? {
            return self.pass_on(leader, REMOVE, request).await;
        }
        let id = NodeId(request.get_ref().id);
        if id == self.gateway.context.member_list.me().id {
            let leader = self.hand_over().await?;
            return self.pass_on(leader, REMOVE, request).await;
        }
        let gateway = self.gateway.for_caller(&request);
        run_to_completion(async move { members::remove(&gateway, id).await }).await?;
        Ok(Response::new(pb::MemberRemoveResponse { header: self.header(), members: self.members() }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let gateway = self.gateway.for_caller(&request);
        let request = request.into_inner();
        members::update(&gateway, NodeId(request.id), &request.peer_urls).await?;
        Ok(Response::new(pb::MemberUpdateResponse { header: self.header(), members: self.members() }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        if let Some(leader) = self.leader(&request).await? {
            return self.pass_on(leader, PROMOTE, request).await;
        }
        members::promote(&self.gateway.for_caller(&request), NodeId(request.get_ref().id)).await?;
        Ok(Response::new(pb::MemberPromoteResponse { header: self.header(), members: self.members() }))
    }
}
