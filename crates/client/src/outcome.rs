//! The outcome of a commit. A transaction with an id writes a record under that id, atomically with its other writes.
//!
//! Invariant: a record is written once. A query that finds none writes "not done", which makes a late commit fail. A
//! reported outcome therefore never changes, for at least ten minutes.

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::str::FromStr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse};
use api::mvccpb::KeyValue;
use tonic::{Code, Status};

use crate::store::Store;
use crate::{Client, Error, ErrorCode};

/// The prefix of the keys that record the outcomes of transactions.
pub const RECORDS: &str = "sinew-txn/";
const NOT_DONE: &str = "not done";
/// A record expires with its lease. New records are attached to a lease only during the first half of its TTL.
const REMEMBERED_S: i64 = 1200;
/// The most records on one lease. For each new one, the server checks the user's permission for all existing ones.
const RECORDS_PER_LEASE_MAX: u32 = 256;

/// Identifies a transaction, so that its outcome can be queried.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TxnId(String);

impl TxnId {
    /// An id chosen by the caller, which must never have been used. Letters, digits and `-` are safe everywhere.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self(name.into())
    }

    /// A random 128-bit id.
    #[must_use]
    pub fn random() -> Self {
        let random = RandomState::new();
        Self(format!("{:016x}{:016x}", random.hash_one(0u8), random.hash_one(1u8)))
    }

    pub(crate) fn record(&self) -> String {
        format!("{RECORDS}{}", self.0)
    }
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for TxnId {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self::new(text))
    }
}

/// The outcome of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Committed at this revision.
    Done(i64),
    /// Not committed, and never will be: it conflicted with another write, or its request was lost.
    NotDone,
    /// The response was lost. If the transaction has an id, query [`Client::outcome`] later.
    Unknown,
}

/// The recorded outcome of an id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recorded {
    /// A transaction was committed under it, at this revision.
    Done(i64),
    /// None was committed under it in the last ten minutes, and one that is in flight will not be. This says nothing
    /// about an older commit, whose record may have expired.
    NotRecently,
}

/// Holds the lease for new records. Clients do not share it, since attaching a key to a lease requires write permission
/// for all keys of that lease.
#[derive(Debug, Default)]
pub(crate) struct Records(Mutex<Option<Lease>>);

#[derive(Debug)]
struct Lease {
    id: i64,
    requested_at: Instant,
    records: u32,
}

impl Records {
    /// The lease for one more record, unless it is too old or full.
    fn use_lease(&self) -> Option<i64> {
        let young = Duration::from_secs(REMEMBERED_S.unsigned_abs() / 2);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).as_mut().and_then(|lease| {
            lease.records = lease.records.saturating_add(1);
            (lease.requested_at.elapsed() < young && lease.records <= RECORDS_PER_LEASE_MAX).then_some(lease.id)
        })
    }
}

impl<S: Store> Client<S> {
    /// Queries the outcome of the transaction with this id. A commit that has not arrived yet will fail.
    ///
    /// # Errors
    /// The outcome cannot be determined at the moment, or the user may not read and write the record.
    pub async fn outcome(&self, id: &TxnId) -> Result<Recorded, Error> {
        let (_, response) = self.send_with_record(&TxnRequest::default(), id, NOT_DONE).await?;
        let response = response.map_err(Error::Refused)?;
        let done = pairs(&response).find(|record| record.value != NOT_DONE);
        Ok(done.map_or(Recorded::NotRecently, |record| Recorded::Done(record.create_revision)))
    }

    /// Sends a commit that leaves no record.
    pub(crate) async fn commit_unnamed(&self, request: TxnRequest) -> Result<Outcome, Error> {
        match self.store.txn(request).await {
            Ok(response) => Ok(outcome_of(&response)),
            Err(status) if is_refusal(&status) => Err(Error::Refused(status)),
            Err(_) => Ok(Outcome::Unknown),
        }
    }

    /// Sends a commit with its record, and queries the record if the response is lost.
    pub(crate) async fn commit_named(&self, request: &TxnRequest, id: &TxnId) -> Result<Outcome, Error> {
        // Distinguishes this commit from any other with the same id.
        let done = format!("done {}", TxnId::random());
        let committed = |record: &KeyValue| match record.value == done {
            true => Ok(Outcome::Done(record.create_revision)),
            false => Err(Error::IdUsed { id: id.clone(), revision: record.create_revision }),
        };
        match self.send_with_record(request, id, &done).await? {
            (_, Ok(response)) => match pairs(&response).next() {
                None => Ok(outcome_of(&response)),
                Some(record) if record.value == NOT_DONE => Err(Error::IdClosed(id.clone())),
                Some(record) => committed(record),
            },
            (_, Err(status)) if is_refusal(&status) => Err(Error::Refused(status)),
            (lease, Err(_)) => {
                // On the lease of the commit: only while that lives does a missing record prove anything.
                let probe = with_record(&TxnRequest::default(), id, NOT_DONE, lease);
                let Ok(response) = self.store.txn(probe).await else { return Ok(Outcome::Unknown) };
                match pairs(&response).next() {
                    None => Ok(Outcome::NotDone),
                    Some(record) if record.value == NOT_DONE => Ok(Outcome::Unknown),
                    Some(record) => committed(record),
                }
            }
        }
    }

    /// Sends a request that writes a record. Returns the record's lease, and the response.
    async fn send_with_record(
        &self,
        request: &TxnRequest,
        id: &TxnId,
        text: &str,
    ) -> Result<(i64, Result<TxnResponse, Status>), Error> {
        if let Some(lease) = self.records.use_lease() {
            match self.store.txn(with_record(request, id, text, lease)).await {
                // Not applied. The lease may be revoked, or have a key that this user may not write.
                Err(status) if matches!(status.code(), Code::NotFound | Code::PermissionDenied) => {}
                response => return Ok((lease, response)),
            }
        }
        let requested_at = Instant::now();
        let lease = self.store.grant(REMEMBERED_S).await.map_err(Error::Refused)?;
        *self.records.0.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Lease { id: lease, requested_at, records: 1 });
        match self.store.txn(with_record(request, id, text, lease)).await {
            Err(status) if status.code() == Code::PermissionDenied => Err(Error::Denied(id.clone())),
            response => Ok((lease, response)),
        }
    }
}

/// Wraps the request so that it runs, and writes a record, only if none exists. Otherwise it reads the record.
fn with_record(request: &TxnRequest, id: &TxnId, text: &str, lease: i64) -> TxnRequest {
    let mut request = request.clone();
    let key = || id.record().into();
    request.compare.push(Compare {
        key: key(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Default::default()
    });
    let put = PutRequest { key: key(), value: text.to_owned().into(), lease, ..Default::default() };
    request.success.push(op(Request::RequestPut(put)));
    request.failure.push(op(Request::RequestRange(RangeRequest { key: key(), ..Default::default() })));
    request
}

pub(crate) const fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// What the reads of a request found.
pub(crate) fn pairs(reply: &TxnResponse) -> impl Iterator<Item = &KeyValue> {
    reply.responses.iter().flat_map(|response| match &response.response {
        Some(Response::ResponseRange(found)) => &found.kvs[..],
        _ => &[],
    })
}

fn outcome_of(response: &TxnResponse) -> Outcome {
    match response.succeeded {
        true => Outcome::Done(response.header.as_ref().map_or(0, |header| header.revision)),
        false => Outcome::NotDone,
    }
}

/// Whether the request was certainly not applied. `Unavailable` may also mean a lost connection.
fn is_refusal(status: &Status) -> bool {
    if ErrorCode::of(status) == Some(ErrorCode::ResponseDropped) {
        return false;
    }
    matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::ResourceExhausted
            | Code::FailedPrecondition
            | Code::OutOfRange
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_whose_response_was_dropped_is_not_a_refusal() {
        let mut status = Status::out_of_range("any text");
        assert!(is_refusal(&status));
        ErrorCode::ResponseDropped.attach(&mut status);
        assert!(!is_refusal(&status));
    }
}
