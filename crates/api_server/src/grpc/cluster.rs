//! The `etcdserverpb.Cluster` service. Unless the cluster is managed, only the leader changes the membership, and
//! other members forward requests to it.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb as pb;
use base::{NodeId, Revision};
use member::access::caller::FromMember;
use member::errors::{self, Denial, Error};
use member::request::{
    Authenticator, Authorizer, FORWARDED, Members, NodeClient, OnLearner, OtherMember, Peers, RequestPath,
    run_to_completion,
};
use member::shared::member_list::Member;
use member::shared::node_status::is_becoming_voter;
use member::state::MemberState;
use mvcc::Need;
use placement::{Intent, NodeRecord};
use prost::Message;
use tonic::{Request, Response, Status};

const ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
const REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";
const PROMOTE: &str = "/etcdserverpb.Cluster/MemberPromote";
/// How long a request waits for a new leader, since the previous one may just have failed.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Serves `etcdserverpb.Cluster`.
#[derive(Clone)]
pub(crate) struct ClusterService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    authenticator: Arc<Authenticator>,
    members: Arc<Members>,
    node: Arc<NodeClient>,
    peers: Arc<Peers>,
}

impl ClusterService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            authenticator: Arc::clone(&path.authenticator),
            members: Arc::clone(&path.members),
            node: Arc::clone(&path.node),
            peers: Arc::clone(&path.peers),
        }
    }

    /// Connects to the leader; `None` if this member can make the change itself. On failure, nothing has been sent.
    async fn leader<M>(&self, request: &Request<M>) -> Result<Option<OtherMember>, Error> {
        if self.state.topology.get().is_managed {
            return Ok(None);
        }
        let is_from_member = request.extensions().get::<FromMember>().is_some();
        let is_forwarded = is_from_member || request.metadata().contains_key(FORWARDED);
        let deadline = tokio::time::Instant::now() + LEADER_TIMEOUT;
        loop {
            match self.reach_leader().await {
                Ok(Some(_)) if is_forwarded => return Err(errors::leader_changed()),
                Err(_) if !is_forwarded && tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(LEADER_POLL_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    /// Transfers leadership and connects to the new leader: a leader cannot complete its own removal.
    async fn transfer_leadership(&self) -> Result<OtherMember, Error> {
        self.node.move_leader(None).await.map_err(|error| match error {
            // No other member can lead.
            Error::Denied(Denial::Precondition(_) | Denial::Learner) => errors::not_enough_started(),
            other => other,
        })?;
        let deadline = tokio::time::Instant::now() + LEADER_TIMEOUT;
        loop {
            match self.reach_leader().await {
                Ok(Some(leader)) => return Ok(leader),
                result if tokio::time::Instant::now() > deadline => {
                    return Err(result.err().unwrap_or_else(errors::no_leader));
                }
                // This node does not know the new leader yet.
                Ok(None) | Err(_) => tokio::time::sleep(LEADER_POLL_INTERVAL).await,
            }
        }
    }

    /// Connects to another member of a managed cluster: this one would stop before it could confirm its own removal.
    async fn reach_other_member(&self) -> Result<OtherMember, Error> {
        let (topology, me) = (self.state.topology.get(), self.state.me);
        let serves =
            |(id, node): &(&NodeId, &NodeRecord)| **id != me && node.intent == Intent::Serve && node.has_started;
        let mut others: Vec<NodeId> = topology.nodes.iter().filter(serves).map(|(id, _)| *id).collect();
        // The leader is known to run.
        let leader = self.state.node_status.look(|status| status.leader);
        others.sort_by_key(|id| Some(*id) != leader);
        for id in others {
            if let Ok(other) = self.peers.connect(id).await {
                return Ok(other);
            }
        }
        Err(errors::not_enough_started())
    }

    async fn reach_leader(&self) -> Result<Option<OtherMember>, Error> {
        let leader = self.state.node_status.look(|status| status.leader).ok_or_else(errors::no_leader)?;
        if leader == self.state.me {
            return Ok(None);
        }
        self.peers.connect(leader).await.map(Some).map_err(|reason| {
            Error::unavailable(format!(
                "only the leader, member {:x}, can change the membership, and it cannot be reached ({reason}): send \
                 the request to it directly",
                leader.0
            ))
        })
    }

    /// Forwards a membership change to the leader.
    async fn forward<M, R>(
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
            // The leader trusts this member and does not authorize again, so users and roles must be at least as recent
            // as the request.
            self.node.read_point(OnLearner::Reject).await?;
            let context = self.authorizer.context(&request);
            self.authorizer.check(&context, &[Need::Root])?;
            // At the peer port this member is trusted; at the client port it needs a token for the caller.
            if let OtherMember::AsClient(_, token) = &mut leader {
                *token = self.authenticator.token_for_members(&context).await?;
            }
        }
        Ok(Response::new(leader.call(method, request.into_inner()).await?))
    }

    fn list(&self) -> Vec<pb::Member> {
        let status = self.state.node_status.get();
        let topology = self.state.topology.get();
        // A node that has not received the group's membership yet reports the members from its configuration.
        let all = status.membership.nodes.is_empty();
        let shown = |member: Member| {
            let is_learner = if topology.is_managed {
                topology.nodes.get(&member.id).map(|node| node.intent == Intent::Learn || !node.has_started)?
            } else {
                let belongs = all || status.membership.nodes.values().any(|node| *node == member.id);
                belongs.then(|| is_becoming_voter(&status, member.id))?
            };
            let client_urls = self.state.member_list.client_urls(member.id);
            Some(pb::Member {
                id: member.id.0,
                name: member.name,
                peer_urls: member.peer_urls,
                client_urls,
                is_learner,
            })
        };
        self.state.member_list.members().into_iter().filter_map(shown).collect()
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
        if let Some(leader) = self.leader(&request).await? {
            return self.forward(leader, ADD, request).await;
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
        if let Some(leader) = self.leader(&request).await? {
            return self.forward(leader, REMOVE, request).await;
        }
        let id = NodeId(request.get_ref().id);
        if id == self.state.me {
            let other = match self.state.topology.get().is_managed {
                true => self.reach_other_member().await?,
                false => self.transfer_leadership().await?,
            };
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
        if let Some(leader) = self.leader(&request).await? {
            return self.forward(leader, PROMOTE, request).await;
        }
        self.members.promote(&self.authorizer.context(&request), NodeId(request.get_ref().id)).await?;
        Ok(Response::new(pb::MemberPromoteResponse { header: self.header(), members: self.list() }))
    }
}
