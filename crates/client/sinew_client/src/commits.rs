//! Commits whose records the server keeps beside a written key. Without them, `raw::records` writes ordinary keys.
//!
//! Invariant: an ID serves one commit at a time, and none after an unknown outcome, because the server keeps only its
//! last record.

use std::time::{Duration, Instant};

use api::etcdserverpb::TxnRequest;
use api::etcdserverpb::request_op::Request;
use api::sinew::v1::{
    CommitRecord, CommitRequest, CommitResponse, CommitStatus, SettleRequest, Settlement, TicketRequest,
};
use bytes::Bytes;
use parking_lot::Mutex;
use tonic::{Code, Status};

use crate::raw::additions::is_addition;
use crate::raw::records::{CommitError, refusal_code};
use crate::raw::requests::{joined, random, revision};
use crate::raw::{AttemptError, Call, CallError, Connection};

/// An older ticket would shorten the time in which a commit can be settled.
const TICKET_AGE_MAX: Duration = Duration::from_secs(60);
/// How soon a cluster without tickets is probed again, so that the client notices an upgrade.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// What the commits of one connection share.
#[derive(Debug)]
pub(crate) struct Commits {
    connection: Connection,
    /// The last ticket, which is empty if the server has none, and the time until which it is used.
    ticket: Mutex<Option<(Bytes, Instant)>>,
    /// Each with its last sequence number.
    idle_ids: Mutex<Vec<(Bytes, u64)>>,
}

/// A commit that was applied.
pub(crate) struct Committed {
    pub(crate) revision: i64,
    /// Whether its outcome had to be looked up, which does not show that all members have applied it.
    pub(crate) was_settled: bool,
}

impl Commits {
    pub(crate) fn new(connection: Connection) -> Self {
        Self { connection, ticket: Mutex::default(), idle_ids: Mutex::default() }
    }

    /// A ticket for a commit, unless the server keeps no records.
    pub(crate) async fn ticket(&self, read: &Call) -> Result<Option<Bytes>, CallError> {
        let known = self.ticket.lock().clone();
        let ticket = match known {
            Some((ticket, until)) if Instant::now() < until => ticket,
            Some(_) | None => self.request_ticket(read).await?,
        };
        Ok((!ticket.is_empty()).then_some(ticket))
    }

    /// Sends a transaction as `write`, and settles it as `read` if the response is lost. Returns `None` if the server
    /// does not support the request, and so has not applied it.
    pub(crate) async fn commit(
        &self,
        write: &Call,
        read: &Call,
        ticket: Bytes,
        txn: TxnRequest,
    ) -> Result<Option<Committed>, CommitError> {
        let idle = self.idle_ids.lock().pop();
        let (id, last) = idle.unwrap_or_else(|| (joined(&random().to_be_bytes(), random().to_be_bytes()), 0));
        let mut record = CommitRecord { key: shortest_written_key(&txn), id, sequence: last + 1, ticket };
        let response = self.send(write, read, &mut record, txn).await;
        match self.on_response(response) {
            Err(CommitError::Unknown(cause)) => self.settle(read, record, cause).await.map(Some),
            known => {
                self.idle_ids.lock().push((record.id, record.sequence));
                known
            }
        }
    }

    /// Replaces a stale ticket once, so that the transaction need not run again.
    async fn send(
        &self,
        write: &Call,
        read: &Call,
        record: &mut CommitRecord,
        txn: TxnRequest,
    ) -> Result<CommitResponse, CallError> {
        let request = CommitRequest { record: Some(record.clone()), txn: Some(txn.clone()) };
        let response = self.connection.call(write, request).await?;
        if response.status() != CommitStatus::StaleTicket {
            return Ok(response);
        }
        record.ticket =
            self.replace_ticket(read).await.map_err(|error| CallError { may_be_applied: false, ..error })?;
        record.sequence += 1;
        self.connection.call(write, CommitRequest { record: Some(record.clone()), txn: Some(txn) }).await
    }

    fn on_response(&self, response: Result<CommitResponse, CallError>) -> Result<Option<Committed>, CommitError> {
        let response = match response {
            Ok(response) => response,
            Err(error) if error.may_be_applied => return Err(CommitError::Unknown(error.cause)),
            Err(error) if refusal_code(&error) == Some(Code::Unimplemented) => {
                *self.ticket.lock() = None;
                return Ok(None);
            }
            Err(error) => return Err(CommitError::Refused(error.cause)),
        };
        let cause = |message: &str| AttemptError::Refused(Status::aborted(message));
        match (response.status(), response.txn) {
            (CommitStatus::Executed, Some(txn)) => {
                self.keep(response.ticket);
                let committed = Committed { revision: revision(response.header), was_settled: false };
                if txn.succeeded { Ok(Some(committed)) } else { Err(CommitError::NotDone) }
            }
            (CommitStatus::StaleTicket, _) => {
                *self.ticket.lock() = None;
                Err(CommitError::Lost(cause("the ticket of the commit has expired")))
            }
            (CommitStatus::Executed | CommitStatus::Unknown, _) => {
                Err(CommitError::Unknown(cause("the server has received the commit twice")))
            }
        }
    }

    async fn settle(&self, read: &Call, record: CommitRecord, cause: AttemptError) -> Result<Committed, CommitError> {
        let response = self.connection.call(read, SettleRequest { record: Some(record) }).await;
        let response = response.map_err(|error| CommitError::Unknown(error.cause))?;
        match response.settlement() {
            Settlement::Committed => Ok(Committed { revision: response.revision, was_settled: true }),
            Settlement::NotCommitted => Err(CommitError::Lost(cause)),
            Settlement::Unknown => Err(CommitError::Unknown(cause)),
        }
    }

    /// The old ticket may be of a history that has ended while the connection stayed open. Reading the history ID
    /// then makes the next call fail, because its guards belong to that history too.
    async fn replace_ticket(&self, read: &Call) -> Result<Bytes, CallError> {
        let ticket = self.request_ticket(read).await?;
        self.connection.run(read, &|session| Box::pin(async move { session.read_history().await })).await?;
        Ok(ticket)
    }

    async fn request_ticket(&self, read: &Call) -> Result<Bytes, CallError> {
        let ticket = match self.connection.call(read, TicketRequest {}).await {
            Ok(response) => response.ticket,
            Err(error) => match error.cause.status().map(Status::code) {
                // Every user may request a ticket, but a proxy may permit only the methods of etcd.
                Some(Code::Unimplemented | Code::PermissionDenied) => Bytes::new(),
                _ => return Err(error),
            },
        };
        self.keep(ticket.clone());
        Ok(ticket)
    }

    fn keep(&self, ticket: Bytes) {
        let age_max = if ticket.is_empty() { PROBE_INTERVAL } else { TICKET_AGE_MAX };
        *self.ticket.lock() = Some((ticket, Instant::now() + age_max));
    }
}

/// A deleted range counts as its first key. The key of an addition comes last, because its task may be stored in
/// another partition.
fn shortest_written_key(txn: &TxnRequest) -> Bytes {
    let keys = txn.success.iter().filter_map(|operation| match &operation.request {
        Some(Request::RequestPut(put)) => Some((is_addition(put), &put.key)),
        Some(Request::RequestDeleteRange(delete)) => Some((false, &delete.key)),
        _ => None,
    });
    keys.min_by_key(|(adds_task, key)| (*adds_task, key.len())).map_or_default(|(_, key)| key.clone())
}
