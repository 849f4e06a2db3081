//! The outcome of a commit. A transaction can write records, atomically with its other writes.
//!
//! Invariant: a record is written once. A query that finds none writes "not done", which makes a late commit fail. A
//! reported outcome therefore never changes, for at least half the TTL of the records.

use std::fmt;
use std::slice;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{PutRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use api::mvccpb::KeyValue;
use bytes::Bytes;
use tonic::{Code, Status};

use super::requests::{is_created_at, op, owned, pairs, random_id, read_key, revision};
use super::server_error::ServerError;
use super::writes::exclude_puts;
use super::{AttemptError, CallError};

/// The default prefix of the keys that record the outcomes of transactions.
pub const RECORDS: &str = "sinew-txn/";
/// The TTL of the records of IDs that users choose.
pub(crate) const ID_TTL: Duration = Duration::from_secs(1200);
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
            Self::NotDone | Self::Lost(_) => {
                "not committed, and it never will be: it conflicts with another write, or its request was lost".into()
            }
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
                 Each key that was read needs a guard, also inside a range, and so do each range and an id: read or \
                 write less, raise the limit, or use snapshot isolation"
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

/// Holds the lease for new records. Clients do not share it, since attaching a key to a lease requires write permission
/// for all keys of that lease.
#[derive(Debug)]
pub struct Records {
    /// A record expires with its lease. New records are attached to a lease only during the first half of this.
    ttl: Duration,
    lease: Mutex<Option<Lease>>,
}

#[derive(Debug)]
struct Lease {
    id: i64,
    requested_at: Instant,
    commits: u32,
}

impl Default for Records {
    fn default() -> Self {
        Self::new(ID_TTL)
    }
}

impl Records {
    pub(crate) const fn new(ttl: Duration) -> Self {
        Self { ttl, lease: Mutex::new(None) }
    }

    /// The revision of the commit with this record. If there is none, one that has not arrived yet will fail.
    pub async fn outcome(&self, store: &impl Store, key: Bytes) -> Result<Option<i64>, CommitError> {
        let (_, response) = self.send(store, Purpose::Settle, &TxnRequest::default(), &[key], NOT_DONE).await?;
        let response = response.map_err(|error| CommitError::Refused(error.cause))?;
        Ok(pairs(&response).find(|record| record.value != NOT_DONE).map(|record| record.create_revision))
    }

    /// Sends a commit with a record in each of `keys`, and queries the first one if the response is lost.
    pub(super) async fn commit(
        &self,
        store: &impl Store,
        request: TxnRequest,
        keys: &[Bytes],
    ) -> Result<i64, CommitError> {
        // Distinguishes this commit from any other with the same ID.
        let done = format!("done {}", random_id());
        let outcome_of = |record: &KeyValue| match record.value == done {
            true => Ok(record.create_revision),
            false => Err(CommitError::of_record(record)),
        };
        let (lease, response) = match keys {
            [] => (0, store.txn(Purpose::Commit, request).await),
            _ => self.send(store, Purpose::Commit, &request, keys, &done).await?,
        };
        let lost = match response {
            Ok(response) if response.succeeded => return Ok(revision(response.header)),
            Ok(response) => return pairs(&response).next().map_or(Err(CommitError::NotDone), outcome_of),
            Err(error) if error.may_be_applied => error.cause,
            Err(error) => return Err(CommitError::Refused(error.cause)),
        };
        let Some(key) = keys.first() else { return Err(CommitError::Unknown(lost)) };
        // On the lease of the commit: only while that lives does a missing record prove anything.
        let probe = with_records(&TxnRequest::default(), slice::from_ref(key), NOT_DONE, lease);
        let response = store.txn(Purpose::Settle, probe).await.map_err(|error| CommitError::Unknown(error.cause))?;
        match pairs(&response).next() {
            Some(record) if record.value != NOT_DONE => outcome_of(record),
            // Another client may have written it after the record of the commit had expired.
            Some(record) if record.lease != lease => Err(CommitError::Unknown(lost)),
            // This probe has written it, or an earlier attempt of it.
            Some(_) | None => Err(CommitError::Lost(lost)),
        }
    }

    /// Sends a request that writes records. Returns their lease, and the response.
    async fn send(
        &self,
        store: &impl Store,
        purpose: Purpose,
        request: &TxnRequest,
        keys: &[Bytes],
        text: &str,
    ) -> Result<(i64, Result<TxnResponse, CallError>), CommitError> {
        if let Some(lease) = self.use_lease() {
            match store.txn(purpose, with_records(request, keys, text, lease)).await {
                // Not applied. The lease may be revoked, or have a key that this user may not write.
                Err(error) if matches!(refusal_code(&error), Some(Code::NotFound | Code::PermissionDenied)) => {}
                response => return Ok((lease, response)),
            }
        }
        let requested_at = Instant::now();
        let granted = store.grant(self.ttl.as_secs().cast_signed()).await;
        let id = granted.map_err(|error| CommitError::Refused(error.cause))?;
        *self.lease.lock().unwrap_or_else(PoisonError::into_inner) = Some(Lease { id, requested_at, commits: 1 });
        match store.txn(purpose, with_records(request, keys, text, id)).await {
            Err(error) if refusal_code(&error) == Some(Code::PermissionDenied) => Err(CommitError::Denied),
            response => Ok((id, response)),
        }
    }

    /// The lease for one more commit, unless it is too old or full.
    fn use_lease(&self) -> Option<i64> {
        self.lease.lock().unwrap_or_else(PoisonError::into_inner).as_mut().and_then(|lease| {
            lease.commits = lease.commits.saturating_add(1);
            let has_capacity = lease.commits != REPLACING_COMMIT && lease.commits <= COMMITS_PER_LEASE_MAX;
            (lease.requested_at.elapsed() < self.ttl / 2 && has_capacity).then_some(lease.id)
        })
    }
}

/// The code of a request that was not applied.
pub(crate) fn refusal_code(error: &CallError) -> Option<Code> {
    if error.may_be_applied { None } else { error.cause.status().map(Status::code) }
}

/// Wraps the request so that it runs, and writes the records, only if none exists. Otherwise it reads them.
fn with_records(request: &TxnRequest, keys: &[Bytes], text: &str, lease: i64) -> TxnRequest {
    let mut request = request.clone();
    for key in keys {
        request.compare.push(is_created_at(key.clone(), 0));
        let put = PutRequest { key: key.clone(), value: owned(text), lease, ..Default::default() };
        request.success.push(op(Request::RequestPut(put)));
        request.failure.push(op(Request::RequestRange(read_key(key.clone()))));
    }
    exclude_puts(&mut request.success);
    request
}
