//! Dispatches the calls of an edge's clients: reads and watches to the copy if it can serve them, all else upstream.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb as pb;
use api::methods::{Effect, Method};
use api::sinew::v1::{CommitRequest, SettleRequest};
use api_server::client_port::body::{RequestBody, ResponseBody};
use api_server::client_port::call_options::{API_VERSION, CallOptions};
use api_server::client_port::counted::{self, Received};
use api_server::client_port::dispatch::is_grpc;
use api_server::client_port::open_calls;
use api_server::client_port::service::{Common, Responding, Service};
use api_server::client_port::standard_services::StandardServices;
use api_server::client_port::{budgeted, gzip, streaming, unary, watch_call};
use api_server::http::HttpEndpoints as _;
use base::{Consistency, Revision, limits};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use http::request::Parts;
use http::{Request, Response};
use http_body_util::{BodyExt as _, BodyStream, Full, StreamBody};
use member::access::caller::CertificateName;
use member::config::ClientPing;
use member::convert;
use member::errors::{self, Error};
use member::metrics::calls::{Call, Calls};
use member::request::{Fences, parse_option};
use member::shared::clients::{Connection, ConnectionId};
use member::shared::fair_queue::Permit;
use member::shared::requester::Requester;
use mvcc::{Command, Need, Right, Span};
use procedures::consistency::Recency;
use prost::Message;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::metadata::MetadataMap;

use crate::admission::Sender;
use crate::chained_lookups;
use crate::endpoints::EdgeEndpoints;
use crate::forwarder::{self, Forwarder};
use crate::metadata::{self, VIA};
use crate::reads;
use crate::standing::Caller;
use crate::state::EdgeState;
use crate::watch_stream::{ELECTION_TIMEOUT, Origin, WatchStream};

/// How long the response to a write is held back until the copy has the write.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The first byte of a response whose first field is its header.
const HEADER_TAG: u8 = 0x0a;

type Incoming = Request<Received<RequestBody>>;
type Outcome = Result<Response<ResponseBody>, Status>;

/// Everything a client thread of an edge serves.
pub(crate) struct EdgeService {
    edge: Arc<EdgeState>,
    common: Common,
    thread: usize,
    forwarder: Arc<Forwarder>,
    pub(crate) endpoints: Arc<EdgeEndpoints>,
    standard: StandardServices,
    calls: Arc<Calls>,
    /// The largest message of a request, in bytes.
    receive_max: usize,
}

/// A call whose only request has arrived.
struct Single {
    head: Parts,
    /// Uncompressed.
    message: Bytes,
    compresses: bool,
    _permit: Option<Permit>,
}

impl Single {
    fn caller(&self) -> Caller {
        metadata::caller(&self.head.headers, &self.head.extensions)
    }

    fn sender(&self) -> Sender {
        Sender::of(&self.head.headers, &self.head.extensions)
    }

    fn with_metadata<T>(&mut self, read: impl FnOnce(&MetadataMap) -> T) -> T {
        let metadata = MetadataMap::from_headers(std::mem::take(&mut self.head.headers));
        let found = read(&metadata);
        self.head.headers = metadata.into_headers();
        found
    }

    fn level(&mut self) -> Result<Option<Consistency>, Error> {
        self.with_metadata(|metadata| parse_option(metadata, Consistency::METADATA))
    }

    fn decode<M: Message + Default>(&self) -> Result<M, Status> {
        unary::decode(self.message.clone())
    }

    async fn respond<M: Message + 'static>(&self, response: tonic::Response<M>) -> Outcome {
        Ok(unary::respond(response, self.compresses).await.map(ResponseBody::Unary))
    }
}

impl Service for EdgeService {
    fn common(&self) -> &Common {
        &self.common
    }

    fn identify(
        &self,
        request: &mut Request<hyper::body::Incoming>,
        _: SocketAddr,
        certificate: Option<&CertificateName>,
    ) {
        if let Some(certificate) = certificate {
            request.extensions_mut().insert(certificate.clone());
        }
    }

    fn call(self: Arc<Self>, connection: &Arc<Connection>, request: Request<RequestBody>) -> Responding {
        let requester = connection.anonymous();
        let (open, connection) = (self.common.open.begin(&request), connection.id);
        Box::pin(requester.scope(async move {
            let Some(open) = open else { return Ok(open_calls::refusal()) };
            let (path, headers) = (request.uri().path(), request.headers());
            if request.method() != http::Method::POST || !is_grpc(&request) && Method::find(path).is_none() {
                let response = Box::pin(self.endpoints.serve(&request.map(drop))).await;
                return Ok(open.hold(response.map(|body| Body::new(body).into()), None));
            }
            let (call, options) = (self.calls.start(path, headers.get(&API_VERSION)), CallOptions::read(headers));
            let request = request.map(|body| counted::request(call.as_ref(), body));
            let serving = async { self.dispatch(connection, request).await.unwrap_or_else(Status::into_http) };
            let response = match options {
                None => serving.await,
                // Whether there is a leader depends on who serves the call.
                Some(options) => {
                    options.serve(None, call.as_ref().is_some_and(Call::is_unary), Box::pin(serving)).await
                }
            };
            Ok(open.hold(counted::response(call, response), None))
        }))
    }
}

impl EdgeService {
    pub(crate) fn new(edge: &Arc<EdgeState>, thread: usize) -> Self {
        let receive_max = edge.config.max_request_bytes + limits::GRPC_OVERHEAD_BYTES;
        let endpoints = Arc::new(EdgeEndpoints(Arc::clone(edge)));
        let forwarder = Arc::new(Forwarder::new(edge));
        if thread == 0 {
            tokio::spawn(Arc::clone(&forwarder).check_certificate());
        }
        Self {
            edge: Arc::clone(edge),
            common: Common::new(&edge.clients, &edge.metrics, ClientPing::default(), receive_max),
            thread,
            forwarder,
            standard: StandardServices::new(Arc::clone(&endpoints)),
            endpoints,
            calls: edge.metrics.calls.for_thread(),
            receive_max,
        }
    }

    async fn dispatch(&self, connection: ConnectionId, request: Incoming) -> Outcome {
        if request.headers().get_all(&VIA).iter().any(|id| id == self.edge.via) {
            let advice = "sinew: the upstreams of these edges form a loop; check --upstream of each";
            return Err(Error::unavailable(advice).into());
        }
        let method = Method::find(request.uri().path());
        if method == Some(Method::KvRange) {
            return self.range(self.receive(request).await?).await;
        }
        // Boxed, so that other calls do not enlarge the future of a get.
        Box::pin(self.other(connection, method, request)).await
    }

    async fn other(&self, connection: ConnectionId, method: Option<Method>, request: Incoming) -> Outcome {
        let is_follower = metadata::caller(request.headers(), request.extensions()).is_follower;
        match method {
            Some(Method::KvRangeStream) => self.range_stream(self.receive(request).await?).await,
            Some(Method::KvTxn) => self.txn(self.receive(request).await?).await,
            Some(Method::KvPut) => {
                let call = self.receive(request).await?;
                let needs = Command::Put(convert::put_request(call.decode()?)).needs();
                self.write(call, &needs).await
            }
            Some(Method::KvDeleteRange) => {
                let call = self.receive(request).await?;
                let needs = Command::DeleteRange(convert::delete_request(call.decode()?)).needs();
                self.write(call, &needs).await
            }
            Some(Method::CommitsCommit) => {
                let call = self.receive(request).await?;
                let txn = call.decode::<CommitRequest>()?.txn.unwrap_or_default();
                let needs = convert::txn_request(txn).map_err(Error::from)?.needs();
                self.write(call, &needs).await
            }
            Some(Method::CommitsSettle) => {
                // Its response replaces that of a commit.
                let call = self.receive(request).await?;
                let key = call.decode::<SettleRequest>()?.record.unwrap_or_default().key;
                self.forward_and_catch_up(call, Effect::Read, &[Need::Keys(Right::Write, Span::Key(key))]).await
            }
            Some(Method::Watch) => self.watch(connection, request).await,
            Some(Method::ClusterMemberList) if !self.edge.config.advertise_client_urls.is_empty() => {
                self.member_list(self.receive(request).await?).await
            }
            Some(Method::AuthStatus) if is_follower => self.auth_status(self.receive(request).await?).await,
            Some(Method::ReplicationReaders) => {
                let call = self.receive(request).await?;
                match chained_lookups::serve(&self.edge, call.sender(), &call.decode()?).await? {
                    Some(response) => call.respond(tonic::Response::new(response)).await,
                    None => self.forward(call, Effect::Read).await,
                }
            }
            // Granting a permission replaces one for the same range.
            Some(
                Method::AuthEnable
                | Method::AuthUserDelete
                | Method::AuthUserChangePassword
                | Method::AuthUserRevokeRole
                | Method::AuthRoleDelete
                | Method::AuthRoleGrantPermission
                | Method::AuthRoleRevokePermission,
            ) => {
                let response = self.forward(self.receive(request).await?, Effect::Write).await;
                // A confirmation reveals the change, so it applies to the copy before the client continues.
                self.catch_up(Consistency::Strong).await;
                response
            }
            _ if StandardServices::has_path(request.uri().path()) => {
                let request = request.map(|body| budgeted::request(body, self.receive_max));
                Ok(self.standard.call(request).await.map(ResponseBody::from))
            }
            _ => {
                if let Some(is_read) = method.and_then(Method::read_if) {
                    let call = self.receive(request).await?;
                    let effect = if is_read(call.message.clone()) { Effect::Read } else { Effect::Write };
                    return self.forward(call, effect).await;
                }
                let (effect, (head, body)) = (Effect::of(method), request.into_parts());
                let response = self.forwarder.call(head.uri.path(), head.headers, Body::new(body), effect).await?;
                Ok(response.map(ResponseBody::from))
            }
        }
    }

    async fn receive(&self, request: Incoming) -> Result<Single, Status> {
        let (head, body) = request.into_parts();
        let is_compressed = gzip::is_used(&head.headers)?;
        let compresses = is_compressed && gzip::is_accepted(&head.headers);
        let (message, permit) = unary::receive(body, self.receive_max, is_compressed).await?;
        Ok(Single { head, message, compresses, _permit: permit })
    }

    async fn forward(&self, mut call: Single, effect: Effect) -> Outcome {
        gzip::unmark(&mut call.head.headers);
        let length = u32::try_from(call.message.len()).map_err(|_| errors::too_large())?;
        let body = Body::new(Full::new(Bytes::from([&[0][..], &length.to_be_bytes(), &call.message].concat())));
        let response = Box::pin(self.forwarder.call(call.head.uri.path(), call.head.headers, body, effect)).await?;
        Ok(response.map(ResponseBody::from))
    }

    async fn range(&self, mut call: Single) -> Outcome {
        let (level, request) = (call.level()?, convert::range_request(call.decode()?));
        match reads::range(&self.edge, &call.sender(), level, request).await? {
            Some(response) => call.respond(response).await,
            None => Box::pin(self.forward(call, Effect::Read)).await,
        }
    }

    async fn range_stream(&self, mut call: Single) -> Outcome {
        let (level, request) = (call.level()?, convert::range_request(call.decode()?));
        let Some(response) = reads::range_stream(&self.edge, &call.sender(), level, request).await? else {
            return self.forward(call, Effect::Read).await;
        };
        Ok(streaming::respond(response).map(ResponseBody::from))
    }

    async fn txn(&self, mut call: Single) -> Outcome {
        let txn = convert::txn_request(call.decode()?).map_err(Error::from)?;
        if !txn.is_read_only() {
            return self.write(call, &txn.needs()).await;
        }
        // A fence is never checked against a copy.
        if call.with_metadata(Fences::read)?.is_empty() {
            let level = call.level()?;
            if let Some(response) = reads::txn(&self.edge, &call.sender(), level, txn).await? {
                return call.respond(response).await;
            }
        }
        self.forward(call, Effect::Read).await
    }

    async fn write(&self, call: Single, needs: &[Need]) -> Outcome {
        self.forward_and_catch_up(call, Effect::Write, needs).await
    }

    /// Forwards a call. If it concerns the prefix, the response waits for the copy, so that the client reads its write
    /// at any level, as on a member.
    async fn forward_and_catch_up(&self, call: Single, effect: Effect, needs: &[Need]) -> Outcome {
        let concerns_copy = self.edge.prefix.overlaps_any(needs) && self.edge.standing().admits(call.caller());
        let response = self.forward(call, effect).await?;
        if !concerns_copy {
            return Ok(response);
        }
        let (head, mut body) = response.into_parts();
        let Some(first) = body.frame().await.transpose()? else { return Ok(Response::from_parts(head, body)) };
        if let Some(revision) = first.data_ref().and_then(|data| header_revision(data)) {
            self.catch_up(Consistency::Session(revision)).await;
        }
        let frames = stream::iter([Ok(first)]).chain(BodyStream::new(body));
        Ok(Response::from_parts(head, Body::new(StreamBody::new(frames)).into()))
    }

    /// Waits briefly until the copy can serve `level`. The call that waits has succeeded either way.
    async fn catch_up(&self, level: Consistency) {
        drop(timeout(CATCH_UP_TIMEOUT, reads::open(&self.edge, Caller::EDGE, Recency::at(level))).await);
    }

    async fn watch(&self, connection: ConnectionId, request: Incoming) -> Outcome {
        let (Parts { mut headers, extensions, .. }, body) = request.into_parts();
        let sender = Sender::of(&headers, &extensions);
        let encoding = gzip::is_used(&headers)?.then_some(CompressionEncoding::Gzip);
        gzip::unmark(&mut headers);
        if sender.caller.needs_leader || self.edge.copy().is_none() {
            // An edge that has just started is given time for its first link. Each watch checks the result.
            self.edge.leadership.begins(ELECTION_TIMEOUT).await;
        }
        let (edge, forwarder) = (Arc::clone(&self.edge), Arc::clone(&self.forwarder));
        let origin = Origin {
            edge,
            forwarder,
            thread: self.thread,
            connection,
            requester: Requester::current(),
            sender,
            headers,
        };
        let open = |requests| Ok(WatchStream::new(origin, requests));
        Ok(watch_call::respond(Body::new(body), encoding, self.receive_max, open).await?.map(ResponseBody::from))
    }

    /// Lists the members with this edge's URLs, so that clients that update their endpoints stay here.
    async fn member_list(&self, call: Single) -> Outcome {
        let mut messages = forwarder::messages(self.forward(call, Effect::Read).await?.map(Body::new))?;
        let mut list: pb::MemberListResponse = messages.message().await?.ok_or_else(errors::mismatched_response)?;
        // A member without URLs has not started.
        for member in list.members.iter_mut().filter(|member| !member.client_urls.is_empty()) {
            member.client_urls.clone_from(&self.edge.config.advertise_client_urls);
        }
        Ok(unary::respond(tonic::Response::new(list), false).await.map(ResponseBody::Unary))
    }

    /// Reports to a following edge whether authentication is enabled. An anonymous confirmation proves that it is not.
    async fn auth_status(&self, call: Single) -> Outcome {
        let Some(opened) = reads::open(&self.edge, Caller::EDGE, Recency::at(Consistency::Strong)).await? else {
            return self.forward(call, Effect::Read).await;
        };
        let (header, enabled) = (Some(opened.header), self.edge.standing().has_auth);
        call.respond(tonic::Response::new(pb::AuthStatusResponse { header, enabled, auth_revision: 0 })).await
    }
}

/// The revision in the header of a response, from the first bytes of its body.
fn header_revision(data: &[u8]) -> Option<Revision> {
    let header = data.get(unary::PREFIX_BYTES..)?.strip_prefix(&[HEADER_TAG])?;
    pb::ResponseHeader::decode_length_delimited(header).ok().map(|header| Revision(header.revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_revision_is_found_in_the_beginning_of_a_response() {
        let header = Some(pb::ResponseHeader { cluster_id: u64::MAX, revision: 42, ..Default::default() });
        let whole =
            unary::framed(&pb::DeleteRangeResponse { header, deleted: 1, ..Default::default() }).expect("small");
        assert_eq!(header_revision(&whole[..whole.len() - 1]), Some(Revision(42)));
        (0..whole.len() - 2).for_each(|length| assert_eq!(header_revision(&whole[..length]), None));
    }
}
