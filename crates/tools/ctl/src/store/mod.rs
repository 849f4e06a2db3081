//! A cluster that `backup`, `migrate`, `verify` and `revert` work with for a long time: Sinew, or etcd 3.4 or later.
//!
//! Unlike [`Client`], which connects for each request, a [`Store`] keeps one [`Session`] and replaces it when it fails.
//! Invariants: it repeats only requests that are safe to repeat, and every member that it uses belongs to the cluster
//! that it reached first.

mod feed;
mod flags;
mod keys;
mod leases;
mod limit_wait;
mod settings;
mod users;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::{RangeRequest, StatusRequest};
use api::sinew::v1::{
    CopyProgress, ImportStatusRequest, ImportStatusResponse, ReplicationStatusRequest, ReplicationStatusResponse,
    ReportProgressRequest,
};
use base::HistoryId;
use bytes::Bytes;
use connect::client::UnaryRequest;
use connect::identity::Identity;
use connect::server_error::{ServerError, is_transient};
use connect::{Client, Failure, Session, Settings};
use sinew_client::raw::{Failover, RETRY_BACKOFF};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

pub(crate) use feed::{Feed, compacted, from_wire, to_wire};
pub(crate) use flags::{AgainstFlags, DestFlags, FromFlags};
pub(crate) use keys::{ALL_KEYS, PageSource, Pages, Pairs};
pub(crate) use limit_wait::{LimitRefusal, LimitWait};
pub(crate) use settings::{auto_flags, limit_flags, partitioning_differences, shares_auto};
pub(crate) use users::{AuthVersion, Users};

/// The largest response to a unary call. A page of keys that exceeds it is requested again with fewer keys.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Why a step failed.
#[derive(Debug)]
pub(crate) enum Error {
    /// No member served a request. Repeating the step may succeed.
    Unavailable(String),
    /// A member rejected a request, and so would every other.
    Rejected {
        /// The member's response.
        status: Status,
        /// The text for the user.
        message: String,
    },
    /// The changes that are to be copied next are compacted. The text is for a user of `migrate`.
    Compacted(String),
    /// The command cannot continue.
    Fatal(Failure),
}

impl Error {
    /// An error that ends the command with exit code 1.
    pub(crate) fn fatal(message: String) -> Self {
        Self::Fatal(Failure::Request(message))
    }

    /// The status code of a rejection.
    pub(crate) fn code(&self) -> Option<Code> {
        self.status().map(Status::code)
    }

    /// Whether this is a rejection with `error`.
    pub(crate) fn is(&self, error: ServerError) -> bool {
        self.status().and_then(ServerError::of) == Some(error)
    }

    fn status(&self) -> Option<&Status> {
        match self {
            Self::Rejected { status, .. } => Some(status),
            Self::Unavailable(_) | Self::Compacted(_) | Self::Fatal(_) => None,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Unavailable(message) | Error::Compacted(message) | Error::Rejected { message, .. } => {
                Self::Request(message)
            }
            Error::Fatal(failure) => failure,
        }
    }
}

impl From<archive::Error> for Error {
    fn from(error: archive::Error) -> Self {
        match error {
            archive::Error::Unavailable(reason) => Self::Unavailable(reason),
            archive::Error::Damaged(_) | archive::Error::Refused(_) => Self::fatal(error.to_string()),
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Fatal(failure)
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Self::Fatal(error.into())
    }
}

/// A cluster.
pub(crate) struct Store {
    /// What messages call it.
    name: &'static str,
    /// The flag that gives its credentials, if they must be those of a root user.
    user_flag: Option<&'static str>,
    settings: Settings,
    /// The read that finds the revision.
    probe: RangeRequest,
    /// Whether its requests claim the exemption from limits, and from the refusal of reads after a switch.
    is_exempt: bool,
    cluster: Cell<Option<u64>>,
    links: Failover<Link>,
}

/// An authenticated connection to one member.
pub(crate) struct Link {
    name: &'static str,
    user_flag: Option<&'static str>,
    pub(crate) session: Session,
    has_password: bool,
    timeout: Duration,
}

impl Store {
    /// Connects lazily.
    pub(crate) fn new(name: &'static str, user_flag: &'static str, settings: Settings) -> Self {
        let links = Failover::new(settings.endpoints.len(), 0);
        Self {
            name,
            user_flag: Some(user_flag),
            settings,
            probe: probe(),
            is_exempt: true,
            cluster: Cell::default(),
            links,
        }
    }

    /// For a user who may read only some keys, among them this one.
    pub(crate) fn with_probe_of(self, key: Bytes) -> Self {
        Self { probe: RangeRequest { key, count_only: true, ..RangeRequest::default() }, user_flag: None, ..self }
    }

    /// For a command that must not keep reading a cluster after a switch to its standby.
    pub(crate) fn without_exemption(self) -> Self {
        Self { is_exempt: false, ..self }
    }

    /// What messages call this cluster.
    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    /// The ID of the cluster; 0 until a request has succeeded.
    pub(crate) fn id(&self) -> u64 {
        self.cluster.get().unwrap_or(0)
    }

    /// The history ID, from a linearizable read; `None` for etcd and for a source below cluster version 5. It is not
    /// cached, because a restore or a recovery changes it behind the same endpoints.
    pub(crate) async fn history(&self) -> Result<Option<HistoryId>, Error> {
        Ok(HistoryId::new(self.replication_status().await?.history_id))
    }

    /// The history IDs, the lag and the fence, from a linearizable read. etcd has none of them.
    pub(crate) async fn replication_status(&self) -> Result<ReplicationStatusResponse, Error> {
        match self.call(ReplicationStatusRequest { linearizable: true }).await {
            Err(error) if error.code() == Some(Code::Unimplemented) => Ok(ReplicationStatusResponse::default()),
            response => response,
        }
    }

    /// Connects to both clusters, and fails if they are the same one or cannot be distinguished.
    pub(crate) async fn connect_with(&self, other: &Self) -> Result<(), Error> {
        tokio::try_join!(self.revision(), other.revision())?;
        if self.cluster.get() != other.cluster.get() {
            return Ok(());
        }
        let history = self.history().await?;
        // The ID of a single cluster may change between two reads, but never changes back.
        if other.history().await? != history && self.history().await? == history {
            return Ok(());
        }
        let advice = match history {
            Some(_) => "",
            None => {
                ". If they are correct, these are two clusters with the same cluster ID and no history IDs: upgrade \
                 all their members, or restore one of them with another --initial-cluster-token"
            }
        };
        Err(Error::Fatal(Failure::Usage(format!(
            "{} ({}) and {} ({}) are the same cluster; check the endpoints{advice}",
            self.name,
            self.settings.endpoints.join(","),
            other.name,
            other.settings.endpoints.join(",")
        ))))
    }

    /// The current revision, from a linearizable read.
    pub(crate) async fn revision(&self) -> Result<i64, Error> {
        self.with_link(async |link| self.revision_at(link).await).await
    }

    /// The state of the import; `None` for etcd and for a source before release 0.3.
    pub(crate) async fn import_status(&self) -> Result<Option<ImportStatusResponse>, Error> {
        match self.call(ImportStatusRequest::default()).await {
            Err(error) if error.code() == Some(Code::Unimplemented) => Ok(None),
            response => response.map(Some),
        }
    }

    /// Records the progress of a copy. Returns false if the cluster already has the maximum number of backups.
    pub(crate) async fn report(&self, progress: CopyProgress) -> Result<bool, Error> {
        match self.call(ReportProgressRequest { progress: Some(progress) }).await {
            Err(error) if error.code() == Some(Code::FailedPrecondition) => Ok(false),
            response => response.map(|_| true),
        }
    }

    /// Sends a request that is safe to repeat.
    pub(crate) async fn call<M: UnaryRequest + Clone>(&self, message: M) -> Result<M::Response, Error> {
        self.with_link(async |link| link.call(message.clone()).await).await
    }

    /// Runs `step` at one member, and repeats it at others while they are unavailable. The retries outlast an election,
    /// but a cluster that was never reached is reported after the dial timeout.
    pub(crate) async fn with_link<T>(&self, step: impl AsyncFn(&Arc<Link>) -> Result<T, Error>) -> Result<T, Error> {
        let started = Instant::now();
        loop {
            let mut reasons = Vec::new();
            for _ in &self.settings.endpoints {
                let result = match self.link().await {
                    Ok(link) => self.release_if_failed(&link, step(&link).await),
                    Err(error) => Err(error),
                };
                match result {
                    Err(Error::Unavailable(reason)) => reasons.push(reason),
                    result => return result,
                }
            }
            let more = if self.cluster.get().is_some() { self.settings.command_timeout } else { Duration::ZERO };
            if started.elapsed() >= self.settings.dial_timeout + more {
                return Err(Error::Unavailable(reasons.join("; ")));
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Makes the next request use another endpoint if `result` shows that `link` has failed.
    pub(crate) fn release_if_failed<T>(&self, link: &Arc<Link>, result: Result<T, Error>) -> Result<T, Error> {
        if matches!(result, Err(Error::Unavailable(_))) && self.links.discard(link) {
            link.skip_address();
        }
        result
    }

    async fn link(&self) -> Result<Arc<Link>, Error> {
        self.links.get(|at| self.connect(&self.settings.endpoints[at])).await
    }

    async fn connect(&self, endpoint: &str) -> Result<Link, Error> {
        let session = Client::new(&self.settings).open(endpoint).await;
        let unreachable =
            |reason| Error::Unavailable(format!("cannot connect to {} at {endpoint}: {reason}", self.name));
        let session = session.map_err(unreachable)?;
        let link = Link {
            name: self.name,
            user_flag: self.user_flag,
            session: if self.is_exempt { session.claiming_exemption() } else { session },
            has_password: matches!(self.settings.identity, Identity::Password { .. }),
            timeout: self.settings.command_timeout,
        };
        link.in_time(link.session.authenticate()).await.inspect_err(|_| link.skip_address())?;
        self.revision_at(&link).await.inspect_err(|_| link.skip_address())?;
        Ok(link)
    }

    /// Reads the revision at one member. Afterwards that member has applied everything that was committed before,
    /// including leases and users.
    pub(crate) async fn revision_at(&self, link: &Link) -> Result<i64, Error> {
        let read = link.call(self.probe.clone()).await?;
        let header = read.header.unwrap_or_default();
        match self.cluster.get() {
            Some(first) if first != header.cluster_id => Err(Error::fatal(format!(
                "{} belongs to cluster {:x}, but {} was cluster {first:x}: either it has been replaced, as \
                 after a restore or the loss of all its data, or the endpoints belong to several clusters",
                link.session.endpoint, header.cluster_id, self.name
            ))),
            Some(_) | None => {
                self.cluster.set(Some(header.cluster_id));
                Ok(header.revision)
            }
        }
    }
}

impl Link {
    /// Makes the next link to this endpoint prefer another of its addresses.
    fn skip_address(&self) {
        self.session.skip_address();
    }

    /// Sends a request once.
    pub(crate) async fn call<M: UnaryRequest>(&self, message: M) -> Result<M::Response, Error> {
        self.in_time(self.session.call(message, RESPONSE_BYTES_MAX)).await
    }

    /// The major and minor version of the etcd API that the member reports.
    pub(crate) async fn version(&self) -> Result<(u32, u32), Error> {
        let version = self.call(StatusRequest {}).await?.version;
        let mut numbers = version.split('.').map_while(|number| number.parse().ok());
        let unknown = || Error::fatal(format!("{} reports the unknown version {version:?}", self.name));
        numbers.next().zip(numbers.next()).ok_or_else(unknown)
    }

    /// Applies the command timeout.
    pub(crate) async fn in_time<T>(&self, response: impl Future<Output = Result<T, Status>>) -> Result<T, Error> {
        let timed_out = |_| Err(Status::deadline_exceeded("the request timed out"));
        timeout(self.timeout, response).await.unwrap_or_else(timed_out).map_err(|status| self.error(status))
    }

    /// Classifies and describes a status from this member.
    pub(crate) fn error(&self, status: Status) -> Error {
        let error = ServerError::of(&status);
        let is_temporary = match error {
            // The next connection obtains a new token.
            Some(ServerError::StaleToken) => self.has_password,
            Some(ServerError::UserNameEmpty) => self.has_password && !self.session.has_token(),
            _ => is_transient(&status) || status.code() == Code::ResourceExhausted,
        };
        let advice = match (error, self.user_flag) {
            (Some(ServerError::UserNameEmpty), Some(flag)) => format!("; authentication is enabled: add {flag} root"),
            (Some(ServerError::PermissionDenied), Some(flag)) => format!("; give {flag} a user with the root role"),
            _ => String::new(),
        };
        let Session { endpoint, connector, .. } = &self.session;
        let message = format!("{} at {endpoint}: {}{advice}", self.name, connector.explain(status.clone()));
        if is_temporary { Error::Unavailable(message) } else { Error::Rejected { status, message } }
    }
}

/// A range that is almost certainly empty, but involves every partition, because any of them may hold lanes of jobs.
pub(crate) fn probe() -> RangeRequest {
    let (key, range_end) = (Bytes::from_static(b"sinew-jobs/"), Bytes::from_static(b"sinew-jobs/!"));
    RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() }
}
