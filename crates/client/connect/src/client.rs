//! The client of the command-line tools: sends each request to the first endpoint that responds.
//!
//! Each call has its own connection. A tool may have waited for its user or a command since the last one, and a write
//! on a connection that has failed meanwhile would have an unknown outcome.

use std::ops::Deref;
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::{
    AlarmRequest, AlarmResponse, CompactionRequest, CompactionResponse, DefragmentRequest, DeleteRangeRequest,
    DeleteRangeResponse, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, LeaseGrantRequest,
    LeaseGrantResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberAddRequest, MemberAddResponse, MemberListRequest,
    MemberListResponse, MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, MoveLeaderRequest, PutRequest, PutResponse, RangeRequest, RangeResponse,
    StatusRequest, StatusResponse, TxnRequest, TxnResponse,
};
use api::sinew::v1::{
    AddRuleRequest, AddRuleResponse, ListPartitionsRequest, ListPartitionsResponse, ListTransactionsRequest,
    ListTransactionsResponse, LocateRequest, LocateResponse, ResolveRequest, ResolveResponse, ScrubRequest,
    ScrubResponse, TopRequest, TopResponse,
};
use base::limits::DELETE_BYTES_MAX;
use base::{Ack, Consistency};
use bytes::Bytes;
use sinew_client::raw::{Call, Config, Connection, Connector, Feature};
use tokio::time::sleep;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request};

use crate::{Failure, Settings, progress_bar, set_progress};

pub use api::methods::UnaryRequest;
pub use sinew_client::raw::{AttemptError, Kind, RECEIVE_BYTES_DEFAULT, describe, require_leader, unary};

/// The maximum number of keys per request when a range is deleted in parts. Other writes wait while one is applied.
const PART_KEYS_MAX: i64 = 1000;
/// How often a member is polled while it reclaims disk space.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A client of a cluster, with one user's credentials.
#[derive(Debug, Clone)]
pub struct Client {
    connector: Connector,
    long_command_timeout: Option<Duration>,
    commit_protocol: Option<String>,
}

impl Deref for Client {
    type Target = Connector;

    fn deref(&self) -> &Connector {
        &self.connector
    }
}

impl Client {
    /// Creates a client for the endpoints in `settings`. It connects lazily.
    pub fn new(settings: &Settings) -> Self {
        let connector = Connector::new(Config {
            endpoints: settings.endpoints.clone(),
            dial_timeout: settings.dial_timeout,
            request_timeout: settings.command_timeout,
            security: settings.security.clone(),
            identity: settings.identity.clone(),
            metadata: metadata(settings),
            receive_bytes_max: settings.receive_bytes_max,
            failover: None,
        });
        Self { connector, long_command_timeout: settings.long_command_timeout, commit_protocol: None }
    }

    /// Returns a copy that uses only `endpoint`.
    pub fn only(&self, endpoint: &str) -> Self {
        Self { connector: self.connector.only(endpoint), ..self.clone() }
    }

    /// Makes writes use this commit protocol, or fail at a server that would ignore it.
    pub fn with_commit_protocol(self, protocol: Option<impl ToString>) -> Self {
        Self { commit_protocol: protocol.map(|protocol| protocol.to_string()), ..self }
    }

    /// How this client sends a request.
    pub fn call_options(&self, kind: Kind) -> Call {
        let Config { metadata, receive_bytes_max, request_timeout, .. } = &*self.config;
        let mut call = Call::brief(kind, Some(*request_timeout));
        (call.metadata, call.receive_bytes_max) = (metadata.clone(), *receive_bytes_max);
        if let (Kind::Write, Some(protocol)) = (kind, &self.commit_protocol) {
            call.metadata
                .insert(Feature::CommitProtocol.key(), protocol.parse().expect("a protocol is printable text"));
            call.features.push(Feature::CommitProtocol);
        }
        call
    }

    /// Sends a message, and retries it as far as `kind` and the timeouts allow.
    pub async fn call<M: UnaryRequest>(&self, kind: Kind, message: M) -> Result<M::Response, Failure> {
        self.try_call(kind, message, RECEIVE_BYTES_DEFAULT).await.map_err(Failure::from)
    }

    /// Like [`Client::call`], for a response with stored data, whose size the user limits.
    async fn call_for_data<M: UnaryRequest>(&self, kind: Kind, message: M) -> Result<M::Response, Failure> {
        self.try_call(kind, message, self.config.receive_bytes_max).await.map_err(Failure::from)
    }

    /// Like [`Client::call`], for a caller that distinguishes errors.
    pub async fn try_call<M: UnaryRequest>(
        &self,
        kind: Kind,
        message: M,
        receive_bytes_max: usize,
    ) -> Result<M::Response, AttemptError> {
        let call = Call { receive_bytes_max, ..self.call_options(kind) };
        Connection::new(self).call(&call, message).await.map_err(|error| error.cause)
    }

    /// Like [`Client::call`], for work whose duration grows with the store. Without a timeout, the pings of the
    /// connection detect a member that has failed.
    async fn call_long<M: UnaryRequest>(&self, kind: Kind, message: M) -> Result<M::Response, Failure> {
        let (timeout, receive_bytes_max) = (self.long_command_timeout, RECEIVE_BYTES_DEFAULT);
        let call = Call { timeout, attempt_timeout: timeout, receive_bytes_max, ..self.call_options(kind) };
        Ok(Connection::new(self).call(&call, message).await?)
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
        self.try_call(Kind::Write, request, self.config.receive_bytes_max).await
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
            if self.has_large_values(&part).await? {
                keys_max /= 10;
                continue;
            }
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

    /// Whether a part has so many keys with such large values that deleting it might time out. A list of keys shows no
    /// sizes, so the first value stands for all.
    async fn has_large_values(&self, part: &RangeResponse) -> Result<bool, Failure> {
        let keys = part.kvs.len();
        if keys <= PART_KEYS_MAX as usize / 10 {
            return Ok(false);
        }
        let first = self.range(RangeRequest { key: part.kvs[0].key.clone(), ..Default::default() }).await?;
        Ok(first.kvs.iter().any(|pair| keys * pair.value.len() > DELETE_BYTES_MAX))
    }

    /// Runs a transaction.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Failure> {
        self.call_for_data(Kind::Write, request).await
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
}

/// The fences, the acknowledgement mode and the consistency level.
fn metadata(settings: &Settings) -> MetadataMap {
    let mut request = Request::new(());
    for fence in &settings.fences {
        request.metadata_mut().append_bin(Feature::Fences.key(), MetadataValue::from_bytes(fence));
    }
    if settings.ack == Ack::All {
        request.metadata_mut().insert(Ack::METADATA, MetadataValue::from_static("all"));
    }
    if let Some(level) = settings.consistency {
        set_consistency(&mut request, level);
    }
    request.into_parts().0
}

/// Sets the consistency level of a read.
pub fn set_consistency<M>(request: &mut Request<M>, level: Consistency) {
    let value = MetadataValue::try_from(level.to_string()).expect("a consistency level is printable text");
    request.metadata_mut().insert(Consistency::METADATA, value);
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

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
        assert_matches!(error, AttemptError::Unreachable(_));
        let error = put(&fake_server::start(|_, _| fake_server::Reply::HangUp).await).await;
        assert_matches!(error, AttemptError::Refused(_));
    }
}
