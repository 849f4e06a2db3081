//! Calls gRPC methods of other members, on the [call connections](crate::peer::remote): methods of the client API, and
//! a few that only members use.
//!
//! Invariant: a call is sent at most once. If it may have arrived and has no response, its outcome is unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::NodeId;
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::errors::Error;
use crate::peer::call::{self, CONNECT_TIMEOUT};
use crate::peer::lookups;
use crate::peer::remote::Connections;
use crate::request::health::{Health, HealthRequest};
use crate::shared::member_list::MemberList;

/// The method that returns a member's wall-clock time.
pub const CLOCK: &str = "/sinew.v1.Members/Clock";
/// The call for a member's [`Health`].
pub const HEALTH: &str = "/sinew.v1.Members/Health";

/// Another member, to which a connection was open.
pub struct OtherMember {
    connections: Arc<Connections>,
    id: NodeId,
}

impl OtherMember {
    /// Calls a gRPC method, such as `/etcdserverpb.Cluster/MemberAdd`.
    pub async fn call<M, R>(&self, method: &'static str, message: M) -> Result<R, Error>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        self.call_within(call::CALL_TIMEOUT, method, message).await
    }

    /// Like [`Self::call`], for one that takes long.
    pub(crate) async fn call_within<M, R>(
        &self,
        timeout: Duration,
        method: &'static str,
        message: M,
    ) -> Result<R, Error>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        let message = message.encode_to_vec().into();
        call::decode_message(self.connections.call_method(self.id, method, message, timeout).await?)
    }
}

/// Connects to other members.
#[derive(Clone)]
pub struct Peers {
    pub(super) connections: Arc<Connections>,
    pub(super) member_list: Arc<MemberList>,
}

impl Peers {
    /// Opens the connection to a member, unless it is open. That member may have failed since its last response.
    pub async fn open(&self, id: NodeId) -> Result<OtherMember, String> {
        let urls = || self.member_list.member(id).map_or_default(|member| member.peer_urls);
        self.connections.open(id).await.map_err(|reason| lookups::explain(reason, &urls()))?;
        Ok(self.member(id))
    }

    /// Like [`Self::open`], but checks that the member responds. Use it before a call that changes something: if the
    /// member has failed, the change is then not applied, instead of unknown.
    pub async fn connect(&self, id: NodeId) -> Result<OtherMember, String> {
        let member = self.open(id).await?;
        let probe = timeout(CONNECT_TIMEOUT, member.call::<(), ()>(CLOCK, ())).await;
        probe.map_err(|_| format!("no response within {CONNECT_TIMEOUT:?}"))?.map_err(|error| error.to_string())?;
        Ok(member)
    }

    /// Calls several members concurrently. A member that fails or times out is left out of the responses.
    pub async fn call_each<M, R>(&self, members: BTreeSet<NodeId>, method: &'static str, request: &M) -> Vec<R>
    where
        M: Message + Clone + 'static,
        R: Message + Default + 'static,
    {
        const TIMEOUT: Duration = Duration::from_secs(2);
        let mut calls = JoinSet::new();
        for id in members {
            let (member, request) = (self.member(id), request.clone());
            calls.spawn(timeout(TIMEOUT, async move { member.call(method, request).await.ok() }));
        }
        calls.join_all().await.into_iter().filter_map(|response| response.ok()?).collect()
    }

    /// The health of those of these members that report it.
    pub async fn health(&self, members: BTreeSet<NodeId>) -> BTreeMap<NodeId, Health> {
        self.health_with(members, &HealthRequest::default()).await
    }

    /// Like [`Self::health`], with a request to verify replicas.
    pub(crate) async fn health_with(
        &self,
        members: BTreeSet<NodeId>,
        request: &HealthRequest,
    ) -> BTreeMap<NodeId, Health> {
        let responses: Vec<Health> = self.call_each(members, HEALTH, request).await;
        responses.into_iter().map(|health| (NodeId(health.member_id), health)).collect()
    }

    /// Adds to each of the nodes that responds which others it cannot reach, and its long wait, whose key the caller
    /// must authorize. `own` is the health of this member.
    pub async fn add_health(&self, own: Health, nodes: &mut [api::sinew::v1::Node]) {
        let others = nodes.iter().filter(|node| node.reachable && node.id != own.member_id).map(|node| NodeId(node.id));
        let mut health = self.health(others.collect()).await;
        health.insert(NodeId(own.member_id), own);
        for node in nodes {
            let reported = health.remove(&NodeId(node.id)).unwrap_or_default();
            node.unreachable = reported.unreachable;
            node.long_wait = reported.long_wait;
            node.failing_duties = reported.failing_duties;
            node.failing_queues = reported.failing_queues;
            node.unserved_queues = reported.unserved_queues;
            node.settings = reported.settings;
        }
    }

    fn member(&self, id: NodeId) -> OtherMember {
        OtherMember { connections: Arc::clone(&self.connections), id }
    }
}
