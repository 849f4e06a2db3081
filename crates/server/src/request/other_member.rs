//! Calls to another member: methods of the client API, and a few that only members use.
//!
//! The calls go to the peer port once all members support that. Until then they go to the client port, which works only
//! if that requires neither TLS nor a client certificate.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{ClusterVersion, NodeId};
use prost::Message;
use tokio::task::JoinSet;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::errors;
use crate::peer::call::Line;
use crate::request::{Context, Gateway};

/// Metadata of a forwarded request, which must not be forwarded again.
pub(crate) const PASSED_ON: &str = "sinew-passed-on";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to another member.
pub(crate) enum OtherMember {
    /// At its peer port.
    AsMember(Line),
    /// At its client port, with a token for the original caller if authentication is enabled.
    AsClient(Channel, Option<String>),
}

impl OtherMember {
    /// Connects. If this fails, nothing was asked; the error says where the member was looked for.
    pub(crate) async fn reach(context: &Context, id: NodeId) -> Result<Self, String> {
        let urls = context.member_list.client_urls(id);
        let mut failed = urls.join(",");
        if context.member_list.level() >= ClusterVersion::QUESTIONS_AT_PEER_PORTS {
            let (cluster, member) = (context.member_list.cluster(), context.member_list.member(id));
            let peer_urls = member.ok_or("it is no member any more")?.peer_urls;
            match Line::open(&context.certificates, cluster, &peer_urls, CONNECT_TIMEOUT).await {
                Ok(line) => return Ok(Self::AsMember(line)),
                // The other member may have switched its peer port to TLS before this one.
                Err(reason) => failed = reason,
            }
        }
        for url in urls.into_iter().filter(|url| url.starts_with("http://")) {
            let Ok(endpoint) = Endpoint::from_shared(url) else { continue };
            let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(CALL_TIMEOUT);
            if let Ok(channel) = endpoint.connect().await {
                return Ok(Self::AsClient(channel, None));
            }
        }
        Err(failed)
    }

    /// Makes later calls on behalf of the caller of `asking`. At the peer port this member is trusted instead.
    pub(crate) async fn speak_for(&mut self, asking: &Gateway) -> Result<(), Status> {
        if let Self::AsClient(_, token) = self {
            *token = asking.token_for_members().await?;
        }
        Ok(())
    }

    /// Asks by a gRPC method, such as `/etcdserverpb.Cluster/MemberAdd`.
    pub(crate) async fn ask<M, R>(&mut self, method: &'static str, message: M) -> Result<R, Status>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        let (channel, token) = match self {
            Self::AsMember(line) => return line.ask(method, &message).await.map_err(errors::from_other_member),
            Self::AsClient(channel, token) => (channel.clone(), token.clone()),
        };
        let mut client = Grpc::new(channel);
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut request = Request::new(message);
        request.metadata_mut().insert(PASSED_ON, MetadataValue::from_static("1"));
        if let Some(token) = token {
            let token = MetadataValue::try_from(token).map_err(|_| Status::internal("a token that is no text"))?;
            request.metadata_mut().insert("token", token);
        }
        let response = client.unary(request, PathAndQuery::from_static(method), ProstCodec::<M, R>::default()).await;
        response.map(Response::into_inner).map_err(errors::from_other_member)
    }
}

/// Asks several members at once. A member that fails or takes too long is left out of the answers.
pub(crate) async fn ask_each<Q, A>(
    gateway: &Gateway,
    members: BTreeSet<NodeId>,
    method: &'static str,
    request: &Q,
) -> Vec<A>
where
    Q: Message + Clone + 'static,
    A: Message + Default + 'static,
{
    const TIMEOUT: Duration = Duration::from_secs(2);
    let mut asking = JoinSet::new();
    for member in members {
        let (gateway, request) = (gateway.clone(), request.clone());
        asking.spawn(tokio::time::timeout(TIMEOUT, async move {
            OtherMember::reach(&gateway.context, member).await.ok()?.ask(method, request).await.ok()
        }));
    }
    asking.join_all().await.into_iter().filter_map(|answer| answer.ok()?).collect()
}
