//! The handle to a cluster, and how its options become the metadata of calls. Other modules add its operations.
//!
//! Invariant: a call that has an option also requires the server's support for it.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use parking_lot::Mutex;
use tonic::metadata::MetadataValue;

use crate::attempts;
use crate::builder::TIMEOUT_MAX;
use crate::commits::Commits;
use crate::error::{Error, ErrorKind};
use crate::options::{Ack, CommitProtocol, Consistency, Options};
use crate::raw::history::{Dependency, Epoch, History};
use crate::raw::records::Records;
use crate::raw::requests::{owned, read_key, revision};
use crate::raw::server_error::ServerError;
use crate::raw::txn::Isolation;
use crate::raw::{Call, CallError, Connection, Feature, Kind, fences};

/// A handle to a cluster. Its clones, and the handles that its `with_` methods return, share one connection.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) options: Arc<Options>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) connection: Connection,
    pub(crate) commits: Commits,
    pub(crate) records: Records,
    /// The writer IDs that no open transaction has.
    pub(crate) idle_writers: Mutex<Vec<u64>>,
}

impl Client {
    pub(crate) fn new(connection: Connection) -> Self {
        let commits = Commits::new(connection.clone());
        let shared = Shared { connection, commits, records: Records::default(), idle_writers: Mutex::default() };
        Self { shared: Arc::new(shared), options: Arc::default() }
    }

    /// A handle whose requests and transactions are retried for this long, but at most a day.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        self.with(|options| options.timeout = Some(timeout.min(TIMEOUT_MAX)))
    }

    /// A handle whose reads show this past revision, or the current one with 0. Transactions, watches and caches ignore
    /// it.
    #[must_use]
    pub fn at_revision(&self, revision: i64) -> Self {
        self.with(|options| options.revision = revision)
    }

    /// A handle whose reads have this level. Transactions, watches and caches ignore it.
    #[must_use]
    pub fn with_consistency(&self, level: Consistency) -> Self {
        self.with(|options| options.consistency = level)
    }

    /// A handle whose puts, deletes and transactions wait for these members.
    #[must_use]
    pub fn with_ack(&self, ack: Ack) -> Self {
        self.with(|options| options.ack = ack)
    }

    /// A handle whose cross-partition writes use this protocol instead of the member's default.
    #[must_use]
    pub fn with_commit_protocol(&self, protocol: CommitProtocol) -> Self {
        self.with(|options| options.commit_protocol = Some(protocol))
    }

    /// A handle whose transactions have this isolation level.
    #[must_use]
    pub fn with_isolation(&self, isolation: Isolation) -> Self {
        self.with(|options| options.isolation = isolation)
    }

    /// A handle whose writes are applied only while the lock with this key and token is held. Earlier fences apply too.
    #[must_use]
    pub fn with_fence(&self, key: impl AsRef<[u8]>, token: i64) -> Self {
        let fence = (owned(key), token);
        if self.options.fences.contains(&fence) {
            return self.clone();
        }
        self.with(|options| options.fences.push(fence))
    }

    /// A handle whose transactions store their records and IDs as keys under this prefix. The user must be allowed to
    /// read and write it. By default, the server keeps the records, and IDs are stored under `sinew-txn/`.
    #[must_use]
    pub fn with_records(&self, prefix: impl AsRef<[u8]>) -> Self {
        self.with(|options| {
            options.records_prefix = owned(prefix);
            options.has_explicit_records = true;
        })
    }

    /// A handle whose transactions leave no record unless they have an ID. They are cheaper, but a lost response is
    /// then an error with an unknown outcome.
    #[must_use]
    pub fn without_settling(&self) -> Self {
        self.with(|options| options.settles = false)
    }

    /// The highest revision that this client has read or written. It starts again in a new history.
    pub fn session_revision(&self) -> i64 {
        self.history().session_revision()
    }

    /// Makes reads at [`Consistency::Session`] reflect this revision too, such as that of another process.
    pub fn advance_session(&self, revision: i64) {
        self.history().require(revision);
    }

    /// Like [`Client::advance_session`], only for the reads of the new handle.
    #[doc(hidden)]
    #[must_use]
    pub fn with_session(&self, revision: i64) -> Self {
        self.with(|options| options.session_revision_min = revision)
    }

    /// The handle for a caller that is inside the body of one of this connection's transactions, and may not write.
    #[doc(hidden)]
    #[must_use]
    pub fn nested(&self) -> Self {
        self.with(|options| options.is_nested = true)
    }

    /// A handle to this connection, with the options of a handle to another.
    #[doc(hidden)]
    #[must_use]
    pub fn with_options_of(&self, other: &Self) -> Self {
        Self { shared: Arc::clone(&self.shared), options: Arc::clone(&other.options) }
    }

    /// Rises whenever the cluster is found to have a new history.
    #[doc(hidden)]
    pub fn epoch(&self) -> Epoch {
        self.history().epoch()
    }

    /// A handle whose calls fail as compacted, without being sent, once the cluster has a new history.
    pub(crate) fn pinned(&self) -> Self {
        let epoch = self.options.pinned_epoch.unwrap_or_else(|| self.history().epoch());
        self.with(|options| options.pinned_epoch = Some(epoch))
    }

    /// A handle whose writes fail for a lost lock after this epoch.
    #[doc(hidden)]
    #[must_use]
    pub fn locked_in(&self, epoch: Epoch) -> Self {
        self.with(|options| options.lock_epoch = options.lock_epoch.or(Some(epoch)))
    }

    fn with(&self, change: impl FnOnce(&mut Options)) -> Self {
        let mut client = self.clone();
        change(Arc::make_mut(&mut client.options));
        client
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.shared.connection
    }

    pub(crate) fn history(&self) -> &History {
        &self.connection().connector.history
    }

    /// Reads the history ID again. It can change while a connection stays open, for example one to an edge.
    pub(crate) async fn read_history(&self) -> Result<(), Error> {
        let call = self.plain_call(Kind::Read);
        let read = self.connection().run(&call, &|session| Box::pin(async move { session.read_history().await })).await;
        read.map_err(Error::of_read)
    }

    /// For how long this handle retries.
    #[doc(hidden)]
    pub fn timeout(&self) -> Duration {
        self.options.timeout.unwrap_or(self.connection().connector.config.request_timeout)
    }

    /// Adds a response to the session, and returns its revision.
    pub(crate) fn on_response(&self, header: Option<ResponseHeader>) -> i64 {
        self.history().on_received(revision(header));
        revision(header)
    }

    /// A call without this handle's options.
    pub(crate) fn plain_call(&self, kind: Kind) -> Call {
        let dependency = self.options.pinned_epoch.map(Dependency::Revisions);
        Call { dependency, ..Call::persistent(kind, Some(self.timeout())) }
    }

    /// Fails inside the body of one of this connection's transactions. A write there would outlast an abort, and be
    /// repeated by each attempt.
    pub(crate) fn check_not_nested(&self) -> Result<(), Error> {
        if self.options.is_nested || attempts::is_in_body(self) {
            let message = "a write that is nested in a transaction would be applied even if that aborts: use `tx` for \
                           it, or a second client for an independent write";
            return Err(Error::new(ErrorKind::Nested, message));
        }
        Ok(())
    }

    /// A call with this handle's fences.
    pub(crate) fn fenced_call(&self, kind: Kind) -> Call {
        let mut call = self.plain_call(kind);
        // A lock is older than the transactions of its holder.
        call.dependency = self.options.lock_epoch.map(Dependency::Lock).or(call.dependency);
        for (key, token) in &self.options.fences {
            call.metadata.append_bin(Feature::Fences.key(), MetadataValue::from_bytes(&fences::text(key, *token)));
            call.features.push(Feature::Fences);
        }
        call
    }

    /// A call with all of this handle's options for writes.
    pub(crate) fn write_call(&self) -> Call {
        let mut call = self.fenced_call(Kind::Write);
        if let Some(protocol) = self.options.commit_protocol {
            call.metadata.insert(Feature::CommitProtocol.key(), MetadataValue::from_static(protocol.value()));
            call.features.push(Feature::CommitProtocol);
        }
        if self.options.ack == Ack::All {
            call.metadata.insert(Feature::Ack.key(), MetadataValue::from_static("all"));
            call.features.push(Feature::Ack);
        }
        call
    }

    pub(crate) async fn read(&self, level: Consistency, request: RangeRequest) -> Result<RangeResponse, CallError> {
        if level == Consistency::Session {
            match self.send_read(level, request.clone()).await {
                Err(error) if error.cause.server_error() == Some(ServerError::FutureRevision) => {}
                response => return response,
            }
            // If this finds a new history, the session starts again.
            let probe = RangeRequest { count_only: true, ..read_key(request.key.clone()) };
            self.send_read(Consistency::Strong, probe).await?;
        }
        self.send_read(level, request).await
    }

    async fn send_read(&self, level: Consistency, mut request: RangeRequest) -> Result<RangeResponse, CallError> {
        let mut call = self.plain_call(Kind::Read);
        call.first_attempt_timeout = self.connection().connector.config.failover;
        if let Some(value) = level.value(self.session_revision().max(self.options.session_revision_min)) {
            // A weak read does not require a leader.
            call.metadata.clear();
            call.reads_history = false;
            call.metadata.insert(Feature::Consistency.key(), value.parse().expect("a level is printable text"));
            call.features.push(Feature::Consistency);
        }
        if let Consistency::Snapshot(revision) = level
            && request.revision == 0
        {
            request.revision = revision;
        }
        let is_current = level == Consistency::Strong && request.revision == 0;
        let before = self.history().known();
        let response = self.connection().call(&call, request).await?;
        if is_current {
            self.history().on_current(before, revision(response.header));
        } else {
            self.on_response(response.header);
        }
        Ok(response)
    }

    /// Whether the current server has the feature.
    pub(crate) async fn supports(&self, feature: Feature) -> Result<bool, Error> {
        match self.require(feature).await {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Fails unless the current server has the feature.
    pub(crate) async fn require(&self, feature: Feature) -> Result<(), Error> {
        let call = Call { features: vec![feature], ..self.plain_call(Kind::Read) };
        self.connection().establish(&call).await.map_err(Error::of_read)
    }
}
