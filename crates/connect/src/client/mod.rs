//! The client of the command-line tools: sends each request to the first endpoint that responds.

mod encoded;
mod retry;
mod session;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::{
    AlarmRequest, AlarmResponse, AuthenticateRequest, CompactionRequest, CompactionResponse, DefragmentRequest,
    DeleteRangeRequest, DeleteRangeResponse, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberAddRequest, MemberAddResponse,
    MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest,
    MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse, MoveLeaderRequest, PutRequest, PutResponse,
    RangeRequest, RangeResponse, StatusRequest, StatusResponse, TxnRequest, TxnResponse,
};
use api::sinew::v1::{
    AddRuleRequest, AddRuleResponse, ListPartitionsRequest, ListPartitionsResponse, ListTransactionsRequest,
    ListTransactionsResponse, LocateRequest, LocateResponse, ResolveRequest, ResolveResponse, ScrubRequest,
    ScrubResponse, TopRequest, TopResponse,
};
use base::{Ack, Consistency};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::metadata::{AsciiMetadataValue, MetadataMap, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Extensions, Request, Status};

use crate::identity::Identity;
use crate::security::Security;
use crate::server_error::{ServerError, has_etcd_prefix};
use crate::transport::{self, Dialler, TlsRejection};
use crate::{Failure, Settings, progress_bar, set_progress};

pub use api::methods::UnaryRequest;
pub use encoded::{Boxed, RECEIVE_BYTES_DEFAULT, unary};
pub use retry::Kind;
pub use session::{Session, WatchStream};

/// The maximum number of keys per request when a range is deleted in parts. Other writes wait while one is applied.
const PART_KEYS_MAX: i64 = 1000;
/// How often a member is polled while it reclaims disk space.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A client of a cluster, with one user's credentials.
#[derive(Debug, Clone)]
pub struct Client {
    endpoints: Vec<String>,
    dial_timeout: Duration,
    command_timeout: Duration,
    long_command_timeout: Option<Duration>,
    security: Security,
    /// The TLS error of a server that rejected the connection.
    tls_rejection: TlsRejection,
    identity: Identity,
    /// The token obtained for the password, cached until a server rejects it.
    token: Arc<Mutex<Option<String>>>,
    fences: Vec<Vec<u8>>,
    ack: Ack,
    consistency: Option<Consistency>,
    receive_bytes_max: usize,
    /// The index of the endpoint to try first: the last one that was reachable.
    first: Arc<AtomicUsize>,
}

/// Why one attempt failed.
#[derive(Debug)]
pub enum AttemptError {
    /// No connection could be established; nothing was sent.
    Unreachable(String),
    /// The server accepted the connection, but the two sides did not agree on TLS; no request was processed.
    Tls(String),
    /// The request failed with this status.
    Refused(Status),
}

impl AttemptError {
    /// Whether the server rejected the request with this code.
    pub fn has_code(&self, code: ErrorCode) -> bool {
        matches!(self, Self::Refused(status) if ErrorCode::of(status) == Some(code))
    }

    /// Whether the error shows that the server is running.
    pub fn is_rejection(&self) -> bool {
        match self {
            Self::Unreachable(_) => false,
            Self::Tls(_) => true,
            Self::Refused(status) => has_etcd_prefix(status.message()),
        }
    }
}

impl fmt::Display for AttemptError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(reason) | Self::Tls(reason) => out.write_str(reason),
            Self::Refused(status) => out.write_str(&describe(status)),
        }
    }
}

impl From<AttemptError> for Failure {
    fn from(error: AttemptError) -> Self {
        Self::Request(error.to_string())
    }
}

impl Client {
    /// Creates a client for the endpoints in `settings`. It connects lazily.
    pub fn new(settings: &Settings) -> Self {
        Self {
            endpoints: settings.endpoints.clone(),
            dial_timeout: settings.dial_timeout,
            command_timeout: settings.command_timeout,
            long_command_timeout: settings.long_command_timeout,
            security: settings.security.clone(),
            tls_rejection: TlsRejection::default(),
            identity: settings.identity.clone(),
            token: Arc::default(),
            fences: settings.fences.clone(),
            ack: settings.ack,
            consistency: settings.consistency,
            receive_bytes_max: settings.receive_bytes_max,
            first: Arc::default(),
        }
    }

    /// Returns a copy that uses only `endpoint`.
    pub fn only(&self, endpoint: &str) -> Self {
        // Copies run concurrently, and must not report each other's TLS errors.
        Self { endpoints: vec![endpoint.to_owned()], tls_rejection: TlsRejection::default(), ..self.clone() }
    }

    /// Reads a range.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Failure> {
        self.call_for_data(Kind::Read, request).await
    }

    /// Writes a key.
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse, Failure> {
        self.call_for_data(Kind::Write, request).await
    }

    /// Deletes a range.
    pub async fn delete(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, AttemptError> {
        self.try_call(Kind::Write, request, self.receive_bytes_max).await
    }

    /// Deletes a range that may be too large for one request. Each part is deleted at its own revision.
    pub async fn delete_in_parts(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Failure> {
        let DeleteRangeRequest { mut key, range_end, prev_kv } = request;
        let mut keys_max = PART_KEYS_MAX;
        let mut all = DeleteRangeResponse::default();
        let bar = progress_bar(0, "Deleting keys [{bar:30}] {human_pos} of {human_len}, {eta} left");
        loop {
            let (from, to) = (key.clone(), range_end.clone());
            let part =
                RangeRequest { key: from, range_end: to, limit: keys_max, keys_only: true, ..Default::default() };
            let part = self.range(part).await?;
            // The first part of a small range is the whole, and needs no bar.
            if part.more {
                set_progress(&bar, all.deleted.unsigned_abs(), (all.deleted + part.count).unsigned_abs());
            }
            let next = part.kvs.last().filter(|_| part.more).map(|last| [&last.key[..], &[0]].concat().into());
            let range_end = next.clone().unwrap_or_else(|| range_end.clone());
            match self.delete(DeleteRangeRequest { key: key.clone(), range_end, prev_kv }).await {
                Ok(deleted) => {
                    all.header = deleted.header;
                    all.deleted += deleted.deleted;
                    all.prev_kvs.extend(deleted.prev_kvs);
                }
                // The values are large.
                Err(error) if keys_max > 1 && error.has_code(ErrorCode::DeleteTooLarge) => {
                    keys_max /= 10;
                    continue;
                }
                Err(error) => return Err(error.into()),
            }
            let Some(next) = next else { return Ok(all) };
            key = next;
        }
    }

    /// Runs a transaction.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Failure> {
        self.try_txn(Kind::Write, request).await.map_err(Failure::from)
    }

    /// Runs a transaction, and distinguishes an unreachable cluster from a failed request.
    pub async fn try_txn(&self, kind: Kind, request: TxnRequest) -> Result<TxnResponse, AttemptError> {
        self.try_call(kind, request, self.receive_bytes_max).await
    }

    /// Compacts the history.
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse, Failure> {
        match request.physical {
            true => self.show_reclamation(self.call_long(Kind::Write, request)).await,
            false => self.call_for_data(Kind::Write, request).await,
        }
    }

    /// Grants a lease.
    pub async fn lease_grant(&self, ttl: i64) -> Result<LeaseGrantResponse, Failure> {
        self.call(Kind::Write, LeaseGrantRequest { id: 0, ttl }).await
    }

    /// Revokes a lease.
    pub async fn lease_revoke(&self, id: i64) -> Result<LeaseRevokeResponse, Failure> {
        self.call(Kind::Write, LeaseRevokeRequest { id }).await
    }

    /// Returns the remaining TTL of a lease, and optionally its keys.
    pub async fn lease_time_to_live(&self, id: i64, keys: bool) -> Result<LeaseTimeToLiveResponse, Failure> {
        self.call_for_data(Kind::Read, LeaseTimeToLiveRequest { id, keys }).await
    }

    /// Lists the leases.
    pub async fn leases(&self) -> Result<LeaseLeasesResponse, Failure> {
        self.call_for_data(Kind::Read, LeaseLeasesRequest {}).await
    }

    /// Lists the members.
    pub async fn members(&self, linearizable: bool) -> Result<MemberListResponse, Failure> {
        self.call(Kind::Read, MemberListRequest { linearizable }).await
    }

    /// Returns the status of one member. Use with [`Client::only`].
    pub async fn status(&self) -> Result<StatusResponse, Failure> {
        self.try_status().await.map_err(Failure::from)
    }

    /// Like [`Client::status`], but distinguishes an unreachable member from one that rejects the request.
    pub async fn try_status(&self) -> Result<StatusResponse, AttemptError> {
        self.try_call(Kind::Read, StatusRequest {}, RECEIVE_BYTES_DEFAULT).await
    }

    /// Returns the load statistics of one member.
    pub async fn top(&self, limit: u32) -> Result<TopResponse, Failure> {
        self.call(Kind::Read, TopRequest { limit, clients_only: false }).await
    }

    /// Lists the partitions and placement rules.
    pub async fn partitions(&self) -> Result<ListPartitionsResponse, Failure> {
        self.call(Kind::Read, ListPartitionsRequest {}).await
    }

    /// Adds a placement rule.
    pub async fn add_rule(&self, rule: String) -> Result<AddRuleResponse, Failure> {
        self.call(Kind::Read, AddRuleRequest { rule }).await
    }

    /// Returns one cross-partition transaction, or all open ones.
    pub async fn transactions(&self, which: ListTransactionsRequest) -> Result<ListTransactionsResponse, Failure> {
        self.call(Kind::Read, which).await
    }

    /// Resolves a transaction on behalf of its coordinator.
    pub async fn resolve(&self, id: String) -> Result<ResolveResponse, Failure> {
        self.call(Kind::Read, ResolveRequest { id }).await
    }

    /// Returns the partition of each key.
    pub async fn locate(&self, keys: Vec<Bytes>) -> Result<LocateResponse, Failure> {
        self.call(Kind::Read, LocateRequest { keys }).await
    }

    /// Sends a request of the `Nodes` service. A refusal is a sentence for the operator, so its code is not shown.
    pub async fn administer<M: UnaryRequest>(&self, kind: Kind, request: M) -> Result<M::Response, Failure> {
        self.try_call(kind, request, RECEIVE_BYTES_DEFAULT).await.map_err(|error| match error {
            AttemptError::Refused(status)
                if matches!(status.code(), Code::InvalidArgument | Code::NotFound | Code::FailedPrecondition) =>
            {
                Failure::Request(status.message().to_owned())
            }
            other => other.into(),
        })
    }

    /// Lists the alarms.
    pub async fn alarms(&self) -> Result<AlarmResponse, Failure> {
        self.call(Kind::Read, AlarmRequest::default()).await
    }

    /// Adds a member.
    pub async fn member_add(&self, request: MemberAddRequest) -> Result<MemberAddResponse, Failure> {
        self.call(Kind::Write, request).await
    }

    /// Promotes a learner to a voter.
    pub async fn member_promote(&self, id: u64) -> Result<MemberPromoteResponse, Failure> {
        self.call(Kind::Write, MemberPromoteRequest { id }).await
    }

    /// Removes a member.
    pub async fn member_remove(&self, id: u64) -> Result<MemberRemoveResponse, Failure> {
        self.call(Kind::Write, MemberRemoveRequest { id }).await
    }

    /// Changes the peer URLs of a member.
    pub async fn member_update(&self, request: MemberUpdateRequest) -> Result<MemberUpdateResponse, Failure> {
        self.call(Kind::Write, request).await
    }

    /// Raises or clears an alarm.
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, Failure> {
        self.call(Kind::Write, request).await
    }

    /// Returns the hash of one member's keys at `revision`.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Failure> {
        let call = self.call_long(Kind::Read, HashKvRequest { revision });
        self.show_progress("Hashing", |top| top.hash_bytes_left, call).await
    }

    /// Verifies the stored data of one member.
    pub async fn scrub(&self) -> Result<ScrubResponse, Failure> {
        self.show_progress("Scrubbing", |top| top.scrub_bytes_left, self.call_long(Kind::Read, ScrubRequest {})).await
    }

    /// Reclaims the disk space of deleted data on one member.
    pub async fn defragment(&self) -> Result<(), Failure> {
        self.show_reclamation(self.call_long(Kind::Read, DefragmentRequest {})).await.map(drop)
    }

    async fn show_reclamation<T>(&self, call: impl Future<Output = T>) -> T {
        self.show_progress("Reclaiming disk space", |top| top.reclamation_bytes_left, call).await
    }

    /// Shows on a terminal how far the member has got while `call` waits for it.
    async fn show_progress<T>(
        &self,
        title: &'static str,
        bytes_left: fn(&TopResponse) -> u64,
        call: impl Future<Output = T>,
    ) -> T {
        let bar = progress_bar(0, "{msg} [{bar:30}] {percent:>3}% {elapsed}, {eta} left").with_message(title);
        let show = async {
            let mut total = 0;
            while !bar.is_hidden() {
                sleep(PROGRESS_INTERVAL).await;
                // etcd has no such call, and only root may use it. A failure that matters also ends `call`.
                let Ok(top) = self.call(Kind::Read, TopRequest { limit: 1, clients_only: true }).await else { break };
                let left = bytes_left(&top);
                total = left.max(total);
                if left > 0 {
                    set_progress(&bar, total - left, total);
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            result = call => result,
            never = show => never,
        }
    }

    /// Validates, starts or cancels a downgrade.
    pub async fn downgrade(&self, request: DowngradeRequest) -> Result<DowngradeResponse, Failure> {
        self.call(Kind::Write, request).await
    }

    /// Transfers leadership. The endpoint must be the leader.
    pub async fn move_leader(&self, target_id: u64) -> Result<(), Failure> {
        self.call(Kind::Write, MoveLeaderRequest { target_id }).await.map(drop)
    }

    /// Distinguishes a rejected connection from a rejected request.
    fn classify(&self, status: Status) -> AttemptError {
        match self.tls_rejection.take() {
            Some(reason) => AttemptError::Tls(reason),
            None if requires_tls(&status) => AttemptError::Tls(TLS_REQUIRED.to_owned()),
            // A channel reconnects by itself after it has lost its connection.
            None if is_connect_error(&status) => not_connected(&status),
            None => AttemptError::Refused(status),
        }
    }

    /// Describes the failure of a request on a channel from [`Client::connected`], including a rejected certificate.
    pub fn explain(&self, status: Status) -> String {
        match self.classify(status) {
            AttemptError::Unreachable(reason) | AttemptError::Tls(reason) => format!("cannot connect: {reason}"),
            AttemptError::Refused(status) => describe(&status),
        }
    }

    /// Whether the server rejected only the token, and the next connection can obtain a new one.
    pub fn can_reauthenticate(&self, status: &Status) -> bool {
        matches!(self.identity, Identity::Password { .. }) && is_stale_token(status)
    }

    /// Returns the cached token or obtains one, and whether it is new.
    async fn cached_token(&self, channel: &Channel) -> Result<(Option<String>, bool), Status> {
        if let Some(token) = self.token.lock().clone() {
            return Ok((Some(token), false));
        }
        let token = self.token(channel.clone()).await?;
        self.token.lock().clone_from(&token);
        Ok((token, true))
    }

    /// Builds a request with `token` and this client's fences, acknowledgement mode and consistency level.
    pub fn with_metadata<M>(&self, token: Option<String>, message: M) -> Result<Request<M>, Status> {
        let mut request = Request::from_parts(self.options(), Extensions::new(), message);
        if let Some(token) = token {
            request.metadata_mut().insert("token", token_value(token)?);
        }
        Ok(request)
    }

    fn options(&self) -> MetadataMap {
        let mut request = Request::new(());
        for fence in &self.fences {
            request.metadata_mut().append_bin("sinew-fence-bin", MetadataValue::from_bytes(fence));
        }
        if self.ack == Ack::All {
            request.metadata_mut().insert(Ack::METADATA, MetadataValue::from_static("all"));
        }
        if let Some(level) = self.consistency {
            set_consistency(&mut request, level);
        }
        request.into_parts().0
    }

    /// Connects to one endpoint.
    pub fn connect<'a>(&'a self, endpoint: &'a str) -> Boxed<'a, Result<Channel, String>> {
        Box::pin(async move { self.try_connect(endpoint).await.map_err(|error| error.to_string()) })
    }

    async fn try_connect(&self, endpoint: &str) -> Result<Channel, AttemptError> {
        let (target, dialler) = self.target(endpoint).map_err(AttemptError::Unreachable)?;
        let channel = target.connect_with_connector(dialler).await.map_err(|error| not_connected(&error))?;
        if self.endpoints.len() > 1 {
            self.probe(&channel).await?;
        }
        Ok(channel)
    }

    /// Waits for any response to a health check, including `Unimplemented`. The kernel accepts connections even for a
    /// process that is suspended or stopping.
    async fn probe(&self, channel: &Channel) -> Result<(), AttemptError> {
        let check = Request::new(Bytes::new());
        let response = encoded::send(channel.clone(), "/grpc.health.v1.Health/Check", check, RECEIVE_BYTES_DEFAULT);
        match timeout(self.dial_timeout, response).await {
            Err(_) => Err(AttemptError::Unreachable("no response".to_owned())),
            // A status from the server has no source.
            Ok(Err(status)) if std::error::Error::source(&status).is_some() => Err(match self.classify(status) {
                AttemptError::Refused(status) => not_connected(&status),
                error @ (AttemptError::Unreachable(_) | AttemptError::Tls(_)) => error,
            }),
            Ok(_) => Ok(()),
        }
    }

    /// Returns the tonic endpoint and the connector for `endpoint`.
    pub fn target(&self, endpoint: &str) -> Result<(Endpoint, Dialler), String> {
        let target = self.security.target(endpoint)?;
        let endpoint = Endpoint::from_shared(target.url()).map_err(|error| root_cause(&error))?;
        Ok((
            transport::tuned(endpoint).connect_timeout(self.dial_timeout),
            Dialler::new(target.address, target.tls, self.tls_rejection.clone()),
        ))
    }

    /// Authenticates and returns a token, or `None` if the client is anonymous or authentication is disabled.
    pub async fn token(&self, channel: Channel) -> Result<Option<String>, Status> {
        let (name, password) = match &self.identity {
            Identity::Anonymous => return Ok(None),
            Identity::Token(token) => return Ok(Some(token.clone())),
            Identity::Password { name, password } => (name.clone(), password.clone()),
        };
        match unary(channel, Request::new(AuthenticateRequest { name, password }), RECEIVE_BYTES_DEFAULT).await {
            Ok(response) => Ok(Some(response.into_inner().token)),
            // Credentials are ignored if authentication is disabled.
            Err(status) if ServerError::of(&status) == Some(ServerError::AuthNotEnabled) => Ok(None),
            Err(status) => Err(status),
        }
    }
}

fn token_value(token: String) -> Result<AsciiMetadataValue, Status> {
    token.try_into().map_err(|_| Status::unauthenticated("the token contains non-printable characters"))
}

/// Describes a failure to connect.
fn not_connected(error: &(dyn std::error::Error + 'static)) -> AttemptError {
    let reason = root_cause(error);
    if transport::is_handshake_error(error) { AttemptError::Tls(reason) } else { AttemptError::Unreachable(reason) }
}

/// Whether the request was not sent, because no connection could be established for it.
fn is_connect_error(status: &Status) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.any(|cause| cause.is::<tonic::ConnectError>())
}

/// Whether the token has expired, or users or roles have changed since it was issued.
fn is_stale_token(status: &Status) -> bool {
    ServerError::of(status) == Some(ServerError::StaleToken)
}

/// The error for a plaintext connection to a TLS port.
const TLS_REQUIRED: &str = "the server requires TLS; use https:// in the endpoint, and pass --cacert, --cert and --key";

/// Whether the server closed a plaintext connection because it requires TLS.
fn requires_tls(status: &Status) -> bool {
    let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    let mut reasons = causes.filter_map(|cause| cause.downcast_ref::<h2::Error>()?.reason());
    reasons.any(|reason| reason == h2::Reason::INADEQUATE_SECURITY)
}

/// Sets the consistency level of a read.
pub fn set_consistency<M>(request: &mut Request<M>, level: Consistency) {
    let value = MetadataValue::try_from(level.to_string()).expect("a consistency level is printable text");
    request.metadata_mut().insert(Consistency::METADATA, value);
}

/// Formats a status for the user: an etcd error as its text alone, any other with its code.
pub fn describe(status: &Status) -> String {
    if requires_tls(status) {
        return format!("cannot connect: {TLS_REQUIRED}");
    }
    let message = status.message();
    // tonic reports its own timeout with this message.
    let is_timeout = status.code() == Code::DeadlineExceeded || message == tonic::TimeoutExpired(()).to_string();
    // Scripts recognize an unknown outcome by this output.
    let is_timeout =
        is_timeout || status.code() == Code::Internal && ServerError::of(status) == Some(ServerError::TimedOut);
    if is_timeout && !message.starts_with("sinew: ") {
        crate::server_error::DEADLINE_EXCEEDED.to_owned()
    } else if let Some(limit) = status.metadata().get(ErrorCode::LIMIT_METADATA) {
        format!("{message} (limit {}; see `sinew limit list`)", limit.as_bytes().escape_ascii())
    } else if has_etcd_prefix(message) {
        message.to_owned()
    } else {
        // tonic reports only that the connection failed; the cause is in the source chain.
        let cause = std::error::Error::source(status).map(root_cause);
        format!("rpc error: code = {:?} desc = {}", status.code(), cause.as_deref().unwrap_or(message))
    }
}

/// The innermost error, which is the useful one ("Connection refused").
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
    fn only_errors_other_than_etcd_errors_show_their_code() {
        let text = "etcdserver: requested lease not found";
        assert_eq!(describe(&Status::not_found(text)), text);
        assert_eq!(describe(&Status::internal("etcdserver: request timed out")), "context deadline exceeded");
        assert_eq!(describe(&Status::unknown("hm")), "rpc error: code = Unknown desc = hm");
        assert_eq!(describe(&Status::deadline_exceeded("x")), "context deadline exceeded");
    }

    #[tokio::test]
    async fn only_a_timeout_that_the_user_gave_ends_work_that_grows_with_the_store() {
        const TIMEOUT: Duration = Duration::from_millis(20);
        let server = fake_server::start(|_, _| fake_server::Reply::Late(10 * TIMEOUT, Vec::new())).await;
        let defaults = crate::Globals::default().settings().expect("valid defaults");
        let succeed = async |long_command_timeout| {
            let (endpoints, dial_timeout) = (vec![server.clone()], Duration::from_secs(30));
            let settings = Settings { endpoints, dial_timeout, long_command_timeout, ..defaults.clone() };
            let client = Client::new(&Settings { command_timeout: TIMEOUT, ..settings });
            let compact = |physical| client.compact(CompactionRequest { revision: 1, physical });
            let (hash, defragment) = (client.hash_kv(0).await, client.defragment().await);
            [hash.is_ok(), defragment.is_ok(), compact(true).await.is_ok(), compact(false).await.is_ok()]
        };
        assert_eq!(succeed(defaults.long_command_timeout).await, [true, true, true, false]);
        assert_eq!(succeed(Some(TIMEOUT)).await, [false; 4]);
    }

    #[tokio::test]
    async fn only_a_failed_reconnection_shows_that_nothing_was_sent() {
        let client = Client::new(&crate::Globals::default().settings().expect("valid defaults"));
        let put = async |endpoint: &str| {
            let (target, dialler) = client.target(endpoint).expect("an endpoint");
            let (channel, request) = (target.connect_with_connector_lazy(dialler), Request::new(PutRequest::default()));
            client.classify(unary(channel, request, RECEIVE_BYTES_DEFAULT).await.expect_err("no response"))
        };
        let missing = std::env::temp_dir().join(format!("sinew-missing-{}/socket", std::process::id()));
        let error = put(&format!("unix://{}", missing.display())).await;
        assert!(matches!(error, AttemptError::Unreachable(_)), "{error:?}");
        let error = put(&fake_server::start(|_, _| fake_server::Reply::HangUp).await).await;
        assert!(matches!(error, AttemptError::Refused(_)), "{error:?}");
    }
}
