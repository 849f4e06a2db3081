//! The outcome of a commit. A transaction can write records, atomically with its other writes.
//!
//! Invariant: a record is written once. A query that finds none writes "not done", which makes a late commit fail. A
//! reported outcome therefore never changes while the record exists: for its retention, or else until it is deleted.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{PutRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::requests::{is_created_at, op, owned, pairs, random_id, read_key, revision};
use super::server_error::ServerError;
use super::writes::exclude_puts;
use super::{AttemptError, CallError};

/// The default prefix of the keys that record the outcomes of transactions.
pub const RECORDS: &str = "sinew-txn/";
const NOT_DONE: &str = "not done";
/// The most commits on one lease. For each new record, the server checks the user's permission for all existing ones.
const COMMITS_PER_LEASE_MAX: u32 = 256;
/// This commit replaces the lease early, so that concurrent commits do not each grant one.
const REPLACING_COMMIT: u32 = 192;

/// The calls that transactions need.
pub trait Store {
    /// Reads a range, linearizably.
    fn range(&self, request: RangeRequest) -> impl Future<Output = Result<RangeResponse, CallError>>;

    /// Executes a transaction of the etcd API.
    fn txn(&self, purpose: Purpose, request: TxnRequest) -> impl Future<Output = Result<TxnResponse, CallError>>;

    /// Grants a lease and returns its ID.
    fn grant(&self, ttl_s: i64) -> impl Future<Output = Result<i64, CallError>>;
}

/// What a request is for, which determines how it is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// It only reads.
    Read,
    /// It must be applied at most once, and pass the client's fences.
    Commit,
    /// It determines an outcome. It should be repeated until it succeeds, and without fences, which may be lost by now.
    Settle,
}

/// Why a commit has failed. Except with [`CommitError::Unknown`], nothing was written.
#[derive(Debug)]
pub enum CommitError {
    /// It conflicted with another write.
    NotDone,
    /// Its request was lost or came too late, and will never be applied.
    Lost(AttemptError),
    /// It may have been applied.
    Unknown(AttemptError),
    /// The cluster is unreachable or rejected the request.
    Refused(AttemptError),
    /// The user lacks a permission, perhaps the one for a record.
    Denied,
    /// Another transaction was committed with one of the records, at this revision.
    IdUsed(i64),
    /// The outcome was queried before the commit arrived.
    IdClosed,
    /// The transaction is too large for one request.
    TooLarge {
        /// The number of conditions.
        guards: usize,
        /// The number of writes.
        writes: usize,
    },
}

impl CommitError {
    /// The text for the user, about a transaction with this ID whose record is under `prefix`.
    pub fn describe(&self, prefix: impl fmt::Display, id: &str) -> String {
        match self {
            Self::NotDone => "not committed, and it never will be, because of a conflict".into(),
            Self::Lost(_) => "not committed, and it never will be: its request was lost".into(),
            Self::Unknown(cause) | Self::Refused(cause) => cause.to_string(),
            Self::Denied => format!(
                "permission denied: in addition to the permissions for its own keys, a transaction with an id needs \
                 read and write permission for its record, the key {prefix}{id}"
            ),
            Self::IdUsed(revision) => {
                format!("the id {id} was already used by a transaction at revision {revision}: nothing was written")
            }
            Self::IdClosed => format!(
                "the outcome of {id} was queried before this commit arrived: nothing was written; use another id"
            ),
            Self::TooLarge { guards, writes } => format!(
                "the transaction needs {guards} guards and writes {writes} keys, which exceeds the server's limit for \
                 one request (16,384 in total, or --max-txn-ops of each; 128 by default before Sinew 0.5 and in etcd). \
                 Each key that was read needs a guard, also inside a range, and so do each range and an id: pass a \
                 limit to a list, write less, raise the server's limit, or use snapshot isolation"
            ),
        }
    }

    /// Adds the size of the request if that is why it was refused.
    pub(crate) fn with_size(self, guards: usize, writes: usize) -> Self {
        match self {
            Self::Refused(cause) if cause.server_error() == Some(ServerError::TooManyOperations) => {
                Self::TooLarge { guards, writes }
            }
            error => error,
        }
    }

    /// The error for a transaction that finds the record of another one.
    pub(crate) fn of_record(record: &KeyValue) -> Self {
        if record.value == NOT_DONE { Self::IdClosed } else { Self::IdUsed(record.create_revision) }
    }
}

/// Holds the leases for new records, by their retention. Clients do not share them, since attaching a key to a lease
/// requires write permission for all keys of that lease.
#[derive(Debug, Default)]
pub struct Records(Mutex<BTreeMap<Duration, Lease>>);

/// The key in which a commit is recorded.
#[derive(Debug, Clone)]
pub struct Record {
    /// The key.
    pub key: Bytes,
    /// How long it is kept at least, and half as long as it may be. Without one, it has no lease.
    pub retention: Option<Duration>,
}

#[derive(Debug)]
struct Lease {
    id: i64,
    requested_at: Instant,
    commits: u32,
}

impl Records {
    /// The revision of the commit with this record. If there is none, one that has not arrived yet will fail.
    pub async fn outcome(&self, store: &impl Store, record: &Record) -> Result<Option<i64>, CommitError> {
        let (_, response) = self.send(store, Purpose::Settle, &TxnRequest::default(), record, NOT_DONE).await?;
        let response = response.map_err(|error| CommitError::Refused(error.cause))?;
        Ok(pairs(&response).find(|record| record.value != NOT_DONE).map(|record| record.create_revision))
    }

    /// Sends a commit with its record, if it has one, and queries that if the response is lost.
    pub(super) async fn commit(
        &self,
        store: &impl Store,
        request: TxnRequest,
        record: Option<&Record>,
    ) -> Result<i64, CommitError> {
        let done = done();
        let outcome_of = |record: &KeyValue| match record.value == done {
            true => Ok(record.create_revision),
            false => Err(CommitError::of_record(record)),
        };
        let (lease, response) = match record {
            None => (0, store.txn(Purpose::Commit, request).await),
            Some(record) => self.send(store, Purpose::Commit, &request, record, &done).await?,
        };
        let lost = match response {
            Ok(response) if response.succeeded => return Ok(revision(response.header)),
            Ok(response) => return pairs(&response).next().map_or(Err(CommitError::NotDone), outcome_of),
            Err(error) if error.may_be_applied => error.cause,
            Err(error) => return Err(CommitError::Refused(error.cause)),
        };
        let Some(record) = record else { return Err(CommitError::Unknown(lost)) };
        // On the lease of the commit: only while that lives does a missing record prove anything.
        let probe = with_record(&TxnRequest::default(), &record.key, NOT_DONE, lease);
        let response = store.txn(Purpose::Settle, probe).await.map_err(|error| CommitError::Unknown(error.cause))?;
        match pairs(&response).next() {
            Some(record) if record.value != NOT_DONE => outcome_of(record),
            // Another client may have written it after the record of the commit had expired.
            Some(record) if lease != 0 && record.lease != lease => Err(CommitError::Unknown(lost)),
            // This probe has written it, or an earlier attempt of it.
            Some(_) | None => Err(CommitError::Lost(lost)),
        }
    }

    /// The lease for one more record with this retention, or 0 without one.
    pub(crate) async fn lease(&self, store: &impl Store, retention: Option<Duration>) -> Result<i64, CallError> {
        let Some(retention) = retention else { return Ok(0) };
        match self.use_lease(retention) {
            Some(id) => Ok(id),
            None => self.grant(store, retention).await,
        }
    }

    /// Makes later records use new leases. One may have been revoked, or have a key that the user may no longer write.
    pub(crate) fn forget_leases(&self) {
        self.0.lock().clear();
    }

    /// Sends a request that writes a record. Returns its lease, and the response.
    async fn send(
        &self,
        store: &impl Store,
        purpose: Purpose,
        request: &TxnRequest,
        record: &Record,
        text: &str,
    ) -> Result<(i64, Result<TxnResponse, CallError>), CommitError> {
        if let Some(lease) = record.retention.and_then(|retention| self.use_lease(retention)) {
            match store.txn(purpose, with_record(request, &record.key, text, lease)).await {
                // Not applied. The lease may be revoked, or have a key that this user may not write.
                Err(error) if matches!(refusal_code(&error), Some(Code::NotFound | Code::PermissionDenied)) => {}
                response => return Ok((lease, response)),
            }
        }
        let lease = match record.retention {
            Some(retention) => self.grant(store, retention).await.map_err(|error| CommitError::Refused(error.cause))?,
            None => 0,
        };
        match store.txn(purpose, with_record(request, &record.key, text, lease)).await {
            Err(error) if refusal_code(&error) == Some(Code::PermissionDenied) => Err(CommitError::Denied),
            response => Ok((lease, response)),
        }
    }

    /// A lease takes new records during the first half of its TTL.
    async fn grant(&self, store: &impl Store, retention: Duration) -> Result<i64, CallError> {
        let requested_at = Instant::now();
        let id = store.grant(i64::try_from(2 * retention.as_millis().div_ceil(1000)).unwrap_or(i64::MAX)).await?;
        let mut leases = self.0.lock();
        leases.retain(|retention, lease| lease.requested_at.elapsed() < *retention);
        leases.insert(retention, Lease { id, requested_at, commits: 1 });
        Ok(id)
    }

    /// The lease for one more commit, unless it is too old or full.
    fn use_lease(&self, retention: Duration) -> Option<i64> {
        let mut leases = self.0.lock();
        let lease = leases.get_mut(&retention)?;
        lease.commits = lease.commits.saturating_add(1);
        let has_capacity = lease.commits != REPLACING_COMMIT && lease.commits <= COMMITS_PER_LEASE_MAX;
        (lease.requested_at.elapsed() < retention && has_capacity).then_some(lease.id)
    }
}

/// The value of a commit's record. It distinguishes that commit from any other with the same ID.
pub(super) fn done() -> String {
    format!("done {}", random_id())
}

/// The code of a request that was not applied.
pub(crate) fn refusal_code(error: &CallError) -> Option<Code> {
    if error.may_be_applied { None } else { error.cause.status().map(Status::code) }
}

/// Wraps the request so that it runs, and writes the record, only if that does not exist. Otherwise it reads it.
fn with_record(request: &TxnRequest, key: &Bytes, text: &str, lease: i64) -> TxnRequest {
    let mut request = request.clone();
    request.compare.push(is_created_at(key.clone(), 0));
    let put = PutRequest { key: key.clone(), value: owned(text), lease, ..Default::default() };
    request.success.push(op(Request::RequestPut(put)));
    request.failure.push(op(Request::RequestRange(read_key(key.clone()))));
    exclude_puts(&mut request.success);
    request
}
