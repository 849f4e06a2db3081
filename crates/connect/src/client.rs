//! Asks the cluster: connects to the first endpoint that answers, sends one request, waits for one answer.
//!
//! Invariant: a write is carried out at most once. It moves on to the next endpoint only if one does not answer before
//! the write is sent, or refuses it because it has no vote. A read also does if one cannot serve now (`Unavailable`).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::cluster_client::ClusterClient;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::{
    AlarmRequest, AlarmResponse, AuthenticateRequest, CompactionRequest, CompactionResponse, DefragmentRequest,
    DeleteRangeRequest, DeleteRangeResponse, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberAddRequest, MemberAddResponse,
    MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest,
    MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse, MoveLeaderRequest, PutRequest, PutResponse,
    RangeRequest, RangeResponse, StatusRequest, StatusResponse, TxnRequest, TxnResponse, WatchRequest, WatchResponse,
};
use api::sinew::v1::insight_client::InsightClient;
use api::sinew::v1::partitions_client::PartitionsClient;
use api::sinew::v1::{
    AddRuleRequest, AddRuleResponse, ListPartitionsRequest, ListPartitionsResponse, ListTransactionsRequest,
    ListTransactionsResponse, LocateRequest, LocateResponse, ResolveRequest, ResolveResponse, TopRequest, TopResponse,
};
use bytes::Bytes;
use node::consistency::{Ack, Consistency};
use tokio::time::{Instant, sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::identity::Identity;
use crate::security::Security;
use crate::transport::{self, Dialler, LastWords};
use crate::{Failure, Settings};

/// Pause between two rounds over all endpoints.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Keys deleted at a time when a range is deleted in parts.
const PART_KEYS_MAX: i64 = 10_000;
/// How a server says that they are too much.
pub const TOO_MUCH_TO_DELETE: &str = "too much to delete";

/// How a server says that users do not count there.
pub const NOBODY_IS_ASKED: &str = "etcdserver: authentication is not enabled";

/// Whether a request may be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Changes nothing.
    Read,
    /// May have happened although no answer came.
    Write,
}

/// One user's view of the cluster.
#[derive(Debug, Clone)]
pub struct Client {
    endpoints: Vec<String>,
    dial_timeout: Duration,
    command_timeout: Duration,
    security: Security,
    /// Of a server that refused the connection.
    last_words: LastWords,
    identity: Identity,
    /// Got for the password, until it is refused.
    token: Arc<Mutex<Option<String>>>,
    fences: Vec<Vec<u8>>,
    ack: Ack,
    consistency: Option<Consistency>,
    receive_bytes_max: usize,
    /// The place of the endpoint that is asked first: the last one that could be reached.
    first: Arc<AtomicUsize>,
}

/// Why one attempt failed.
pub enum Trouble {
    /// No connection; nothing was sent.
    Unreachable(String),
    /// The server said no.
    Refused(Status),
}

impl From<Trouble> for Failure {
    fn from(trouble: Trouble) -> Self {
        match trouble {
            Trouble::Unreachable(reason) => Self::Request(reason),
            Trouble::Refused(status) => Self::Request(describe(&status)),
        }
    }
}

impl Client {
    /// A client for the endpoints in `settings`. Connects only when asked something.
    pub fn new(settings: &Settings) -> Self {
        Self {
            endpoints: settings.endpoints.clone(),
            dial_timeout: settings.dial_timeout,
            command_timeout: settings.command_timeout,
            security: settings.security.clone(),
            last_words: LastWords::default(),
            identity: settings.identity.clone(),
            token: Arc::default(),
            fences: settings.fences.clone(),
            ack: settings.ack,
            consistency: settings.consistency,
            receive_bytes_max: settings.receive_bytes_max,
            first: Arc::default(),
        }
    }

    /// All endpoints, beginning with the one that was reached last.
    fn in_turn(&self) -> impl Iterator<Item = (usize, &String)> {
        let first = self.first.load(Ordering::Relaxed) % self.endpoints.len().max(1);
        self.endpoints.iter().enumerate().cycle().skip(first).take(self.endpoints.len())
    }

    /// The endpoint that was asked last stopped answering: the next request begins with another one.
    pub fn turn_away(&self) {
        self.first.fetch_add(1, Ordering::Relaxed);
    }

    /// The same client for one endpoint only.
    pub fn only(&self, endpoint: &str) -> Self {
        Self { endpoints: vec![endpoint.to_owned()], ..self.clone() }
    }

    /// Reads a range.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Failure> {
        let send = async |channel, request| self.kv(channel).range(request).await;
        self.call(Kind::Read, request, send).await
    }

    /// Writes a key.
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse, Failure> {
        let send = async |channel, request| self.kv(channel).put(request).await;
        self.call(Kind::Write, request, send).await
    }

    /// Deletes a range.
    pub async fn delete(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Failure> {
        let send = async |channel, request| self.kv(channel).delete_range(request).await;
        self.call(Kind::Write, request, send).await
    }

    /// Deletes a range in parts, each at a revision of its own: it may hold more than one request can delete.
    pub async fn delete_in_parts(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Failure> {
        let DeleteRangeRequest { mut key, range_end, prev_kv } = request;
        let mut keys_max = PART_KEYS_MAX;
        let mut all = DeleteRangeResponse::default();
        loop {
            let (from, to) = (key.clone(), range_end.clone());
            let part =
                RangeRequest { key: from, range_end: to, limit: keys_max, keys_only: true, ..Default::default() };
            let part = self.range(part).await?;
            let next = part.kvs.last().filter(|_| part.more).map(|last| [&last.key[..], &[0]].concat().into());
            let range_end = next.clone().unwrap_or_else(|| range_end.clone());
            match self.delete(DeleteRangeRequest { key: key.clone(), range_end, prev_kv }).await {
                Ok(deleted) => {
                    all.header = deleted.header;
                    all.deleted += deleted.deleted;
                    all.prev_kvs.extend(deleted.prev_kvs);
                }
                // The values are large.
                Err(Failure::Request(words)) if keys_max > 1 && words.contains(TOO_MUCH_TO_DELETE) => {
                    keys_max /= 10;
                    continue;
                }
                Err(failure) => return Err(failure),
            }
            let Some(next) = next else { return Ok(all) };
            key = next;
        }
    }

    /// Runs a transaction.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Failure> {
        self.try_txn(Kind::Write, request).await.map_err(Failure::from)
    }

    /// The same for those who must know whether the server has refused it.
    pub async fn try_txn(&self, kind: Kind, request: TxnRequest) -> Result<TxnResponse, Trouble> {
        let send = async |channel, request| self.kv(channel).txn(request).await;
        self.try_call(kind, request, send).await
    }

    /// Compacts.
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse, Failure> {
        let send = async |channel, request| self.kv(channel).compact(request).await;
        self.call(Kind::Write, request, send).await
    }

    /// Makes a lease.
    pub async fn lease_grant(&self, ttl: i64) -> Result<LeaseGrantResponse, Failure> {
        let send = async |channel, request| LeaseClient::new(channel).lease_grant(request).await;
        self.call(Kind::Write, LeaseGrantRequest { id: 0, ttl }, send).await
    }

    /// Ends a lease.
    pub async fn lease_revoke(&self, id: i64) -> Result<LeaseRevokeResponse, Failure> {
        let send = async |channel, request| LeaseClient::new(channel).lease_revoke(request).await;
        self.call(Kind::Write, LeaseRevokeRequest { id }, send).await
    }

    /// Looks at a lease.
    pub async fn lease_time_to_live(&self, id: i64, keys: bool) -> Result<LeaseTimeToLiveResponse, Failure> {
        let bytes_max = self.receive_bytes_max;
        let send = async |channel, request| {
            LeaseClient::new(channel).max_decoding_message_size(bytes_max).lease_time_to_live(request).await
        };
        self.call(Kind::Read, LeaseTimeToLiveRequest { id, keys }, send).await
    }

    /// Lists the leases.
    pub async fn leases(&self) -> Result<LeaseLeasesResponse, Failure> {
        let bytes_max = self.receive_bytes_max;
        let send = async |channel, request| {
            LeaseClient::new(channel).max_decoding_message_size(bytes_max).lease_leases(request).await
        };
        self.call(Kind::Read, LeaseLeasesRequest {}, send).await
    }

    /// A connection to the first endpoint that can be reached, and a request for it without a time limit: for calls
    /// that wait, and for streams.
    pub async fn connected<M>(&self, message: M) -> Result<(Channel, Request<M>), Failure> {
        let mut unreachable = Vec::new();
        for (at, endpoint) in self.in_turn() {
            match self.connect(endpoint).await {
                Ok(channel) => {
                    self.first.store(at, Ordering::Relaxed);
                    let request = self.dress(&channel, message).await;
                    let request = request.map_err(|status| Failure::Request(self.explain(status)))?;
                    return Ok((channel, request));
                }
                Err(reason) => unreachable.push(format!("{endpoint}: {reason}")),
            }
        }
        Err(Failure::Request(format!("cannot connect ({})", unreachable.join("; "))))
    }

    /// Lists the members.
    pub async fn members(&self, linearizable: bool) -> Result<MemberListResponse, Failure> {
        let send = async |channel, request| ClusterClient::new(channel).member_list(request).await;
        self.call(Kind::Read, MemberListRequest { linearizable }, send).await
    }

    /// Status of the member behind the endpoint; meant for a client of one endpoint, see [`Client::only`].
    pub async fn status(&self) -> Result<StatusResponse, Failure> {
        let send = async |channel, request| MaintenanceClient::new(channel).status(request).await;
        self.call(Kind::Read, StatusRequest {}, send).await
    }

    /// What the member behind the endpoint is busy with.
    pub async fn top(&self, limit: u32) -> Result<TopResponse, Failure> {
        let send = async |channel, request| InsightClient::new(channel).top(request).await;
        self.call(Kind::Read, TopRequest { limit }, send).await
    }

    /// How the keys are spread over partitions.
    pub async fn partitions(&self) -> Result<ListPartitionsResponse, Failure> {
        let send = async |channel, request| PartitionsClient::new(channel).list(request).await;
        self.call(Kind::Read, ListPartitionsRequest {}, send).await
    }

    /// Adds a rule for where keys lie.
    pub async fn add_rule(&self, rule: String) -> Result<AddRuleResponse, Failure> {
        let send = async |channel, request| PartitionsClient::new(channel).add_rule(request).await;
        self.call(Kind::Read, AddRuleRequest { rule }, send).await
    }

    /// A transaction over several partitions, or all that are open.
    pub async fn transactions(&self, which: ListTransactionsRequest) -> Result<ListTransactionsResponse, Failure> {
        let send = async |channel, request| PartitionsClient::new(channel).transactions(request).await;
        self.call(Kind::Read, which, send).await
    }

    /// Ends one in place of its coordinator.
    pub async fn resolve(&self, id: String) -> Result<ResolveResponse, Failure> {
        let send = async |channel, request| PartitionsClient::new(channel).resolve(request).await;
        self.call(Kind::Read, ResolveRequest { id }, send).await
    }

    /// Where keys lie.
    pub async fn locate(&self, keys: Vec<Bytes>) -> Result<LocateResponse, Failure> {
        let send = async |channel, request| PartitionsClient::new(channel).locate(request).await;
        self.call(Kind::Read, LocateRequest { keys }, send).await
    }

    /// Lists the alarms.
    pub async fn alarms(&self) -> Result<AlarmResponse, Failure> {
        let send = async |channel, request| MaintenanceClient::new(channel).alarm(request).await;
        self.call(Kind::Read, AlarmRequest::default(), send).await
    }

    /// Adds a member.
    pub async fn member_add(&self, request: MemberAddRequest) -> Result<MemberAddResponse, Failure> {
        let send = async |channel, request| ClusterClient::new(channel).member_add(request).await;
        self.call(Kind::Write, request, send).await
    }

    /// Makes a learner vote.
    pub async fn member_promote(&self, id: u64) -> Result<MemberPromoteResponse, Failure> {
        let send = async |channel, request| ClusterClient::new(channel).member_promote(request).await;
        self.call(Kind::Write, MemberPromoteRequest { id }, send).await
    }

    /// Removes a member.
    pub async fn member_remove(&self, id: u64) -> Result<MemberRemoveResponse, Failure> {
        let send = async |channel, request| ClusterClient::new(channel).member_remove(request).await;
        self.call(Kind::Write, MemberRemoveRequest { id }, send).await
    }

    /// Says where a member is to be reached.
    pub async fn member_update(&self, request: MemberUpdateRequest) -> Result<MemberUpdateResponse, Failure> {
        let send = async |channel, request| ClusterClient::new(channel).member_update(request).await;
        self.call(Kind::Write, request, send).await
    }

    /// Changes an alarm.
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, Failure> {
        let send = async |channel, request| MaintenanceClient::new(channel).alarm(request).await;
        self.call(Kind::Write, request, send).await
    }

    /// The fingerprint of the state of the member behind the endpoint.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Failure> {
        let send = async |channel, request| MaintenanceClient::new(channel).hash_kv(request).await;
        self.call(Kind::Read, HashKvRequest { revision }, send).await
    }

    /// Makes the member behind the endpoint give back the room of deleted data.
    pub async fn defragment(&self) -> Result<(), Failure> {
        let send = async |channel, request| MaintenanceClient::new(channel).defragment(request).await;
        self.call(Kind::Read, DefragmentRequest {}, send).await.map(drop)
    }

    /// Asks about an older version.
    pub async fn downgrade(&self, request: DowngradeRequest) -> Result<DowngradeResponse, Failure> {
        let send = async |channel, request| MaintenanceClient::new(channel).downgrade(request).await;
        self.call(Kind::Write, request, send).await
    }

    /// Makes the member behind the endpoint, the leader, hand over.
    pub async fn move_leader(&self, target_id: u64) -> Result<(), Failure> {
        let send = async |channel, request| MaintenanceClient::new(channel).move_leader(request).await;
        self.call(Kind::Write, MoveLeaderRequest { target_id }, send).await.map(drop)
    }

    /// Opens a stream of watches at one endpoint. It ends when that member knows no leader.
    pub async fn watch(
        &self,
        endpoint: &str,
        requests: ReceiverStream<WatchRequest>,
    ) -> Result<Streaming<WatchResponse>, Trouble> {
        let channel = self.connect(endpoint).await.map_err(Trouble::Unreachable)?;
        let mut request = self.dress(&channel, requests).await.map_err(|status| self.trouble(status))?;
        let mut client = WatchClient::new(channel).max_decoding_message_size(self.receive_bytes_max);
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        client.watch(request).await.map(Response::into_inner).map_err(|status| self.trouble(status))
    }

    fn kv(&self, channel: Channel) -> KvClient<Channel> {
        KvClient::new(channel).max_decoding_message_size(self.receive_bytes_max)
    }

    /// Sends a message until it is answered, or may not be sent again.
    pub async fn call<M: Clone, R>(
        &self,
        kind: Kind,
        message: M,
        send: impl AsyncFn(Channel, Request<M>) -> Result<Response<R>, Status>,
    ) -> Result<R, Failure> {
        self.try_call(kind, message, send).await.map_err(Failure::from)
    }

    async fn try_call<M: Clone, R>(
        &self,
        kind: Kind,
        message: M,
        send: impl AsyncFn(Channel, Request<M>) -> Result<Response<R>, Status>,
    ) -> Result<R, Trouble> {
        let whole = self.rounds(kind, message, send);
        let late = |_| Err(Trouble::Refused(Status::deadline_exceeded("the time of this command is up")));
        timeout(self.command_timeout, whole).await.unwrap_or_else(late)
    }

    /// Goes round the endpoints until one answers or the dial timeout has passed.
    async fn rounds<M: Clone, R>(
        &self,
        kind: Kind,
        message: M,
        send: impl AsyncFn(Channel, Request<M>) -> Result<Response<R>, Status>,
    ) -> Result<R, Trouble> {
        let give_up = Instant::now() + self.dial_timeout;
        loop {
            let mut unreachable = Vec::new();
            let mut refused = None;
            for (at, endpoint) in self.in_turn() {
                match self.attempt(endpoint, message.clone(), &send).await {
                    Ok(answer) => {
                        self.first.store(at, Ordering::Relaxed);
                        return Ok(answer);
                    }
                    Err(Trouble::Unreachable(reason)) => unreachable.push(format!("{endpoint}: {reason}")),
                    Err(Trouble::Refused(status))
                        if kind == Kind::Read && status.code() == Code::Unavailable
                            || self.endpoints.len() > 1 && is_about_the_member(&status) =>
                    {
                        refused = Some(status);
                    }
                    Err(refused) => return Err(refused),
                }
            }
            if Instant::now() + ROUND_PAUSE >= give_up {
                return Err(match refused {
                    Some(status) => Trouble::Refused(status),
                    None => Trouble::Unreachable(format!("cannot connect ({})", unreachable.join("; "))),
                });
            }
            sleep(ROUND_PAUSE).await;
        }
    }

    async fn attempt<M: Clone, R>(
        &self,
        endpoint: &str,
        message: M,
        send: impl AsyncFn(Channel, Request<M>) -> Result<Response<R>, Status>,
    ) -> Result<R, Trouble> {
        let channel = self.connect(endpoint).await.map_err(Trouble::Unreachable)?;
        loop {
            let (token, is_new) = self.token_once(&channel).await.map_err(|status| self.trouble(status))?;
            let mut request = self.dressed(token, message.clone()).map_err(Trouble::Refused)?;
            // The server gives up when we do.
            request.set_timeout(self.command_timeout);
            match send(channel.clone(), request).await {
                // Nothing was done: this client is to sign in again.
                Err(status) if !is_new && is_about_the_token(&status) => *self.known_token() = None,
                answer => return answer.map(Response::into_inner).map_err(|status| self.trouble(status)),
            }
        }
    }

    /// Tells a server that refused the connection from one that refused the request.
    fn trouble(&self, status: Status) -> Trouble {
        match self.last_words.take() {
            Some(words) => Trouble::Unreachable(words),
            None if wants_tls(&status) => Trouble::Unreachable(SPEAK_TLS.to_owned()),
            None => Trouble::Refused(status),
        }
    }

    /// Why a request on a connection from [`Client::connected`] failed; the server may have refused the certificate.
    pub fn explain(&self, status: Status) -> String {
        match self.trouble(status) {
            Trouble::Unreachable(reason) => format!("cannot connect: {reason}"),
            Trouble::Refused(status) => describe(&status),
        }
    }

    /// Whether the server refused only the token, and the next connection gets a new one.
    pub fn can_reauthenticate(&self, status: &Status) -> bool {
        matches!(self.identity, Identity::Password { .. }) && is_about_the_token(status)
    }

    /// A request that says who asks, and under which conditions. For streams, which outlive a token.
    async fn dress<M>(&self, channel: &Channel, message: M) -> Result<Request<M>, Status> {
        let token = self.token(channel.clone()).await?;
        self.dressed(token, message)
    }

    fn known_token(&self) -> std::sync::MutexGuard<'_, Option<String>> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The token of this client, and whether it was got just now.
    async fn token_once(&self, channel: &Channel) -> Result<(Option<String>, bool), Status> {
        if let Some(token) = self.known_token().clone() {
            return Ok((Some(token), false));
        }
        let token = self.token(channel.clone()).await?;
        self.known_token().clone_from(&token);
        Ok((token, true))
    }

    /// A request under this token, and under the conditions of this client.
    pub fn dressed<M>(&self, token: Option<String>, message: M) -> Result<Request<M>, Status> {
        let mut request = Request::new(message);
        if let Some(token) = token {
            let token = MetadataValue::try_from(token)
                .map_err(|_| Status::unauthenticated("the token is not printable text"))?;
            request.metadata_mut().insert("token", token);
        }
        for fence in &self.fences {
            request.metadata_mut().append_bin("sinew-fence-bin", MetadataValue::from_bytes(fence));
        }
        if self.ack == Ack::All {
            request.metadata_mut().insert(Ack::METADATA, MetadataValue::from_static("all"));
        }
        if let Some(level) = self.consistency {
            name_level(&mut request, level);
        }
        Ok(request)
    }

    /// Connects to one endpoint.
    pub async fn connect(&self, endpoint: &str) -> Result<Channel, String> {
        let (target, dialler) = self.target(endpoint)?;
        let channel = target.connect_with_connector(dialler).await.map_err(|error| root_cause(&error))?;
        // The kernel takes connections for a process that stands still.
        if self.endpoints.len() > 1 && timeout(self.dial_timeout, answers(&channel)).await.is_err() {
            return Err("it does not answer".to_owned());
        }
        Ok(channel)
    }

    /// How to connect to one endpoint.
    pub fn target(&self, endpoint: &str) -> Result<(Endpoint, Dialler), String> {
        let target = self.security.target(endpoint)?;
        let endpoint = Endpoint::from_shared(target.url()).map_err(|error| root_cause(&error))?;
        Ok((
            transport::tuned(endpoint).connect_timeout(self.dial_timeout),
            Dialler::new(target.tls, self.last_words.clone()),
        ))
    }

    /// Trades the identity for a token, where there are users.
    pub async fn token(&self, channel: Channel) -> Result<Option<String>, Status> {
        let (name, password) = match &self.identity {
            Identity::Anonymous => return Ok(None),
            Identity::Token(token) => return Ok(Some(token.clone())),
            Identity::Password { name, password } => (name.clone(), password.clone()),
        };
        match AuthClient::new(channel).authenticate(AuthenticateRequest { name, password }).await {
            Ok(response) => Ok(Some(response.into_inner().token)),
            // A name does no harm where nobody asks for it.
            Err(status) if status.message() == NOBODY_IS_ASKED => Ok(None),
            Err(status) => Err(status),
        }
    }
}

/// Returns when the server has said anything, also that it does not know the question.
async fn answers(channel: &Channel) {
    let mut grpc = Grpc::new(channel.clone());
    if grpc.ready().await.is_ok() {
        let health = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        let _: Result<Response<()>, Status> = grpc.unary(Request::new(()), health, ProstCodec::default()).await;
    }
}

/// Whether another member may do what this one has refused: it does not vote, or not any more.
fn is_about_the_member(status: &Status) -> bool {
    status.message() == "etcdserver: rpc not supported for learner"
}

/// Whether a server refused a request because of its token: it was too old, or users have changed since.
fn is_about_the_token(status: &Status) -> bool {
    ["etcdserver: invalid auth token", "etcdserver: revision of auth store is old"].contains(&status.message())
}

/// What to do about a server that was asked in plain text.
const SPEAK_TLS: &str = "it speaks TLS there; write https:// in the endpoint, and give --cacert, --cert and --key";

/// Whether a server ended the connection because it speaks TLS, and this client did not.
fn wants_tls(status: &Status) -> bool {
    let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    let mut reasons = causes.filter_map(|cause| cause.downcast_ref::<h2::Error>()?.reason());
    reasons.any(|reason| reason == h2::Reason::INADEQUATE_SECURITY)
}

/// Has a read served at this level.
pub fn name_level<M>(request: &mut Request<M>, level: Consistency) {
    let value = MetadataValue::try_from(level.to_string()).expect("a level is printable text");
    request.metadata_mut().insert(Consistency::METADATA, value);
}

/// What the user reads when the server said no: the text alone if it is one of etcd's, else with the code.
pub fn describe(status: &Status) -> String {
    if wants_tls(status) {
        return format!("cannot connect: {SPEAK_TLS}");
    }
    let message = status.message();
    // The second is how the client library says it.
    let is_late = status.code() == Code::DeadlineExceeded || message == tonic::TimeoutExpired(()).to_string();
    // Scripts recognize an unknown outcome by this output.
    let is_late = is_late || status.code() == Code::Internal && message.starts_with("etcdserver: request timed out");
    if is_late && !message.starts_with("sinew: ") {
        "context deadline exceeded".to_owned()
    } else if message.starts_with("etcdserver: ") {
        message.to_owned()
    } else {
        // The library says only that the connection broke; why is further in.
        let why = std::error::Error::source(status).map(root_cause);
        format!("rpc error: code = {:?} desc = {}", status.code(), why.as_deref().unwrap_or(message))
    }
}

/// The innermost reason, which is the one that helps ("Connection refused").
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_texts_stand_alone_and_others_show_their_code() {
        let text = "etcdserver: requested lease not found";
        assert_eq!(describe(&Status::not_found(text)), text);
        assert_eq!(describe(&Status::internal("etcdserver: request timed out")), "context deadline exceeded");
        assert_eq!(describe(&Status::unknown("hm")), "rpc error: code = Unknown desc = hm");
        assert_eq!(describe(&Status::deadline_exceeded("x")), "context deadline exceeded");
    }
}
