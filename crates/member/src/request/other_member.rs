//! Calls to another member: methods of the client API, and a few that only members use.
//!
//! The calls use the peer port once all members support that. Until then they use the client port, which works only if
//! it requires neither TLS nor a client certificate.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterVersion, NodeId};
use prost::Message;
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response};
use tonic_prost::ProstCodec;

use crate::errors::Error;
use crate::peer::call::Connection;
use crate::state::MemberState;

/// Metadata of a forwarded request, which must not be forwarded again.
pub const FORWARDED: &str = "sinew-passed-on";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to another member.
pub enum OtherMember {
    /// At its peer port.
    AsMember(Connection),
    /// At its client port, with a token for the original caller if authentication is enabled.
    AsClient(Channel, Option<String>),
}

impl OtherMember {
    /// Calls a gRPC method, such as `/etcdserverpb.Cluster/MemberAdd`.
    pub async fn call<M, R>(&mut self, method: &'static str, message: M) -> Result<R, Error>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        let (channel, token) = match self {
            Self::AsMember(connection) => return connection.call(method, &message).await,
            Self::AsClient(channel, token) => (channel.clone(), token.clone()),
        };
        let mut client = Grpc::new(channel);
        client.ready().await.map_err(|error| Error::unavailable(error.to_string()))?;
        let mut request = Request::new(message);
        request.metadata_mut().insert(FORWARDED, MetadataValue::from_static("1"));
        if let Some(token) = token {
            let token =
                MetadataValue::try_from(token).map_err(|_| Error::internal("the token is not valid metadata text"))?;
            request.metadata_mut().insert("token", token);
        }
        let response = client.unary(request, PathAndQuery::from_static(method), ProstCodec::<M, R>::default()).await;
        response.map(Response::into_inner).map_err(Error::from_other_member)
    }
}

/// Connects to other members.
#[derive(Clone)]
pub struct Peers {
    pub(super) state: Arc<MemberState>,
}

impl Peers {
    /// Connects. On failure nothing was sent, and the error names the addresses that were tried.
    pub async fn connect(&self, id: NodeId) -> Result<OtherMember, String> {
        let urls = self.state.member_list.client_urls(id);
        let mut failed = urls.join(",");
        if self.state.member_list.cluster_version() >= ClusterVersion::PEER_PORT_REQUESTS {
            let (cluster, member) = (self.state.member_list.cluster(), self.state.member_list.member(id));
            let peer_urls = member.ok_or("it is not in the member list")?.peer_urls;
            match Connection::open(&self.state.certificates, cluster, &peer_urls, CONNECT_TIMEOUT).await {
                Ok(connection) => return Ok(OtherMember::AsMember(connection)),
                // The other member may have switched its peer port to TLS before this one.
                Err(reason) => failed = reason,
            }
        }
        for url in urls.into_iter().filter(|url| url.starts_with("http://")) {
            let Ok(endpoint) = Endpoint::from_shared(url) else { continue };
            let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(CALL_TIMEOUT);
            if let Ok(channel) = endpoint.connect().await {
                return Ok(OtherMember::AsClient(channel, None));
            }
        }
        Err(failed)
    }

    /// Calls several members concurrently. A member that fails or times out is left out of the responses.
    pub async fn call_each<M, R>(&self, members: BTreeSet<NodeId>, method: &'static str, request: &M) -> Vec<R>
    where
        M: Message + Clone + 'static,
        R: Message + Default + 'static,
    {
        const TIMEOUT: Duration = Duration::from_secs(2);
        let mut calls = JoinSet::new();
        for member in members {
            let (peers, request) = (self.clone(), request.clone());
            calls.spawn(tokio::time::timeout(TIMEOUT, async move {
                peers.connect(member).await.ok()?.call(method, request).await.ok()
            }));
        }
        calls.join_all().await.into_iter().filter_map(|response| response.ok()?).collect()
    }
}
