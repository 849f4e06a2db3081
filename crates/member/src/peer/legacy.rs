//! Talks to running nodes of release 0.3 during a rolling upgrade, and behaves as they do, until cluster version 4.
//! Release 0.5 can delete this module and its call sites: a member of 0.4 whose attempt fails uses the new handshake at
//! any cluster version, and nothing here reads stored data.
//!
//! Release 0.3 opens a call connection without its starts, and calls only holders on it. It calls gRPC methods on
//! further connections, in frames, one at a time and without a handshake. If that fails, it uses the client port.
//!
//! Invariant: from cluster version 4 on, none is opened or serves a method, so no caller avoids the checks of
//! [`super::call_handshake`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterVersion, NodeId};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use prost::Message;
use tls::Socket;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::errors::Error;
use crate::peer::call::{self, CONNECT_TIMEOUT, Request};
use crate::peer::context::Shared;
use crate::peer::hello::{Hello, Welcome};
use crate::peer::remote::handover::{Detached, Dialled};
use crate::peer::socket::{self, read_frame};
use crate::peer::transport;
use crate::peer::vetting;
use crate::shared::certificates::Certificates;
use crate::shared::member_list::MemberList;

/// Marks a request that a member has forwarded to the client port, because it could not connect to the peer port.
/// It has a simple token, whichever kind clients use, and must not be forwarded again.
pub const FORWARDED: &str = "sinew-passed-on";
/// Precedes the hello of a call connection: "SINEWR" and the format version.
pub(super) const MAGIC: &[u8; 7] = b"SINEWR\x02";
/// How long the called member keeps an idle connection for methods.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const OUTDATED: &str = "the connections of Sinew 0.3 are not used from cluster version 4 on";

/// Whether members connect to each other as release 0.3 does.
pub(super) fn is_used(members: &MemberList) -> bool {
    members.cluster_version() <= ClusterVersion::THIRD
}

/// Calls the methods of a member of release 0.3. It is dropped with the call connection, so when that member stops.
pub(crate) struct Peer {
    certificates: Arc<Certificates>,
    members: Arc<MemberList>,
    url: String,
    /// A connection without a call in progress, and since when.
    idle: Mutex<Option<(Socket, Instant)>>,
}

impl Peer {
    /// Whether the cluster version has been raised since the connection was opened.
    pub(super) fn is_outdated(&self) -> bool {
        !is_used(&self.members)
    }

    /// Sends a call once, and returns the encoded response.
    pub(super) async fn call(&self, method: &str, message: Bytes) -> Result<Bytes, Error> {
        let idle = self.idle.lock().take().filter(|(_, since)| since.elapsed() < IDLE_TIMEOUT / 2);
        let mut stream = match idle {
            Some((stream, _)) => stream,
            None => timeout(CONNECT_TIMEOUT, socket::dial(&self.certificates, &self.url))
                .await
                .unwrap_or_else(|_| Err(format!("no connection within {CONNECT_TIMEOUT:?}").into()))
                .map_err(|error| Error::unavailable(format!("{}: {error}", self.url)))?,
        };
        let request = Request { cluster: self.members.cluster(), method: method.to_owned(), message };
        let exchange = async {
            socket::send_frame(&mut stream, |out| request.encode(out)).await?;
            read_frame(&mut stream, &mut BytesMut::new()).await
        };
        let response = call::await_response(exchange).await?;
        *self.idle.lock() = Some((stream, Instant::now()));
        Ok(response)
    }
}

/// A connection to the client port of a member whose peer port cannot be reached, as during a change to TLS.
pub struct ClientPort {
    channel: Channel,
    /// Identifies the original caller, if authentication is enabled.
    pub token: Option<String>,
}

impl ClientPort {
    /// `None` from cluster version 4 on, and if the member has no reachable client port without TLS.
    pub(crate) async fn connect(members: &MemberList, id: NodeId) -> Option<Self> {
        let urls = is_used(members).then(|| members.client_urls(id))?;
        for endpoint in urls.into_iter().filter(|url| url.starts_with("http://")).flat_map(Endpoint::from_shared) {
            if let Ok(channel) = endpoint.connect_timeout(CONNECT_TIMEOUT).connect().await {
                return Some(Self { channel, token: None });
            }
        }
        None
    }

    /// Sends a call once.
    pub(crate) async fn call<M, R>(&self, method: &'static str, message: M) -> Result<R, Error>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        let (mut client, mut request) = (Grpc::new(self.channel.clone()), tonic::Request::new(message));
        client.ready().await.map_err(|error| Error::unavailable(error.to_string()))?;
        request.set_timeout(call::CALL_TIMEOUT);
        request.metadata_mut().insert(FORWARDED, MetadataValue::from_static("1"));
        if let Some(token) = &self.token {
            let token = token.parse().map_err(|_| Error::internal("the token is not valid metadata text"))?;
            request.metadata_mut().insert("token", token);
        }
        let response = client.unary(request, PathAndQuery::from_static(method), ProstCodec::default()).await;
        response.map(tonic::Response::into_inner).map_err(|status| match std::error::Error::source(&status) {
            // The connection has failed, and not the call.
            Some(cause) => Error::unknown(format!("sinew: the forwarded request got no response: {cause}")),
            None => Error::from_other_member(status),
        })
    }
}

/// Opens a call connection without the call `Connect`.
pub(super) async fn dial(shared: &Shared, to: NodeId, url: &str) -> Result<Dialled, String> {
    let (stream, welcome) = transport::send_hello(shared, to, url, MAGIC).await?;
    transport::check_welcome(shared, to, url, welcome).await?;
    let (certificates, members) = (Arc::clone(&shared.certificates), Arc::clone(&shared.member_list));
    let peer = Peer { certificates, members, url: url.to_owned(), idle: Mutex::default() };
    Ok(Dialled { socket: Detached::new(stream), legacy: Some(Arc::new(peer)) })
}

/// Responds to the hello that followed [`MAGIC`], and returns the member that is accepted.
pub(super) async fn accept(
    shared: &Shared,
    stream: &mut Socket,
    address: SocketAddr,
    hello: Bytes,
) -> Result<NodeId, String> {
    let hello = Hello::decode(hello).map_err(|error| transport::not_a_peer(address, &error))?;
    if !is_used(&shared.member_list) {
        return Err(OUTDATED.to_owned());
    }
    let verdict = vetting::vet(shared, &hello).await;
    transport::welcome(shared, stream, address, &hello, verdict, Welcome::encode).await?;
    Ok(hello.node)
}

/// Serves the calls of a connection for methods, beginning with `request`, until it ends.
pub(super) async fn serve(
    shared: &Shared,
    mut stream: Socket,
    mut input: BytesMut,
    mut request: Request,
) -> Result<(), String> {
    loop {
        let response = match is_used(&shared.member_list) {
            true => call::dispatch(&shared.incoming_calls, request.method, request.message, false).await,
            false => Err(Status::unavailable(OUTDATED)),
        };
        socket::send_frame(&mut stream, |out| call::encode_response(&response, out)).await?;
        let next = timeout(IDLE_TIMEOUT, read_frame(&mut stream, &mut input)).await;
        let next = next.map_err(|_| "the connection was idle for too long")??;
        request = Request::decode(next).map_err(|error| error.to_string())?;
    }
}

/// Whether a joining node that supports this cluster version does not listen at its peer URLs until it is admitted.
pub(crate) fn joins_without_listening(supported: ClusterVersion) -> bool {
    supported <= ClusterVersion::THIRD
}
