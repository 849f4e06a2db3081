//! What became of a commit. A transaction with an id writes a record under it, in the same request as everything else.
//!
//! Invariant: a record is written once. Whoever finds none writes "not done" there, and a commit that comes later finds
//! that. So an answer never changes, for at least ten minutes.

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
use crate::{Client, Error};

/// What the names of records begin with.
const RECORDS: &str = "sinew-txn/";
const NOT_DONE: &str = "not done";
/// A record lives as long as the lease that it hangs on. A lease is used for new ones during the first half of its
/// life.
const REMEMBERED_S: i64 = 1200;
/// Records on one lease. For each new one the server checks the user's permission for all that are there.
const RECORDS_PER_LEASE_MAX: u32 = 256;

/// Names a transaction, so that its outcome can be asked for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TxnId(String);

impl TxnId {
    /// A name of the caller's choice, never used before. Letters, digits and `-` are safe everywhere.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self(name.into())
    }

    /// A random name of 128 bits.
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

/// What became of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// All of it is done, at this revision.
    Done(i64),
    /// Nothing is done, and never will be: others changed what it depends on, or its request was lost.
    NotDone,
    /// The answer was lost. If the transaction has an id, [`Client::outcome`] may tell later.
    Unknown,
}

/// What the cluster remembers of an id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recorded {
    /// A transaction was committed under it, at this revision.
    Done(i64),
    /// None was committed under it in the last ten minutes, and one that is on its way will not be. Of a commit that
    /// was sent longer ago this says nothing: its record may have expired.
    NotRecently,
}

/// Has the lease on which new records hang. Clients share none, since a user may attach a key only to a lease all of
/// whose keys they may write.
#[derive(Debug, Default)]
pub(crate) struct Records(Mutex<Option<Lease>>);

#[derive(Debug)]
struct Lease {
    id: i64,
    asked_at: Instant,
    records: u32,
}

impl Records {
    /// The lease for one more record, if it has time and room.
    fn use_lease(&self) -> Option<i64> {
        let young = Duration::from_secs(REMEMBERED_S.unsigned_abs() / 2);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).as_mut().and_then(|lease| {
            lease.records = lease.records.saturating_add(1);
            (lease.asked_at.elapsed() < young && lease.records <= RECORDS_PER_LEASE_MAX).then_some(lease.id)
        })
    }
}

impl<S: Store> Client<S> {
    /// What became of the transaction with this id. One that has not come by now will not be done.
    ///
    /// # Errors
    /// Nobody can tell now, or the user may not read and write the record.
    pub async fn outcome(&self, id: &TxnId) -> Result<Recorded, Error> {
        let (_, answer) = self.send_with_record(&TxnRequest::default(), id, NOT_DONE).await?;
        let answer = answer.map_err(Error::Refused)?;
        let done = pairs(&answer).find(|record| record.value != NOT_DONE);
        Ok(done.map_or(Recorded::NotRecently, |record| Recorded::Done(record.create_revision)))
    }

    /// Sends a commit that leaves no record.
    pub(crate) async fn commit_unnamed(&self, request: TxnRequest) -> Result<Outcome, Error> {
        match self.store.txn(request).await {
            Ok(answer) => Ok(outcome_of(&answer)),
            Err(status) if is_refusal(status.code()) => Err(Error::Refused(status)),
            Err(_) => Ok(Outcome::Unknown),
        }
    }

    /// Sends a commit with its record, and asks for that if the answer is lost.
    pub(crate) async fn commit_named(&self, request: &TxnRequest, id: &TxnId) -> Result<Outcome, Error> {
        // Tells this commit from any other one that was given the same id.
        let done = format!("done {}", TxnId::random());
        let committed = |record: &KeyValue| match record.value == done {
            true => Ok(Outcome::Done(record.create_revision)),
            false => Err(Error::IdUsed { id: id.clone(), revision: record.create_revision }),
        };
        match self.send_with_record(request, id, &done).await? {
            (_, Ok(answer)) => match pairs(&answer).next() {
                None => Ok(outcome_of(&answer)),
                Some(record) if record.value == NOT_DONE => Err(Error::IdClosed(id.clone())),
                Some(record) => committed(record),
            },
            (_, Err(status)) if is_refusal(status.code()) => Err(Error::Refused(status)),
            (lease, Err(_)) => {
                // On the lease of the commit: only while that lives does a missing record prove anything.
                let question = with_record(&TxnRequest::default(), id, NOT_DONE, lease);
                let Ok(answer) = self.store.txn(question).await else { return Ok(Outcome::Unknown) };
                match pairs(&answer).next() {
                    None => Ok(Outcome::NotDone),
                    Some(record) if record.value == NOT_DONE => Ok(Outcome::Unknown),
                    Some(record) => committed(record),
                }
            }
        }
    }

    /// Sends a request that writes a record. Returns the record's lease, and the answer.
    async fn send_with_record(
        &self,
        request: &TxnRequest,
        id: &TxnId,
        text: &str,
    ) -> Result<(i64, Result<TxnResponse, Status>), Error> {
        if let Some(lease) = self.records.use_lease() {
            match self.store.txn(with_record(request, id, text, lease)).await {
                // Nothing was done. The lease may be revoked, or have a key that this user may not write.
                Err(status) if matches!(status.code(), Code::NotFound | Code::PermissionDenied) => {}
                answer => return Ok((lease, answer)),
            }
        }
        let asked_at = Instant::now();
        let lease = self.store.grant(REMEMBERED_S).await.map_err(Error::Refused)?;
        *self.records.0.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Lease { id: lease, asked_at, records: 1 });
        match self.store.txn(with_record(request, id, text, lease)).await {
            Err(status) if status.code() == Code::PermissionDenied => Err(Error::Denied(id.clone())),
            answer => Ok((lease, answer)),
        }
    }
}

/// The request, done only if there is no record yet, and writing one. Otherwise it reads the record.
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
pub(crate) fn pairs(answer: &TxnResponse) -> impl Iterator<Item = &KeyValue> {
    answer.responses.iter().flat_map(|response| match &response.response {
        Some(Response::ResponseRange(found)) => &found.kvs[..],
        _ => &[],
    })
}

fn outcome_of(answer: &TxnResponse) -> Outcome {
    match answer.succeeded {
        true => Outcome::Done(answer.header.as_ref().map_or(0, |header| header.revision)),
        false => Outcome::NotDone,
    }
}

/// Whether the server surely has done nothing. `Unavailable` may also stand for a lost connection.
const fn is_refusal(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::NotFound
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::ResourceExhausted
            | Code::FailedPrecondition
            | Code::OutOfRange
    )
}
